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
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::raft::types::CommittedLeaderId;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term), index)
    }

    /// A log: consecutive entries whose terms never fall.
    fn logs() -> impl Strategy<Value = Vec<LogId>> {
        let steps = prop::collection::vec(prop_oneof![4 => Just(0u64), 1 => 1u64..3], 1..60);
        (0u64..50, steps).prop_map(|(first, steps)| {
            let mut term = 1;
            let entry = |(step, index)| {
                term += step;
                id(term, index)
            };
            steps.into_iter().zip(first..).map(entry).collect()
        })
    }

    fn noted(log: &[LogId]) -> Leaders {
        let mut leaders = Leaders::default();
        for entry in log {
            leaders.append(*entry, log[0].index);
        }
        leaders
    }

    /// The last entry of each leader, by a walk.
    fn walked(log: &[LogId]) -> Vec<LogId> {
        let is_last = |at: &usize| log.get(at + 1).map(|next| next.leader_id) != Some(log[*at].leader_id);
        (0..log.len()).filter(is_last).map(|at| log[at]).collect()
    }

    proptest! {
        #[test]
        fn the_ends_are_those_that_a_walk_finds(log in logs(), purged in any::<prop::sample::Index>()) {
            let left = &log[purged.index(log.len())..];
            let (first, last) = (left[0], left[left.len() - 1]);
            prop_assert_eq!(noted(&log).last_of_each(first, last), Some(walked(left)));
            let mut learnt = Leaders::default();
            learnt.learn(first, &walked(left));
            prop_assert_eq!(learnt, noted(left));
        }

        /// A crash can leave any truncation without its note, and another leader's entries behind it.
        #[test]
        fn a_note_of_entries_that_are_gone_holds_for_those_that_are_left(log in logs(), cut in any::<prop::sample::Index>(), then in 0u64..3) {
            let kept = &log[..=cut.index(log.len())];
            let last = kept[kept.len() - 1];
            let was = noted(&log).begins().to_vec();
            let leaders = Leaders::of_log(was.clone(), last);
            prop_assert_eq!(leaders.last_of_each(kept[0], last), Some(walked(kept)));
            // Entries of a leader that the note does not know.
            let unknown = id(log[log.len() - 1].leader_id.term + 1 + then, last.index + 1);
            prop_assert_eq!(Leaders::of_log(was, unknown), Leaders::default());
        }
    }

    #[test]
    fn entries_before_the_first_noted_leader_are_unknown() {
        let mut leaders = Leaders::default();
        assert!(leaders.append(id(4, 20), 10));
        assert!(!leaders.append(id(4, 21), 10));
        assert_eq!(leaders.last_of_each(id(3, 10), id(4, 21)), None);
        assert_eq!(leaders.last_of_each(id(4, 21), id(4, 21)), Some(vec![id(4, 21)]));
    }

    #[test]
    fn leaders_whose_entries_are_purged_are_forgotten() {
        let mut leaders = Leaders::default();
        for begin in [id(1, 1), id(2, 5), id(4, 9)] {
            assert!(leaders.append(begin, 1));
        }
        assert!(leaders.append(id(5, 12), 7));
        assert_eq!(leaders.begins(), [id(2, 5), id(4, 9), id(5, 12)]);
        leaders.truncate_from(9);
        assert_eq!(leaders.begins(), [id(2, 5)]);
    }
}
