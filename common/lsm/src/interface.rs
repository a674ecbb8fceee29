//! The traits that the real and the simulated database implement, and their types.
//!
//! A *database* is a set of *keyspaces*, like RocksDB's column families: each is an LSM tree, and
//! all share one WAL. The real database is fjall. The simulated one serves the deterministic
//! simulation, and most default methods here are for it.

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

/// Keys that divide a key range into parts that are cheap to scan.
#[derive(Clone, Debug)]
pub struct BlockBounds {
    /// The keys, in order. They may be deleted.
    pub keys: Vec<Bytes>,
    /// A part has about this many blocks of each sorted run. It exceeds the requested stride if the
    /// keys would take too much memory.
    pub stride: usize,
}

/// Lower and upper bound of a scan. The lower bound must not exceed the upper bound.
pub type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Returns true for keys that will never be read again. Compactions drop their values without
/// writing a tombstone, so an older value of such a key may become visible.
pub type GarbageFilter = Arc<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// What a keyspace holds.
#[derive(Clone)]
pub enum KeyspaceKind {
    /// Rows in SSTs.
    Rows(Option<GarbageFilter>),
    /// Rows of which most soon become garbage. Those that already are garbage are not flushed.
    Log(GarbageFilter),
    /// Large values. They are kept in blob files, which compactions do not rewrite, and the SSTs
    /// hold only keys and pointers (key-value separation, as in WiscKey and RocksDB's BlobDB).
    Blobs,
}

impl KeyspaceKind {
    pub(crate) fn is_garbage(&self, key: &[u8]) -> bool {
        match self {
            Self::Rows(Some(filter)) | Self::Log(filter) => filter(key),
            Self::Rows(None) | Self::Blobs => false,
        }
    }
}

/// Settings for [`open`](crate::open).
#[derive(Clone)]
pub struct Options {
    /// The keyspaces, which are created if missing.
    pub keyspaces: Vec<(&'static str, KeyspaceKind)>,
    /// Size of the cache for blocks and blobs, in bytes.
    pub cache_bytes: u64,
    /// Size at which a memtable is flushed, in bytes. The sizes of SSTs, blob files and levels
    /// follow from it. Commits stall while a flush is running and the memtables of the keyspace
    /// hold four times as much, or twice as much in a [`KeyspaceKind::Log`], or those of all
    /// keyspaces five times.
    pub memtable_bytes: u64,
    /// Enables LZ4 for large WAL records, SSTs and blobs.
    pub compression: bool,
}

/// The effort that [`Database::reclaim`] spends on *dead* data: deleted, overwritten and garbage
/// rows. Each mode accepts more writing per freed byte than the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReclaimMode {
    /// Keeps the files below about 1.2 times the live data.
    Routine,
    /// Rewrites files of which as little as 3 % is dead.
    LowSpace,
    /// Like `LowSpace`, but also merges scattered tombstones with the rows that they delete. That
    /// can rewrite a whole keyspace to free 0.2 % of it.
    OutOfSpace,
    /// Rewrites every file that holds a dead value, and reads all SSTs to find them. Needs free
    /// space for the levels above the last, which hold up to a sixth of a keyspace.
    Manual,
}

/// One write of a batch.
#[derive(Clone, Debug)]
pub struct KeyspaceWrite {
    /// The keyspace to write to.
    pub keyspace: KeyspaceId,
    /// The key: 1 to 32,768 bytes. Keys that start with `0xff` are reserved.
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

    /// Waits for the running flushes. Afterwards, a crash cannot bring back a row of a
    /// [`KeyspaceKind::Log`] that was missing before the call.
    fn await_flushes(&self) -> Result<()> {
        Ok(())
    }

    /// Starts a round that measures the dead data and frees it in small steps, beside flushes and
    /// compactions. The receiver yields false if a step had no space in level 0 or on the disk, and
    /// closes if the database fails or is dropped. Dropping the receiver ends the round after its
    /// current step.
    fn reclaim(&self, _mode: ReclaimMode) -> oneshot::Receiver<bool> {
        let (reply, done) = oneshot::channel();
        let _ = reply.send(true);
        done
    }

    /// A step of [`reclaim`](Self::reclaim) writes new files before it deletes the old ones. Sets
    /// the disk space that it should use for them at most, unless space is low already.
    fn set_spare_bytes(&self, _bytes: u64) {}

    /// Returns the free disk space that the database needs to keep reclaiming space. Blocks.
    fn disk_needs(&self) -> Result<DiskNeeds> {
        Ok(DiskNeeds::default())
    }

    /// Returns the files of the WAL, oldest first. A simulated disk has none. Blocks.
    fn wal_files(&self) -> Result<Vec<WalFile>> {
        Ok(Vec::new())
    }

    /// Makes the next commit write a few megabytes of padding to the WAL, but not to the SSTs.
    /// Returns false, and does nothing, if the disk has too little space.
    ///
    /// To erase deleted values from the WAL, its current file must be replaced. fjall starts a new
    /// file only once the current one is long enough, so the caller pads it.
    fn pad_next_commit(&self) -> bool {
        true
    }

    /// Deletes the files that were replaced and that no reader uses. Returns false if a reader may
    /// still use one. Blocks.
    fn release_old_files(&self) -> Result<bool> {
        Ok(true)
    }

    /// Returns the current state; all zeroes on a simulated disk.
    fn stats(&self) -> Stats {
        Stats::default()
    }

    /// Returns the I/O since the last call.
    fn take_io(&self) -> IoDelta {
        IoDelta::default()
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

/// A point-in-time view of a keyspace. It pins the memtables (at most two) and the files of that
/// moment, but nothing that is created later.
pub trait Snapshot: Send + Sync {
    /// Returns the value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>>;

    /// Returns the pairs in a key range. One step may skip any number of tombstones and overwritten
    /// values, so async tasks must use [`scan`](Self::scan) instead.
    fn range(&self, range: KeyRange<'_>) -> Iter;

    /// Like [`range`](Self::range), but reads no blobs. The values have no meaning.
    fn keys(&self, range: KeyRange<'_>) -> Iter {
        self.range(range)
    }

    /// Divides the keys from `start` to `end`, which must be greater, after every `stride` blocks.
    /// Reads memtables and block indexes: only their top level, if that is precise enough. The
    /// default returns one part.
    fn block_bounds(&self, _start: &[u8], _end: &[u8], stride: usize) -> Result<BlockBounds> {
        Ok(BlockBounds {
            keys: Vec::new(),
            stride,
        })
    }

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
    /// Fails if the disk is about to fill up, which leaves the database usable.
    fn write(&mut self, key: &[u8], value: Option<Bytes>) -> Result<()>;

    /// Waits for a running step of reclamation, and keeps others from starting. A caller that
    /// pauses its own writes for [`finish`](Self::finish) should call this first, so that the pause
    /// does not include that wait.
    fn prepare(&mut self) {}

    /// Makes all commits durable, then adds the SSTs atomically and durably. Commits wait
    /// meanwhile. Like `write`, it fails harmlessly if the memtable does not fit on the disk.
    fn finish(self: Box<Self>) -> Result<()>;
}

/// The state of a database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Number of SSTs and blob files.
    pub files: usize,
    /// Their size in bytes.
    pub bytes: u64,
    /// The part of it that [`Database::reclaim`] last estimated to be dead.
    pub dead_bytes: u64,
    /// Bytes of SSTs that are due to move down one level.
    pub pending_bytes: u64,
    /// Most sorted runs in the level 0 of a keyspace. Commits stall at 30.
    pub l0_runs: usize,
    /// 0 unless a flush is running; then the most unflushed data in a keyspace, in multiples of
    /// [`Options::memtable_bytes`], at least 1.
    pub full_memtables: usize,
    /// Size of the largest active memtable, in percent of [`Options::memtable_bytes`].
    pub memtable_percent: u64,
    /// Entries in memtables and SSTs, including overwritten ones and tombstones.
    pub entries: u64,
}

/// The free disk space that a database needs, in bytes. With less, it may be unable to free any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskNeeds {
    /// Space to flush the memtables, compact level 0 and run one step of reclamation.
    pub working_bytes: u64,
    /// Space that the WAL will take before any of it can be deleted.
    pub wal_bytes: u64,
}

/// A file of the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalFile {
    /// A newer file has a higher ID.
    pub id: u64,
    /// The disk space that it takes.
    pub bytes: u64,
}

/// I/O performed between two calls of [`Database::take_io`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IoDelta {
    /// Bytes of files written by flushes and ingestions.
    pub flushed_bytes: u64,
    /// Bytes of SSTs read by compactions and reclamation.
    pub compaction_read_bytes: u64,
    /// Bytes of files written by them.
    pub compaction_written_bytes: u64,
    /// Number of steps of [`Database::reclaim`] that rewrote files.
    pub reclaim_steps: u64,
    /// Number of block cache hits.
    pub blocks_cached: u64,
    /// Number of block cache misses.
    pub blocks_loaded: u64,
    /// Bytes read because of block cache misses.
    pub loaded_bytes: u64,
}
