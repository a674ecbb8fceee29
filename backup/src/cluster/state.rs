//! The rows of a backup at one revision, as a sorted stream in bounded memory.
//!
//! The changes since the full backup go into a temporary database, which keeps the last one of each
//! key. The reader merges that database with the sorted chunks of the full backup.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

use anyhow::Context;
use fjall::{Database, Keyspace, KeyspaceCreateOptions};
use futures::stream::LocalBoxStream;
use futures::{StreamExt, TryStreamExt, future, stream};
use holdfast_client::ScanItem;
use holdfast_common::types::key::{Key, Span};
use tempfile::TempDir;

use super::join::join;
use crate::catalog::RestorePoint;
use crate::error::{Error, Result};
use crate::format::{self, DataFile, Entry};
use crate::storage::{CONCURRENT_READS, Storage};

/// Size of the temporary database's cache and of each of its write buffers.
const BUFFER_BYTES: u64 = 8 << 20;

const TEMPORARY_ERROR: &str = "cannot use the temporary directory (TMPDIR)";

/// The rows of a span at a restore point.
pub(crate) struct State {
    storage: Storage,
    span: Span,
    /// The chunks of the full backup that overlap the span.
    full: Vec<DataFile>,
    changes: Changes,
}

impl State {
    /// Reads the changes to `span` into a temporary database.
    pub(crate) async fn read(point: &RestorePoint, span: Span) -> Result<Self> {
        let mut files = point.manifests().map(|manifest| {
            let chunks = manifest.chunks.iter().filter(|chunk| chunk.overlaps(&span));
            chunks.map(|chunk| chunk.file)
        });
        let state = Self {
            storage: point.storage.clone(),
            span: span.clone(),
            full: files.next().into_iter().flatten().collect(),
            changes: Changes::create().context(TEMPORARY_ERROR)?,
        };

        // The chunks are applied in order, so the last change of each key replaces the others.
        let mut chunks = stream::iter(files.flatten())
            .map(|file| async move { (file, point.storage.read_checked(file).await) })
            .buffered(CONCURRENT_READS);
        while let Some((file, contents)) = chunks.next().await {
            let mut entries: Vec<Entry> = format::decode(&file.name(), &contents?)?;
            entries.retain(|entry| entry.revision <= point.revision && span.contains(&entry.key));
            state.changes.apply(entries).await?;
        }
        Ok(state)
    }

    /// Streams the rows in key order. Each call reads the full backup again.
    pub(crate) fn rows(&self) -> LocalBoxStream<'_, Result<ScanItem>> {
        let full = stream::iter(&self.full)
            .then(|file| self.storage.read_data::<Entry>(*file))
            .map_ok(|entries| stream::iter(entries).map(Ok::<_, Error>))
            .try_flatten()
            .try_filter(|entry| future::ready(self.span.contains(&entry.key)));
        let changes = stream::iter(self.changes.entries());
        join(
            full.map_ok(Entry::into_row),
            changes.map_ok(Entry::into_row),
        )
        .try_filter_map(|(key, full, change)| async move {
            // Reads of the temporary database are synchronous, so yield to let other tasks run.
            tokio::task::coop::consume_budget().await;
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
}

impl Changes {
    fn create() -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix("holdfast-backup-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()?;
        let database = Database::builder(directory.path())
            .cache_size(BUFFER_BYTES)
            .worker_threads(2)
            .open()?;
        let options = KeyspaceCreateOptions::default()
            .max_memtable_size(BUFFER_BYTES)
            .manual_journal_persist(true);
        Ok(Self {
            keyspace: database.keyspace("changes", || options)?,
            _database: database,
            _directory: directory,
        })
    }

    async fn apply(&self, entries: Vec<Entry>) -> anyhow::Result<()> {
        let keyspace = self.keyspace.clone();
        let insert = move |entry: Entry| {
            // The database panics on an empty or oversized key.
            let key = Key::new(entry.key.clone())?.into_bytes();
            keyspace
                .insert(&key[..], &postcard::to_stdvec(&entry)?[..])
                .context(TEMPORARY_ERROR)
        };
        tokio::task::spawn_blocking(|| entries.into_iter().try_for_each(insert)).await?
    }

    fn entries(&self) -> impl Iterator<Item = Result<Entry>> {
        self.keyspace.iter().map(|row| {
            let value = row.value().context(TEMPORARY_ERROR)?;
            Ok(postcard::from_bytes(&value).context(TEMPORARY_ERROR)?)
        })
    }
}
