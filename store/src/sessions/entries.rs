//! Which entries have live outcomes: each has a row on disk, which goes with the last of them.

use holdfast_common::ids::SessionId;
use smallvec::SmallVec;

use super::ordered::Ordered;

/// The names of an entry's writes, in the order of its row; may name some whose outcomes are forgotten.
pub(super) type Writes = SmallVec<[(SessionId, u64); 2]>;

/// How many outcomes are live, by the entries that made them.
#[derive(Clone, Debug, Default)]
pub(super) struct Entries {
    /// By index. The first has live outcomes. Some of the others may have none any more: one session that does not get on may keep thousands
    /// before them, and to close each gap at once would move those with every write.
    by_index: Ordered<u64, Entry>,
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
        let all = self.by_index.iter().map(|(index, entry)| (index, entry.live));
        all.filter(|(_, live)| *live > 0)
    }

    /// The first entry with live outcomes.
    pub(super) fn oldest(&self) -> Option<(u64, &Writes)> {
        let (index, entry) = self.by_index.iter().next()?;
        Some((index, &entry.writes))
    }

    /// The writes of the entry at `index`, if it has live outcomes.
    pub(super) fn writes(&self, index: u64) -> Option<&Writes> {
        let entry = self.by_index.get(index)?;
        (entry.live > 0).then_some(&entry.writes)
    }

    /// The entry at `index` has the outcome of one more write.
    pub(super) fn add(&mut self, index: u64, session: SessionId, sequence: u64) {
        let entry = self.by_index.get_or_insert_with(index, Entry::default);
        entry.live += 1;
        entry.writes.push((session, sequence));
        self.live += 1;
    }

    /// An outcome of the entry at `index` is forgotten. `forgotten` receives the entry if that was its last one.
    pub(super) fn release(&mut self, index: u64, forgotten: &mut Vec<u64>) {
        let Some(entry) = self.by_index.get_mut(index) else {
            return;
        };
        entry.live -= 1;
        self.live -= 1;
        if entry.live > 0 {
            return;
        }
        entry.writes = Writes::new();
        forgotten.push(index);
        while self.by_index.pop_first_if(|_, first| first.live == 0).is_some() {}
        // More than half of them have none.
        if self.by_index.len() > 2 * self.live {
            self.by_index.retain(|entry| entry.live > 0);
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
            assert!(entries.by_index.len() <= 21, "{}", entries.by_index.len());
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
