//! The rows of a backup at one revision, as a sorted stream in bounded memory.
//!
//! A backup is a full backup followed by increments. Each has a *manifest* that lists its *chunks*,
//! the files with its rows or changes. A *restore point* is a revision with the manifests that lead
//! up to it.
//!
//! The changes since the full backup go into a temporary database, which keeps the last one of each
//! key. The reader merges that database with the sorted chunks of the full backup.

use std::fs::{self, File, Permissions};
use std::ops::Bound;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::Context;
use bytes::Bytes;
use fjall::{AbstractTree, Database, Keyspace, KeyspaceCreateOptions};
use futures::stream::LocalBoxStream;
use futures::{StreamExt, TryStreamExt, future, stream};
use holdfast_client::ScanItem;
use holdfast_common::env::blocking;
use holdfast_common::types::key::{Key, Span};
use tempfile::TempDir;

use super::join::join;
use crate::catalog::RestorePoint;
use crate::error::{Error, Result};
use crate::format::{self, Chunk, Entry};
use crate::storage::{CONCURRENT_READS, Storage};
use crate::writer::CHUNK_BYTES;

/// Size of the temporary database's cache and of each of its write buffers.
const BUFFER_BYTES: u64 = 8 << 20;

const TEMPORARY_ERROR: &str = "cannot use the temporary directory (TMPDIR)";

/// Prefix of the temporary directory's name, and the name of the database in it.
const TEMPORARY_PREFIX: &str = "holdfast-backup-";
const DATABASE: &str = "sorted-changes";

/// The rows of a span at a restore point.
pub(crate) struct State {
    storage: Storage,
    pub(crate) span: Span,
    /// The chunks of the full backup that overlap the span, in key order.
    full: Vec<Chunk>,
    changes: Changes,
    /// Runs of rows from the full backup and from the changes, sorted by their first key.
    blocks: Vec<Block>,
}

/// The first key and the approximate size of about one chunk of rows.
struct Block {
    key: Bytes,
    rows: u64,
    bytes: u64,
}

impl State {
    /// Reads the changes to `span` into a temporary database. Reads no chunk of the full backup.
    pub(crate) async fn read(point: &RestorePoint, span: Span) -> Result<Self> {
        // The first manifest is the full backup. The changes are those that were saved during its
        // scan (`base.changes`), followed by the chunks of the increments.
        let base = point.earlier.first().unwrap_or(&point.last);
        let overlaps = |chunk: &&Chunk| chunk.overlaps(&span);
        let later = point.manifests().skip(1).flat_map(|it| &it.chunks);
        let files = base.changes.iter().chain(later).filter(overlaps);
        let mut state = Self {
            storage: point.storage.clone(),
            span: span.clone(),
            full: base.chunks.iter().filter(overlaps).cloned().collect(),
            changes: Changes::create().context(TEMPORARY_ERROR)?,
            blocks: Vec::new(),
        };

        // The chunks are applied in order, so the last change of each key replaces the others.
        let mut chunks = stream::iter(files.map(|chunk| chunk.file))
            .map(|file| async move { (file, point.storage.read_checked(file).await) })
            .buffered(CONCURRENT_READS);
        while let Some((file, contents)) = chunks.next().await {
            let mut entries: Vec<Entry> = format::decode(&file.name(), &contents?)?;
            entries.retain(|entry| entry.revision <= point.revision && span.contains(&entry.key));
            state.changes.apply(entries).await?;
        }

        // Estimate the sizes. A manifest has only the compressed size of a chunk. So assume that
        // the chunk is full, unless its file is too small for that even at LZ4's best ratio of 255
        // to 1.
        state.blocks = state.changes.blocks().await?;
        state.blocks.extend(state.full.iter().map(|chunk| Block {
            key: chunk.min_key.clone(),
            rows: chunk.rows.into(),
            bytes: (255 * u64::from(chunk.file.bytes)).min(CHUNK_BYTES as u64),
        }));
        state.blocks.sort_by_key(|block| block.key.clone());
        Ok(state)
    }

    /// Returns an upper bound on the number of rows.
    pub(crate) fn max_rows(&self) -> u64 {
        self.blocks.iter().map(|block| block.rows).sum()
    }

    /// Returns the approximate size of the rows.
    pub(crate) fn bytes(&self) -> u64 {
        self.blocks.iter().map(|block| block.bytes).sum()
    }

    /// Returns ascending keys inside the span that divide it into up to `parts` of similar size,
    /// each of at least about one chunk.
    pub(crate) fn split_keys(&self, parts: u64) -> Vec<Bytes> {
        let part_bytes = self.bytes().div_ceil(parts).max(CHUNK_BYTES as u64);
        let mut keys = Vec::new();
        let mut offset = 0;
        for Block { key, bytes, .. } in &self.blocks {
            let is_due = offset / part_bytes > keys.len() as u64;
            if is_due && key > keys.last().unwrap_or(self.span.start()) {
                keys.push(key.clone());
            }
            offset += bytes;
        }
        keys
    }

    /// Streams the rows of `span`, which must be within the state's own, in key order. Each call
    /// reads those chunks of the full backup again.
    pub(crate) fn rows(&self, span: Span) -> LocalBoxStream<'_, Result<ScanItem>> {
        let first = self.full.partition_point(|it| it.max_key < *span.start());
        let chunks = self.full[first..].iter();
        let chunks = Vec::from_iter(chunks.take_while(|chunk| chunk.overlaps(&span)));
        let changes = stream::iter(self.changes.entries(&span));
        let full = stream::iter(chunks)
            .then(|chunk| self.storage.read_data::<Entry>(chunk.file))
            .map_ok(|entries| stream::iter(entries).map(Ok::<_, Error>))
            .try_flatten()
            .try_filter(move |entry| future::ready(span.contains(&entry.key)));
        join(
            full.map_ok(Entry::into_row),
            changes.map_ok(Entry::into_row),
        )
        .try_filter_map(|(key, full, change)| async move {
            // Reads of the temporary database are synchronous, so yield to let other tasks run.
            tokio::task::coop::consume_budget().await;
            // A change replaces the row of the full backup. A delete has no record, and yields no
            // row.
            Ok(change
                .or(full)
                .flatten()
                .map(|record| ScanItem { key, record }))
        })
        .boxed_local()
    }
}

/// The last entry of each changed key. The fields must be dropped in this order.
struct Changes {
    keyspace: Keyspace,
    _database: Database,
    _directory: TempDir,
    /// Marks the directory as in use.
    _lock: File,
}

impl Changes {
    fn create() -> anyhow::Result<Self> {
        remove_abandoned(&std::env::temp_dir());
        let directory = tempfile::Builder::new()
            .prefix(TEMPORARY_PREFIX)
            .permissions(Permissions::from_mode(0o700))
            .tempdir()?;
        let lock = File::open(directory.path())?;
        // The lock keeps `remove_abandoned` in other processes from removing the directory. If the
        // file system does not support locks, they cannot lock and remove it either.
        let _ = lock.try_lock();
        let database = Database::builder(directory.path().join(DATABASE))
            .cache_size(BUFFER_BYTES)
            .worker_threads(2)
            .open()?;
        // Memory must stay bounded. But fjall leaves the rotation of a full memtable to its
        // workers, and lets it grow while they are busy. It delays writes only for memtables that
        // are already rotated. So disable its limit, and rotate in `apply`.
        let options = KeyspaceCreateOptions::default()
            .max_memtable_size(u64::MAX)
            .manual_journal_persist(true);
        Ok(Self {
            keyspace: database.keyspace("changes", || options)?,
            _database: database,
            _directory: directory,
            _lock: lock,
        })
    }

    async fn apply(&self, entries: Vec<Entry>) -> anyhow::Result<()> {
        let keyspace = self.keyspace.clone();
        let insert = move |entry: Entry| {
            // The database panics on an empty or oversized key.
            let key = Key::new(entry.key.clone())?.into_bytes();
            if keyspace.tree.active_memtable().size() >= BUFFER_BYTES {
                keyspace.rotate_memtable().context(TEMPORARY_ERROR)?;
            }
            keyspace
                .insert(&key[..], &postcard::to_stdvec(&entry)?[..])
                .context(TEMPORARY_ERROR)
        };
        blocking::run(|| entries.into_iter().try_for_each(insert)).await?
    }

    async fn blocks(&self) -> anyhow::Result<Vec<Block>> {
        let keyspace = self.keyspace.clone();
        let read = move || {
            let mut blocks = Vec::<Block>::new();
            for row in keyspace.iter() {
                let (key, entry) = row.into_inner().context(TEMPORARY_ERROR)?;
                let bytes = (size_of::<Entry>() + entry.len()) as u64;
                match blocks.last_mut() {
                    Some(last) if last.bytes < CHUNK_BYTES as u64 => {
                        last.rows += 1;
                        last.bytes += bytes;
                    }
                    _ => blocks.push(Block {
                        key: Bytes::copy_from_slice(&key),
                        rows: 1,
                        bytes,
                    }),
                }
            }
            Ok(blocks)
        };
        blocking::run(read).await?
    }

    fn entries(&self, span: &Span) -> impl Iterator<Item = Result<Entry>> + use<> {
        let bound = |key: &Bytes| (!key.is_empty()).then(|| key.to_vec());
        let start = bound(span.start()).map_or(Bound::Unbounded, Bound::Included);
        let end = bound(span.end()).map_or(Bound::Unbounded, Bound::Excluded);
        self.keyspace.range::<Vec<u8>, _>((start, end)).map(|row| {
            let value = row.value().context(TEMPORARY_ERROR)?;
            Ok(postcard::from_bytes(&value).context(TEMPORARY_ERROR)?)
        })
    }
}

/// Removes the temporary directories of killed commands: those that have a database but are not
/// locked. A running command creates its database only after it has locked the directory. A
/// directory that remains only takes space, so errors are ignored.
fn remove_abandoned(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry
            .file_name()
            .to_string_lossy()
            .starts_with(TEMPORARY_PREFIX)
            && path.join(DATABASE).is_dir()
            && File::open(&path).is_ok_and(|directory| directory.try_lock().is_ok())
        {
            let _ = fs::remove_dir_all(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn changes_beyond_the_write_buffers_go_to_disk() -> Result {
        let changes = Changes::create()?;
        let key = |index: u64| Bytes::from(format!("{:04000}", index % 1_000));
        for round in 0..12 {
            let revisions = round * 1_000..(round + 1) * 1_000;
            let entries = revisions.map(|revision| Entry::delete(key(revision), revision));
            changes.apply(entries.collect()).await?;
            assert!(changes.keyspace.tree.active_memtable().size() < 2 * BUFFER_BYTES);
        }

        let entries = changes.entries(&Span::everything());
        let revisions: Result<Vec<_>> = entries.map(|entry| Ok(entry?.revision)).collect();
        assert_eq!(revisions?, Vec::from_iter(11_000..12_000));
        Ok(())
    }

    #[test]
    fn only_abandoned_directories_are_removed() -> Result {
        let parent = tempfile::tempdir()?;
        let path = |name: &str| parent.path().join(format!("{TEMPORARY_PREFIX}{name}"));
        let names = ["killed", "running", "location"];
        for (name, contents) in names.into_iter().zip([DATABASE, DATABASE, format::DATA]) {
            fs::create_dir_all(path(name).join(contents))?;
        }
        let lock = File::open(path("running"))?;
        lock.lock()?;

        remove_abandoned(parent.path());
        assert_eq!(names.map(|name| path(name).exists()), [false, true, true]);
        Ok(())
    }
}
