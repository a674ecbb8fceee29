//! Row-level access to the two keyspaces of the Raft log's LSM database. Only the *committer*
//! writes: the thread that group-commits the appends and votes of all Raft groups.

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use fjall::PersistMode;
use fjall::util::prefix_to_range;
use holdfast_lsm as lsm;
use holdfast_lsm::wal::OpenError;
use holdfast_lsm::{GarbageFilter, KeyspaceWrite};

use super::LogOptions;
use super::compaction_filter::PurgeFilter;
use super::error::Error;
use super::keys::{self, GroupId};

/// Number of keyspaces.
pub(super) const KEYSPACES: usize = 2;

/// A keyspace of the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LogKeyspace {
    /// Votes, bounds and local records.
    Raft,
    /// Log entries.
    Log,
}

/// A put or delete of one row.
#[derive(Debug, Clone)]
pub(super) struct LogRow {
    pub(super) keyspace: LogKeyspace,
    pub(super) key: Bytes,
    /// `None` deletes the row. This writes an ordinary tombstone. A weak one (RocksDB's
    /// `SingleDelete`) hides only one version, and could resurrect an overwritten entry.
    pub(super) value: Option<Bytes>,
}

impl LogRow {
    /// Creates a write to the `raft` keyspace.
    pub(super) fn raft(key: &[u8], value: Option<Vec<u8>>) -> Self {
        Self {
            keyspace: LogKeyspace::Raft,
            key: Bytes::copy_from_slice(key),
            value: value.map(Bytes::from),
        }
    }

    /// Creates a tombstone for an entry.
    pub(super) fn delete_entry(group: GroupId, index: u64) -> Self {
        Self {
            keyspace: LogKeyspace::Log,
            key: Bytes::copy_from_slice(&keys::entry(group, index)),
            value: None,
        }
    }

    /// Returns the combined size of the key and the value, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// The open database.
pub(super) struct LogDatabase {
    pub(super) lsm: Arc<dyn lsm::Database>,
    /// The compaction filter that drops the purged prefix of each log.
    pub(super) purge_filter: PurgeFilter,
    #[cfg(test)]
    pub(super) fail_next_sync: std::sync::atomic::AtomicBool,
}

impl LogDatabase {
    /// Opens or creates the database in `dir`. Its WAL must already have been verified.
    pub(super) fn open(dir: &Path, options: &LogOptions) -> Result<Self, OpenError> {
        let purge_filter = PurgeFilter::default();
        let filter = purge_filter.clone();
        let is_purged: GarbageFilter = Arc::new(move |key| filter.contains(key));
        let options = lsm::Options {
            keyspaces: vec![
                (keys::RAFT_KEYSPACE, lsm::KeyspaceKind::Rows(None)),
                (keys::LOG_KEYSPACE, lsm::KeyspaceKind::Log(is_purged)),
            ],
            cache_bytes: options.block_cache_bytes,
            memtable_bytes: options.memtable_bytes,
            compression: false,
        };
        Ok(Self {
            lsm: lsm::open(dir, &options).map_err(|error| OpenError::from_fjall(dir, error))?,
            purge_filter,
            #[cfg(test)]
            fail_next_sync: false.into(),
        })
    }

    /// Returns the newest value of a key in the `raft` keyspace.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(self.lsm.get(LogKeyspace::Raft as usize, key)?)
    }

    /// Returns the rows of the `raft` keyspace whose keys start with `prefix`, as of the last
    /// commit.
    pub(super) fn scan(
        &self,
        prefix: &[u8],
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), Error>> + use<> {
        let (start, end) = prefix_to_range(prefix);
        let range = (
            start.as_ref().map(|key| &**key),
            end.as_ref().map(|key| &**key),
        );
        let rows = self.lsm.snapshot(LogKeyspace::Raft as usize).range(range);
        rows.map(|row| Ok(row?))
    }

    /// Returns the newest version of an entry, if any. Bloom filters limit this to about one block
    /// read.
    pub(super) fn entry(&self, group: GroupId, index: u64) -> Result<Option<Bytes>, Error> {
        Ok(self
            .lsm
            .get(LogKeyspace::Log as usize, &keys::entry(group, index))?)
    }

    /// Scans a group's entries from index `first` to `last`, inclusive, in order. The initial seek
    /// reads a block from every SST, so this pays off only for full scans.
    pub(super) fn entries(
        &self,
        group: GroupId,
        first: u64,
        last: u64,
    ) -> impl Iterator<Item = Result<(u64, Bytes), Error>> + use<> {
        let (first, last) = (keys::entry(group, first), keys::entry(group, last));
        let range = (Bound::Included(&first[..]), Bound::Included(&last[..]));
        let rows = self.lsm.snapshot(LogKeyspace::Log as usize).range(range);
        rows.map(move |row| {
            let (key, value) = row?;
            Ok((parse_index(group, &key)?, value))
        })
    }

    /// Like [`LogDatabase::entries`], but returns only the indices.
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
    pub(super) fn mark_purged(&self, group: GroupId, last: u64) {
        self.purge_filter.add(group, last);
        #[cfg(feature = "simulation")]
        self.lsm.drop_range(
            LogKeyspace::Log as usize,
            &keys::entry(group, 0),
            &keys::entry(group, last),
        );
    }

    /// Commits the rows as one batch without making it durable. Keys must be unique.
    pub(super) fn commit(&self, rows: impl ExactSizeIterator<Item = LogRow>) -> Result<(), Error> {
        let change = |row: LogRow| KeyspaceWrite {
            keyspace: row.keyspace as usize,
            key: row.key,
            value: row.value,
        };
        Ok(self.lsm.commit(rows.map(change).collect())?)
    }

    /// Fsyncs the WAL, so that all committed batches survive a machine crash.
    pub(super) fn sync(&self) -> Result<(), Error> {
        #[cfg(test)]
        if self
            .fail_next_sync
            .load(std::sync::atomic::Ordering::Relaxed)
        {
            return Err(Error::Failed("injected sync failure".to_owned()));
        }
        Ok(self.lsm.persist(PersistMode::SyncData)?)
    }

    /// Writes the WAL buffer to the OS, so that all committed batches survive a process crash.
    pub(super) fn flush_wal(&self) -> Result<(), Error> {
        Ok(self.lsm.persist(PersistMode::Buffer)?)
    }
}

fn parse_index(group: GroupId, key: &[u8]) -> Result<u64, Error> {
    keys::parse_index(key).ok_or_else(|| Error::CorruptGroup {
        group,
        reason: "entry key has no index".to_owned(),
    })
}
