//! When replicas take part in elections that may be bound by what they do not remember.
//!
//! A follower that acknowledges a leader promises to vote for no other for the length of a lease, and forgets that when it is
//! started again. So a replica that has run before waits until any such promise has run out: with all others of its store after the
//! process has started, or by itself if it is started anew while that runs. The last process may have promised for longer than this one
//! would, so how long leases were is remembered.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::raft::log::{self, LocalWrite, LogEngine};
use holdfast_common::types::ids::{RangeId, ReplicaId};

use super::Host;
use crate::replica::Replica;
use crate::replica::read::lease::Terms;

/// Key of the record, in the log's database, of how long leases were: milliseconds, 8 bytes, big endian.
const LEASE: &[u8] = b"lease";

/// For how long after its start a store's replicas are kept from elections, whose leases last for `lease` now. To be called before any of them
/// runs: the longer of the last leases and these is noted.
///
/// # Errors
/// The log failed.
pub(crate) async fn after(log: &LogEngine, lease: Duration) -> Result<Duration, log::Error> {
    let longest = lease.max(recorded(log)?.unwrap_or_default());
    record(log, longest).await?;
    Ok(Terms::for_election_timeout(longest).grace())
}

fn recorded(log: &LogEngine) -> Result<Option<Duration>, log::Error> {
    let value = log.local_get(LEASE)?;
    let ms = value.and_then(|value| value[..].try_into().ok().map(u64::from_be_bytes));
    Ok(ms.map(Duration::from_millis))
}

/// Notes how long leases are at most, for the next start.
async fn record(log: &LogEngine, lease: Duration) -> Result<(), log::Error> {
    if recorded(log)? == Some(lease) {
        return Ok(());
    }
    let ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
    let value = Bytes::copy_from_slice(&ms.to_be_bytes());
    log.local_commit(vec![LocalWrite::Put(Bytes::from_static(LEASE), value)])
        .await
}

impl Host {
    /// Until when a replica that is started now, in a process that has run for a while, may be bound; none if it never ran before.
    pub(super) fn bound_until(&self, range: RangeId, replica: ReplicaId) -> Option<Instant> {
        (!self.is_fresh(range, replica)).then(|| clock::now() + self.site.terms.grace())
    }

    /// Lets a replica that was just started take part in elections, as soon as it may. What the process began with is seen to together.
    pub(super) fn free_in_time(&self, replica: &Arc<Replica>, bound_until: Option<Instant>) {
        match bound_until {
            Some(until) if until > self.grace_ends => {
                let replica = replica.clone();
                tokio::spawn(async move {
                    clock::sleep_until(until).await;
                    replica.allow_elections();
                });
            }
            _ if !replica.is_bound(clock::now()) => replica.allow_elections(),
            _ => {}
        }
    }

    /// Lets replicas take part in elections once no promise of the last process can be in force any more.
    pub(crate) async fn end_grace(self: Arc<Self>) {
        clock::sleep_until(self.grace_ends).await;
        for replica in self.replicas().iter() {
            if !replica.is_bound(clock::now()) {
                replica.allow_elections();
            }
        }
        if let Err(error) = record(&self.log, self.site.terms.lease).await {
            self.log_failed(&error);
        }
    }
}
