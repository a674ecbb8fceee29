//! Reads values from blob files. A large value is stored there as a *blob*, and its SST entry holds
//! only a *pointer* to it.
//!
//! lsm-tree's own reader is not used. It needs the lock that manifest updates hold, and does not
//! check the lengths in a blob's header.
//!
//! ```text
//! pointer  varints: offset | file ID | stored length | length
//! blob     "BLOB" | XXH3-128 of key and stored value | sequence number u64 | key length u16
//!          | length u32 | stored length u32 | key | stored value
//! ```

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use lsm_tree::coding::Decode;
use lsm_tree::{
    AbstractTree as _, AnyTree, CompressionType, Error, InternalValue, Result, ValueType,
};
use xxhash_rust::xxh3::xxh3_128;

use crate::file::BLOB_DIR;

/// Length of a blob without its key and value, in bytes.
pub(super) const HEADER_BYTES: usize = 38;

const CORRUPT: Error = Error::InvalidHeader("Blob");

/// A blob file, as of one *version*: the set of files that a keyspace has at a point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlobFile {
    pub(super) id: u64,
    pub(super) bytes: u64,
    /// A lower bound for the bytes that no SST points to any more. Equals `bytes` if all blobs are
    /// dead.
    pub(super) dead_bytes: u64,
}

/// The place of a value in a blob file.
pub(super) struct BlobPointer {
    pub(super) file: u64,
    offset: u64,
    pub(super) stored_bytes: u64,
    value_bytes: u64,
}

impl BlobPointer {
    /// Returns the pointer in an entry, unless it is a tombstone or holds its value.
    pub(super) fn of(entry: &InternalValue) -> Option<Self> {
        // Decoding needs no error handling, because the checksum of the SST block has been
        // verified.
        let mut varints = entry.value.split_inclusive(|byte| byte & 0x80 == 0);
        let mut next = || {
            let digits = varints.next().unwrap_or_default().iter();
            digits.rfold(0, |number, digit| number << 7 | u64::from(digit & 0x7f))
        };
        (entry.key.value_type == ValueType::Indirection).then(|| Self {
            offset: next(),
            file: next(),
            stored_bytes: next(),
            value_bytes: next(),
        })
    }

    /// Reads and verifies the value of `key`. The caller must pin a version that has the file.
    pub(super) fn read(&self, tree: &AnyTree, key: &[u8]) -> Result<Bytes> {
        // The library's errors cannot name a file.
        self.read_and_verify(tree, key).inspect_err(|error| {
            let file = self.path(tree);
            tracing::error!(%error, file = %file.display(), "failed to read a value");
        })
    }

    fn path(&self, tree: &AnyTree) -> PathBuf {
        let dir = tree.tree_config().path.join(BLOB_DIR);
        dir.join(self.file.to_string())
    }

    fn read_and_verify(&self, tree: &AnyTree, key: &[u8]) -> Result<Bytes> {
        let value_start = HEADER_BYTES + key.len();
        let mut blob = vec![0; value_start + self.stored_bytes as usize];
        match self.open(tree)?.read_exact_at(&mut blob, self.offset) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Err(CORRUPT),
            result => result?,
        }
        // Bytes 4 to 20 are the checksum. Comparing the key detects a pointer to another blob.
        let checked = &blob[HEADER_BYTES..];
        if blob[4..20] != xxh3_128(checked).to_le_bytes() || !checked.starts_with(key) {
            return Err(CORRUPT);
        }

        let options = tree.tree_config().kv_separation_opts.as_ref();
        if options.is_none_or(|options| options.compression == CompressionType::None) {
            return Ok(Bytes::from(blob).slice(value_start..));
        }
        let value = lz4_flex::decompress(&blob[value_start..], self.value_bytes as usize);
        value.map(Bytes::from).map_err(|_| CORRUPT)
    }

    fn open(&self, tree: &AnyTree) -> Result<Arc<File>> {
        let config = tree.tree_config();
        let open_files = config.descriptor_table.as_ref();
        let id = (tree.id(), self.file).into();
        if let Some(file) = open_files.and_then(|files| files.access_for_blob_file(&id)) {
            return Ok(file);
        }
        let file = Arc::new(File::open(self.path(tree))?);
        open_files.inspect(|files| files.insert_for_blob_file(id, Arc::clone(&file)));
        Ok(file)
    }
}

/// Returns the value of an entry, through the cache if it is a blob.
pub(super) fn resolve(tree: &AnyTree, entry: InternalValue) -> Result<Bytes> {
    let Some(pointer) = BlobPointer::of(&entry) else {
        return Ok(entry.value.into());
    };
    let cache = &tree.tree_config().cache;
    let handle = Decode::decode_from(&mut &entry.value[..])?;
    if let Some(value) = cache.get_blob(tree.id(), &handle) {
        return Ok(value.into());
    }
    let value = pointer.read(tree, &entry.key.user_key)?;
    cache.insert_blob(tree.id(), &handle, value.clone().into());
    Ok(value)
}
