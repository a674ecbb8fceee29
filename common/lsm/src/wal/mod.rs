//! WAL verification: detects corruption in a fjall database before it is opened.
//!
//! fjall replays its WAL (which it calls the journal) up to the first invalid batch and treats that
//! batch as a torn write. A flipped bit in the middle of the WAL therefore silently drops all later
//! batches, fsynced or not, which could revoke a vote or lose an acknowledged write. To prevent
//! this, [`check`] parses every WAL file before fjall does:
//!
//! ```text
//! WAL file  <id>.jnl; IDs are consecutive, the highest is active; may be zero-padded
//! batch     start, items, end
//! start     u8 = 1, u32 item count, u64 sequence number
//! item      u8 = 2, u8 value type, u8 compression, u64 keyspace, u16 key length,
//!           u32 value length, u32 stored length, key, stored value
//! clear     u8 = 4, u64 keyspace
//! end       u8 = 3, u64 xxh3 of the items, "FJL" 3
//! ```
//!
//! Integers are little-endian. The checksum does not cover the start of a batch, and the framing
//! does not show whether a batch was fsynced. To close both gaps, the writer adds a
//! [`SequenceMarker`] row to every batch. It has a bound on the batch's sequence number, and names
//! the last batch that was durable by then. An invalid batch is thus corrupt, and not torn, if a
//! later marker shows that it was durable.
//!
//! Client values are stored verbatim and may contain valid-looking batches with forged markers. So
//! a marker counts as evidence about other batches only if it was masked with this database's
//! secret (see [`AckFile`]).
//!
//! The check has three possible results:
//!
//! * The WAL is clean.
//! * The WAL has a torn tail. It was never acknowledged, so the file is truncated to the last
//!   complete batch.
//! * The database is corrupt, and the directory must not be used again.

mod ack_file;
mod archive;
mod batch;
mod cursor;
mod error;
mod manifest;
mod marker;
mod scan;

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use holdfast_common::env::data_dir;

pub use self::ack_file::AckFile;
use self::ack_file::AckFileContents;
pub(crate) use self::batch::ITEM_HEADER_BYTES;
pub use self::error::{OpenError, is_corruption};
pub use self::manifest::{ManifestFile, list_files, verify_file};
pub use self::marker::{MARKER_KEY, SequenceMarker};
use self::scan::{ScanResult, SequenceValidator};

/// Names of fjall's files in a database directory.
const VERSION_MARKER: &str = "version";
const LOCK_FILE: &str = "lock";
/// Length of fjall's version marker: "FJL" and one byte.
const VERSION_MARKER_BYTES: u64 = 4;

/// Result of [`check`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WalCheckResult {
    /// All batches are valid.
    Clean,
    /// The active WAL file ended in a batch that never became durable. The file has been truncated
    /// and synced.
    TornTail {
        /// The WAL file.
        file: PathBuf,
        /// New length of the file, in bytes.
        offset: u64,
    },
}

/// Checks the manifests (see [`list_files`]) and then the WAL of the fjall database in `dir`, which
/// must be closed and have `keyspaces` keyspaces. A directory without a database is clean. Reads
/// every WAL file once, in constant memory.
///
/// # Errors
/// [`OpenError::Corrupt`] if a durable batch or a manifest is invalid or missing; no data has then
/// been modified. Also fails if the directory is locked, or on an I/O error.
pub fn check(dir: &Path, keyspaces: usize) -> Result<WalCheckResult, OpenError> {
    let _lock = lock(dir)?;
    if !is_created(dir)? {
        return clean_up_incomplete_creation(dir);
    }

    let wal_files = list_wal_files(dir)?;
    check_missing_wal(dir, &wal_files)?;

    let has_wal_data = first_nonempty_wal(&wal_files)?.is_some();
    manifest::check(dir, keyspaces, has_wal_data)?;

    manifest::remove_nfs_leftovers(dir)?;
    check_wal_files(dir)
}

/// Like [`check`], but checks only the WAL files and not the manifests.
pub fn check_wal_files(dir: &Path) -> Result<WalCheckResult, OpenError> {
    let wal_files = list_wal_files(dir)?;
    let mut validator = SequenceValidator::new(AckFileContents::load(dir));
    let mut result = WalCheckResult::Clean;
    for (position, (_, path)) in wal_files.iter().enumerate() {
        let is_active = position + 1 == wal_files.len();
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(path)
            .map_err(|e| OpenError::io(path, e))?;

        match scan::scan(&file, &mut validator, is_active).map_err(|e| OpenError::io(path, e))? {
            ScanResult::Clean => {}
            ScanResult::Torn { offset } => {
                // Sync the truncation, so that the torn bytes cannot reappear behind new batches.
                let truncate_result = file.set_len(offset).and_then(|()| file.sync_all());
                truncate_result.map_err(|e| OpenError::io(path, e))?;
                let file = path.clone();
                tracing::info!(file = %file.display(), offset, "truncated an unacknowledged WAL \
                    tail");
                result = WalCheckResult::TornTail { file, offset };
            }
            ScanResult::Corrupt { offset, reason } => {
                return Err(OpenError::Corrupt {
                    file: path.clone(),
                    offset,
                    reason,
                });
            }
        }
    }
    Ok(result)
}

/// Returns true if fjall finished creating a database in `dir`. It writes the version marker last.
fn is_created(dir: &Path) -> Result<bool, OpenError> {
    let marker = dir.join(VERSION_MARKER);
    match marker.metadata() {
        Ok(metadata) => Ok(metadata.len() >= VERSION_MARKER_BYTES),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(OpenError::io(&marker, error)),
    }
}

/// Removes the files of an interrupted database creation, which would make fjall fail. Such a
/// database has never been written to, so any WAL data or keyspace means that the version marker
/// was lost, which is corruption.
fn clean_up_incomplete_creation(dir: &Path) -> Result<WalCheckResult, OpenError> {
    let wal_files = list_wal_files(dir)?;
    let nonempty_file = match first_nonempty_wal(&wal_files)? {
        None => manifest::first_keyspace(dir)?,
        nonempty_file => nonempty_file,
    };
    if let Some(file) = nonempty_file {
        let reason = "the database's version marker is missing";
        return Err(OpenError::corrupt(&file, reason));
    }

    let leftovers = wal_files
        .into_iter()
        .map(|(_, path)| path)
        .chain([dir.join(VERSION_MARKER)]);
    for path in leftovers {
        crate::file::remove_if_exists(&path).map_err(|e| OpenError::io(&path, e))?;
    }
    Ok(WalCheckResult::Clean)
}

/// Returns the first WAL file that contains data.
fn first_nonempty_wal(wal_files: &[(u64, PathBuf)]) -> Result<Option<PathBuf>, OpenError> {
    for (_, path) in wal_files {
        let file = File::open(path).map_err(|e| OpenError::io(path, e))?;
        if !scan::is_all_zeroes(&file).map_err(|e| OpenError::io(path, e))? {
            return Ok(Some(path.clone()));
        }
    }
    Ok(None)
}

/// Acquires the lock that fjall holds while a database is open, so that a WAL in use is never
/// truncated. Recreates a lost lock file, which has no content, because fjall fails without it.
fn lock(dir: &Path) -> Result<Option<File>, OpenError> {
    let path = dir.join(LOCK_FILE);
    data_dir::move_aside_if(&path, Path::is_dir).map_err(|e| OpenError::io(&path, e))?;
    let mut options = OpenOptions::new();
    let file = match options.write(true).create(is_created(dir)?).open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(OpenError::io(&path, error)),
    };
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Err(OpenError::Locked {
            dir: dir.to_owned(),
        }),
        Err(TryLockError::Error(error)) => Err(OpenError::io(&path, error)),
    }
}

/// Returns the IDs and paths of the WAL files, oldest first.
fn list_wal_files(dir: &Path) -> Result<Vec<(u64, PathBuf)>, OpenError> {
    let mut wal_files = Vec::new();
    for path in manifest::list_dir(dir)? {
        let id = manifest::file_name(&path).strip_suffix(".jnl");
        if let Some(Ok(id)) = id.map(str::parse) {
            wal_files.push((id, path));
        }
    }
    wal_files.sort();
    Ok(wal_files)
}

/// Reports a missing WAL file. fjall deletes WAL files oldest first and always keeps the active
/// one, so the IDs never have a gap.
fn check_missing_wal(dir: &Path, wal_files: &[(u64, PathBuf)]) -> Result<(), OpenError> {
    let gap = wal_files
        .windows(2)
        .map(|pair| (pair[0].0.saturating_add(1), pair[1].0))
        .find(|(expected, actual)| expected != actual)
        .map(|(expected, _)| expected);
    let reason = match gap {
        Some(id) => format!("WAL file {id}.jnl is missing"),
        None if wal_files.is_empty() => "all WAL files are missing".to_owned(),
        None => return Ok(()),
    };
    Err(OpenError::corrupt(dir, reason))
}

#[cfg(test)]
mod tests;
