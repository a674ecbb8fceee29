//! The files of a backup location. Performs no I/O.
//!
//! A *location* holds the backups of one cluster. Each backup has a *manifest*, which names its
//! data files. A *chunk* is a data file of *entries*, which are puts and deletes. Full and
//! differential backups come from a *scan* of all keys, and incremental ones (*increments*) from a
//! watch.
//!
//! ```text
//! LATEST                   Latest: names the newest manifest, so that its loss is detected
//! OLDEST                   u64: the first manifest that was not pruned
//! CHECKPOINT               Manifest: a scan that is not finished
//! manifests/SEQUENCE       Manifest: numbered from 1, and written after its data files
//! data/SEQUENCE-CHECKSUM   Vec<Entry> for a chunk, or Vec<String> of JSON for metadata
//! ```
//!
//! Every file is `"HFBACKUP" version(1) length(4, LE) body xxh3-64(8, LE)`. The body is postcard,
//! compressed as one LZ4 block.

use std::fmt;

use bytes::Bytes;
use holdfast_client::Record;
use holdfast_common::text::rfc3339::format_ms;
use holdfast_common::types::key::Span;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::error::{Error, Result};
use crate::scope::Scope;

pub(crate) const LATEST: &str = "LATEST";
pub(crate) const OLDEST: &str = "OLDEST";
/// Name of the file that holds the manifest of an unfinished scan.
pub const CHECKPOINT: &str = "CHECKPOINT";
pub(crate) const MANIFESTS: &str = "manifests";
pub(crate) const DATA: &str = "data";

const MAGIC: &[u8] = b"HFBACKUP";
const VERSION: u8 = 3;

/// Versions 2 and 3 appended fields to [`Latest`] and [`Manifest`]. These bytes encode the defaults
/// of those fields, and [`decode`] appends them to the body of an older file.
const APPENDED_DEFAULTS: [u8; 5] = [0; 5];

/// Maximum size of a file, before and after compression.
pub(crate) const MAX_FILE_BYTES: usize = 1 << 30;

/// A revision, and a time by which the cluster had reached it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The revision.
    pub revision: u64,
    /// Milliseconds since the Unix epoch.
    pub time_ms: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "revision {} ({})",
            self.revision,
            format_ms(self.time_ms)
        )
    }
}

/// The identity of a location and the end of its contents.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Latest {
    /// Random ID of the location. It is also the ID of the writer's *hold*, which keeps the cluster
    /// from compacting the history that the next backup needs.
    pub id: u64,
    /// ID of the cluster that is backed up.
    pub cluster: String,
    /// Time of the location's first use, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The newest manifest, or 0. A writer that was killed may have added one more.
    pub sequence: u64,
    /// That manifest's revision, and the last time at which it was known to be current.
    pub position: Position,
    /// The keys that the backups in the location cover.
    pub scope: Scope,
}

/// The contents of a manifest's chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// All rows at the revision of the scan, in key order. See [`Manifest::changes`].
    Full,
    /// Every change since the previous manifest. Those of one key are in revision order.
    Incremental,
    /// The rows that differ from those at the previous manifest, in key order.
    Differential,
}

impl Kind {
    /// Returns the name in lowercase.
    pub fn name(self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::Incremental => "incremental",
            Self::Differential => "differential",
        }
    }
}

/// One completed backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// See [`Latest::id`]. This and the next two fields are copies, so that a restore also works
    /// without the `LATEST` file.
    pub id: u64,
    /// See [`Latest::cluster`].
    pub cluster: String,
    /// See [`Latest::created_ms`].
    pub created_ms: u64,
    /// Number of the manifest in its location, starting at 1.
    pub sequence: u64,
    /// The contents of the chunks.
    pub kind: Kind,
    /// The full backup that this one builds on. A full backup refers to itself.
    pub base: Base,
    /// The `end` of the previous manifest.
    pub start: Position,
    /// The position whose state this backup completes.
    pub end: Position,
    /// Ascending positions between `start` and `end` of an incremental backup. A restore to a time
    /// looks up its revision here.
    pub timeline: Vec<Position>,
    /// The entries, in the order that `kind` defines.
    pub chunks: Vec<Chunk>,
    /// The configuration and the leases.
    pub metadata: Metadata,
    /// See [`Latest::scope`].
    pub scope: Scope,
    /// Lets the next backup check that the cluster still has these entries. Without it, no
    /// increment may follow.
    pub origin: Option<Origin>,
    /// The chunks of the increments that were saved while a full backup was scanning. They bring
    /// its `chunks` from the revision of the scan to `end`.
    pub changes: Vec<Chunk>,
}

/// The evidence with which a later backup rules out a rollback of the cluster's disks to older
/// copies. See `docs/internals/disk-rollback.md`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Origin {
    /// A [mark](holdfast_client::Client::mark), which is a position in the sequencer's log, from
    /// after the entries were read. If the log no longer includes it, the cluster was rolled back.
    pub mark: String,
    /// The incarnations of some stores that were running then.
    pub stores: Vec<String>,
}

impl Manifest {
    /// Returns the number of entries.
    pub fn rows(&self) -> u64 {
        self.chunks.iter().map(|chunk| u64::from(chunk.rows)).sum()
    }

    /// Returns the data files, except those that it shares with earlier manifests of its base. The
    /// names of a full backup's chunks can have earlier sequence numbers than its own.
    pub fn own_files(&self) -> impl Iterator<Item = DataFile> {
        let chunks = self.chunks.iter().chain(&self.changes);
        let metadata = self.metadata.files();
        chunks
            .map(|chunk| chunk.file)
            .chain(metadata.filter(|file| file.sequence == self.sequence))
    }

    /// Returns the total size of [`Self::own_files`].
    pub fn stored_bytes(&self) -> u64 {
        self.own_files().map(|file| u64::from(file.bytes)).sum()
    }

    /// Fails if changes are missing between `previous` and this manifest.
    pub(crate) fn check_follows(&self, previous: &Self) -> Result {
        if self.kind == Kind::Full || (self.start, self.base) == (previous.end, previous.base) {
            return Ok(());
        }
        let reason = format!(
            "gap in the increments: it starts at {}, but the previous manifest ends at {}",
            self.start, previous.end
        );
        Err(damaged(&manifest_name(self.sequence), reason))
    }
}

/// A reference to a full backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Base {
    /// Number of its manifest.
    pub sequence: u64,
    /// The position at which it was taken.
    pub position: Position,
}

/// Cluster state that has no MVCC history, read shortly after the manifest's end revision.
/// Manifests with the same base share unchanged files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    /// Settings, tokens and placement rules.
    pub config: DataFile,
    /// Files of [`SavedLease`] documents.
    pub leases: Vec<DataFile>,
}

impl Metadata {
    pub(crate) fn files(&self) -> impl Iterator<Item = DataFile> {
        self.leases.iter().copied().chain([self.config])
    }
}

/// A lease, stored as a JSON document.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedLease {
    /// The lease ID, in decimal.
    pub id: String,
    /// ID of the user who granted the lease. It counts toward that user's share of the lease
    /// limits.
    pub owner: Option<u64>,
    /// Time to live in seconds.
    pub ttl: u64,
}

/// A reference to a data file. Its name depends on its contents, so no writer can replace a file
/// with a different one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataFile {
    sequence: u64,
    checksum: u64,
    /// Size of the encoded file.
    pub bytes: u32,
}

impl DataFile {
    /// Refers to the encoded `contents`. `sequence` is the number of the next manifest when the
    /// backup began.
    pub fn new(sequence: u64, contents: &[u8]) -> Self {
        Self {
            sequence,
            checksum: xxh3_64(contents),
            bytes: contents.len() as u32,
        }
    }

    /// Returns the path within the location.
    pub fn name(self) -> String {
        format!("{DATA}/{:010}-{:016x}", self.sequence, self.checksum)
    }

    pub(crate) fn matches(self, contents: &[u8]) -> bool {
        self.bytes as usize == contents.len() && self.checksum == xxh3_64(contents)
    }
}

/// A data file of entries.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Chunk {
    /// The file.
    pub file: DataFile,
    /// Number of entries.
    pub rows: u32,
    /// The smallest key.
    pub min_key: Bytes,
    /// The largest key (inclusive).
    pub max_key: Bytes,
}

impl Chunk {
    /// Returns true if the chunk may have keys in `span`.
    pub fn overlaps(&self, span: &Span) -> bool {
        self.max_key >= *span.start() && (span.end().is_empty() || self.min_key < *span.end())
    }
}

/// A put or a delete.
#[derive(Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// Revision of the write. A differential backup records deletes at its end revision.
    pub revision: u64,
    put: Option<Put>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Put {
    value: Bytes,
    create_revision: u64,
    version: u64,
    expires_ms: Option<u64>,
    lease: Option<u64>,
}

impl Entry {
    /// Creates a put at the revision of `record`.
    pub fn put(key: Bytes, record: Record) -> Self {
        let revision = record.revision;
        let put = Some(Put {
            value: record.value,
            create_revision: record.create_revision,
            version: record.version,
            expires_ms: record.expires_ms,
            lease: record.lease,
        });
        Self { key, revision, put }
    }

    /// Creates a delete.
    pub fn delete(key: Bytes, revision: u64) -> Self {
        Self {
            key,
            revision,
            put: None,
        }
    }

    /// Returns the size of the key and the value in bytes.
    pub fn size(&self) -> usize {
        self.key.len() + self.put.as_ref().map_or(0, |put| put.value.len())
    }

    /// Returns the key and its record after this entry.
    pub fn into_row(self) -> (Bytes, Option<Record>) {
        let record = self.put.map(|put| Record {
            value: put.value,
            revision: self.revision,
            create_revision: put.create_revision,
            version: put.version,
            expires_ms: put.expires_ms,
            lease: put.lease,
        });
        (self.key, record)
    }
}

/// Returns the path of a manifest within the location.
pub fn manifest_name(sequence: u64) -> String {
    format!("{MANIFESTS}/{sequence:010}")
}

/// Returns the sequence number in the name of a manifest or a data file, or `None` for any other
/// name.
pub(crate) fn sequence_of(name: &str) -> Option<u64> {
    let digits = match name.split_once('/')? {
        (MANIFESTS, digits) => digits,
        (DATA, file) => {
            file.split_once('-')
                .filter(|(_, checksum)| checksum.len() == 16)?
                .0
        }
        _ => return None,
    };
    digits.parse().ok().filter(|_| digits.len() == 10)
}

/// Returns the error for a missing or damaged file.
pub(crate) fn damaged(name: &str, reason: impl fmt::Display) -> Error {
    Error::Corrupt(format!("backup file {name}: {reason}"))
}

/// Encodes a file. Fails if [`decode`] would reject its size.
pub fn encode(value: &impl Serialize) -> anyhow::Result<Bytes> {
    let body = postcard::to_stdvec(value)?;
    let mut file = [MAGIC, &[VERSION], &lz4_flex::compress_prepend_size(&body)].concat();
    file.extend_from_slice(&xxh3_64(&file).to_le_bytes());
    anyhow::ensure!(
        body.len().max(file.len()) <= MAX_FILE_BYTES,
        "a backup file exceeds 1 GiB"
    );
    Ok(file.into())
}

/// Checks and decodes the file called `name`.
pub fn decode<T: DeserializeOwned>(name: &str, file: &[u8]) -> Result<T> {
    let (contents, _) = file
        .split_last_chunk()
        .filter(|(contents, checksum)| xxh3_64(contents) == u64::from_le_bytes(**checksum))
        .ok_or_else(|| damaged(name, "truncated or corrupt: checksum mismatch"))?;
    let Some([version @ 1..=VERSION, compressed @ ..]) = contents.strip_prefix(MAGIC) else {
        let reason = "unsupported format: use the version that wrote it";
        return Err(damaged(name, reason));
    };

    // LZ4 compresses at most 255 to 1.
    let limit = compressed.len().saturating_mul(255).min(MAX_FILE_BYTES);
    lz4_flex::block::uncompressed_size(compressed)
        .ok()
        .filter(|(size, _)| *size <= limit)
        .and_then(|(size, block)| lz4_flex::decompress(block, size).ok())
        .and_then(|mut body| {
            // An older file lacks the appended fields. Postcard ignores trailing bytes, so the
            // padding is harmless for types and versions that need less of it.
            if *version < VERSION {
                body.extend(APPENDED_DEFAULTS);
            }
            postcard::from_bytes(&body).ok()
        })
        .ok_or_else(|| damaged(name, "malformed contents"))
}
