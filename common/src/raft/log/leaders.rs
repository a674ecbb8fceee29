//! Whose entries a log has: openraft asks for the last one of each leader when it starts.
//!
//! Only an entry itself says who its leader was, and to find where one leader's entries end takes a dozen reads for each
//! change, in a thousand logs. So a log notes where each leader's entries begin, in a row of its own that changes when the
//! leader does.

use crate::raft::types::LogId;

/// The first entry of each leader, in order. Entries before the first of them are not covered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Leaders(Vec<LogId>);

impl Leaders {
    /// What was noted of a log that ends in `last`.
    ///
    /// The note may describe truncated entries. Two logs that share an entry agree on everything
    /// before it, so the note is valid up to the leader of the last entry.
    pub(super) fn of_log(mut noted: Vec<LogId>, last: LogId) -> Self {
        while noted
            .pop_if(|begin| begin.leader_id != last.leader_id || begin.index > last.index)
            .is_some()
        {}
        Self(noted)
    }

    /// Notes that `entry` is appended to a log whose oldest entry is at `oldest`. Whether that changes what is to be stored.
    pub(super) fn append(&mut self, entry: LogId, oldest: u64) -> bool {
        if self
            .0
            .last()
            .is_some_and(|begin| begin.leader_id == entry.leader_id)
        {
            return false;
        }
        self.0.push(entry);
        let needed = self.0.partition_point(|begin| begin.index <= oldest);
        self.0.drain(..needed.saturating_sub(1));
        true
    }

    /// Notes what was found in the entries from `first` on: the last one of each leader.
    pub(super) fn learn(&mut self, first: LogId, ends: &[LogId]) {
        let later = ends
            .windows(2)
            .map(|pair| LogId::new(pair[1].leader_id, pair[0].index + 1));
        self.0 = std::iter::once(first).chain(later).collect();
    }

    /// Forgets what begins at `from` or behind it.
    pub(super) fn truncate_from(&mut self, from: u64) {
        let kept = self.0.partition_point(|begin| begin.index < from);
        self.0.truncate(kept);
    }

    /// The first entries.
    pub(super) fn begins(&self) -> &[LogId] {
        &self.0
    }

    /// The last entry of each leader among those from `first` to `last`, if it is known.
    pub(super) fn last_of_each(&self, first: LogId, last: LogId) -> Option<Vec<LogId>> {
        let behind = self.0.partition_point(|begin| begin.index <= first.index);
        let (before, rest) = self.0.split_at(behind);
        let changes = rest.partition_point(|begin| begin.index <= last.index);
        let mut leader = before.last()?.leader_id;
        if leader != first.leader_id {
            return None;
        }
        let mut ends = Vec::with_capacity(changes + 1);
        for begin in &rest[..changes] {
            ends.push(LogId::new(leader, begin.index - 1));
            leader = begin.leader_id;
        }
        ends.push(last);
        (leader == last.leader_id).then_some(ends)
    }
}

#[cfg(test)]
#[path = "leaders_test.rs"]
mod leaders_test;
