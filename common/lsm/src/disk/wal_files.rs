//! Lists fjall's WAL files, and provides the padding with which `erase` makes fjall start a new
//! one.
//!
//! fjall starts a new WAL file only when it flushes a memtable while the current file is longer
//! than [`ROTATION_BYTES`]. That size is fixed. Until then the file only grows, however much of it
//! is flushed.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::WalFile;

/// Length of a WAL file above which the next flush starts a new one, in bytes.
pub(crate) const ROTATION_BYTES: u64 = 64_000_000;

/// Length of the [`padding`], in bytes.
pub(crate) const PADDING_BYTES: usize = 4 << 20;

/// Returns a value that lengthens the WAL. It does not compress.
pub(super) fn padding() -> Bytes {
    let words = 0..PADDING_BYTES as u64 / 8;
    Bytes::from_iter(words.flat_map(|word| xxh3_64(&word.to_le_bytes()).to_le_bytes()))
}

/// Returns the WAL files of the database in `dir`, oldest first. Blocks.
pub(super) fn list(dir: &Path) -> io::Result<Vec<WalFile>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let id = name.to_str().and_then(|name| name.strip_suffix(".jnl"));
        let Some(Ok(id)) = id.map(str::parse) else {
            continue;
        };

        // A new file is sparse, so its length says nothing about the space that it takes.
        match entry.metadata() {
            Ok(file) => files.push(WalFile {
                id,
                bytes: file.len().min(file.blocks() * 512),
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    files.sort_by_key(|file| file.id);
    Ok(files)
}
