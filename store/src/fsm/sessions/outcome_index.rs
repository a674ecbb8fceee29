//! Which entries have live outcomes: each has a row on disk, which goes with the last of them.

use std::collections::BTreeMap;

use holdfast_common::types::ids::SessionId;
use smallvec::SmallVec;

/// The names of an entry's writes, in the order of its row; may name some whose outcomes are forgotten.
pub(super) type Writes = SmallVec<[(SessionId, u64); 2]>;

/// How many outcomes are live, by the entries that made them.
#[derive(Clone, Debug, Default)]
pub(super) struct Entries {
    /// Every entry in the map has at least one live outcome.
    by_index: BTreeMap<u64, Entry>,
    live: usize,
}

#[derive(Clone, Debug, Default)]
struct Entry {
    live: usize,
    writes: Writes,
}

impl Entries {
    /// Live outcomes of all entries together.
    pub(super) fn live(&self) -> usize {
        self.live
    }

    /// The entries with live outcomes by index, and how many each has.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, usize)> {
        self.by_index.iter().map(|(index, entry)| (*index, entry.live))
    }

    /// The first entry with live outcomes.
    pub(super) fn oldest(&self) -> Option<(u64, &Writes)> {
        let (index, entry) = self.by_index.first_key_value()?;
        Some((*index, &entry.writes))
    }

    /// The writes of the entry at `index`, if it has live outcomes.
    pub(super) fn writes(&self, index: u64) -> Option<&Writes> {
        self.by_index.get(&index).map(|entry| &entry.writes)
    }

    /// The entry at `index` has the outcome of one more write.
    pub(super) fn add(&mut self, index: u64, session: SessionId, sequence: u64) {
        let entry = self.by_index.entry(index).or_default();
        entry.live += 1;
        entry.writes.push((session, sequence));
        self.live += 1;
    }

    /// An outcome of the entry at `index` is forgotten. `forgotten` receives the entry if that was its last one.
    pub(super) fn release(&mut self, index: u64, forgotten: &mut Vec<u64>) {
        let Some(entry) = self.by_index.get_mut(&index) else {
            return;
        };
        entry.live -= 1;
        self.live -= 1;
        if entry.live == 0 {
            self.by_index.remove(&index);
            forgotten.push(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_one_session_holds_up_keeps_no_entries_of_others() {
        let (stuck, other) = (SessionId(1), SessionId(2));
        let (mut entries, mut forgotten) = (Entries::default(), Vec::new());
        for index in 0..10 {
            entries.add(index, stuck, index);
        }
        for index in 10..10_000 {
            entries.add(index, other, index);
            entries.release(index, &mut forgotten);
        }
        assert!(forgotten.into_iter().eq(10u64..10_000));
        assert!(entries.iter().eq((0..10).map(|index| (index, 1))));
        assert_eq!(entries.writes(9_999), None);
    }

    #[test]
    fn an_entry_that_has_forgotten_all_begins_anew() {
        let (mut entries, mut forgotten) = (Entries::default(), Vec::new());
        entries.add(1, SessionId(1), 1);
        entries.add(2, SessionId(1), 2);
        entries.release(2, &mut forgotten);
        entries.add(2, SessionId(1), 3);
        assert_eq!(entries.writes(2).unwrap()[..], [(SessionId(1), 3)]);
        assert_eq!((entries.live(), forgotten), (2, vec![2]));
        entries.release(1, &mut Vec::new());
        assert_eq!(entries.oldest().unwrap().0, 2);
    }
}
