//! Index of live outcomes by log entry. An *outcome* is the cached result of a write, and is *live*
//! until the session table evicts it. Each entry with live outcomes has an outcome row on disk,
//! which is deleted with its last outcome.

use std::collections::BTreeMap;

use holdfast_common::types::ids::SessionId;
use smallvec::SmallVec;

/// The session and sequence number of an entry's writes, in row order. May include writes whose
/// outcomes were evicted.
pub(super) type WriteIds = SmallVec<[(SessionId, u64); 2]>;

/// Counts live outcomes by the log entry that produced them.
#[derive(Clone, Debug, Default)]
pub(super) struct OutcomeIndex {
    /// Every entry in the map has at least one live outcome.
    by_index: BTreeMap<u64, EntryOutcomes>,
    live: usize,
}

#[derive(Clone, Debug, Default)]
struct EntryOutcomes {
    live: usize,
    writes: WriteIds,
}

impl OutcomeIndex {
    /// Returns the total number of live outcomes.
    pub(super) fn live(&self) -> usize {
        self.live
    }

    /// Returns each entry's log index and number of live outcomes, in log order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, usize)> {
        self.by_index
            .iter()
            .map(|(index, entry)| (*index, entry.live))
    }

    /// Returns the oldest entry with live outcomes.
    pub(super) fn oldest(&self) -> Option<(u64, &WriteIds)> {
        let (index, entry) = self.by_index.first_key_value()?;
        Some((*index, &entry.writes))
    }

    /// Returns the writes of the entry at `index`, if it has live outcomes.
    pub(super) fn writes(&self, index: u64) -> Option<&WriteIds> {
        self.by_index.get(&index).map(|entry| &entry.writes)
    }

    /// Adds an outcome to the entry at `index`.
    pub(super) fn add(&mut self, index: u64, session: SessionId, sequence: u64) {
        let entry = self.by_index.entry(index).or_default();
        entry.live += 1;
        entry.writes.push((session, sequence));
        self.live += 1;
    }

    /// Removes an outcome from the entry at `index`. If it was the last, appends `index` to
    /// `released`.
    pub(super) fn release(&mut self, index: u64, released: &mut Vec<u64>) {
        let Some(entry) = self.by_index.get_mut(&index) else {
            return;
        };
        entry.live -= 1;
        self.live -= 1;
        if entry.live == 0 {
            self.by_index.remove(&index);
            released.push(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stuck_session_does_not_retain_other_entries() {
        let (stuck, other) = (SessionId(1), SessionId(2));
        let mut entries = OutcomeIndex::default();
        let mut released = Vec::new();
        for index in 0..10 {
            entries.add(index, stuck, index);
        }
        for index in 10..10_000 {
            entries.add(index, other, index);
            entries.release(index, &mut released);
        }
        assert!(released.into_iter().eq(10u64..10_000));
        assert!(entries.iter().eq((0..10).map(|index| (index, 1))));
        assert_eq!(entries.writes(9_999), None);
    }

    #[test]
    fn fully_released_entry_starts_empty_when_reused() {
        let mut entries = OutcomeIndex::default();
        let mut released = Vec::new();
        entries.add(1, SessionId(1), 1);
        entries.add(2, SessionId(1), 2);
        entries.release(2, &mut released);
        entries.add(2, SessionId(1), 3);
        assert_eq!(entries.writes(2).unwrap()[..], [(SessionId(1), 3)]);
        assert_eq!((entries.live(), released), (2, vec![2]));
        entries.release(1, &mut Vec::new());
        assert_eq!(entries.oldest().unwrap().0, 2);
    }
}
