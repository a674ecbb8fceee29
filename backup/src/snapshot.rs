//! Writes a *snapshot*: one full backup as a single stream of bytes, like etcd's snapshot file.
//!
//! A *location* is the directory or bucket that normally holds backups. It has data files
//! (*chunks*), a *manifest* for each backup, and `LATEST`, which names the newest manifest. A
//! snapshot is a tar archive of a location, followed by its SHA-256 hash.
//!
//! The usual [`Writer`] fills a location in memory, and each of its files moves to the stream as
//! soon as it is complete. [`Storage::open`] reads the result like any other location.

use bytes::Bytes;
use holdfast_client::Record;
use holdfast_common::proto::kv::Row;
use object_store::memory::InMemory;
use serde_json::json;

use crate::error::Result;
use crate::format::{DATA, Entry, Kind, LATEST, Metadata, Position, SavedLease, manifest_name};
use crate::scope::Scope;
use crate::storage::Storage;
use crate::storage::archive::Encoder;
use crate::writer::Writer;

/// The writer of a snapshot. If the caller [reads](Self::read) all output after each call, it holds
/// only one chunk and the list of chunks.
pub struct SnapshotWriter {
    storage: Storage,
    writer: Writer,
    position: Position,
    metadata: Metadata,
    output: Encoder,
}

impl SnapshotWriter {
    /// Starts a snapshot of `cluster`. `config` is a response of `GET /v1/backup/config`.
    pub async fn new(cluster: &str, position: Position, config: String) -> Result<Self> {
        let storage = Storage::remote(InMemory::new());
        let writer = Writer::open(storage.clone(), cluster, &Scope::default(), true).await?;
        let metadata = Metadata {
            config: writer.write_documents(Kind::Full, &[config]).await?,
            leases: Vec::new(),
        };
        Ok(Self {
            storage,
            writer,
            position,
            metadata,
            output: Encoder::default(),
        })
    }

    /// Adds a page of leases.
    pub async fn push_leases(&mut self, leases: &[SavedLease]) -> Result {
        let documents = Vec::from_iter(leases.iter().map(|lease| json!(lease).to_string()));
        let file = self.writer.write_documents(Kind::Full, &documents).await?;
        self.metadata.leases.push(file);
        self.move_data_files().await
    }

    /// Adds the next rows in key order.
    pub async fn push_rows(&mut self, rows: Vec<Row>) -> Result {
        for Row { key, record } in rows {
            let record = Record {
                value: record.value,
                revision: record.revision.0,
                create_revision: record.create_revision.0,
                version: record.version,
                expires_ms: Some(record.expires_ms).filter(|ms| *ms != 0),
                lease: Some(record.lease.0).filter(|id| *id != 0),
            };
            self.writer
                .push(Entry::put(key.into_bytes(), record))
                .await?;
        }
        self.move_data_files().await
    }

    /// Adds the manifest, after all leases and rows.
    pub async fn commit(&mut self) -> Result {
        let manifest = self
            .writer
            .manifest(Kind::Full, self.position, self.metadata.clone());
        let sequence = self.writer.commit(manifest).await?.sequence;
        self.move_data_files().await?;
        self.move_file(&manifest_name(sequence)).await?;
        self.move_file(LATEST).await
    }

    /// Returns the next 1 to `max_bytes` bytes of output, if there are any.
    pub fn read(&mut self, max_bytes: usize) -> Option<Bytes> {
        self.output.read(max_bytes)
    }

    /// Returns tar's end marker and the hash. Call it once the output of [`Self::commit`] has been
    /// read.
    pub fn trailer(self) -> Bytes {
        self.output.trailer()
    }

    async fn move_data_files(&mut self) -> Result {
        let names = self.storage.list(DATA, |_, name, _| Some(name.to_owned()));
        for name in names.await? {
            self.move_file(&name).await?;
        }
        Ok(())
    }

    async fn move_file(&mut self, name: &str) -> Result {
        if let Some(contents) = self.storage.get(name).await? {
            self.output.append(name, contents, self.position.time_ms)?;
        }
        self.storage.delete(name).await
    }
}
