//! Parser for a single batch of fjall's WAL. It verifies the framing and the checksum, and extracts
//! the batch's *sequence marker*: a row that Holdfast adds to tell a torn write from corruption.
//!
//! Integers are little-endian. The constants below are the tags that start each part:
//!
//! ```text
//! batch   start, any number of items and clears, end
//! start   tag, u32 item count, u64 sequence number
//! item    tag, u8 value type, u8 compression, u64 keyspace, u16 key length,
//!         u32 value length, u32 stored length, key, stored value
//! clear   tag, u64 keyspace
//! end     tag, u64 xxh3 of the items, MAGIC
//! ```

use std::io;

use xxhash_rust::xxh3::Xxh3;

use super::cursor::FileCursor;
use super::marker::{MARKER_KEY, SequenceMarker};

const START: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;
const CLEAR: u8 = 4;
const MAGIC: [u8; 4] = *b"FJL\x03";

/// Length of an item's header, including the tag, in bytes.
pub(crate) const ITEM_HEADER_BYTES: usize = 21;
/// Minimum length of an item, including the tag, in bytes. That is the length of a clear.
const MIN_ITEM_BYTES: u64 = 9;
/// Exclusive upper bound for sequence numbers. fjall reserves the highest bit; excluding the next
/// one too keeps a bit flip from exhausting the counter.
const MAX_SEQNO: u64 = 1 << 62;

/// A batch with valid framing and checksum.
pub(super) struct WalBatch {
    /// File offset of the next batch.
    pub(super) end: u64,
    pub(super) seqno: u64,
    pub(super) marker: Option<SequenceMarker>,
}

/// Reason why no valid batch could be read at an offset.
#[derive(Debug)]
pub(super) enum BatchReadError {
    Invalid(&'static str),
    Io(io::Error),
}

impl From<io::Error> for BatchReadError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Reads the batch at the cursor and verifies its checksum.
pub(super) fn read(cursor: &mut FileCursor<'_>) -> Result<WalBatch, BatchReadError> {
    let (count, seqno) = read_start(cursor)?;
    let mut hasher = Xxh3::new();
    let mut marker = None;
    for _ in 0..count {
        let [tag] = take(cursor)?;
        hasher.update(&[tag]);
        match tag {
            ITEM => marker = read_item(cursor, &mut hasher)?.or(marker),
            CLEAR => hasher.update(&take::<8>(cursor)?),
            _ => {
                return Err(BatchReadError::Invalid(
                    "batch has fewer items than its header declares",
                ));
            }
        }
    }
    read_end(cursor, hasher.digest())?;
    Ok(WalBatch {
        end: cursor.position(),
        seqno,
        marker,
    })
}

/// Returns true if the bytes at the cursor look like the start of a batch. Examines only the first
/// few bytes.
pub(super) fn looks_like_start(cursor: &mut FileCursor<'_>) -> io::Result<bool> {
    match read_start(cursor).and_then(|_| take::<3>(cursor)) {
        Ok([ITEM, value_type, compression]) => Ok(is_valid_item_header(value_type, compression)),
        Ok([tag, ..]) => Ok(tag == CLEAR),
        Err(BatchReadError::Invalid(_)) => Ok(false),
        Err(BatchReadError::Io(error)) => Err(error),
    }
}

fn read_start(cursor: &mut FileCursor<'_>) -> Result<(u32, u64), BatchReadError> {
    let [tag] = take(cursor)?;
    if tag != START {
        return Err(BatchReadError::Invalid("invalid batch start tag"));
    }
    let count = u32::from_le_bytes(take(cursor)?);
    let seqno = u64::from_le_bytes(take(cursor)?);
    if count == 0 || u64::from(count) > cursor.remaining() / MIN_ITEM_BYTES {
        return Err(BatchReadError::Invalid(
            "batch item count is zero or too large for the file",
        ));
    }
    if seqno >= MAX_SEQNO {
        return Err(BatchReadError::Invalid(
            "batch sequence number is out of range",
        ));
    }
    Ok((count, seqno))
}

/// Hashes the rest of an item, after its tag. Returns the sequence marker if the item is one.
fn read_item(
    cursor: &mut FileCursor<'_>,
    hasher: &mut Xxh3,
) -> Result<Option<SequenceMarker>, BatchReadError> {
    let header: [u8; ITEM_HEADER_BYTES - 1] = take(cursor)?;
    hasher.update(&header);
    let [value_type, compression, ..] = header;
    let key_bytes = u64::from(u16::from_le_bytes([header[10], header[11]]));
    let value_bytes = u32::from_le_bytes([header[12], header[13], header[14], header[15]]);
    let stored_bytes = u32::from_le_bytes([header[16], header[17], header[18], header[19]]);
    if !is_valid_item_header(value_type, compression)
        || (compression == 0 && value_bytes != stored_bytes)
    {
        return Err(BatchReadError::Invalid("invalid item header"));
    }
    // Only an item with the size of a marker is read into memory. Any other is only hashed.
    if key_bytes == MARKER_KEY.len() as u64 && stored_bytes as usize == SequenceMarker::BYTES {
        let item: [u8; MARKER_KEY.len() + SequenceMarker::BYTES] = take(cursor)?;
        hasher.update(&item);
        let value = item.strip_prefix(MARKER_KEY);
        return Ok(value.and_then(SequenceMarker::decode));
    }
    let is_complete = cursor.stream(key_bytes + u64::from(stored_bytes), |chunk| {
        hasher.update(chunk)
    })?;
    is_complete.then_some(None).ok_or(UNEXPECTED_EOF)
}

fn read_end(cursor: &mut FileCursor<'_>, checksum: u64) -> Result<(), BatchReadError> {
    let [tag] = take(cursor)?;
    if tag != END {
        return Err(BatchReadError::Invalid(
            "batch has more items than its header declares",
        ));
    }
    if u64::from_le_bytes(take(cursor)?) != checksum {
        return Err(BatchReadError::Invalid("batch checksum mismatch"));
    }
    if take(cursor)? != MAGIC {
        return Err(BatchReadError::Invalid("invalid batch trailer"));
    }
    Ok(())
}

/// Returns true for a value or either kind of tombstone, compressed or not.
fn is_valid_item_header(value_type: u8, compression: u8) -> bool {
    value_type <= 2 && compression <= 1
}

const UNEXPECTED_EOF: BatchReadError =
    BatchReadError::Invalid("unexpected end of file inside a batch");

fn take<const N: usize>(cursor: &mut FileCursor<'_>) -> Result<[u8; N], BatchReadError> {
    cursor.take()?.ok_or(UNEXPECTED_EOF)
}
