//! Term index: the first log ID of each term in a group's log.
//!
//! At startup, openraft requests the last log ID of each leader. A term is stored only in the
//! entries themselves, so finding each boundary takes about a dozen reads, in each of a thousand
//! logs. Each log therefore stores the start of each term in a separate row, which is rewritten
//! only when the leader changes.
//!
//! # Example
//! Log IDs are written as (term, index).
//!
//! ```text
//! index                4  5  6  7  8  9
//! term                 2  2  2  5  5  6
//! term index           (2, 4)  (5, 7)  (6, 9)
//! last_of_each_term    (2, 6)  (5, 8)  (6, 9)
//! ```
//!
//! A truncation after entry 7 removes (6, 9) only in memory. After a restart, the log ends at
//! (5, 7), so recovery removes it again.

use crate::types::LogId;

/// The first log ID of each term, in order. Entries before the first element are not covered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TermIndex(Vec<LogId>);

impl TermIndex {
    /// Restores the index from its persisted form, for a log that ends at `last`.
    ///
    /// The persisted index may describe truncated entries. Two logs that share an entry agree on
    /// everything before it, so the index is valid up to the term of the last entry.
    pub(super) fn recover(mut persisted: Vec<LogId>, last: LogId) -> Self {
        while persisted
            .pop_if(|start| start.leader_id != last.leader_id || start.index > last.index)
            .is_some()
        {}
        Self(persisted)
    }

    /// Records that `entry` was appended to a log whose oldest entry has index `oldest`. Returns
    /// true if the term index changed and must be persisted.
    pub(super) fn append(&mut self, entry: LogId, oldest: u64) -> bool {
        if self
            .0
            .last()
            .is_some_and(|start| start.leader_id == entry.leader_id)
        {
            return false;
        }
        self.0.push(entry);
        // Forget the terms that ended before `oldest`, but keep the one that contains it.
        let needed = self.0.partition_point(|start| start.index <= oldest);
        self.0.drain(..needed.saturating_sub(1));
        true
    }

    /// Rebuilds the index from a search of the entries from `first` onwards. `term_ends` holds the
    /// last log ID of each term.
    pub(super) fn rebuild(&mut self, first: LogId, term_ends: &[LogId]) {
        let later_starts = term_ends
            .windows(2)
            .map(|pair| LogId::new(pair[1].leader_id, pair[0].index + 1));
        self.0 = std::iter::once(first).chain(later_starts).collect();
    }

    /// Removes the terms that start at or after index `from`.
    pub(super) fn truncate_from(&mut self, from: u64) {
        let kept = self.0.partition_point(|start| start.index < from);
        self.0.truncate(kept);
    }

    /// Returns the first log ID of each term.
    pub(super) fn term_starts(&self) -> &[LogId] {
        &self.0
    }

    /// Returns the last log ID of each term between `first` and `last`, or `None` if the index does
    /// not cover that range.
    pub(super) fn last_of_each_term(&self, first: LogId, last: LogId) -> Option<Vec<LogId>> {
        let split = self.0.partition_point(|start| start.index <= first.index);
        let (before, rest) = self.0.split_at(split);
        let changes = rest.partition_point(|start| start.index <= last.index);
        let mut leader = before.last()?.leader_id;
        if leader != first.leader_id {
            return None;
        }
        let mut term_ends = Vec::with_capacity(changes + 1);
        for start in &rest[..changes] {
            term_ends.push(LogId::new(leader, start.index - 1));
            leader = start.leader_id;
        }
        term_ends.push(last);
        (leader == last.leader_id).then_some(term_ends)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::CommittedLeaderId;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term), index)
    }

    /// Generates logs of consecutive entries with non-decreasing terms.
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

    fn build_index(log: &[LogId]) -> TermIndex {
        let mut term_index = TermIndex::default();
        for entry in log {
            term_index.append(*entry, log[0].index);
        }
        term_index
    }

    /// Finds the last entry of each term with a linear scan.
    fn scan_term_ends(log: &[LogId]) -> Vec<LogId> {
        let is_last = |position: &usize| {
            log.get(position + 1).map(|next| next.leader_id) != Some(log[*position].leader_id)
        };
        (0..log.len())
            .filter(is_last)
            .map(|position| log[position])
            .collect()
    }

    proptest! {
        #[test]
        fn term_ends_match_linear_scan(log in logs(), purged in any::<prop::sample::Index>()) {
            let remaining = &log[purged.index(log.len())..];
            let (first, last) = (remaining[0], remaining[remaining.len() - 1]);
            prop_assert_eq!(
                build_index(&log).last_of_each_term(first, last),
                Some(scan_term_ends(remaining))
            );
            let mut rebuilt = TermIndex::default();
            rebuilt.rebuild(first, &scan_term_ends(remaining));
            prop_assert_eq!(rebuilt, build_index(remaining));
        }

        /// After a crash, the persisted index may miss a truncation and the entries that another
        /// leader appended after it.
        #[test]
        fn stale_index_is_valid_for_remaining_entries(
            log in logs(),
            truncate_at in any::<prop::sample::Index>(),
            term_gap in 0u64..3,
        ) {
            let kept = &log[..=truncate_at.index(log.len())];
            let last = kept[kept.len() - 1];
            let persisted = build_index(&log).term_starts().to_vec();
            let term_index = TermIndex::recover(persisted.clone(), last);
            prop_assert_eq!(
                term_index.last_of_each_term(kept[0], last),
                Some(scan_term_ends(kept))
            );
            // The log ends in a term that the persisted index does not contain.
            let unknown = id(
                log[log.len() - 1].leader_id.term + 1 + term_gap,
                last.index + 1,
            );
            prop_assert_eq!(TermIndex::recover(persisted, unknown), TermIndex::default());
        }
    }

    #[test]
    fn entries_before_first_indexed_term_are_not_covered() {
        let mut term_index = TermIndex::default();
        assert!(term_index.append(id(4, 20), 10));
        assert!(!term_index.append(id(4, 21), 10));
        assert_eq!(term_index.last_of_each_term(id(3, 10), id(4, 21)), None);
        assert_eq!(
            term_index.last_of_each_term(id(4, 21), id(4, 21)),
            Some(vec![id(4, 21)])
        );
    }

    #[test]
    fn purged_terms_are_removed() {
        let mut term_index = TermIndex::default();
        for start in [id(1, 1), id(2, 5), id(4, 9)] {
            assert!(term_index.append(start, 1));
        }
        assert!(term_index.append(id(5, 12), 7));
        assert_eq!(term_index.term_starts(), [id(2, 5), id(4, 9), id(5, 12)]);
        term_index.truncate_from(9);
        assert_eq!(term_index.term_starts(), [id(2, 5)]);
    }
}
