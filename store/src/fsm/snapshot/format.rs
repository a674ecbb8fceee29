//! The Raft snapshot file format.
//!
//! ```text
//! magic "HOLDSNAP" | format version u32 = 3
//! block*:  length u32 | kind u8 | checksum u64 | payload: its length u32 and LZ4 of
//!   kind 1, header (first, once):  range u64 | GC revision u64 | range row
//!   kind 2, rows:                  (key u16 + bytes, value u32 + bytes)*, by ascending engine key:
//!                                  records, outcome rows, idempotency rows, locks, decisions,
//!                                  leases, history
//!   kind 3, end (last, once):      rows u64 | bytes of keys and values u64
//! ```
//!
//! The rows are copied from the data engine, and `storage::keys` describes each kind. The *range
//! row* has the range's descriptor and apply state.
//!
//! The checksum is the 64-bit XXH3 of the payload, seeded with the block's number and kind, so it
//! detects missing, duplicated and reordered blocks as well as bit flips. A file without an end
//! block is truncated. A block holds about [`BLOCK_BYTES`], or more if it ends with a large row. A
//! *value row*, which holds one large value, always ends its block. The snapshot is thus compressed
//! like the SSTs and blob files that it becomes, and its size tells the receiver how much space
//! they need. The reader keeps one block in memory at a time.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::Path;

use bytes::{Bytes, BytesMut};
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::limits::{MAX_SPAN_TXN_WRITES, MAX_TXN_BYTES};
use holdfast_common::types::revision::Revision;
use holdfast_raft::types::SnapshotParts;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::fsm::range_row::RangeRow;
use crate::storage::codec;
use crate::storage::codec::{put_bytes_u16, put_bytes_u32};
use crate::storage::corruption::Corruption;
use crate::storage::keys::VALUE;

const MAGIC: &[u8; 8] = b"HOLDSNAP";
const VERSION: u32 = 3;
const CONTEXT: &str = "snapshot";

const HEADER: u8 = 1;
const ROWS: u8 = 2;
const END: u8 = 3;

/// Target size of a row block, in bytes.
const BLOCK_BYTES: usize = 16 << 10;
/// Maximum block size: a full block, the largest possible row and a margin of 1 MiB. That row is
/// the decision of a committed 2PC transaction, which has its remaining writes. It needs up to 30
/// bytes per action in addition to their keys and values.
pub(crate) const MAX_BLOCK_BYTES: usize =
    BLOCK_BYTES + MAX_TXN_BYTES + 30 * MAX_SPAN_TXN_WRITES + (1 << 20);

/// An engine key and its value.
pub type SnapshotRow = (Bytes, Bytes);

/// An error reading or writing a snapshot file.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// File I/O failed.
    #[error("snapshot file: {0}")]
    Io(#[from] io::Error),
    /// The file's contents are corrupt.
    #[error(transparent)]
    Corrupt(#[from] Corruption),
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Io(error) => error,
            Error::Corrupt(corruption) => corruption.into(),
        }
    }
}

/// The contents of the header block.
#[derive(Clone, Debug, PartialEq)]
pub struct SnapshotHeader {
    /// The range ID.
    pub range: RangeId,
    /// The revision below which the sender may have dropped history. The snapshot's history is
    /// complete only from there on.
    pub gc_revision: Revision,
    /// The range row of the replica that wrote the snapshot: applied index, membership, bounds and
    /// sessions.
    pub row: RangeRow,
}

/// The contents of the end block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotTotals {
    /// Number of rows in the file.
    pub rows: u64,
    /// Total size of their keys and values, in bytes.
    pub bytes: u64,
}

/// Encodes a snapshot as an iterator over the parts of its file. `rows` must be in ascending key
/// order. They are read lazily, one block at a time.
pub fn encode(
    header: &SnapshotHeader,
    rows: impl Iterator<Item = io::Result<SnapshotRow>> + Send + 'static,
) -> SnapshotParts {
    let numbers = [header.range.0, header.gc_revision.0].map(u64::to_le_bytes);
    let header = encode_block(
        0,
        HEADER,
        &[numbers.as_flattened(), &header.row.encode()].concat(),
    );
    let start = [&MAGIC[..], &VERSION.to_le_bytes(), &header].concat();

    // Each step fills one block. When no rows are left, it writes the end block and sets `rows` to
    // `None`, which ends the iteration.
    let mut rows = Some(rows.fuse());
    let mut totals = SnapshotTotals::default();
    let mut payload = BytesMut::new();
    let blocks = (1..).map_while(move |number| {
        payload.clear();
        for row in rows.as_mut()? {
            let (key, value) = match row {
                Ok(row) => row,
                Err(error) => return Some(Err(error)),
            };
            put_bytes_u16(&mut payload, &key);
            put_bytes_u32(&mut payload, &value);
            totals.rows += 1;
            totals.bytes += (key.len() + value.len()) as u64;
            if payload.len() >= BLOCK_BYTES || key.first() == Some(&VALUE) {
                break;
            }
        }
        if !payload.is_empty() {
            return Some(Ok(encode_block(number, ROWS, &payload)));
        }
        rows = None;
        let totals = [totals.rows, totals.bytes].map(u64::to_le_bytes);
        Some(Ok(encode_block(number, END, totals.as_flattened())))
    });
    Box::new(std::iter::once(Ok(start.into())).chain(blocks))
}

/// Encodes the block with this position in the file.
pub fn encode_block(number: u64, kind: u8, content: &[u8]) -> Bytes {
    let payload = lz4_flex::compress_prepend_size(content);
    let length = (payload.len() as u32).to_le_bytes();
    let checksum = checksum(number, kind, &payload).to_le_bytes();
    [&length[..], &[kind], &checksum, &payload].concat().into()
}

/// Reads a snapshot file one block at a time. Iterates over the rows and stops after the first
/// error.
pub struct SnapshotReader {
    file: BufReader<File>,
    blocks: u64,
    block: codec::Reader,
    seen: SnapshotTotals,
    last_key: Bytes,
    done: bool,
}

impl SnapshotReader {
    /// Opens the file and reads its header.
    pub fn open(path: &Path) -> Result<(SnapshotHeader, Self), Error> {
        Self::from_start(File::open(path)?)
    }

    /// Like [`open`](Self::open), but rewinds a file that is already open.
    pub(super) fn from_start(mut file: File) -> Result<(SnapshotHeader, Self), Error> {
        file.rewind()?;
        let file = BufReader::with_capacity(256 << 10, file);
        let block = codec::Reader::new(Bytes::new(), CONTEXT);
        let seen = SnapshotTotals::default();
        let last_key = Bytes::new();
        let mut reader = Self {
            file,
            blocks: 0,
            block,
            seen,
            last_key,
            done: false,
        };
        let mut start = [0; 12];
        read_exact(&mut reader.file, &mut start)?;
        if start[..8] != *MAGIC || start[8..] != VERSION.to_le_bytes() {
            return Err(corrupt("bad magic number or unsupported version"));
        }
        let header = reader.read_header()?;
        Ok((header, reader))
    }

    fn read_header(&mut self) -> Result<SnapshotHeader, Error> {
        let (HEADER, payload) = self.read_block()? else {
            return Err(corrupt("the first block is not a header"));
        };
        let mut reader = codec::Reader::new(payload.clone(), CONTEXT);
        let range = RangeId(reader.u64()?);
        Ok(SnapshotHeader {
            range,
            gc_revision: Revision(reader.u64()?),
            row: RangeRow::decode(payload.slice(16..))?,
        })
    }

    fn read_block(&mut self) -> Result<(u8, Bytes), Error> {
        let mut head = [0; 13];
        read_exact(&mut self.file, &mut head)?;
        let [l0, l1, l2, l3, kind, expected_checksum @ ..] = head;
        let length = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
        if length > MAX_BLOCK_BYTES {
            return Err(corrupt(format!("block too large: {length} bytes")));
        }

        // The length is not verified yet, so the buffer grows only as data is read.
        let mut payload = Vec::with_capacity(length.min(BLOCK_BYTES));
        self.file
            .by_ref()
            .take(length as u64)
            .read_to_end(&mut payload)?;
        if payload.len() < length {
            return Err(Corruption::truncated(CONTEXT).into());
        }

        if checksum(self.blocks, kind, &payload) != u64::from_le_bytes(expected_checksum) {
            return Err(corrupt(format!(
                "checksum mismatch in block {}",
                self.blocks
            )));
        }
        self.blocks += 1;

        // Decompression allocates the declared size, so check it first. LZ4 cannot expand its input
        // by a factor of more than 256.
        let content = lz4_flex::block::uncompressed_size(&payload)
            .ok()
            .filter(|(length, compressed)| *length <= MAX_BLOCK_BYTES.min(256 * compressed.len()))
            .and_then(|(length, compressed)| lz4_flex::decompress(compressed, length).ok());
        Ok((
            kind,
            content
                .ok_or_else(|| corrupt("invalid compressed block"))?
                .into(),
        ))
    }

    fn read_row(&mut self) -> Result<Option<SnapshotRow>, Error> {
        while self.block.is_empty() {
            match self.read_block()? {
                (ROWS, payload) => self.block = codec::Reader::new(payload, CONTEXT),
                (END, payload) => return self.read_end(payload).map(|()| None),
                (kind, _) => {
                    return Err(corrupt(format!("unexpected block kind {kind}")));
                }
            }
        }
        let (key, value) = (self.block.bytes_u16()?, self.block.bytes_u32()?);
        if key <= self.last_key {
            return Err(corrupt("rows are not in ascending key order"));
        }
        self.last_key = key.clone();
        self.seen.rows += 1;
        self.seen.bytes += (key.len() + value.len()) as u64;
        Ok(Some((key, value)))
    }

    fn read_end(&mut self, payload: Bytes) -> Result<(), Error> {
        let mut reader = codec::Reader::new(payload, CONTEXT);
        let totals = SnapshotTotals {
            rows: reader.u64()?,
            bytes: reader.u64()?,
        };
        reader.finish()?;
        if totals != self.seen {
            return Err(corrupt("totals in the end block do not match the rows"));
        }
        if self.file.read(&mut [0])? != 0 {
            return Err(corrupt("trailing bytes after the end block"));
        }
        Ok(())
    }
}

impl Iterator for SnapshotReader {
    type Item = Result<SnapshotRow, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.done {
            return None;
        }
        let row = self.read_row().transpose();
        self.done = !matches!(row, Some(Ok(_)));
        row
    }
}

/// Reads only the header, which is enough to decide whether this store can accept the snapshot.
pub fn read_header(path: &Path) -> Result<SnapshotHeader, Error> {
    SnapshotReader::open(path).map(|(header, _)| header)
}

/// Reads and verifies the whole file. Performs blocking I/O.
pub fn verify(path: &Path) -> Result<(SnapshotHeader, SnapshotTotals), Error> {
    let (header, mut reader) = SnapshotReader::open(path)?;
    for row in &mut reader {
        row?;
    }
    Ok((header, reader.seen))
}

/// Estimates the disk space that the rows take once they are installed, in bytes. Reads the whole
/// file, and performs blocking I/O.
pub(crate) fn installed_bytes(path: &Path) -> Result<u64, Error> {
    let mut repeated_bytes = 0;
    for row in SnapshotReader::open(path)?.1 {
        let (key, value) = row?;
        let has_blobs = key.first() == Some(&VALUE);
        repeated_bytes += holdfast_lsm::repeated_key_bytes(key.len(), value.len(), has_blobs);
    }

    // Each row also has a header and an entry in a filter.
    let file_bytes = path.metadata()?.len();
    Ok(file_bytes + file_bytes / 8 + repeated_bytes)
}

fn corrupt(reason: impl Into<String>) -> Error {
    Corruption::new(CONTEXT, reason.into()).into()
}

fn checksum(number: u64, kind: u8, payload: &[u8]) -> u64 {
    xxh3_64_with_seed(payload, (number << 8) | u64::from(kind))
}

fn read_exact(file: &mut impl Read, buffer: &mut [u8]) -> Result<(), Error> {
    file.read_exact(buffer).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => Corruption::truncated(CONTEXT).into(),
        _ => error.into(),
    })
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::ReplicaId;
    use holdfast_common::types::key::Span;
    use holdfast_common::types::version::ClusterVersion;
    use holdfast_raft::types::{LogId, StoredMembership};
    use tempfile::TempDir;

    use super::*;
    use crate::fsm::range_row::RangeRow;
    use crate::fsm::state::MergeState;
    use crate::storage::engine::{Engine, IngestRequest, Options};
    use crate::storage::keys;

    fn range_row() -> RangeRow {
        RangeRow {
            version: ClusterVersion::V0_3,
            replica: ReplicaId(11),
            applied: Some(LogId::new_term_index(3, 77)),
            membership: StoredMembership::default(),
            bounds: 4,
            span: Span::everything(),
            last_revision: Revision(99),
            size_bytes: 1_000,
            extension: Default::default(),
            keys: 10,
            session_floors: Vec::new(),
            evicted_revision: Revision::ZERO,
            merge: MergeState::Normal,
            txn_watermarks: Default::default(),
            sequencer: None,
        }
    }

    fn rows() -> Vec<SnapshotRow> {
        let row = |at: usize| {
            let length = if at == 70 { 300_000 } else { at * 10 };
            let key = keys::RecordKey::new(format!("{at:05}").as_bytes())
                .as_ref()
                .to_vec();
            (Bytes::from(key), Bytes::from(vec![at as u8; length]))
        };
        (0..200).map(row).collect()
    }

    fn write(path: &Path) -> u64 {
        write_rows(path, rows())
    }

    fn write_rows(path: &Path, rows: Vec<SnapshotRow>) -> u64 {
        let header = SnapshotHeader {
            range: RangeId(5),
            gc_revision: Revision(7),
            row: range_row(),
        };
        crate::tests::write_snapshot(encode(&header, rows.into_iter().map(Ok)), path)
    }

    #[tokio::test]
    async fn installed_size_of_long_keys_is_not_underestimated() {
        let noise = |seed: u64| {
            let words = (0..256_u64).map(|word| xxh3_64_with_seed(&word.to_le_bytes(), seed));
            Vec::from_iter(words.flat_map(u64::to_le_bytes))
        };
        let row = |seed| {
            (
                keys::value_row(&noise(seed), Revision(1)),
                noise(!seed).into(),
            )
        };
        let mut rows: Vec<SnapshotRow> = (0..500).map(row).collect();
        rows.sort();
        let dirs = [(); 2].map(|()| TempDir::new().unwrap());
        let path = dirs[0].path().join("snapshot");
        write_rows(&path, rows.clone());

        let engine = Engine::open(dirs[1].path(), Options::default()).unwrap();
        let request = IngestRequest {
            intervals: vec![keys::value_rows(&Span::everything())],
            rows: Box::new(rows.into_iter().map(Ok)),
        };
        engine.ingest(request).await.unwrap();

        let (actual, estimate) = (engine.stats().bytes, installed_bytes(&path).unwrap());
        assert!(
            (actual..actual / 4 * 5).contains(&estimate),
            "{estimate} for {actual}"
        );
    }

    #[test]
    fn snapshot_round_trips() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("snapshot");
        let length = write(&path);
        assert_eq!(std::fs::metadata(&path).unwrap().len(), length);
        let (header, reader) = SnapshotReader::open(&path).unwrap();
        assert_eq!(
            header,
            SnapshotHeader {
                range: RangeId(5),
                gc_revision: Revision(7),
                row: range_row()
            }
        );
        assert_eq!(reader.collect::<Result<Vec<_>, _>>().unwrap(), rows());
        assert_eq!(verify(&path).unwrap().1.rows, 200);
        assert!(length < 50_000, "{length} bytes are not compressed");
    }

    #[test]
    fn bit_flips_and_truncation_are_detected() {
        let dir = TempDir::new().unwrap();
        let (path, bad) = (dir.path().join("snapshot"), dir.path().join("bad"));
        write(&path);
        let original = std::fs::read(&path).unwrap();
        for at in (0..original.len())
            .step_by(original.len() / 300)
            .chain(original.len() - 40..original.len())
            .chain(0..120)
        {
            let mut flipped = original.clone();
            flipped[at] ^= 1 << (at % 8);
            std::fs::write(&bad, flipped).unwrap();
            assert!(verify(&bad).is_err(), "a bit flipped in byte {at}");
            std::fs::write(&bad, &original[..at]).unwrap();
            assert!(
                matches!(verify(&bad), Err(Error::Corrupt(_))),
                "truncated to {at} bytes"
            );
        }
        std::fs::write(&bad, [&original[..], &[0]].concat()).unwrap();
        assert!(verify(&bad).is_err(), "trailing bytes");
    }

    #[test]
    fn missing_and_duplicated_blocks_are_detected() {
        let dir = TempDir::new().unwrap();
        let (path, bad) = (dir.path().join("snapshot"), dir.path().join("bad"));
        write(&path);
        let original = std::fs::read(&path).unwrap();
        let mut blocks = vec![12];
        while let Some(length) = original
            .get(blocks[blocks.len() - 1]..)
            .and_then(|rest| rest.first_chunk::<4>())
        {
            blocks.push(blocks[blocks.len() - 1] + 13 + u32::from_le_bytes(*length) as usize);
        }
        assert!(blocks.len() > 5);
        for pair in blocks.windows(2) {
            let (start, end) = (pair[0], pair[1]);
            std::fs::write(&bad, [&original[..start], &original[end..]].concat()).unwrap();
            assert!(verify(&bad).is_err(), "the block at {start} is missing");
            std::fs::write(&bad, [&original[..end], &original[start..]].concat()).unwrap();
            assert!(verify(&bad).is_err(), "the block at {start} is duplicated");
        }
    }

    #[test]
    fn unordered_rows_are_detected() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("snapshot");
        write_rows(&path, rows().into_iter().rev().collect());
        assert!(matches!(verify(&path), Err(Error::Corrupt(_))));
    }
}
