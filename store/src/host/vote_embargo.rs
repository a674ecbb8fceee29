//! Vote embargo: keeps a restarted replica out of elections until its earlier lease promises have
//! expired.
//!
//! A follower that acknowledges a leader promises not to vote for another candidate for one lease
//! duration, and a restart loses that promise. A replica that has run before therefore waits until
//! any such promise has expired. After a process start, all replicas wait together; a replica
//! restarted within a running process waits on its own. The previous process may have used a longer
//! lease, so the lease duration is persisted.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_raft::log;
use holdfast_raft::log::{LocalWrite, LogEngine};

use super::Host;
use crate::context::lease_config::LeaseConfig;
use crate::replica::Replica;

/// Key of the persisted lease duration in the Raft log engine. The value is in milliseconds, 8
/// bytes, big endian.
const LEASE_KEY: &[u8] = b"lease";

/// Returns the duration of the vote embargo after a process start, given the current `lease`
/// duration. Call before any replica runs: it persists the longer of the previous and current lease
/// durations.
///
/// # Errors
/// Fails if the Raft log engine fails.
pub(crate) async fn startup_duration(
    log: &LogEngine,
    lease: Duration,
) -> Result<Duration, log::Error> {
    let longest = lease.max(load_lease_duration(log)?.unwrap_or_default());
    save_lease_duration(log, longest).await?;
    Ok(LeaseConfig::for_election_timeout(longest).vote_embargo())
}

fn load_lease_duration(log: &LogEngine) -> Result<Option<Duration>, log::Error> {
    let value = log.local_get(LEASE_KEY)?;
    let ms = value.and_then(|value| value[..].try_into().ok().map(u64::from_be_bytes));
    Ok(ms.map(Duration::from_millis))
}

/// Persists the maximum lease duration for the next start.
async fn save_lease_duration(log: &LogEngine, lease: Duration) -> Result<(), log::Error> {
    if load_lease_duration(log)? == Some(lease) {
        return Ok(());
    }
    let ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
    let value = Bytes::copy_from_slice(&ms.to_be_bytes());
    log.local_commit(vec![LocalWrite::Put(Bytes::from_static(LEASE_KEY), value)])
        .await
}

impl Host {
    /// Returns the end of the vote embargo for a replica started now in a running process, or
    /// `None` if it never ran before.
    pub(super) fn embargo_until(&self, range: RangeId, replica: ReplicaId) -> Option<Instant> {
        (!self.is_fresh(range, replica))
            .then(|| clock::now() + self.ctx.lease_config.vote_embargo())
    }

    /// Enables elections for a newly started replica as soon as its embargo allows. Replicas
    /// covered by the startup embargo are handled together in
    /// [`end_startup_embargo`](Self::end_startup_embargo).
    pub(super) fn schedule_embargo_end(
        &self,
        replica: &Arc<Replica>,
        embargo_until: Option<Instant>,
    ) {
        match embargo_until {
            Some(until) if until > self.embargo_ends => {
                let replica = replica.clone();
                tokio::spawn(async move {
                    clock::sleep_until(until).await;
                    replica.allow_elections();
                });
            }
            _ if !replica.in_vote_embargo(clock::now()) => replica.allow_elections(),
            _ => {}
        }
    }

    /// Enables elections once all lease promises of the previous process have expired.
    pub(crate) async fn end_startup_embargo(self: Arc<Self>) {
        clock::sleep_until(self.embargo_ends).await;
        for replica in self.replicas().iter() {
            if !replica.in_vote_embargo(clock::now()) {
                replica.allow_elections();
            }
        }
        if let Err(error) = save_lease_duration(&self.db.log, self.ctx.lease_config.duration).await
        {
            self.log_failed(&error);
        }
    }
}
