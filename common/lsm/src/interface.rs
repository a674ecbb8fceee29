//! The traits that the real and the simulated database implement, and their types.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use fjall::{PersistMode, Result};
use tokio::sync::oneshot;

/// Index of a keyspace in [`Options::keyspaces`]. Methods panic on an index that is out of range.
pub type KeyspaceId = usize;

/// Key-value pairs in key order, from either end. Pins the same data as its [`Snapshot`].
pub type Iter = Box<dyn DoubleEndedIterator<Item = Result<(Bytes, Bytes)>> + Send>;

/// The keys of a [`Snapshot::scan`]. Pins the same data as its [`Snapshot`].
pub type Scan = Box<dyn Iterator<Item = Result<ScannedKey>> + Send>;

/// The [cost](ScannedKey::cost) of a seek.
pub const SEEK_COST: usize = 16;

/// Bytes that take about as long to read as one small entry.
pub const BYTES_PER_COST: usize = 512;

/// A key that a scan has visited.
#[derive(Clone, Debug)]
pub struct ScannedKey {
    /// The key.
    pub key: Bytes,
    /// Its value, or `None` if the key is deleted or is newer than the snapshot.
    pub value: Option<Bytes>,
    /// The work done for this key: one unit for each stored version, and one for every 512 bytes.
    pub cost: usize,
}

/// Lower and upper bound of a scan. The lower bound must not exceed the upper bound.
pub type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Returns true for keys that will never be read again. Compactions drop their values without
/// writing a tombstone, so an older value of such a key may become visible.
pub type GarbageFilter = Arc<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// Settings for [`open`](crate::open).
#[derive(Clone)]
pub struct Options {
    /// Names of the keyspaces, which are created if missing, and their garbage filters.
    pub keyspaces: Vec<(&'static str, Option<GarbageFilter>)>,
    /// Size of the block cache, in bytes.
    pub cache_bytes: u64,
    /// Size at which a memtable is flushed, in bytes. Commits stall while a flush is running and
    /// the memtables of the keyspace hold four times as much.
    pub memtable_bytes: u64,
    /// Enables LZ4 for large WAL records and for SSTs.
    pub compression: bool,
    /// True if the garbage filters drop most rows. A compaction then starts even if the disk has no
    /// space for a copy of its input.
    pub is_mostly_garbage: bool,
}

/// One write of a batch.
#[derive(Clone, Debug)]
pub struct KeyspaceWrite {
    /// The keyspace to write to.
    pub keyspace: KeyspaceId,
    /// The key: 1 to 65,535 bytes.
    pub key: Bytes,
    /// The new value, or `None` to delete the key.
    pub value: Option<Bytes>,
}

/// An open database. Dropping it cancels a running compaction and joins the background threads.
///
/// Reads and [`stats`](Self::stats) never wait for a commit, a flush or a compaction. After an
/// error from a write or from background work, all writes fail until the database is reopened.
pub trait Database: Send + Sync {
    /// Returns the newest value of a key, which may belong to a batch that is being committed.
    fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Bytes>>;

    /// Returns the keyspace as of the last complete commit.
    fn snapshot(&self, keyspace: KeyspaceId) -> Arc<dyn Snapshot>;

    /// Writes a batch atomically; [`persist`](Self::persist) makes it durable. A key must not occur
    /// twice. Blocks during a write stall, and fails if the work that it waits for fails.
    fn commit(&self, batch: Vec<KeyspaceWrite>) -> Result<()>;

    /// Writes the WAL buffer to the operating system and, depending on `mode`, syncs it.
    fn persist(&self, mode: PersistMode) -> Result<()>;

    /// Returns a lower bound for the sequence number of the next batch.
    fn seqno(&self) -> u64;

    /// Starts writing SSTs that are added to the keyspace in one atomic step.
    fn ingest(&self, keyspace: KeyspaceId) -> Result<Box<dyn Ingestion + '_>>;

    /// Flushes all memtables and waits for that. Returns false if the disk has too little space.
    fn flush(&self) -> Result<bool> {
        Ok(true)
    }

    /// Starts a flush followed by a compaction of all SSTs into the last level, which needs free
    /// space for a copy of the live data. The receiver yields false if space ran out, and closes if
    /// the database fails or is dropped, or if another call replaces the request. Dropping the
    /// receiver cancels the compaction.
    fn compact_fully(&self) -> oneshot::Receiver<bool> {
        let (reply, done) = oneshot::channel();
        let _ = reply.send(true);
        done
    }

    /// Returns the current state of a keyspace; all zeroes on a simulated disk.
    fn stats(&self, _keyspace: KeyspaceId) -> KeyspaceStats {
        KeyspaceStats::default()
    }

    /// For tests: blocks all writes, as a hanging fsync does, until `wait` returns.
    fn block_writes(&self, wait: &mut dyn FnMut()) {
        wait();
    }

    /// Drops the keys from `first` to `last`, inclusive, from a simulated disk, which has no
    /// compactions to apply the [`GarbageFilter`].
    #[cfg(feature = "simulation")]
    fn drop_range(&self, _keyspace: KeyspaceId, _first: &[u8], _last: &[u8]) {}
}

/// A point-in-time view of a keyspace. It pins the memtables (at most two) and the SSTs of that
/// moment, but nothing that is created later.
pub trait Snapshot: Send + Sync {
    /// Returns the value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>>;

    /// Returns the pairs in a key range. One step may skip any number of tombstones and overwritten
    /// values, so async tasks must use [`scan`](Self::scan) instead.
    fn range(&self, range: KeyRange<'_>) -> Iter;

    /// Returns the keys in a key range, including deleted ones, so that the work of one step is
    /// bounded. The default is for a database without tombstones.
    fn scan(&self, range: KeyRange<'_>, reverse: bool) -> Scan {
        let keys = self.range(range).map(|pair| {
            pair.map(|(key, value)| ScannedKey {
                key,
                value: Some(value),
                cost: 1,
            })
        });
        if reverse {
            Box::new(keys.rev())
        } else {
            Box::new(keys)
        }
    }
}

/// SSTs that are being written for ingestion. Dropping it discards them.
pub trait Ingestion {
    /// Appends a value, or a tombstone for `None`. Panics unless keys are strictly ascending.
    fn write(&mut self, key: &[u8], value: Option<Bytes>) -> Result<()>;

    /// Flushes the memtables, then adds the SSTs atomically and durably. Commits wait meanwhile.
    fn finish(self: Box<Self>) -> Result<()>;
}

/// The state of a keyspace.
#[derive(Clone, Debug, Default)]
pub struct KeyspaceStats {
    /// All SSTs, ordered by level.
    pub ssts: Vec<SstInfo>,
    /// Sorted runs in level 0. Commits stall at 30.
    pub l0_runs: usize,
    /// 0 unless a flush is running; then the unflushed data in multiples of
    /// [`Options::memtable_bytes`], at least 1. Commits stall at 4.
    pub full_memtables: usize,
    /// Entries in memtables and SSTs, including overwritten ones and tombstones.
    pub entries: u64,
    /// Block reads served by the cache since the database was opened.
    pub blocks_cached: u64,
    /// Block reads that went to a file.
    pub blocks_loaded: u64,
    /// Bytes read by those.
    pub loaded_bytes: u64,
}

/// An SST.
#[derive(Clone, Copy, Debug)]
pub struct SstInfo {
    /// Its ID, unique within the keyspace.
    pub id: u64,
    /// Its level, below [`LEVELS`].
    pub level: usize,
    /// Its size in bytes.
    pub bytes: u64,
    /// The size of its entries before block compression, in bytes.
    pub raw_bytes: u64,
}

/// Number of levels in a keyspace.
pub const LEVELS: usize = 7;
