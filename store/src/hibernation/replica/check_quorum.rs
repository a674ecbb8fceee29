//! CheckQuorum substitute: a leader without a quorum periodically suppresses its heartbeats.
//!
//! A leader that can send but not receive would keep its followers from campaigning forever, and no
//! replica could accept writes. So it alternates between suppressing and sending heartbeats. While
//! they are suppressed, the replicas that can reach each other elect a new leader. openraft has the
//! same mechanism but measures only from the last acknowledgement, so a leader that had hibernated
//! for an hour would wake into a suppressed phase half of the time. Here, a leader that just woke
//! or was just elected measures from that time.
//!
//! A log is *stalled* if a write to it has been waiting for the disk for many seconds. Followers
//! would still acknowledge that leader's heartbeats, and never elect a replica with a working disk.
//! So such a leader suppresses its heartbeats in the same way. It also rejects writes. The
//! followers would acknowledge each one, committing it without the leader's disk, and would not
//! campaign as long as writes continued.

use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_common::env::clock::Instant;

use crate::replica::Replica;
use crate::replica::read::lease::{LeaderStatus, VoterStatus};

impl Replica {
    /// Suppresses or allows heartbeats. Call a few times per lease: with fewer calls, a follower
    /// may need several suppressed phases to take over. A hibernated leader only sends heartbeats
    /// that requests wait for, and suppresses them only if its log is stalled.
    pub(crate) fn update_heartbeat_gate(&self, now: Instant) {
        let log_stall = self.ctx.hibernation.log_stalled_for(now);
        if log_stall.is_none() && self.is_hibernated() {
            return self.heartbeat_gate.set_suppressed(false);
        }
        let status = self.leader_status();
        let active_for = self.active_for(now);
        let without_quorum = status
            .quorum_ack_age
            .map_or(active_for, |age| age.min(active_for));
        // A stalled log counts as a lost quorum, even if the followers respond.
        let without_quorum = log_stall.unwrap_or(without_quorum);
        let suppress = is_replaceable(&status)
            && should_suppress(without_quorum, self.ctx.lease_config.duration);
        self.heartbeat_gate.set_suppressed(suppress);
    }

    /// Returns true if this leader rejects writes so that another replica takes over, because its
    /// log was stalled at the last check.
    pub(crate) fn rejects_writes_for_log_stall(&self) -> bool {
        self.ctx.hibernation.log_stalled.load(Ordering::Relaxed)
            && is_replaceable(&self.leader_status())
    }
}

/// Returns true if this replica is the leader and another could be elected.
fn is_replaceable(status: &LeaderStatus) -> bool {
    status.is_leader && status.voter_status != VoterStatus::Sole
}

/// Returns true if a leader that has had no quorum for this long suppresses heartbeats. The first
/// suppressed phase begins after one lease. Before a follower campaigns, it can wait for one lease
/// and then for the maximum election timeout, which is as long as a lease. So each phase lasts two
/// leases.
fn should_suppress(without_quorum: Duration, lease: Duration) -> bool {
    let Some(overdue) = without_quorum.checked_sub(lease) else {
        return false;
    };
    let phase = (2 * lease).as_nanos().max(1);
    (overdue.as_nanos() / phase).is_multiple_of(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_without_quorum_alternates_suppression() {
        let lease = Duration::from_millis(750);
        let cases = [
            (0, false),
            (749, false),
            (750, true),
            (2_249, true),
            (2_250, false),
            (3_749, false),
            (3_750, true),
        ];
        for (ms, suppressed) in cases {
            assert_eq!(
                should_suppress(Duration::from_millis(ms), lease),
                suppressed,
                "{ms} ms"
            );
        }
    }
}
