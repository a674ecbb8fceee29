//! Timeouts and limits for openraft and the Raft transport.

use std::time::Duration;

use holdfast_common::types::limits::{LogEntryCount, log_entries};
use openraft::{Config, ConfigError, SnapshotPolicy};

/// Raft intervals and timeouts. The defaults suit stores in one region, with round-trip times well
/// below 50 ms.
#[derive(Clone, Debug, PartialEq)]
pub struct RaftTimings {
    /// Interval between a leader's heartbeats. Failover takes at least a few intervals.
    pub heartbeat: Duration,
    /// Minimum election timeout. A follower campaigns if it hears from no leader for a timeout
    /// between this and `election_max`, chosen at random each time.
    pub election_min: Duration,
    /// Maximum election timeout. Also the leader lease duration, because openraft uses one value
    /// for both.
    pub election_max: Duration,
    /// Time to wait for the response to a vote, an append or a part of a snapshot. It is long,
    /// because a connection loses no message and closes if the peer is dead. A late response thus
    /// means a slow disk or link, which a resend would only make slower.
    pub response_timeout: Duration,
    /// Maximum time for which a heartbeat waits to be batched with those of other groups.
    pub heartbeat_batch_delay: Duration,
}

impl Default for RaftTimings {
    fn default() -> Self {
        let ms = Duration::from_millis;
        Self {
            heartbeat: ms(200),
            election_min: ms(700),
            election_max: ms(1200),
            response_timeout: ms(300_000),
            heartbeat_batch_delay: ms(10),
        }
    }
}

/// Entries between two log truncations, for groups whose owner does not truncate the log itself.
/// This applies to the placement driver's group, whose entries are small and few.
///
/// Here and below, the second number applies in the simulation, whose runs are short.
const TRUNCATE_INTERVAL_ENTRIES: LogEntryCount = log_entries(10_000, 40);

/// Entries retained after a log truncation. openraft does not delay a purge for a snapshot in
/// flight. The entries written during the transfer must still exist when it is installed, or the
/// follower needs another snapshot and never catches up under load. A group proposes at most a few
/// thousand entries per second, so this covers several seconds.
const RETAINED_ENTRIES: LogEntryCount = log_entries(10_000, 40);

/// A follower that lags by more entries than this gets a snapshot, even if the log still has them.
/// It is the sum of the two constants above, so a log holds between [`RETAINED_ENTRIES`] and this
/// many entries.
const SNAPSHOT_LAG_THRESHOLD: LogEntryCount = log_entries(20_000, 80);

impl RaftTimings {
    /// Builds the openraft configuration for a group.
    ///
    /// # Errors
    /// The timings are inconsistent, for example an election timeout below the heartbeat interval.
    pub fn config(&self) -> Result<Config, ConfigError> {
        Config {
            cluster_name: "holdfast".to_owned(),
            heartbeat_interval: millis(self.heartbeat),
            // Skip a heartbeat if an append was just acknowledged, since that has the same effect.
            heartbeat_min_interval: Some(millis(self.heartbeat) / 2),
            election_timeout_min: millis(self.election_min),
            election_timeout_max: millis(self.election_max),
            // A replica that rejoins after a partition must not depose a healthy leader.
            enable_pre_vote: Some(true),
            // A leader that has lost its quorum pauses its heartbeats for this long at a time, so
            // that followers that can still hear it are able to elect another. Must be at least the
            // lease plus one election timeout.
            quorum_loss_probe_interval: Some(2 * millis(self.election_max)),
            // Applied state is not synced, so a restarted leader may be behind what it
            // acknowledged. It must win a new election and apply that term's first entry before it
            // leads.
            enable_leader_restore: Some(false),
            // A follower whose log shrank has lost acknowledged data. That must never be hidden.
            allow_log_reversion: Some(false),
            // Enough to fill a batch with small entries. The log reader limits the size in bytes.
            max_payload_entries: 512,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(TRUNCATE_INTERVAL_ENTRIES.get()),
            max_in_snapshot_log_to_keep: RETAINED_ENTRIES.get(),
            replication_lag_threshold: SNAPSHOT_LAG_THRESHOLD.get(),
            // Each purge is a write to the log engine, so purge many entries together.
            purge_batch_size: 256,
            // Time limit for a whole snapshot, as passed to the network. The default of 200 ms is
            // too short for any file.
            install_snapshot_timeout: millis(self.response_timeout),
            // Backoff for an unreachable peer. The transport rate-limits its own dialing, so short
            // delays are cheap.
            backoff: Some("50ms 100ms 200ms ...1s".to_owned()),
            ..Config::default()
        }
        .validate()
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_consistent() {
        let config = RaftTimings::default().config().expect("valid");
        assert!(config.replication_lag_threshold > TRUNCATE_INTERVAL_ENTRIES.get());
        assert!(
            config.election_timeout_min > 2 * config.heartbeat_interval,
            "one lost heartbeat must not trigger an election"
        );
        assert_eq!(config.enable_pre_vote, Some(true));
        assert_eq!(config.enable_leader_restore, Some(false));
    }

    #[test]
    fn inconsistent_timings_are_rejected() {
        let timings = RaftTimings {
            heartbeat: Duration::from_secs(1),
            ..RaftTimings::default()
        };
        assert!(timings.config().is_err());
    }
}
