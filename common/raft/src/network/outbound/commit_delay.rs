//! Decides whether a commit notification can wait for the next append.
//!
//! openraft sends each follower an empty append whenever the commit index advances and there are
//! no entries to carry it. Under load that nearly doubles the number of messages. No client waits
//! for a follower to apply an ordinary write, so the pipeline delays the empty append and drops it
//! if entries follow. Splits, merges, membership changes and a new leader's first entry must take
//! effect on followers promptly, so their commit is sent at once. TiKV's `skip_bcast_commit` makes
//! the same distinction.

use std::time::Duration;

use openraft::LogIdOptionExt;
use openraft::raft::AppendEntriesRequest;

use crate::types::{Command, Payload, TypeConfig};

/// Returns true if followers may learn late that the given command is committed.
pub type CanDelayCommit = fn(&Command) -> bool;

/// Commit notification state of one replication stream.
pub(super) struct CommitDelay {
    can_delay: CanDelayCommit,
    max_delay: Duration,
    /// Notifications are urgent until the commit of all entries below this index has been sent.
    /// `None` until the stream has sent its first append.
    urgent_end: Option<u64>,
    /// The index after the last commit that was sent.
    sent_commit_end: u64,
}

impl CommitDelay {
    pub(super) fn new(can_delay: CanDelayCommit, max_delay: Duration) -> Self {
        Self {
            can_delay,
            max_delay,
            urgent_end: None,
            sent_commit_end: 0,
        }
    }

    /// Returns how long an empty append may be delayed, or `None` if it must be sent now.
    pub(super) fn allowed(&self) -> Option<Duration> {
        (self.urgent_end? <= self.sent_commit_end).then_some(self.max_delay)
    }

    /// Records an append that is about to be sent.
    pub(super) fn record(&mut self, rpc: &AppendEntriesRequest<TypeConfig>) {
        // This stream has not seen the entries that earlier streams sent, so it treats them all
        // as urgent.
        let urgent_end = self.urgent_end.get_or_insert(rpc.prev_log_id.next_index());
        let last_urgent = rpc.entries.iter().rfind(|entry| match &entry.payload {
            Payload::Normal(command) => !(self.can_delay)(command),
            Payload::Blank | Payload::Membership(_) => true,
        });
        if let Some(entry) = last_urgent {
            *urgent_end = entry.log_id.index + 1;
        }
        // A follower commits no further than the end of the append.
        let last = rpc
            .entries
            .last()
            .map(|entry| entry.log_id)
            .or(rpc.prev_log_id);
        self.sent_commit_end = rpc.leader_commit.min(last).next_index();
    }
}
