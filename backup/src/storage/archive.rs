//! The file format of a *snapshot*, which is a backup in a single file, as `etcdctl snapshot save`
//! receives it. It is a tar archive of the files of a backup directory, followed by its SHA-256
//! hash.
//!
//! etcd's snapshots also end with their hash, after a multiple of 512 bytes. `etcdctl` rejects a
//! stream of any other size.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use sha2::{Digest, Sha256};

use crate::error::{Error, Result};
use crate::format::{MAX_FILE_BYTES, damaged};

const BLOCK_BYTES: usize = 512;
const HASH_BYTES: usize = 32;

/// The end marker of a tar archive, and the source of padding.
static ZEROS: [u8; 2 * BLOCK_BYTES] = [0; 2 * BLOCK_BYTES];

/// The offset and the value of the magic number of etcd's database file.
const BOLT_MAGIC: (u64, u32) = (16, 0xED0C_DAED);

/// Produces an archive in parts. Performs no I/O.
#[derive(Default)]
pub(crate) struct Encoder {
    /// The unread output. No item is empty.
    queue: VecDeque<Bytes>,
    hash: Sha256,
}

impl Encoder {
    pub(crate) fn append(&mut self, name: &str, contents: Bytes, time_ms: u64) -> Result {
        let mut header = tar::Header::new_ustar();
        header.set_path(name)?;
        header.set_size(contents.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(time_ms / 1_000);
        header.set_cksum();

        let padding = &ZEROS[..contents.len().next_multiple_of(BLOCK_BYTES) - contents.len()];
        let parts = [header.as_bytes().to_vec().into(), contents, padding.into()];
        self.queue
            .extend(parts.into_iter().filter(|part| !part.is_empty()));
        Ok(())
    }

    /// Returns up to `max_bytes` of the files that were appended.
    pub(crate) fn read(&mut self, max_bytes: usize) -> Option<Bytes> {
        let mut part = self.queue.pop_front()?;
        if part.len() > max_bytes {
            self.queue.push_front(part.split_off(max_bytes));
        }
        self.hash.update(&part);
        Some(part)
    }

    /// Returns the bytes that end the archive after those that were read.
    pub(crate) fn trailer(self) -> Bytes {
        let hash = self.hash.chain_update(ZEROS).finalize();
        [&ZEROS[..], &hash[..]].concat().into()
    }
}

/// An intact archive, whose files are read in place.
pub(super) struct Archive {
    file: File,
    /// The offset and the size of each file.
    index: BTreeMap<String, (u64, u64)>,
}

impl Archive {
    /// Reads the whole archive to check its hash.
    pub(super) fn open(path: &Path) -> Result<Self> {
        let name = path.display().to_string();
        let mut file =
            File::open(path).map_err(|error| Error::InvalidInput(format!("{name}: {error}")))?;
        let mut magic = [0; 4];
        if file.read_exact_at(&mut magic, BOLT_MAGIC.0).is_ok()
            && u32::from_le_bytes(magic) == BOLT_MAGIC.1
        {
            return Err(Error::InvalidInput(format!(
                "{name} is a snapshot of etcd, not of Holdfast: restore it with `etcdutl snapshot \
                 restore`, start etcd on the result, and run `holdfast kv import --from-etcd`"
            )));
        }

        let length = file.metadata()?.len().saturating_sub(HASH_BYTES as u64);
        let mut hash = Sha256::new();
        let mut expected = Vec::new();
        io::copy(
            &mut BufReader::with_capacity(64 << 10, (&file).take(length)),
            &mut hash,
        )?;
        (&file).take(HASH_BYTES as u64).read_to_end(&mut expected)?;
        if hash.finalize()[..] != expected[..] {
            let reason = "truncated, corrupt or not a snapshot: checksum mismatch";
            return Err(damaged(&name, reason));
        }

        file.rewind()?;
        let index = read_index(&file, length).map_err(|error| damaged(&name, error))?;
        Ok(Self { file, index })
    }

    /// Returns the name and the size of each file.
    pub(super) fn list(&self) -> impl Iterator<Item = (&str, u64)> {
        self.index
            .iter()
            .map(|(name, (_, size))| (name.as_str(), *size))
    }

    pub(super) fn get(&self, name: &str) -> Result<Option<Bytes>> {
        let Some(&(offset, size)) = self.index.get(name) else {
            return Ok(None);
        };
        let mut contents = vec![0; size as usize];
        self.file.read_exact_at(&mut contents, offset)?;
        Ok(Some(contents.into()))
    }
}

fn read_index(file: &File, length: u64) -> io::Result<BTreeMap<String, (u64, u64)>> {
    let mut index = BTreeMap::new();
    // Snapshots have no extended headers, which could be of any size.
    for entry in tar::Archive::new(file).entries_with_seek()?.raw(true) {
        let entry = entry?;
        let offset = entry.raw_file_position();
        let size = entry.size();
        if size > length.saturating_sub(offset).min(MAX_FILE_BYTES as u64) {
            return Err(io::Error::other("an entry has an invalid size"));
        }
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        index.insert(name, (offset, size));
    }
    Ok(index)
}
