//! The rows of a backup at one revision, as a sorted stream in bounded memory.
//!
//! The changes since the full backup go into a temporary database, which keeps the last one of each
//! key. The reader merges that database with the sorted chunks of the full backup.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

use anyhow::Context;
use fjall::{Database, Keyspace, KeyspaceCreateOptions};
use futures::stream::LocalBoxStream;
use futures::{StreamExt, TryStreamExt, future, stream};
use holdfast_client::{IngestLease, ScanItem};
use holdfast_common::types::key::{Key, Span};
use serde_json::Value;
use tempfile::TempDir;

use super::catalog::{Catalog, if_intact};
use super::format::{self, DataFile, Entry, Manifest, Position, damaged};
use super::join::join;
use super::storage::{CONCURRENT_READS, Storage};
use crate::exit::CliResult;

/// Size of the temporary database's cache and of each of its write buffers.
const BUFFER_BYTES: u64 = 8 << 20;

const TEMPORARY_ERROR: &str = "cannot use the temporary directory (TMPDIR)";

/// A restorable revision and the manifests that it needs.
pub(super) struct RestorePoint {
    /// ID of the cluster that was backed up.
    pub(super) cluster: String,
    /// See [`format::Latest::created_ms`].
    pub(super) created_ms: u64,
    pub(super) revision: u64,
    /// Approximate time of the revision, in milliseconds since the Unix epoch.
    pub(super) time_ms: u64,
    /// The newest position in the whole location.
    pub(super) newest: Position,
    pub(super) storage: Storage,
    /// The manifests before `last`, starting with the full backup.
    pub(super) earlier: Vec<Manifest>,
    /// The manifest that contains the revision.
    pub(super) last: Manifest,
}

impl RestorePoint {
    fn manifests(&self) -> impl Iterator<Item = &Manifest> {
        self.earlier.iter().chain([&self.last])
    }

    /// Reads every data file of the manifests. Fails if one is missing or damaged.
    pub(super) async fn verify(&self) -> CliResult {
        self.storage
            .check(self.manifests().flat_map(Manifest::own_files))
            .await
    }

    /// Returns the settings, tokens and placement rules.
    pub(super) async fn config(&self) -> CliResult<Value> {
        let mut documents = self.documents(self.last.metadata.config).await?;
        Ok(documents.pop().unwrap_or_default())
    }

    /// Returns the newest intact configuration in the location, and the number of its manifest.
    pub(super) async fn newest_config(&self, catalog: &Catalog) -> CliResult<(Value, u64)> {
        let mut manifests = catalog.manifests(catalog.present.iter().rev().copied());
        let mut tried = None;
        while let Some(manifest) = manifests.next().await {
            if let Some(Manifest {
                sequence, metadata, ..
            }) = if_intact(manifest)?
                && tried.replace(metadata.config) != Some(metadata.config)
                && let Some(mut documents) = if_intact(self.documents(metadata.config).await)?
            {
                return Ok((documents.pop().unwrap_or_default(), sequence));
            }
        }
        Err(damaged(&self.last.metadata.config.name(), "missing"))
    }

    /// Returns the leases by ID. For a revision between the ends of two manifests, returns the
    /// leases of both.
    pub(super) async fn leases(&self) -> CliResult<BTreeMap<u64, IngestLease>> {
        let before = self
            .earlier
            .last()
            .filter(|_| self.revision < self.last.end.revision);
        let mut leases = BTreeMap::new();
        for manifest in before.into_iter().chain([&self.last]) {
            for file in &manifest.metadata.leases {
                for lease in self.documents(*file).await? {
                    let id = lease["id"].as_str().and_then(|id| id.parse::<u64>().ok());
                    let fields = id.zip(lease["ttl"].as_u64());
                    let (id, ttl) = fields.ok_or_else(|| damaged(&file.name(), "invalid lease"))?;
                    let owner = lease["owner"].as_u64();
                    leases.insert(id, IngestLease { id, ttl, owner });
                }
            }
        }
        Ok(leases)
    }

    async fn documents(&self, file: DataFile) -> CliResult<Vec<Value>> {
        let texts: Vec<String> = self.storage.read_data(file).await?;
        let documents = texts.iter().map(|text| serde_json::from_str(text));
        documents
            .collect::<Result<_, _>>()
            .map_err(|error| damaged(&file.name(), error))
    }

    /// Reads the changes to `span` into a temporary database.
    pub(super) async fn state(&self, span: Span) -> CliResult<State> {
        let mut files = self.manifests().map(|manifest| {
            let chunks = manifest.chunks.iter().filter(|chunk| chunk.overlaps(&span));
            chunks.map(|chunk| chunk.file)
        });
        let state = State {
            storage: self.storage.clone(),
            span: span.clone(),
            full: files.next().into_iter().flatten().collect(),
            changes: Changes::create().context(TEMPORARY_ERROR)?,
        };
        let mut chunks = stream::iter(files.flatten())
            .map(|file| async move { (file, self.storage.read_checked(file).await) })
            .buffered(CONCURRENT_READS);
        while let Some((file, contents)) = chunks.next().await {
            let mut entries: Vec<Entry> = format::decode(&file.name(), &contents?)?;
            entries.retain(|entry| entry.revision <= self.revision && span.contains(&entry.key));
            state.changes.apply(entries).await?;
        }
        Ok(state)
    }
}

/// The rows of a span at a restore point.
pub(super) struct State {
    storage: Storage,
    span: Span,
    /// The chunks of the full backup that overlap the span.
    full: Vec<DataFile>,
    changes: Changes,
}

impl State {
    /// Streams the rows in key order. Each call reads the full backup again.
    pub(super) fn rows(&self) -> LocalBoxStream<'_, CliResult<ScanItem>> {
        let full = stream::iter(&self.full)
            .then(|file| self.storage.read_data::<Entry>(*file))
            .map_ok(|entries| stream::iter(entries).map(CliResult::Ok))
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

    fn entries(&self) -> impl Iterator<Item = CliResult<Entry>> {
        self.keyspace.iter().map(|row| {
            let value = row.value().context(TEMPORARY_ERROR)?;
            Ok(postcard::from_bytes(&value).context(TEMPORARY_ERROR)?)
        })
    }
}
