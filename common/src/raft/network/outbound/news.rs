//! How soon followers hear of a commit.

use std::time::Duration;

use openraft::network::RPCOption;
use openraft::raft::AppendEntriesRequest;

use crate::clock::{self, Instant};
use crate::raft::types::{Command, Entry, LogId, Payload, TypeConfig};

/// How long word of a commit that matters waits for entries to ride with: many times the gap between the writes of a range
/// under load, and nothing that anybody would wait for on a follower.
pub(super) const BRIEF: Duration = Duration::from_millis(5);

/// How old what a follower was told last of its leader's commit may be while entries come, at most.
pub const COMMIT_TOLD_WITHIN: Duration = Duration::from_millis(50);

/// Entries whose commit a follower may hear of together: what it applies at once, it applies with the range's state in its
/// caches. More gain nothing, and would keep other ranges waiting.
const MOST_UNTOLD: u64 = 16;

/// Says of a command whether followers may hear of its commit late: by the next entry, or when a heartbeat would be due.
pub type Patience = fn(&Command) -> bool;

/// What one stream has sent that its follower should hear the commit of soon.
pub(super) struct News {
    may_wait: Patience,
    patient: Duration,
    /// The first and the last entry sent that did not have its commit told, of those that may not wait. What lies between
    /// is told with the last, at the latest: a range is changed in one way at a time, so there is hardly ever any.
    urgent: Option<(u64, u64)>,
    /// The commit told last, and when.
    told: Option<(Option<LogId>, Instant)>,
    /// Has the stream's input tell of commits that no entries carry, and wake the stream for them, or keep them to itself.
    input: RPCOption,
    /// When to ask the input for the commit of what was sent last, if that may wait.
    ask_at: Option<Instant>,
}

impl News {
    /// Word of a commit waits for `patient` at most if `may_wait` says so of all that it commits. `input` is what openraft gave with the
    /// stream's input.
    pub(super) fn new(may_wait: Patience, patient: Duration, input: RPCOption) -> Self {
        Self {
            may_wait,
            patient,
            // Nobody knows what the streams before this one left untold.
            urgent: Some((0, 0)),
            told: None,
            input,
            ask_at: None,
        }
    }

    /// Notes an append without entries that the input told of a commit with, and says until when it may wait.
    pub(super) fn hold(&mut self, rpc: &AppendEntriesRequest<TypeConfig>) -> Instant {
        self.input.tell_commits(self.is_awaited());
        // Asked for, it may have been there all the time.
        self.ask_at.unwrap_or_else(|| {
            let patience = if self.is_urgent(rpc) { BRIEF } else { self.patient };
            clock::now() + patience
        })
    }

    /// When the input has to be [asked](Self::ask) for a commit.
    pub(super) fn ask_at(&self) -> Option<Instant> {
        self.ask_at.filter(|_| !self.input.tells_commits())
    }

    /// Has the input tell of the latest commit, or of the next, as soon as the stream looks at it.
    pub(super) fn ask(&self) {
        self.input.tell_commits(true);
    }

    /// Entries may have gathered until `now`, which tell of commits, too: the input is asked later.
    pub(super) fn put_off(&mut self, now: Instant) {
        self.ask_at = self.ask_at.map(|_| now + self.patient);
    }

    /// Whether something was sent whose commit the follower should hear of soon.
    pub(super) fn is_awaited(&self) -> bool {
        self.urgent.is_some()
    }

    fn is_urgent(&self, rpc: &AppendEntriesRequest<TypeConfig>) -> bool {
        self.urgent.is_some_and(|(first, _)| first <= commit(rpc))
    }

    /// Makes an append ready to be sent: one with entries tells of the commit only now and then. Nothing is lost by that, if some are yet
    /// to be committed: then another append follows.
    ///
    /// A commit that may wait wakes nobody. With the next entries it is told anyway; if none come, the input is asked for it in time.
    pub(super) fn ride(&mut self, rpc: &mut AppendEntriesRequest<TypeConfig>, now: Instant) {
        if self.told.is_none() {
            // What earlier streams sent may matter and not be committed yet: the last entry stands for all.
            let last = index(rpc.prev_log_id);
            self.urgent = Some((last, last));
        }
        let last = rpc.entries.last().map(|entry| entry.log_id);
        if let Some((told, at)) = self.told
            && last > rpc.leader_commit
            && !self.is_urgent(rpc)
            && commit(rpc) < index(told) + MOST_UNTOLD
            && now.saturating_duration_since(at) < COMMIT_TOLD_WITHIN
        {
            rpc.leader_commit = told;
        } else {
            self.told = Some((rpc.leader_commit, now));
        }
        self.note(rpc);
        self.input.tell_commits(self.is_awaited());
        let is_owed = !self.is_awaited() && last.or(rpc.prev_log_id) > rpc.leader_commit;
        self.ask_at = is_owed.then(|| now + self.patient);
    }

    fn note(&mut self, rpc: &AppendEntriesRequest<TypeConfig>) {
        let told = commit(rpc);
        self.urgent = match self.urgent {
            Some((_, last)) if last <= told => None,
            Some((first, last)) if first <= told => Some((last, last)),
            untold => untold,
        };
        for entry in &rpc.entries {
            if !self.may_wait(entry) {
                let index = entry.log_id.index;
                let first = self.urgent.map_or(index, |(first, _)| first);
                self.urgent = Some((first, index));
            }
        }
    }

    fn may_wait(&self, entry: &Entry) -> bool {
        match &entry.payload {
            Payload::Normal(command) => (self.may_wait)(command),
            Payload::Blank | Payload::Membership(_) => false,
        }
    }
}

fn commit(rpc: &AppendEntriesRequest<TypeConfig>) -> u64 {
    index(rpc.leader_commit)
}

fn index(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}
