//! Appends backups to a location: data files first, then the manifest, then `LATEST`.
//!
//! A *location* is the directory or bucket that holds one cluster's backups. Each backup has a
//! *manifest* with a sequence number, which commits it and lists its data files (*chunks*).
//! `LATEST` names the newest manifest. The location's *scope* is the set of keys that it covers.
//!
//! A full or differential backup comes from a *scan* of the keys, and an incremental one (an
//! *increment*) from a watch. A scan saves its unfinished manifest as a *checkpoint*, from which a
//! later writer resumes. The `format` module defines these files.

use bytes::Bytes;
use futures::TryStreamExt;
use holdfast_common::env::{blocking, clock};

use crate::catalog::{Catalog, Target, if_intact};
use crate::error::{Error, Result};
use crate::format::{
    self, Base, CHECKPOINT, Chunk, DataFile, Entry, Kind, LATEST, Latest, Manifest, Metadata,
    Position, damaged, manifest_name,
};
use crate::scope::Scope;
use crate::storage::Storage;

/// Size in bytes at which the writer flushes its buffered entries as a chunk.
pub(crate) const CHUNK_BYTES: usize = 4 << 20;

/// The entries of the next chunk.
#[derive(Default)]
pub(crate) struct ChunkBuffer {
    entries: Vec<Entry>,
    bytes: usize,
}

impl ChunkBuffer {
    /// Adds an entry. Returns true if the buffer must now be flushed.
    pub(crate) fn push(&mut self, entry: Entry) -> bool {
        self.bytes += size_of::<Entry>() + entry.size();
        self.entries.push(entry);
        self.bytes >= CHUNK_BYTES
    }

    /// Writes the entries, if there are any, to a file that is named after `sequence`.
    pub(crate) async fn flush(
        &mut self,
        storage: &Storage,
        sequence: u64,
    ) -> Result<Option<Chunk>> {
        let entries = std::mem::take(self).entries;
        // A key can be a slice of a much larger buffer of scan results. Copy the bounds, so that
        // the manifest does not keep that buffer in memory.
        let keys = || entries.iter().map(|entry| &entry.key[..]);
        let bounds = [keys().min(), keys().max()].map(|key| key.map(Bytes::copy_from_slice));
        let [Some(min_key), Some(max_key)] = bounds else {
            return Ok(None);
        };

        let rows = entries.len() as u32;
        let encoded = blocking::run(move || format::encode(&entries)).await;
        let contents = encoded.map_err(anyhow::Error::from)??;
        Ok(Some(Chunk {
            file: storage.put_data(sequence, contents).await?,
            rows,
            min_key,
            max_key,
        }))
    }
}

/// The writer of a location. After an error, it must be opened again.
pub struct Writer {
    storage: Storage,
    /// The identity of the location and the end of its contents.
    pub latest: Latest,
    /// The manifest that an increment would follow.
    pub last: Option<Manifest>,
    /// The chunks of the next manifest.
    pub chunks: Vec<Chunk>,
    buffer: ChunkBuffer,
}

impl Writer {
    /// Opens or initializes a location for `cluster`. Fails if the manifests since the last full
    /// backup are damaged, unless the caller is about to write a `full` one.
    pub async fn open(storage: Storage, cluster: &str, scope: &Scope, full: bool) -> Result<Self> {
        let catalog = Catalog::load(storage.clone()).await?;
        let mut latest = match catalog.last {
            0 => Self::initialize(&storage, cluster, scope).await?,
            _ => catalog.require_latest()?.clone(),
        };
        if latest.cluster != cluster {
            return Err(Error::PreconditionFailed(format!(
                "the location belongs to cluster {}, not to cluster {cluster}: use another URL",
                latest.cluster
            )));
        }

        // The first completed backup fixes the scope. Otherwise a backup of only some keys could
        // follow one of all keys, which pruning would later delete as outdated.
        if latest.scope != *scope && catalog.last > 0 {
            return Err(Error::PreconditionFailed(format!(
                "the location has {}: use the same flags to select keys, or another URL",
                latest.scope
            )));
        } else if latest.scope != *scope {
            latest.scope = scope.clone();
            storage.write(LATEST, &latest).await?;
        }

        // A writer that was killed may have added a manifest without updating LATEST.
        latest.sequence = catalog.last;
        let last = match catalog.resolve(Target::Latest).await {
            Ok(point) => {
                latest.position = point.newest;
                Some(point.last)
            }
            Err(Error::Corrupt(_)) if full || catalog.last == 0 => None,
            Err(Error::Corrupt(reason)) => {
                let message = format!("{reason}: take a new full backup with --full");
                return Err(Error::Corrupt(message));
            }
            Err(error) => return Err(error),
        };

        Ok(Self {
            storage,
            latest,
            last,
            chunks: Vec::new(),
            buffer: ChunkBuffer::default(),
        })
    }

    async fn initialize(storage: &Storage, cluster: &str, scope: &Scope) -> Result<Latest> {
        if let Some(latest) = storage.read(LATEST).await? {
            return Ok(latest);
        }
        let latest = Latest {
            id: clock::random_id(),
            cluster: cluster.to_owned(),
            created_ms: clock::wall_ms(),
            sequence: 0,
            position: Position::default(),
            scope: scope.clone(),
        };
        storage.write_new(LATEST, &latest).await?;
        Ok(latest)
    }

    fn next_sequence(&self) -> u64 {
        self.latest.sequence.saturating_add(1)
    }

    /// Returns the manifest that the next one depends on. A full backup depends on none, so that
    /// everything before it can be pruned.
    pub fn predecessor(&self, kind: Kind) -> Option<&Manifest> {
        self.last.as_ref().filter(|_| kind != Kind::Full)
    }

    /// Returns the next manifest, without its chunks.
    pub fn manifest(&self, kind: Kind, end: Position, metadata: Metadata) -> Manifest {
        let sequence = self.next_sequence();
        let previous = self.predecessor(kind);
        // The *base* is the full backup that a manifest builds on. A full backup is its own base.
        let own = Base {
            sequence,
            position: end,
        };
        Manifest {
            id: self.latest.id,
            cluster: self.latest.cluster.clone(),
            created_ms: self.latest.created_ms,
            sequence,
            kind,
            base: previous.map_or(own, |previous| previous.base),
            start: previous.map_or(end, |previous| previous.end),
            end,
            timeline: Vec::new(),
            chunks: Vec::new(),
            metadata,
            scope: self.latest.scope.clone(),
            origin: None,
            changes: Vec::new(),
        }
    }

    /// Writes JSON documents to a metadata file, unless the predecessor has the same file.
    pub async fn write_documents(&self, kind: Kind, documents: &[String]) -> Result<DataFile> {
        let contents = format::encode(&documents)?;
        let previous = self
            .predecessor(kind)
            .map(|previous| previous.metadata.files());
        match previous.and_then(|mut files| files.find(|file| file.matches(&contents))) {
            Some(file) => Ok(file),
            None => self.storage.put_data(self.next_sequence(), contents).await,
        }
    }

    /// Adds an entry to the next manifest.
    pub async fn push(&mut self, entry: Entry) -> Result {
        if self.buffer.push(entry) {
            self.flush().await?;
        }
        Ok(())
    }

    /// Writes the buffered entries as a chunk.
    pub async fn flush(&mut self) -> Result {
        let sequence = self.next_sequence();
        let chunk = self.buffer.flush(&self.storage, sequence).await?;
        self.chunks.extend(chunk);
        Ok(())
    }

    /// Returns the scan that an earlier writer did not finish. If the caller needs a `full`
    /// backup, ignores a differential one, which may depend on damaged files.
    pub async fn checkpoint(&self, full: bool) -> Result<Option<Manifest>> {
        let checkpoint = if_intact(self.storage.read::<Manifest>(CHECKPOINT).await)?.flatten();
        // A checkpoint has the number that was next when its scan began. Increments may have been
        // committed during a full scan, so its number can be older, but it must follow the last
        // full backup. A differential scan is valid only if nothing was committed since.
        let next = self.next_sequence();
        let base = self.last.as_ref().map(|last| last.base.sequence);
        let first = base.map_or(next, |base| base.saturating_add(1));
        Ok(checkpoint.filter(|manifest| {
            manifest.id == self.latest.id
                && manifest.scope == self.latest.scope
                && match manifest.kind {
                    Kind::Full => (first..=next).contains(&manifest.sequence),
                    _ => manifest.sequence == next && !full && self.last.is_some(),
                }
        }))
    }

    /// Deletes the checkpoint and the chunks of the unfinished scan with this sequence number.
    pub async fn discard_checkpoint(&self, sequence: u64) -> Result {
        self.storage.delete(CHECKPOINT).await?;

        // Data files are named after a sequence number. An increment that was committed during the
        // scan has the same number, and its files must stay. If its manifest is damaged, those
        // files are unknown, so all are kept.
        let mut kept = Vec::new();
        if sequence < self.next_sequence() {
            let manifest = self.storage.read(&manifest_name(sequence)).await;
            let Some(manifest) = if_intact(manifest)?.flatten() else {
                return Ok(());
            };
            kept.push(manifest);
        }
        let sequences = sequence..sequence.saturating_add(1);
        let unused = self.storage.unused_data(sequences, &kept).await?;
        self.storage.delete_all(&unused).await
    }

    /// Returns the manifests that were committed since `scan` began. Fails unless they have every
    /// change after its revision.
    pub async fn increments_since(&self, scan: &Manifest) -> Result<Vec<Manifest>> {
        let catalog = Catalog::load(self.storage.clone()).await?;
        let manifests = catalog.manifests(scan.sequence..self.next_sequence());
        let manifests: Vec<Manifest> = manifests.try_collect().await?;
        let mut revision = scan.end.revision;
        for manifest in &manifests {
            if (manifest.kind, manifest.start.revision) != (Kind::Incremental, revision) {
                return Err(damaged(CHECKPOINT, "the later backups do not continue it"));
            }
            revision = manifest.end.revision;
        }
        Ok(manifests)
    }

    /// Completes `manifest` with the entries that were pushed.
    pub async fn commit(&mut self, mut manifest: Manifest) -> Result<&Manifest> {
        self.flush().await?;
        manifest.chunks.append(&mut self.chunks);
        self.storage
            .write_new(&manifest_name(manifest.sequence), &manifest)
            .await?;
        self.latest.sequence = manifest.sequence;
        self.confirm(manifest.end).await?;
        Ok(self.last.insert(manifest))
    }

    /// Records that the last manifest is the cluster's state at `position`.
    pub async fn confirm(&mut self, position: Position) -> Result {
        self.latest.position = position;
        self.storage.write(LATEST, &self.latest).await
    }
}
