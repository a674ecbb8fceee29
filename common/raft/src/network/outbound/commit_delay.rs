//! Decides whether a commit notification can wait for the next append.
//!
//! openraft sends each follower an empty append whenever the commit index advances and there are
//! no entries to carry it. Under load that nearly doubles the number of messages. No client waits
//! for a follower to apply an ordinary write, so the pipeline delays the empty append and drops it
//! if entries follow. Splits, merges, membership changes and a new leader's first entry must take
//! effect on followers promptly, so their commit is sent at once. TiKV's `skip_bcast_commit` makes
//! the same distinction.
//!
//! Applying an entry also has a fixed cost, which dominates for a single small write. Small appends
//! therefore repeat the previous commit index for a while, so that the follower applies several
//! entries at once. A follower learns of a commit after at most twice the maximum delay.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use openraft::LogIdOptionExt;
use openraft::raft::AppendEntriesRequest;

use crate::types::{Command, LogId, Payload, TypeConfig};

/// Size in bytes of the commands after which an append carries the current commit index again.
const APPLY_BATCH_BYTES: usize = 4096;

/// Returns true if followers may learn late that the given command is committed.
pub(super) type CanDelayCommit = Arc<dyn Fn(&Command) -> bool + Send + Sync>;

/// Commit notification state of one replication stream.
pub(super) struct CommitDelay {
    can_delay: CanDelayCommit,
    max_delay: Duration,
    /// Notifications are urgent until the commit of all entries below this index has been sent.
    /// `None` until the stream has sent its first append.
    urgent_end: Option<u64>,
    /// The last commit that was sent.
    sent_commit: Option<LogId>,
    /// The time at which it was sent.
    sent_at: Option<Instant>,
    /// Size of the commands that were sent since then, in bytes.
    bytes_since: usize,
}

impl CommitDelay {
    pub(super) fn new(can_delay: CanDelayCommit, max_delay: Duration) -> Self {
        Self {
            can_delay,
            max_delay,
            urgent_end: None,
            sent_commit: None,
            sent_at: None,
            bytes_since: 0,
        }
    }

    /// Returns how long an empty append may be delayed, or `None` if it must be sent now.
    pub(super) fn allowed(&self) -> Option<Duration> {
        (self.urgent_end? <= self.sent_commit.next_index()).then_some(self.max_delay)
    }

    /// Records an append that is about to be sent, and lowers its commit index if that can wait.
    pub(super) fn prepare(&mut self, rpc: &mut AppendEntriesRequest<TypeConfig>, now: Instant) {
        // This stream has not seen the entries that earlier streams sent, so it treats them all
        // as urgent.
        let urgent_end = self.urgent_end.get_or_insert(rpc.prev_log_id.next_index());
        for entry in &rpc.entries {
            match &entry.payload {
                Payload::Normal(command) if (self.can_delay)(command) => {
                    self.bytes_since += command.0.len();
                }
                _ => *urgent_end = entry.log_id.index + 1,
            }
        }

        // Repeat the old commit index only if this append has an uncommitted entry. openraft sends
        // another commit index when that entry commits. Otherwise none might follow.
        let last = rpc.entries.last().map(|entry| entry.log_id);
        let due = self.sent_at.zip(self.allowed());
        if rpc.leader_commit < last
            && self.bytes_since < APPLY_BATCH_BYTES
            && due.is_some_and(|(sent_at, delay)| now < sent_at + delay)
        {
            rpc.leader_commit = rpc.leader_commit.min(self.sent_commit);
            return;
        }

        // A follower commits no further than the end of the append.
        self.sent_commit = rpc.leader_commit.min(last.or(rpc.prev_log_id));
        self.sent_at = Some(now);
        self.bytes_since = 0;
    }
}
