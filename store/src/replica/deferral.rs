//! A follower that nobody reads from takes note of commits a little later. Pure.
//!
//! Where a range has a write now and then, each append tells of the commit of the one before, and a follower would apply them one by one, each with
//! the range's notes of it. Nobody waits for that. So its group is told an earlier commit until enough has gathered for a run. To Raft that is a
//! leader whose commits take longer. See `docs/adr/0024-followers-apply-in-their-own-time.md`.

use std::time::Duration;

use holdfast_common::clock::Instant;
use holdfast_common::raft::types::{LogId, Payload, TypeConfig, Vote};
use openraft::raft::AppendEntriesRequest;

use crate::command;

/// How much older than its append the commit may be that a group is told.
const LONGEST: Duration = Duration::from_millis(500);

/// Committed entries, and bytes of appended ones, that are worth applying.
const ENOUGH_ENTRIES: u64 = 16;
const ENOUGH_BYTES: usize = 16 << 10;

/// For how long after a stale read nothing is deferred.
const READER_STAYS: Duration = Duration::from_secs(10);

type Append = AppendEntriesRequest<TypeConfig>;

/// What one follower's group has been told, and what not.
#[derive(Debug, Default)]
pub(super) struct Deferral {
    /// The last append that was left as it came.
    told: Option<Told>,
    /// Bytes of the entries that came since.
    bytes: usize,
    /// Entries up to this index may be more than writes: a split, say, for which others wait.
    urgent: u64,
    /// The highest commit that was ever kept from the group.
    withheld: u64,
    last_read: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Told {
    leader: Vote,
    commit: Option<LogId>,
    at: Instant,
}

impl Deferral {
    /// Has an append that came at `now` tell an earlier commit, if its own can wait.
    pub(super) fn defer(&mut self, append: &mut Append, now: Instant) {
        let told = self.told.filter(|told| told.leader == append.vote);
        if told.is_none() {
            // What came before a start, or from another leader, is not known.
            self.urgent = index(append.prev_log_id);
        }
        for entry in &append.entries {
            match &entry.payload {
                Payload::Normal(command) if command::is_writes(&command.0) => self.bytes += command.0.len(),
                _ => self.urgent = self.urgent.max(entry.log_id.index),
            }
        }
        if let Some(told) = told.filter(|told| self.can_wait(append, told, now)) {
            self.withheld = self.withheld.max(index(append.leader_commit));
            append.leader_commit = told.commit;
            return;
        }
        self.bytes = 0;
        self.told = Some(Told {
            leader: append.vote,
            commit: append.leader_commit,
            at: now,
        });
    }

    fn can_wait(&self, append: &Append, told: &Told, now: Instant) -> bool {
        let gathered = index(append.leader_commit).saturating_sub(index(told.commit));
        // A leader that has yet to commit what it sends will tell again: so no timer is needed here.
        let another_follows = append.entries.last().map(|entry| entry.log_id) > append.leader_commit;
        another_follows
            && (1..ENOUGH_ENTRIES).contains(&gathered)
            && self.bytes < ENOUGH_BYTES
            && self.urgent <= index(told.commit)
            && now.saturating_duration_since(told.at) < LONGEST
            && self.last_read.is_none_or(|read| read + READER_STAYS <= now)
    }

    /// Somebody reads from this replica.
    pub(super) fn note_read(&mut self, now: Instant) {
        self.last_read = Some(now);
    }

    /// Whether anybody ever did.
    #[cfg(test)]
    pub(super) fn was_read_from(&self) -> bool {
        self.last_read.is_some()
    }

    /// How much staler a group may be than it thinks, which knows of the commit of `committed`. To be asked after the group was.
    pub(super) fn delay(&self, committed: Option<LogId>) -> Duration {
        if index(committed) < self.withheld {
            LONGEST
        } else {
            Duration::ZERO
        }
    }
}

fn index(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}

#[cfg(test)]
#[path = "deferral_test.rs"]
mod tests;
