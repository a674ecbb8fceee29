//! The fjall database under the log: two keyspaces, rows in and out. Only the committer writes.

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use fjall::PersistMode;
use fjall::util::prefix_to_range;

use super::Options;
use super::compaction_filter::Garbage;
use super::error::Error;
use super::keys::{self, GroupId};
use crate::storage::lsm;
use crate::storage::lsm::{Change, GarbageFilter};
use crate::storage::wal::OpenError;

/// How many keyspaces there are.
pub(super) const KEYSPACES: usize = 2;

/// A keyspace of the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Space {
    /// Votes, bounds, local records.
    Raft,
    /// Entries.
    Log,
}

/// One row to write.
#[derive(Debug, Clone)]
pub(super) struct Row {
    pub(super) space: Space,
    pub(super) key: Bytes,
    /// None removes the row: with a strong tombstone, because a weak one can bring back an index that was rewritten.
    pub(super) value: Option<Bytes>,
}

impl Row {
    /// A row of the `raft` keyspace.
    pub(super) fn raft(key: &[u8], value: Option<Vec<u8>>) -> Self {
        Self {
            space: Space::Raft,
            key: Bytes::copy_from_slice(key),
            value: value.map(Bytes::from),
        }
    }

    /// The removal of an entry.
    pub(super) fn no_entry(group: GroupId, index: u64) -> Self {
        Self {
            space: Space::Log,
            key: Bytes::copy_from_slice(&keys::entry(group, index)),
            value: None,
        }
    }

    /// What the row adds to a batch, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// The open database.
pub(super) struct Database {
    pub(super) lsm: Arc<dyn lsm::Database>,
    garbage: Garbage,
    #[cfg(test)]
    pub(super) fail_next_sync: std::sync::atomic::AtomicBool,
}

impl Database {
    /// Opens the database in `dir`, whose journal has been checked, or creates it.
    pub(super) fn open(dir: &Path, options: &Options) -> Result<Self, OpenError> {
        let garbage = Garbage::default();
        let purged = garbage.clone();
        let is_purged: GarbageFilter = Arc::new(move |key| purged.contains(key));
        let options = lsm::Options {
            keyspaces: vec![(keys::RAFT_KEYSPACE, None), (keys::LOG_KEYSPACE, Some(is_purged))],
            cache_bytes: options.block_cache_bytes,
            memtable_bytes: options.memtable_bytes,
            compression: false,
        };
        Ok(Self {
            lsm: lsm::open(dir, &options).map_err(|error| OpenError::from_fjall(dir, error))?,
            garbage,
            #[cfg(test)]
            fail_next_sync: false.into(),
        })
    }

    /// The newest value of a row of the `raft` keyspace.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(self.lsm.get(Space::Raft as usize, key)?)
    }

    /// The rows of the `raft` keyspace whose keys begin with `prefix`, as of the last commit.
    pub(super) fn scan(&self, prefix: &[u8]) -> impl Iterator<Item = Result<(Bytes, Bytes), Error>> + use<> {
        let (start, end) = prefix_to_range(prefix);
        let range = (start.as_ref().map(|key| &**key), end.as_ref().map(|key| &**key));
        let rows = self.lsm.snapshot(Space::Raft as usize).range(range);
        rows.map(|row| Ok(row?))
    }

    /// The newest version of a group's entry, or none. Bloom filters limit this to about one block.
    pub(super) fn entry(&self, group: GroupId, index: u64) -> Result<Option<Bytes>, Error> {
        Ok(self.lsm.get(Space::Log as usize, &keys::entry(group, index))?)
    }

    /// A group's entries with indices from `first` to `last`, both inclusive, in order. Reads a block of every table there is before
    /// the first one comes, which is worth it for who wants them all.
    pub(super) fn entries(
        &self,
        group: GroupId,
        first: u64,
        last: u64,
    ) -> impl Iterator<Item = Result<(u64, Bytes), Error>> + use<> {
        let (first, last) = keys::entries(group, first, last).into_inner();
        let range = (Bound::Included(&first[..]), Bound::Included(&last[..]));
        let rows = self.lsm.snapshot(Space::Log as usize).range(range);
        rows.map(move |row| {
            let (key, value) = row?;
            Ok((index_of(group, &key)?, value))
        })
    }

    /// The indices of a group's entries, as [`Database::entries`] would give them.
    pub(super) fn indices(
        &self,
        group: GroupId,
        first: u64,
        last: u64,
    ) -> impl Iterator<Item = Result<u64, Error>> + use<> {
        self.entries(group, first, last).map(|entry| Ok(entry?.0))
    }

    /// Lets compactions drop a group's entries up to `last`, inclusive. The purge must be durable
    /// first, because the entries may disappear from disk at any time.
    pub(super) fn forget(&self, group: GroupId, last: u64) {
        self.garbage.add(group, last);
        #[cfg(feature = "simulation")]
        self.lsm.forget(
            Space::Log as usize,
            &keys::entry(group, 0),
            &keys::entry(group, last),
        );
    }

    /// Stops compactions from dropping a group's entries.
    pub(super) fn forget_nothing(&self, group: GroupId) {
        self.garbage.remove(group);
    }

    /// The sequence number that fjall will give out next.
    pub(super) fn next_seqno(&self) -> u64 {
        self.lsm.seqno()
    }

    /// Commits the rows as one batch, which is not durable yet. No key may occur twice.
    pub(super) fn commit(&self, rows: impl ExactSizeIterator<Item = Row>) -> Result<(), Error> {
        let change = |Row { space, key, value }| Change {
            keyspace: space as usize,
            key,
            value,
        };
        Ok(self.lsm.commit(rows.map(change).collect())?)
    }

    /// Makes every batch so far survive a crash of the machine.
    pub(super) fn sync(&self) -> Result<(), Error> {
        #[cfg(test)]
        if self.fail_next_sync.load(std::sync::atomic::Ordering::Relaxed) {
            return Err(Error::Failed("made to fail".to_owned()));
        }
        Ok(self.lsm.persist(PersistMode::SyncData)?)
    }

    /// Makes every batch so far survive a crash of the process.
    pub(super) fn flush(&self) -> Result<(), Error> {
        Ok(self.lsm.persist(PersistMode::Buffer)?)
    }

    /// The state of the keyspaces, in the order of [`Space`].
    pub(super) fn stats(&self) -> [lsm::Stats; KEYSPACES] {
        std::array::from_fn(|keyspace| self.lsm.stats(keyspace))
    }
}

fn index_of(group: GroupId, key: &[u8]) -> Result<u64, Error> {
    keys::index_of(key).ok_or_else(|| Error::Corrupt {
        group,
        what: "a key has no index".to_owned(),
    })
}
