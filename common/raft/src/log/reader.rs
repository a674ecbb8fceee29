//! Read path of the Raft log: recent entries come from the cache, older ones from the database.
//!
//! Entries can be removed during a read. A *purge* removes them from the start of the log, and a
//! *truncation* from its end. The log's *epoch* counts its truncations, and is unrelated to a
//! range's epoch. Its *read generation* changes with every purge or truncation.

use std::ops::Range;
use std::sync::Arc;
use std::{iter, mem};

use futures::{Stream, stream};
use holdfast_common::env::blocking;

use super::error::Error;
use super::group::{GroupInner, MAX_READ_BYTES};
use super::records;
use super::state::GroupLogState;
use crate::types::Entry;

/// Maximum number of concurrent reads on blocking threads.
pub(super) const MAX_BLOCKING_READS: u32 = 4;

/// Minimum number of uncached entries for which a read moves to a blocking thread. Smaller reads
/// are usually for recent entries, which are still in a memtable.
const MIN_BLOCKING_READ_ENTRIES: u64 = 8;

/// A read in progress. The state lock is released while the database is read, so each step
/// revalidates against the current state: a truncation restarts the read, and a purge moves its
/// start forward.
struct RangeRead {
    range: Range<u64>,
    /// The epoch in which `entries` were read, or `None` before the first step.
    epoch: Option<u64>,
    entries: Vec<Entry>,
    /// Remaining byte budget. The entry that exhausts it is the last one returned.
    remaining_bytes: usize,
    max_bytes: usize,
}

/// First and last index, inclusive, to read from the database next.
type DiskRange = (u64, u64);

impl GroupInner {
    /// Like [`read`](Self::read), for replication. A lagging follower may need entries from disk;
    /// those are read on a blocking thread so that other tasks keep running.
    pub(super) async fn read_for_follower(
        self: &Arc<Self>,
        range: Range<u64>,
    ) -> Result<Vec<Entry>, Error> {
        let is_mostly_cached = range.end.saturating_sub(range.start) < MIN_BLOCKING_READ_ENTRIES
            || (self.state.lock().cache.first_index())
                .is_some_and(|cached| cached < range.start + MIN_BLOCKING_READ_ENTRIES);
        if is_mostly_cached {
            return self.read(range, MAX_READ_BYTES);
        }
        // Boxed, because every replication stream embeds this future, even if it never reads from
        // disk.
        Box::pin(Arc::clone(self).read_on_blocking_thread(range)).await
    }

    async fn read_on_blocking_thread(
        self: Arc<Self>,
        range: Range<u64>,
    ) -> Result<Vec<Entry>, Error> {
        // Shows flow control that the replication stream is waiting for the disk, and is not idle.
        let _in_progress = self.activity.disk_reads.token();
        let permit = Arc::clone(&self.shared.read_permits).acquire_owned().await;
        let read = blocking::run(move || {
            let read = self.read(range, MAX_READ_BYTES);
            drop(self);
            drop(permit);
            read
        });
        read.await.unwrap_or(Err(Error::Closed))
    }

    /// Returns the consecutive entries of `range` that the log has. Stops after the entry that
    /// reaches `max_bytes`.
    pub(super) fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<Entry>, Error> {
        let mut read = RangeRead {
            range,
            epoch: None,
            entries: Vec::new(),
            remaining_bytes: max_bytes,
            max_bytes,
        };

        loop {
            let (disk_range, generation) = {
                let state = self.state.lock();
                self.check(&state)?;
                (read.step(&state), state.read_generation())
            };
            let Some(disk_range) = disk_range else {
                return Ok(read.entries);
            };

            // The lock is not held here, so a truncation or purge may remove entries during the
            // read. A missing entry is corruption only if neither has happened.
            let is_complete = self
                .read_from_disk(disk_range, &mut read)
                .map_err(|error| self.fail(error))?;
            if !is_complete && self.state.lock().read_generation() == generation {
                let index = read.next_index().unwrap_or(disk_range.0);
                return Err(self.fail(Error::missing_entry(self.id, index)));
            }
        }
    }

    /// Reads consecutive entries until one is missing or the byte budget is exhausted. Returns
    /// false if one is missing.
    fn read_from_disk(
        &self,
        (first, last): DiskRange,
        read: &mut RangeRead,
    ) -> Result<bool, Error> {
        for index in first..=last {
            let Some(value) = self.shared.database.entry(self.id, index)? else {
                return Ok(false);
            };
            let entry = records::decode_entry(index, &value).map_err(|e| Error::CorruptGroup {
                group: self.id,
                reason: format!("cannot decode entry {index}: {e}"),
            })?;
            read.push(entry);
            if read.remaining_bytes == 0 {
                return Ok(true);
            }
        }
        Ok(read.next_index() == Some(last + 1))
    }

    /// Fails the whole log: a read error is as fatal as a write error.
    fn fail(&self, error: Error) -> Error {
        self.shared.health.fail(error.clone());
        error
    }
}

impl RangeRead {
    /// Reads from the cache, or returns the range to read from the database before the next step.
    /// Returns `None` when the read is complete.
    fn step(&mut self, state: &GroupLogState) -> Option<DiskRange> {
        let first = state.first.unwrap_or(u64::MAX);
        let epoch = Some(state.read_generation().epoch);
        // Discard the result if some of it has been purged meanwhile: for a purged index, the
        // database may return an overwritten entry.
        let first_read = self.entries.first().map(|entry| entry.log_id.index);
        let was_purged = first_read.is_some_and(|first_read| first_read < first);
        if self.epoch != epoch || was_purged {
            self.epoch = epoch;
            self.entries.clear();
            self.remaining_bytes = self.max_bytes;
        }

        let next = self.next_index().unwrap_or(self.range.start.max(first));
        let end = self.range.end.min(state.end());
        if next >= end || self.remaining_bytes == 0 {
            return None;
        }

        let cached = state.cache.first_index().unwrap_or(end).min(end);
        if next < cached {
            return Some((next, cached - 1));
        }
        for entry in state.cache.range(next..end) {
            if self.remaining_bytes == 0 {
                break;
            }
            self.push(entry.clone());
        }
        None
    }

    fn push(&mut self, entry: Entry) {
        self.remaining_bytes = self
            .remaining_bytes
            .saturating_sub(records::entry_bytes(&entry));
        self.entries.push(entry);
    }

    /// Returns the index after the last entry read.
    fn next_index(&self) -> Option<u64> {
        self.entries.last().map(|entry| entry.log_id.index + 1)
    }
}

/// Streams the entries in `range`. `read` returns a size-limited chunk from the start of the
/// remaining range, so a long range is never in memory all at once.
pub(super) fn stream_chunks<E>(
    mut range: Range<u64>,
    read: impl Fn(Range<u64>) -> Result<Vec<Entry>, E>,
) -> impl Stream<Item = Result<Entry, E>> {
    let mut chunk = Vec::<Entry>::new().into_iter();
    stream::iter(iter::from_fn(move || {
        if chunk.as_slice().is_empty() && !range.is_empty() {
            // After an error or an empty chunk, `range` stays empty, which ends the stream.
            let remaining = mem::take(&mut range);
            chunk = match read(remaining.clone()) {
                Ok(entries) => entries.into_iter(),
                Err(error) => return Some(Err(error)),
            };
            range = chunk.as_slice().last()?.log_id.index + 1..remaining.end;
        }
        chunk.next().map(Ok)
    }))
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::{RangeId, ReplicaId};

    use super::*;
    use crate::log::cache::CacheBudget;
    use crate::log::keys::GroupId;
    use crate::types::Payload;

    #[test]
    fn entries_purged_during_read_are_discarded() {
        let entry = |index| Entry {
            log_id: records::log_id(1, index),
            payload: Payload::Blank,
        };
        let group = GroupId {
            range: RangeId(1),
            replica: ReplicaId(1),
        };
        let mut state = GroupLogState::new(group, None, Arc::new(CacheBudget::new(0, 0)));
        let appended = state
            .append((1..=9).map(entry).collect())
            .expect("append consecutive entries");
        state.on_entries_stored(appended.watermark);

        let mut read = RangeRead {
            range: 0..99,
            epoch: None,
            entries: Vec::new(),
            remaining_bytes: usize::MAX,
            max_bytes: usize::MAX,
        };
        assert_eq!(read.step(&state), Some((1, 9)));
        (1..=9).for_each(|index| read.push(entry(index)));
        state.purge(records::log_id(1, 4));
        assert_eq!(read.step(&state), Some((5, 9)));
        (5..=9).for_each(|index| read.push(entry(index)));
        assert_eq!(read.step(&state), None);
        assert_eq!(read.entries.len(), 5);
    }
}
