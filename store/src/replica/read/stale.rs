//! Staleness bound for stale (follower) reads.
//!
//! A message from the leader may have been delayed for any time, so its arrival proves nothing.
//! Instead, a replica that is being read *refreshes*: it asks the leader for its log index. Once it
//! has applied that index, it has every write that was acknowledged before it asked. This needs no
//! Raft timers, so the range can stay hibernated.
//!
//! A *recent read*, such as etcd's `serializable` read, reports no bound (see `latest`). It uses
//! the refreshes only to reject a replica that has lost contact with its leader.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::{self, method};
use holdfast_common::types::limits::DEFAULT_ELECTION_TIMEOUT;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::lease::{LeaderStatus, LeaseState, VoterStatus};
use crate::replica::Replica;

/// Time without a refresh after which a read waits for the next one.
const IDLE_AFTER: Duration = Duration::from_secs(1);

/// Maximum time that a refresh waits for the leader's index to be applied.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for which a replica serves recent reads while its refreshes fail. It outlasts an election.
const MAX_FAILING_TIME: Duration = Duration::from_secs(3);

// Otherwise these reads would fail during an ordinary failover.
const _: () = assert!(MAX_FAILING_TIME.as_millis() > 2 * DEFAULT_ELECTION_TIMEOUT.as_millis());

/// Staleness of a replica that was never known to be up to date, and of a key that a transaction
/// may have changed long ago.
pub(crate) const UNKNOWN_STALENESS_MS: u64 = u64::MAX;

/// The last time at which a follower that serves stale reads refreshed from this leader. A leader
/// normally delays sending its commit index, but must send it at once while such a follower exists.
/// Clones share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct FollowerReads(Arc<Mutex<Option<Instant>>>);

impl FollowerReads {
    /// Returns true if a follower is still likely to serve stale reads.
    pub(crate) fn are_recent(&self) -> bool {
        let last = *self.0.lock();
        last.is_some_and(|at| clock::now() < at + 2 * IDLE_AFTER)
    }
}

/// The result of the last refresh.
#[derive(Debug, Default)]
pub(crate) struct StalenessCache(Mutex<CachedStaleness>);

#[derive(Clone, Copy, Debug, Default)]
struct CachedStaleness {
    /// Last time the replica was known to be up to date.
    up_to_date_at: Option<Instant>,
    /// Time at which the last refresh ended, even if it failed.
    refreshed_at: Option<Instant>,
    /// Start of the first refresh that has failed since the last success.
    failing_since: Option<Instant>,
    is_refreshing: bool,
}

impl Replica {
    /// Returns an upper bound on this replica's staleness in milliseconds. Only the first read
    /// after an idle period waits for the leader, for at most one heartbeat interval.
    pub(crate) async fn staleness_ms(self: &Arc<Self>) -> u64 {
        if self.lease() == LeaseState::Valid {
            return 0;
        }
        let hibernation = &self.ctx.hibernation;
        if let Some(refresh) = self.start_refresh() {
            let _ = clock::timeout(hibernation.heartbeat_interval, refresh).await;
        }

        let status = self.leader_status();
        if status.is_leader {
            return leader_staleness_ms(&status);
        }
        let up_to_date_at = self.freshness.0.lock().up_to_date_at;
        // The monotonic clock may stop while the machine is suspended, so the age is unknown after
        // that.
        let age = up_to_date_at.and_then(|at| hibernation.suspend.elapsed(at));
        age.map_or(UNKNOWN_STALENESS_MS, millis)
    }

    /// Returns false if this replica has been unable to catch up with a leader for a while. Never
    /// waits, but makes the leader send its commit index without delay.
    pub(super) fn follows_leader(self: &Arc<Self>) -> bool {
        if self.lease() == LeaseState::Valid {
            return true;
        }
        self.start_refresh();
        let failing_since = self.freshness.0.lock().failing_since;
        failing_since.is_none_or(|since| clock::now() < since + MAX_FAILING_TIME)
    }

    /// Starts a refresh if one is due. Returns its task if the read should wait for it.
    fn start_refresh(self: &Arc<Self>) -> Option<JoinHandle<()>> {
        let mut cached = self.freshness.0.lock();
        let now = clock::now();
        let idle = cached.refreshed_at.map_or(Duration::MAX, |at| now - at);
        if cached.is_refreshing || idle < self.ctx.hibernation.heartbeat_interval {
            return None;
        }
        cached.is_refreshing = true;

        let replica = self.clone();
        let task = tokio::spawn(async move {
            let confirmed = replica.catch_up_with_leader().await.map(|()| now);
            let mut cached = replica.freshness.0.lock();
            cached.up_to_date_at = confirmed.or(cached.up_to_date_at);
            cached.failing_since = match confirmed {
                Some(_) => None,
                None => cached.failing_since.or(Some(now)),
            };
            cached.refreshed_at = Some(clock::now());
            cached.is_refreshing = false;
        });
        (idle >= IDLE_AFTER).then_some(task)
    }

    /// Waits until this replica has all writes that were acknowledged before the call.
    pub(crate) async fn catch_up_with_leader(self: &Arc<Self>) -> Option<()> {
        if self.is_leader() {
            return self.confirm_leadership().await.ok().map(drop);
        }
        let applied = self.shared.read().applied?.index;
        let request = proto::encode(&(self.range, applied));
        self.apply_through(method::STORE_READ_INDEX, request).await
    }

    /// Sends a request that returns a log index to the leader, and waits until that is applied.
    pub(super) async fn apply_through(&self, method: u16, request: Bytes) -> Option<()> {
        let peer = self.ctx.peer(self.store_of(self.leader()?)?)?;
        let deadline = clock::now() + self.ctx.lease_config.duration;
        let response = peer.call(method, request, deadline).await;
        let index = proto::decode::<Option<u64>>(&response.ok()?).ok()??;

        let wait = self.raft.wait(Some(APPLY_TIMEOUT));
        let result = wait.applied_index_at_least(Some(index), "stale read").await;
        result.ok().map(drop)
    }

    /// Returns the index that a follower at `applied` must reach to be up to date, or `None` unless
    /// this replica can confirm its leadership.
    pub(crate) async fn read_index_for_follower(self: &Arc<Self>, applied: u64) -> Option<u64> {
        self.confirm_leadership().await.ok()?;

        // Use the end of the log, because other replicas may have applied a split that this leader
        // has not. openraft's metrics can lag, so use the applied index if that is higher.
        let log_end = self.metrics.borrow_watched().last_log_index?;
        let index = log_end.max(self.shared.read().applied?.index);

        // A router that only wants the leadership confirmed sends `u64::MAX`. It is not a follower,
        // and needs no commit index.
        if applied != u64::MAX {
            self.send_commit_index(applied, index).await?;
        }
        Some(index)
    }

    /// Helps a follower that serves reads to get from `applied` to `index`, and to stay current.
    pub(super) async fn send_commit_index(&self, applied: u64, index: u64) -> Option<()> {
        *self.follower_reads.0.lock() = Some(clock::now());
        // A leader whose log is stalled sends no extra heartbeat, which would delay its
        // replacement.
        if applied < index && !self.rejects_writes_for_log_stall() {
            // The follower may lack only the commit index.
            self.raft.trigger().heartbeat().await.ok()?;
        }
        Some(())
    }
}

/// Returns a leader's staleness in milliseconds.
fn leader_staleness_ms(status: &LeaderStatus) -> u64 {
    // Until it applies an entry of its own term, it may lack writes that an earlier leader
    // acknowledged.
    if status.applied_term != Some(status.term) {
        return UNKNOWN_STALENESS_MS;
    }
    match status.voter_status {
        VoterStatus::Sole => 0,
        VoterStatus::OneOfMany | VoterStatus::NonVoter => {
            status.quorum_ack_age.map_or(UNKNOWN_STALENESS_MS, millis)
        }
    }
}

fn millis(age: Duration) -> u64 {
    u64::try_from(age.as_millis()).unwrap_or(UNKNOWN_STALENESS_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_staleness_is_quorum_ack_age_after_first_apply() {
        let staleness = |applied_term, voter_status| {
            leader_staleness_ms(&LeaderStatus {
                term: 4,
                is_leader: true,
                voter_status,
                applied_term,
                quorum_ack_age: Some(Duration::from_millis(7)),
                revoked_term: 0,
            })
        };
        assert_eq!(staleness(Some(4), VoterStatus::OneOfMany), 7);
        assert_eq!(staleness(Some(4), VoterStatus::Sole), 0);
        for voter_status in [VoterStatus::OneOfMany, VoterStatus::Sole] {
            assert_eq!(staleness(Some(3), voter_status), UNKNOWN_STALENESS_MS);
            assert_eq!(staleness(None, voter_status), UNKNOWN_STALENESS_MS);
        }
    }
}
