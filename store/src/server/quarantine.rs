//! Quarantine of corrupt data directories. A store that detects corruption never rejoins the
//! cluster with that data.
//!
//! Before exiting, the store writes a [`QuarantineMarker`] to its data directory, and later starts
//! are rejected. With `rebuild_corrupt`, the store first asks the placement driver whether every
//! range can do without it. If so, the placement driver retires the store ID permanently, the
//! contents of the directory move to `quarantine-<time>`, and the process starts as a **new** store
//! whose replicas are rebuilt from the other stores.
//!
//! A directory that was [rolled back](holdfast_raft::rollback) to an older copy is quarantined in
//! the same way. Its disk is not faulty, so it is rebuilt even without `rebuild_corrupt`.
//!
//! A failure with an unknown cause leaves a [verification request](request_verification), the
//! `DOUBT` file, instead. The next start then drops the cached pages of its files and verifies
//! the newest ones before opening the databases.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use holdfast_common::env::data_dir::QUARANTINE_DIR_PREFIX;
use holdfast_common::env::identity::QUARANTINE_FILE;
use holdfast_common::env::{clock, data_dir};
use holdfast_common::types::ids::{ClusterId, StoreId};
use holdfast_lsm::file::remove_if_exists;
use holdfast_lsm::wal;
use rustix::fs::Advice;
use serde::{Deserialize, Serialize};

/// Format version of the `QUARANTINE` file.
const FORMAT: u32 = 1;

const VERIFY_REQUEST_FILE: &str = "DOUBT";

/// Bytes of each database's newest files that a start verifies after a verification request. The
/// failure cannot have touched older files, and every read and consistency check verifies their
/// checksums.
const MAX_VERIFIED_BYTES: u64 = 1 << 30;

/// Subdirectories of the store's two databases.
pub(crate) const DATABASES: [&str; 2] = ["raft", "data"];

/// Description of detected corruption.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorruptionReport {
    /// The corrupt file, if known.
    pub file: Option<PathBuf>,
    /// Description of the problem.
    pub reason: String,
}

/// Contents of the `QUARANTINE` file, which marks a directory as corrupt and identifies the store
/// that owned it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuarantineMarker {
    format: u32,
    /// Wall-clock time of detection, in milliseconds.
    pub at_ms: u64,
    /// Description of the corruption.
    pub reason: String,
    /// The corrupt file, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<PathBuf>,
    /// Cluster and store IDs, if the store ever registered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<(ClusterId, StoreId)>,
    /// Random nonce of the directory, from `IDENTITY`.
    pub directory: u64,
    /// True if the contents are intact but were rolled back to an older state.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rolled_back: bool,
}

impl QuarantineMarker {
    /// Creates a marker with the current time.
    pub fn new(
        corruption: CorruptionReport,
        store: Option<(ClusterId, StoreId)>,
        directory: u64,
    ) -> Self {
        Self {
            format: FORMAT,
            at_ms: clock::wall_ms(),
            reason: corruption.reason,
            file: corruption.file,
            store,
            directory,
            rolled_back: false,
        }
    }
}

/// Durably writes the marker. An existing marker is kept, because it describes the first
/// corruption.
pub(crate) fn write_marker(dir: &Path, marker: &QuarantineMarker) -> io::Result<()> {
    if read_marker(dir)?.is_some() {
        return Ok(());
    }
    let text = serde_json::to_string_pretty(marker)?;
    data_dir::replace_file(dir, QUARANTINE_FILE, |file| writeln!(file, "{text}"))
}

/// Reads the directory's marker, if any. An unparsable marker still counts as a marker.
///
/// # Errors
/// Fails if the file cannot be read, for example because too many files are open. A marker causes
/// the store to be given up, so an I/O error must not count as one.
pub(crate) fn read_marker(dir: &Path) -> io::Result<Option<QuarantineMarker>> {
    let path = dir.join(QUARANTINE_FILE);
    let text = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) if data_dir::is_damage_at(&path, &error) => Vec::new(),
        read => read?,
    };
    let unreadable = |error: serde_json::Error| {
        let reason = format!("cannot parse {QUARANTINE_FILE} ({error})");
        QuarantineMarker::new(CorruptionReport { file: None, reason }, None, 0)
    };
    Ok(Some(
        serde_json::from_slice(&text).unwrap_or_else(unreadable),
    ))
}

/// Removes the marker, so that the contents can be used again. Fails if they were already moved.
pub(crate) fn remove_marker(dir: &Path, marker: &QuarantineMarker) -> io::Result<()> {
    if quarantine_dir(dir, marker).exists() {
        return Err(io::Error::other(
            "the rebuild has already begun: start the store without accept_rollback",
        ));
    }
    fs::remove_file(dir.join(QUARANTINE_FILE))
}

fn quarantine_dir(dir: &Path, marker: &QuarantineMarker) -> PathBuf {
    dir.join(format!("{QUARANTINE_DIR_PREFIX}{}", marker.at_ms))
}

/// Makes the next start verify the newest data before using it.
pub(crate) fn request_verification(dir: &Path, reason: &str) -> io::Result<()> {
    data_dir::replace_file(dir, VERIFY_REQUEST_FILE, |file| writeln!(file, "{reason}"))
}

/// Returns the reason for a pending verification request, if there is one.
pub(crate) fn verification_reason(dir: &Path) -> Option<String> {
    match fs::read(dir.join(VERIFY_REQUEST_FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        read => Some(String::from_utf8_lossy(&read.unwrap_or_default()).into_owned()),
    }
}

/// Removes the verification request after a verification found no corruption.
pub(crate) fn clear_verification_request(dir: &Path) -> io::Result<()> {
    remove_if_exists(&dir.join(VERIFY_REQUEST_FILE))
}

/// Verifies the newest SSTs and blob files of both databases in full. Also drops the page cache for
/// their files, so that WAL files and manifests are read from disk when the databases are opened.
///
/// # Errors
/// Returns the error for the first SST that is corrupt or unreadable.
pub(crate) fn verify_files(dir: &Path) -> Result<(), wal::OpenError> {
    for database in DATABASES {
        let database = dir.join(database);
        drop_page_cache(&database).map_err(|error| wal::OpenError::io(&database, error))?;
        let mut files = wal::list_files(&database)?;
        files.sort_by_cached_key(|file| file.path.metadata().and_then(|it| it.modified()).ok());
        let mut bytes = 0;
        while bytes < MAX_VERIFIED_BYTES
            && let Some(newest) = files.pop()
        {
            wal::verify_file(&newest)?;
            bytes += newest.path.metadata().map_or(0, |it| it.len());
        }
    }
    Ok(())
}

/// Evicts every file under `dir` from the page cache. After a failed fsync, the cache still holds
/// the unwritten pages but marks them clean, so a replica would rely on entries that the next power
/// failure loses.
fn drop_page_cache(dir: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let path = entry?.path();
        if path.is_dir() {
            drop_page_cache(&path)?;
            continue;
        }
        let file = File::open(&path)?;
        // Sync first, because dirty pages are not evicted.
        file.sync_all()?;
        rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
    }
    Ok(())
}

/// Moves the contents of a quarantined directory, except the names in `keep`, into a subdirectory
/// and returns its path. The directory then counts as empty. After a crash midway, the marker is
/// still in place and the next call resumes.
pub(crate) fn move_to_quarantine(
    dir: &Path,
    marker: &QuarantineMarker,
    keep: &[&str],
) -> io::Result<PathBuf> {
    let quarantine_dir = quarantine_dir(dir, marker);
    fs::create_dir_all(&quarantine_dir)?;
    sync_dir(dir)?;

    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        names.push(entry?.file_name());
    }
    let is_kept = |name: &std::ffi::OsString| {
        let name = name.to_string_lossy();
        name == QUARANTINE_FILE || name.starts_with(QUARANTINE_DIR_PREFIX) || keep.contains(&&*name)
    };
    for name in names.iter().filter(|name| !is_kept(name)) {
        data_dir::rename(&dir.join(name), &quarantine_dir.join(name))?;
    }
    sync_dir(&quarantine_dir)?;

    // Move the marker last: without it, the directory counts as empty.
    fs::rename(
        dir.join(QUARANTINE_FILE),
        quarantine_dir.join(QUARANTINE_FILE),
    )?;
    sync_dir(&quarantine_dir)?;
    sync_dir(dir)?;
    Ok(quarantine_dir)
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marker() -> QuarantineMarker {
        let corruption = CorruptionReport {
            file: Some("data/keyspaces/1/tables/7".into()),
            reason: "file checksum mismatch".to_owned(),
        };
        QuarantineMarker::new(corruption, Some((ClusterId(7), StoreId(3))), 99)
    }

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).unwrap();
        let mut names: Vec<_> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn first_marker_is_kept_and_unparsable_marker_counts() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_marker(dir.path()).unwrap(), None);
        write_marker(dir.path(), &marker()).unwrap();
        let later = QuarantineMarker {
            at_ms: 1,
            ..marker()
        };
        write_marker(dir.path(), &later).unwrap();
        let read = read_marker(dir.path()).unwrap().unwrap();
        assert_eq!((read.directory, read.store), (99, marker().store));
        assert_ne!(read.at_ms, 1);
        fs::write(dir.path().join(QUARANTINE_FILE), "{\"format\"").unwrap();
        assert_eq!(read_marker(dir.path()).unwrap().unwrap().store, None);
    }

    #[test]
    fn verification_request_persists_until_cleared() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(verification_reason(dir.path()), None);
        request_verification(dir.path(), "the data: poisoned").unwrap();
        assert_eq!(
            verification_reason(dir.path()).as_deref(),
            Some("the data: poisoned\n")
        );
        clear_verification_request(dir.path()).unwrap();
        clear_verification_request(dir.path()).unwrap();
        assert_eq!(verification_reason(dir.path()), None);
    }

    #[test]
    fn interrupted_move_resumes_and_skips_kept_files() {
        let dir = tempfile::tempdir().unwrap();
        let marker = marker();
        fs::create_dir(dir.path().join("data")).unwrap();
        fs::create_dir(dir.path().join("quarantine-5")).unwrap();
        for name in ["LOCK", "IDENTITY"] {
            fs::write(dir.path().join(name), name).unwrap();
        }
        write_marker(dir.path(), &marker).unwrap();
        // Simulate a crash after some files were already moved.
        let quarantine_dir = dir.path().join(format!("quarantine-{}", marker.at_ms));
        fs::create_dir(&quarantine_dir).unwrap();
        fs::create_dir(quarantine_dir.join("raft")).unwrap();

        assert_eq!(
            move_to_quarantine(dir.path(), &marker, &["LOCK"]).unwrap(),
            quarantine_dir
        );
        assert_eq!(
            names(&quarantine_dir),
            ["IDENTITY", "QUARANTINE", "data", "raft"]
        );
        let dir_name = format!("quarantine-{}", marker.at_ms);
        assert_eq!(names(dir.path()), ["LOCK", &dir_name, "quarantine-5"]);
    }
}
