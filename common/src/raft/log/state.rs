//! What a group's log is, in memory: its bounds, its vote, its newest entries. No IO here: operations change the state at
//! once and hand back the rows that make the change last.
//!
//! The entries are those with indices `first..=last`, consecutive. Those below `stored` are in the database, those from
//! there on only in the cache.

use std::sync::Arc;

use bytes::Bytes;

use super::LogBounds;
use super::cache::{Budget, Cache};
use super::database::{Row, Space};
use super::error::Error;
use super::keys::{self, ENTRY_KEY_BYTES, GroupId, GroupRow};
use super::queue::Rows;
use super::records::{self, ENTRY_HEADER_BYTES};
use super::term_index::Leaders;
use crate::raft::types::{Entry, LogId, Payload, Vote};

/// A group's log.
#[derive(Debug)]
pub(super) struct State {
    group: GroupId,
    pub(super) vote: Option<Vote>,
    pub(super) purged: Option<LogId>,
    /// The last entry, or what was purged last when there is none.
    pub(super) last: Option<LogId>,
    /// Index of the oldest entry, when there is one.
    pub(super) first: Option<u64>,
    pub(super) cache: Cache,
    pub(super) leaders: Leaders,
    stored: u64,
    /// Counts truncations: what was read or stored before one may no longer be the log.
    epoch: u64,
    /// Whether the database knows the group at all.
    is_born: bool,
    /// Whether the group is being destroyed.
    pub(super) is_dropped: bool,
}

/// See [`State::tenure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Tenure {
    pub(super) epoch: u64,
    first: Option<u64>,
}

/// Rows of an append.
#[derive(Debug)]
pub(super) struct Appended {
    pub(super) rows: Rows,
    pub(super) entries: usize,
    pub(super) stored: Stored,
}

/// What is in the database once an append has been committed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stored {
    epoch: u64,
    next: u64,
}

impl State {
    /// A group that the database has never heard of. It begins behind `origin`.
    pub(super) fn unborn(group: GroupId, origin: Option<LogId>, budget: Arc<Budget>) -> Self {
        Self::stored(group, None, origin, None, budget).with_birth_pending()
    }

    /// A group as the database has it: `span` is the index of its oldest entry and the id of its newest.
    pub(super) fn stored(
        group: GroupId,
        vote: Option<Vote>,
        purged: Option<LogId>,
        span: Option<(u64, LogId)>,
        budget: Arc<Budget>,
    ) -> Self {
        let last = span.map_or(purged, |(_, last)| Some(last));
        Self {
            group,
            vote,
            purged,
            last,
            first: span.map(|(first, _)| first),
            cache: Cache::new(budget),
            leaders: Leaders::default(),
            stored: last.map_or(0, |last| last.index + 1),
            epoch: 0,
            is_born: true,
            is_dropped: false,
        }
    }

    fn with_birth_pending(mut self) -> Self {
        self.is_born = false;
        self
    }

    pub(super) fn bounds(&self) -> LogBounds {
        LogBounds {
            purged: self.purged,
            last: self.last,
            vote: self.vote,
        }
    }

    /// Stays the same for as long as entries below [`State::end`] that could be read can still be read.
    pub(super) fn tenure(&self) -> Tenure {
        Tenure {
            epoch: self.epoch,
            first: self.first,
        }
    }

    /// Index behind the last entry.
    pub(super) fn end(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    /// Appends entries. Their rows and their cached commands share one allocation.
    pub(super) fn append(&mut self, entries: Vec<Entry>) -> Result<Appended, Error> {
        self.check_order(&entries)?;
        let mut block = Vec::with_capacity(
            entries
                .iter()
                .map(|e| ENTRY_KEY_BYTES + records::entry_bytes(e))
                .sum(),
        );
        for entry in &entries {
            block.extend_from_slice(&keys::entry(self.group, entry.log_id.index));
            records::encode_entry(entry, &mut block);
        }
        let mut block = Bytes::from(block);
        let block_bytes = block.len();
        let count = entries.len();
        let mut rows = Rows::with_capacity(count);
        rows.extend(self.birth());
        let mut has_new_leader = false;
        for mut entry in entries {
            let key = block.split_to(ENTRY_KEY_BYTES);
            let value = block.split_to(records::entry_bytes(&entry));
            if let Payload::Normal(command) = &mut entry.payload {
                command.0 = value.slice(ENTRY_HEADER_BYTES..);
            }
            rows.push(Row {
                space: Space::Log,
                key,
                value: Some(value),
            });
            let oldest = *self.first.get_or_insert(entry.log_id.index);
            self.last = Some(entry.log_id);
            has_new_leader |= self.leaders.append(entry.log_id, oldest);
            self.cache.push(entry, block_bytes);
        }
        if has_new_leader {
            let key = keys::group_row(self.group, GroupRow::Leaders);
            rows.push(Row::raft(
                &key,
                Some(records::encode_leaders(self.leaders.begins())),
            ));
        }
        Ok(Appended {
            rows,
            entries: count,
            stored: Stored {
                epoch: self.epoch,
                next: self.end(),
            },
        })
    }

    /// Only the very first entry of a log may have any index.
    fn check_order(&self, entries: &[Entry]) -> Result<(), Error> {
        let Some(first) = entries.first() else {
            return Ok(());
        };
        let expected = self.last.map_or(first.log_id.index, |last| last.index + 1);
        match entries
            .iter()
            .zip(expected..)
            .find(|(entry, expected)| entry.log_id.index != *expected)
        {
            None => Ok(()),
            Some((entry, expected)) => Err(Error::OutOfOrder {
                group: self.group,
                last: expected.checked_sub(1),
                index: entry.log_id.index,
            }),
        }
    }

    /// Notes that an append has been committed, and lets go of what need not be cached any longer.
    pub(super) fn entries_stored(&mut self, stored: Stored) {
        if stored.epoch == self.epoch {
            self.stored = self.stored.max(stored.next);
        }
        self.cache.evict(self.stored);
    }

    /// Rows that save a vote. [`State::vote`] is for the caller to change when they are durable.
    pub(super) fn save_vote(&mut self, vote: &Vote) -> Vec<Row> {
        let row = Row::raft(
            &keys::group_row(self.group, GroupRow::Vote),
            Some(records::encode_vote(vote)),
        );
        self.birth().into_iter().chain([row]).collect()
    }

    /// Removes the entries behind `after`, all of them if it is none. No rows when there are no such entries.
    pub(super) fn truncate_after(&mut self, after: Option<LogId>) -> Vec<Row> {
        let (Some(first), end) = (self.first, self.end()) else {
            return Vec::new();
        };
        let from = after
            .map_or(first, |after| after.index.saturating_add(1))
            .max(first);
        if from >= end {
            return Vec::new();
        }
        if from == first {
            self.first = None;
            self.last = self.purged;
        } else {
            self.last = after;
        }
        self.cache.truncate_from(from);
        self.leaders.truncate_from(from);
        self.stored = self.stored.min(from);
        self.epoch += 1;
        (from..end)
            .map(|index| Row::no_entry(self.group, index))
            .collect()
    }

    /// Removes the entries up to `upto`, inclusive, whether there are that many or not. No row when that was done before.
    pub(super) fn purge(&mut self, upto: LogId) -> Option<Row> {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return None;
        }
        self.purged = Some(upto);
        if self.end() > upto.index.saturating_add(1) {
            self.first = self.first.map(|first| first.max(upto.index + 1));
        } else {
            self.first = None;
            self.last = Some(upto);
        }
        self.cache.purge_to(upto.index);
        self.stored = self.stored.max(upto.index.saturating_add(1));
        self.is_born = true;
        Some(self.purged_row())
    }

    /// The row with which a group enters the database, in the same batch as whatever is stored first: where it begins.
    fn birth(&mut self) -> Option<Row> {
        let is_first = !std::mem::replace(&mut self.is_born, true);
        is_first.then(|| self.purged_row())
    }

    fn purged_row(&self) -> Row {
        let key = keys::group_row(self.group, GroupRow::Purged);
        Row::raft(&key, Some(records::encode_purged(self.purged)))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::raft::types::Command;
    use crate::types::ids::{RangeId, ReplicaId};

    const GROUP: GroupId = GroupId {
        range: RangeId(3),
        replica: ReplicaId(4),
    };

    fn budget() -> Arc<Budget> {
        Arc::new(Budget::new(1 << 20, 1 << 20))
    }

    fn id(term: u64, index: u64) -> LogId {
        records::log_id(term, index)
    }

    fn entry(term: u64, index: u64) -> Entry {
        Entry {
            log_id: id(term, index),
            payload: Payload::Normal(Command(Bytes::from(format!("{term}/{index}")))),
        }
    }

    fn entries(term: u64, indices: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
        indices.map(|index| entry(term, index)).collect()
    }

    /// A state with entries 1 to 10 of term 1, all in the database.
    fn ten() -> State {
        let mut state = State::unborn(GROUP, None, budget());
        let appended = state.append(entries(1, 1..=10)).expect("in order");
        state.entries_stored(appended.stored);
        state
    }

    /// What rows do, in words.
    fn told(rows: &[Row]) -> Vec<String> {
        rows.iter()
            .map(|row| match (row.space, &row.value) {
                (Space::Log, Some(_)) => format!("put {}", keys::index_of(&row.key).expect("an index")),
                (Space::Log, None) => format!("del {}", keys::index_of(&row.key).expect("an index")),
                (Space::Raft, Some(_)) => format!("row {}", row.key[17]),
                (Space::Raft, None) => format!("no row {}", row.key[17]),
            })
            .collect()
    }

    #[test]
    fn the_first_write_tells_where_the_log_begins() {
        let mut state = State::unborn(GROUP, Some(id(0, 5)), budget());
        assert_eq!((state.purged, state.last), (Some(id(0, 5)), Some(id(0, 5))));
        let rows = state.save_vote(&Vote::new(1, ReplicaId(4)));
        assert_eq!(told(&rows), ["row 2", "row 1"]);
        assert_eq!(
            records::decode_purged(rows[0].value.as_ref().expect("a value")),
            Ok(Some(id(0, 5)))
        );
        let appended = state.append(vec![entry(1, 6)]).expect("in order");
        assert_eq!(told(&appended.rows), ["put 6", "row 5"]);
        let appended = state.append(vec![entry(1, 7)]).expect("in order");
        assert_eq!(told(&appended.rows), ["put 7"], "by the same leader");
    }

    #[test]
    fn commands_are_cached_in_the_memory_of_their_rows() {
        let mut state = State::unborn(GROUP, None, budget());
        let appended = state.append(vec![entry(1, 1)]).expect("in order");
        state.entries_stored(appended.stored);
        let row = appended.rows[1].value.clone().expect("a value");
        let Some(Payload::Normal(command)) =
            state.cache.range(1..2).next().map(|entry| entry.payload.clone())
        else {
            panic!("a command");
        };
        assert_eq!(command.0.as_ptr(), row[ENTRY_HEADER_BYTES..].as_ptr());
        assert_eq!(&command.0[..], b"1/1");
    }

    #[test]
    fn what_stays_of_a_large_append_does_not_keep_all_of_its_memory() {
        // The total is spent, so the group keeps no more than 1 KiB.
        let mut state = State::unborn(GROUP, None, Arc::new(Budget::new(0, 64 << 10)));
        let appended = state.append(entries(1, 1..=100)).expect("in order");
        state.entries_stored(appended.stored);
        let first = state.cache.first().expect("some stay");
        assert!(first > 1, "some are gone");
        let rows = &appended.rows[first as usize..];
        for (row, entry) in rows.iter().zip(state.cache.range(first..101)) {
            let command = &row.value.as_ref().expect("a value")[ENTRY_HEADER_BYTES..];
            let Payload::Normal(kept) = &entry.payload else {
                panic!("a command");
            };
            assert_eq!(&kept.0[..], command);
            assert_ne!(kept.0.as_ptr(), command.as_ptr());
        }
    }

    #[test]
    fn a_hole_is_refused() {
        let mut state = ten();
        assert!(matches!(
            state.append(vec![entry(1, 12)]),
            Err(Error::OutOfOrder {
                last: Some(10),
                index: 12,
                ..
            })
        ));
        assert!(state.append(vec![entry(1, 11), entry(1, 13)]).is_err());
        assert!(state.append(vec![entry(2, 10)]).is_err());
        assert_eq!(state.end(), 11, "nothing of a refused append stays");
        assert_eq!(state.cache.range(0..99).count(), 10);
    }

    #[test]
    fn truncation_removes_the_tail_and_lets_it_be_rewritten() {
        let mut state = ten();
        assert_eq!(
            told(&state.truncate_after(Some(id(1, 7)))),
            ["del 8", "del 9", "del 10"]
        );
        assert_eq!(state.last, Some(id(1, 7)));
        assert_eq!(
            told(&state.append(entries(2, 8..=8)).expect("in order").rows),
            ["put 8", "row 5"]
        );
        assert_eq!(state.last, Some(id(2, 8)));
        assert!(state.truncate_after(Some(id(2, 8))).is_empty());
        assert_eq!(state.truncate_after(None).len(), 8);
        assert_eq!((state.first, state.last), (None, None));
    }

    #[test]
    fn an_append_from_before_a_truncation_does_not_count_as_stored() {
        let mut state = State::unborn(GROUP, None, Arc::new(Budget::new(0, 0)));
        let old = state.append(entries(1, 1..=5)).expect("in order");
        state.truncate_after(Some(id(1, 2)));
        let new = state.append(entries(2, 3..=5)).expect("in order");
        state.entries_stored(old.stored);
        assert_eq!(state.cache.first(), Some(1), "nothing is known to be stored");
        state.entries_stored(new.stored);
        assert_eq!(state.cache.first(), None);
    }

    #[test]
    fn a_purge_is_one_row_however_many_entries_go() {
        let mut state = ten();
        let purged = state.purge(id(1, 4)).expect("something to purge");
        assert_eq!(told(&[purged]), ["row 2"]);
        assert_eq!(
            (state.first, state.purged, state.last),
            (Some(5), Some(id(1, 4)), Some(id(1, 10)))
        );
        assert!(state.purge(id(1, 4)).is_none());
        assert_eq!(state.truncate_after(None).len(), 6);
        assert_eq!((state.first, state.last), (None, Some(id(1, 4))));
    }

    #[test]
    fn a_purge_beyond_the_end_leaves_an_empty_log_there() {
        let mut state = ten();
        assert!(state.purge(id(3, 500)).is_some());
        assert_eq!((state.first, state.last), (None, Some(id(3, 500))));
        assert!(state.append(vec![entry(3, 11)]).is_err());
        let appended = state.append(vec![entry(3, 501)]).expect("in order");
        assert_eq!(told(&appended.rows), ["put 501", "row 5"]);
        assert!(state.purge(id(3, 501)).is_some());
        assert_eq!((state.first, state.last), (None, Some(id(3, 501))));
    }

    #[test]
    fn a_purge_tells_where_an_empty_log_begins() {
        let mut state = State::unborn(GROUP, None, budget());
        assert!(state.purge(id(1, 9)).is_some());
        assert_eq!(
            told(&state.append(vec![entry(1, 10)]).expect("in order").rows),
            ["put 10", "row 5"],
            "already born"
        );
    }
}
