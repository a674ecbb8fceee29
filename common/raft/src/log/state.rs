//! In-memory state of a group's log: bounds, vote and cached entries. Performs no I/O: operations
//! update the state immediately and return the rows that persist the change.
//!
//! The log holds the consecutive entries `first..=last`. Entries below `stored_end` are in the
//! database; the rest exist only in the cache.
//!
//! # Example
//! A follower has stored entries 4 and 5. A new leader replaces entry 7 before it reaches the disk:
//!
//! ```text
//! event                 purged  first  last  stored_end  epoch  rows to write
//!                       3       4      5     6           0
//! append A: 6, 7        3       4      7     6           0      entries 6 and 7
//! truncate after 6      3       4      6     6           1      a tombstone for 7
//! append B: a new 7     3       4      7     6           1      entry 7, the term index
//! A is stored           3       4      7     6           1
//! B is stored           3       4      7     8           1
//! purge up to 5         5       6      7     8           1      the purged log ID
//! ```
//!
//! A's completion is from epoch 0, so it does not advance `stored_end`. If it did, the cache could
//! evict the new entry 7, and a reader would get the old one from the database.

use std::sync::Arc;

use bytes::Bytes;

use super::LogBounds;
use super::cache::{CacheBudget, EntryCache};
use super::database::{LogKeyspace, LogRow};
use super::error::Error;
use super::keys::{self, ENTRY_KEY_BYTES, GroupId, GroupRow};
use super::queue::LogRows;
use super::records::{self, ENTRY_HEADER_BYTES};
use super::term_index::TermIndex;
use crate::types::{Entry, LogId, Payload, Vote};

/// In-memory state of one group's log.
#[derive(Debug)]
pub(super) struct GroupLogState {
    group: GroupId,
    pub(super) vote: Option<Vote>,
    pub(super) purged: Option<LogId>,
    /// The last entry, or the last purged entry if the log is empty.
    pub(super) last: Option<LogId>,
    /// Index of the oldest entry, if any.
    pub(super) first: Option<u64>,
    pub(super) cache: EntryCache,
    pub(super) term_index: TermIndex,
    stored_end: u64,
    /// Number of truncations. Entries read or stored in an earlier epoch may no longer be in the
    /// log.
    epoch: u64,
    /// True once the group's initial row exists in the database or has been queued.
    is_persisted: bool,
    /// True if the group is being dropped.
    pub(super) is_dropped: bool,
}

/// See [`GroupLogState::read_generation`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReadGeneration {
    pub(super) epoch: u64,
    first: Option<u64>,
}

/// The encoded rows of an append.
#[derive(Debug)]
pub(super) struct EncodedAppend {
    pub(super) rows: LogRows,
    pub(super) entries: usize,
    pub(super) watermark: StoredWatermark,
}

/// The end of the stored entries once an append is committed. Valid only in the epoch of that
/// append.
#[derive(Debug, Clone, Copy)]
pub(super) struct StoredWatermark {
    epoch: u64,
    end: u64,
}

impl GroupLogState {
    /// Creates the state of a group that is not in the database yet. Its log starts after `origin`.
    pub(super) fn new(group: GroupId, origin: Option<LogId>, budget: Arc<CacheBudget>) -> Self {
        Self {
            is_persisted: false,
            ..Self::from_stored(group, None, origin, None, budget)
        }
    }

    /// Creates the state of a group loaded from the database. `span` holds the index of the oldest
    /// entry and the ID of the newest.
    pub(super) fn from_stored(
        group: GroupId,
        vote: Option<Vote>,
        purged: Option<LogId>,
        span: Option<(u64, LogId)>,
        budget: Arc<CacheBudget>,
    ) -> Self {
        let last = span.map_or(purged, |(_, last)| Some(last));
        Self {
            group,
            vote,
            purged,
            last,
            first: span.map(|(first, _)| first),
            cache: EntryCache::new(budget),
            term_index: TermIndex::default(),
            stored_end: last.map_or(0, |last| last.index + 1),
            epoch: 0,
            is_persisted: true,
            is_dropped: false,
        }
    }

    pub(super) fn bounds(&self) -> LogBounds {
        LogBounds {
            purged: self.purged,
            last: self.last,
            vote: self.vote,
        }
    }

    /// Returns a value that stays equal as long as no readable entry below [`GroupLogState::end`]
    /// is truncated or purged.
    pub(super) fn read_generation(&self) -> ReadGeneration {
        ReadGeneration {
            epoch: self.epoch,
            first: self.first,
        }
    }

    /// Returns the index after the last entry.
    pub(super) fn end(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    /// Appends entries. Their rows and their cached commands share one allocation.
    pub(super) fn append(&mut self, entries: Vec<Entry>) -> Result<EncodedAppend, Error> {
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
        let mut rows = LogRows::with_capacity(count);
        rows.extend(self.take_initial_row());
        let mut has_new_term = false;
        for mut entry in entries {
            let key = block.split_to(ENTRY_KEY_BYTES);
            let value = block.split_to(records::entry_bytes(&entry));
            if let Payload::Normal(command) = &mut entry.payload {
                command.0 = value.slice(ENTRY_HEADER_BYTES..);
            }
            rows.push(LogRow {
                keyspace: LogKeyspace::Log,
                key,
                value: Some(value),
            });
            let oldest = *self.first.get_or_insert(entry.log_id.index);
            self.last = Some(entry.log_id);
            has_new_term |= self.term_index.append(entry.log_id, oldest);
            self.cache.push(entry, block_bytes);
        }

        // The term index is in the same batch as the entries, so a crash cannot separate them.
        if has_new_term {
            let key = keys::group_row(self.group, GroupRow::TermIndex);
            rows.push(LogRow::raft(
                &key,
                Some(records::encode_term_index(self.term_index.term_starts())),
            ));
        }

        Ok(EncodedAppend {
            rows,
            entries: count,
            watermark: StoredWatermark {
                epoch: self.epoch,
                end: self.end(),
            },
        })
    }

    /// Checks that `entries` continue the log without a gap. Only the very first entry of a log may
    /// have an arbitrary index.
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

    /// Records that an append has been committed, and evicts entries that no longer need to be
    /// cached.
    pub(super) fn on_entries_stored(&mut self, watermark: StoredWatermark) {
        if watermark.epoch == self.epoch {
            self.stored_end = self.stored_end.max(watermark.end);
        }
        self.cache.evict(self.stored_end);
    }

    /// Returns the rows that persist a vote. The caller updates [`GroupLogState::vote`] once they
    /// are durable.
    pub(super) fn save_vote(&mut self, vote: &Vote) -> Vec<LogRow> {
        let row = LogRow::raft(
            &keys::group_row(self.group, GroupRow::Vote),
            Some(records::encode_vote(vote)),
        );
        self.take_initial_row().into_iter().chain([row]).collect()
    }

    /// Removes the entries after `after`, or all entries if it is `None`. Returns a tombstone for
    /// each removed entry.
    pub(super) fn truncate_after(&mut self, after: Option<LogId>) -> Vec<LogRow> {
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
        self.term_index.truncate_from(from);

        // Queued appends may include removed entries. The new epoch keeps their completions from
        // marking the replacements as stored, which would let the cache evict the only copy.
        self.stored_end = self.stored_end.min(from);
        self.epoch += 1;

        (from..end)
            .map(|index| LogRow::delete_entry(self.group, index))
            .collect()
    }

    /// Purges the entries up to and including `up_to`, which may lie beyond the end of the log.
    /// Returns `None` if they were already purged.
    pub(super) fn purge(&mut self, up_to: LogId) -> Option<LogRow> {
        if self
            .purged
            .is_some_and(|purged| purged.index >= up_to.index)
        {
            return None;
        }

        self.purged = Some(up_to);
        if self.end() > up_to.index.saturating_add(1) {
            self.first = self.first.map(|first| first.max(up_to.index + 1));
        } else {
            self.first = None;
            self.last = Some(up_to);
        }

        self.cache.purge_to(up_to.index);
        self.stored_end = self.stored_end.max(up_to.index.saturating_add(1));
        self.is_persisted = true;
        Some(self.purged_row())
    }

    /// Returns the group's initial row, which records where the log starts, unless it has been
    /// written already. It goes into the same batch as the group's first write.
    fn take_initial_row(&mut self) -> Option<LogRow> {
        let is_first = !std::mem::replace(&mut self.is_persisted, true);
        is_first.then(|| self.purged_row())
    }

    fn purged_row(&self) -> LogRow {
        let key = keys::group_row(self.group, GroupRow::Purged);
        LogRow::raft(&key, Some(records::encode_purged(self.purged)))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_common::types::ids::{RangeId, ReplicaId};

    use super::*;
    use crate::types::Command;

    const GROUP: GroupId = GroupId {
        range: RangeId(3),
        replica: ReplicaId(4),
    };

    fn budget() -> Arc<CacheBudget> {
        Arc::new(CacheBudget::new(1 << 20, 1 << 20))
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

    /// Returns a state with entries 1 to 10 of term 1, all stored in the database.
    fn state_with_ten_entries() -> GroupLogState {
        let mut state = GroupLogState::new(GROUP, None, budget());
        let appended = state
            .append(entries(1, 1..=10))
            .expect("append consecutive entries");
        state.on_entries_stored(appended.watermark);
        state
    }

    /// Describes each row as a short string.
    fn describe(rows: &[LogRow]) -> Vec<String> {
        rows.iter()
            .map(|row| match (row.keyspace, &row.value) {
                (LogKeyspace::Log, Some(_)) => format!(
                    "put {}",
                    keys::parse_index(&row.key).expect("key has an index")
                ),
                (LogKeyspace::Log, None) => format!(
                    "del {}",
                    keys::parse_index(&row.key).expect("key has an index")
                ),
                (LogKeyspace::Raft, Some(_)) => format!("row {}", row.key[17]),
                (LogKeyspace::Raft, None) => format!("no row {}", row.key[17]),
            })
            .collect()
    }

    #[test]
    fn first_write_persists_log_origin() {
        let mut state = GroupLogState::new(GROUP, Some(id(0, 5)), budget());
        assert_eq!((state.purged, state.last), (Some(id(0, 5)), Some(id(0, 5))));
        let rows = state.save_vote(&Vote::new(1, ReplicaId(4)));
        assert_eq!(describe(&rows), ["row 2", "row 1"]);
        assert_eq!(
            records::decode_purged(rows[0].value.as_ref().expect("row has a value")),
            Ok(Some(id(0, 5)))
        );
        let appended = state
            .append(vec![entry(1, 6)])
            .expect("append consecutive entries");
        assert_eq!(describe(&appended.rows), ["put 6", "row 5"]);
        let appended = state
            .append(vec![entry(1, 7)])
            .expect("append consecutive entries");
        assert_eq!(describe(&appended.rows), ["put 7"], "the term is unchanged");
    }

    #[test]
    fn cached_commands_share_memory_with_rows() {
        let mut state = GroupLogState::new(GROUP, None, budget());
        let appended = state
            .append(vec![entry(1, 1)])
            .expect("append consecutive entries");
        state.on_entries_stored(appended.watermark);
        let row = appended.rows[1].value.clone().expect("row has a value");
        let Some(Payload::Normal(command)) = state
            .cache
            .range(1..2)
            .next()
            .map(|entry| entry.payload.clone())
        else {
            panic!("expected a command payload");
        };
        assert_eq!(command.0.as_ptr(), row[ENTRY_HEADER_BYTES..].as_ptr());
        assert_eq!(&command.0[..], b"1/1");
    }

    #[test]
    fn partly_evicted_append_releases_its_block() {
        // The total budget is exceeded, so the group keeps at most 1 KiB.
        let mut state = GroupLogState::new(GROUP, None, Arc::new(CacheBudget::new(0, 64 << 10)));
        let appended = state
            .append(entries(1, 1..=100))
            .expect("append consecutive entries");
        state.on_entries_stored(appended.watermark);
        let first = state.cache.first_index().expect("some entries stay cached");
        assert!(first > 1, "some entries are evicted");
        let rows = &appended.rows[first as usize..];
        for (row, entry) in rows.iter().zip(state.cache.range(first..101)) {
            let command = &row.value.as_ref().expect("row has a value")[ENTRY_HEADER_BYTES..];
            let Payload::Normal(cached) = &entry.payload else {
                panic!("expected a command payload");
            };
            assert_eq!(&cached.0[..], command);
            assert_ne!(cached.0.as_ptr(), command.as_ptr());
        }
    }

    #[test]
    fn append_with_gap_is_rejected() {
        let mut state = state_with_ten_entries();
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
        assert_eq!(state.end(), 11, "a rejected append changes nothing");
        assert_eq!(state.cache.range(0..99).count(), 10);
    }

    #[test]
    fn truncated_tail_can_be_rewritten() {
        let mut state = state_with_ten_entries();
        assert_eq!(
            describe(&state.truncate_after(Some(id(1, 7)))),
            ["del 8", "del 9", "del 10"]
        );
        assert_eq!(state.last, Some(id(1, 7)));
        assert_eq!(
            describe(
                &state
                    .append(entries(2, 8..=8))
                    .expect("append consecutive entries")
                    .rows
            ),
            ["put 8", "row 5"]
        );
        assert_eq!(state.last, Some(id(2, 8)));
        assert!(state.truncate_after(Some(id(2, 8))).is_empty());
        assert_eq!(state.truncate_after(None).len(), 8);
        assert_eq!((state.first, state.last), (None, None));
    }

    #[test]
    fn append_from_before_truncation_is_not_counted_as_stored() {
        let mut state = GroupLogState::new(GROUP, None, Arc::new(CacheBudget::new(0, 0)));
        let old = state
            .append(entries(1, 1..=5))
            .expect("append consecutive entries");
        state.truncate_after(Some(id(1, 2)));
        let new = state
            .append(entries(2, 3..=5))
            .expect("append consecutive entries");
        state.on_entries_stored(old.watermark);
        assert_eq!(
            state.cache.first_index(),
            Some(1),
            "no entry is known to be stored"
        );
        state.on_entries_stored(new.watermark);
        assert_eq!(state.cache.first_index(), None);
    }

    #[test]
    fn purge_writes_a_single_row() {
        let mut state = state_with_ten_entries();
        let purged = state.purge(id(1, 4)).expect("purge returns a row");
        assert_eq!(describe(&[purged]), ["row 2"]);
        assert_eq!(
            (state.first, state.purged, state.last),
            (Some(5), Some(id(1, 4)), Some(id(1, 10)))
        );
        assert!(state.purge(id(1, 4)).is_none());
        assert_eq!(state.truncate_after(None).len(), 6);
        assert_eq!((state.first, state.last), (None, Some(id(1, 4))));
    }

    #[test]
    fn purge_beyond_end_leaves_empty_log() {
        let mut state = state_with_ten_entries();
        assert!(state.purge(id(3, 500)).is_some());
        assert_eq!((state.first, state.last), (None, Some(id(3, 500))));
        assert!(state.append(vec![entry(3, 11)]).is_err());
        let appended = state
            .append(vec![entry(3, 501)])
            .expect("append consecutive entries");
        assert_eq!(describe(&appended.rows), ["put 501", "row 5"]);
        assert!(state.purge(id(3, 501)).is_some());
        assert_eq!((state.first, state.last), (None, Some(id(3, 501))));
    }

    #[test]
    fn purge_persists_origin_of_empty_log() {
        let mut state = GroupLogState::new(GROUP, None, budget());
        assert!(state.purge(id(1, 9)).is_some());
        assert_eq!(
            describe(
                &state
                    .append(vec![entry(1, 10)])
                    .expect("append consecutive entries")
                    .rows
            ),
            ["put 10", "row 5"],
            "the purge already wrote the initial row"
        );
    }
}
