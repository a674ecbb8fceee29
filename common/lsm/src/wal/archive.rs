//! Verification of the table of contents at the end of an SST or a blob file.
//!
//! lsm-tree parses that table before it verifies its checksum. A flipped bit in the number of
//! entries makes it allocate up to 160 GiB, which aborts the process. A file that is too short
//! gives an error that looks like a failed system call. So both are checked here first:
//!
//! ```text
//! file     sections, table of contents, trailer
//! trailer  "SFA!", u8 = 1, u8 = 0, u128 xxh3 of the table, u64 its offset, u64 its length
//! ```
//!
//! Integers are little-endian. lsm-tree verifies the checksum of each block before it parses it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Buf;
use xxhash_rust::xxh3::xxh3_128;

const MAGIC: &[u8] = b"SFA!\x01\x00";
const TRAILER_BYTES: usize = 38;

/// Maximum size of a table of contents. It has an entry for each of about ten sections.
const MAX_TABLE_BYTES: u64 = 64 << 10;

/// Verifies the trailer and the table of contents of a file, in two small reads.
///
/// # Errors
/// Fails with `InvalidData` if either is damaged, or on an I/O error.
pub(super) fn check(path: &Path) -> io::Result<()> {
    let invalid = |reason| io::Error::new(io::ErrorKind::InvalidData, reason);
    let file = File::open(path)?;
    let table_end = file.metadata()?.len().checked_sub(TRAILER_BYTES as u64);
    let table_end = table_end.ok_or_else(|| invalid("the file is truncated"))?;

    let mut trailer = [0; TRAILER_BYTES];
    file.read_exact_at(&mut trailer, table_end)?;
    let fields = trailer.strip_prefix(MAGIC);
    let mut fields = fields.ok_or_else(|| invalid("invalid trailer"))?;
    let (checksum, offset) = (fields.get_u128_le(), fields.get_u64_le());

    let length = table_end.checked_sub(offset);
    let length = length.filter(|length| *length <= MAX_TABLE_BYTES);
    let mut table = vec![0; length.ok_or_else(|| invalid("invalid trailer"))? as usize];
    file.read_exact_at(&mut table, offset)?;
    if xxh3_128(&table) == checksum {
        Ok(())
    } else {
        Err(invalid("checksum mismatch in the table of contents"))
    }
}
