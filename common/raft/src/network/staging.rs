//! The staging directory for snapshot files in transit, and the concurrency and rate limits on
//! transfers.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_common::env::{blocking, data_dir};
use holdfast_common::types::role::Role;
use holdfast_lsm::file::remove_if_exists;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::rate_limiter::RateLimiter;

/// Maximum number of concurrent snapshot transfers in each direction.
const MAX_TRANSFERS: usize = 2;

/// Rate limit for all outgoing snapshots together, until the owner sets another.
const DEFAULT_BYTES_PER_SECOND: u64 = 64 << 20;

/// A directory for snapshots in transit, and the process-wide limits on them.
#[derive(Debug)]
pub struct SnapshotStaging {
    /// The owner, which labels the metrics of the Raft network.
    pub(super) role: Role,
    dir: PathBuf,
    next_file_number: AtomicU64,
    pub(super) outgoing: Arc<Semaphore>,
    pub(super) incoming: Arc<Semaphore>,
    pub(super) rate_limiter: RateLimiter,
}

impl SnapshotStaging {
    /// Opens `dir` for exclusive use by `role`, creating it if necessary, and deletes the
    /// files left by an earlier run. A store that needs such a file to finish installing a snapshot
    /// must do so first.
    ///
    /// # Errors
    /// The directory cannot be created or emptied.
    pub fn open(dir: &Path, role: Role) -> io::Result<Arc<Self>> {
        data_dir::move_aside_if(dir, Path::is_file)?;
        fs::create_dir_all(dir)?;
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                remove_if_exists(&entry.path())?;
            }
        }
        Ok(Arc::new(Self {
            role,
            dir: dir.to_owned(),
            next_file_number: AtomicU64::new(1),
            outgoing: Arc::new(Semaphore::new(MAX_TRANSFERS)),
            incoming: Arc::new(Semaphore::new(MAX_TRANSFERS)),
            rate_limiter: RateLimiter::new(DEFAULT_BYTES_PER_SECOND),
        }))
    }

    /// Changes the rate limit for outgoing snapshots.
    pub fn set_bytes_per_second(&self, bytes_per_second: u64) {
        self.rate_limiter.set_rate(bytes_per_second);
    }

    /// Allocates a path for a new file without creating it. The file is removed when the result is
    /// dropped.
    pub(super) fn temp_file(&self, extension: &str) -> TempFile {
        let number = self.next_file_number.fetch_add(1, Ordering::Relaxed);
        TempFile {
            path: self.dir.join(format!("{number}.{extension}")),
        }
    }
}

/// A path whose file is removed shortly after this value is dropped.
#[derive(Debug)]
pub(super) struct TempFile {
    path: PathBuf,
}

impl TempFile {
    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for TempFile {
    /// Deleting a large file can be slow, so it runs on a blocking thread if there is a runtime.
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.path);
        // The file may never have been created, or the state machine may have consumed it.
        let removal = move || {
            if let Err(error) = remove_if_exists(&path) {
                tracing::warn!(path = %path.display(), %error, "failed to remove snapshot file");
            }
        };
        match Handle::try_current() {
            Ok(_) => blocking::spawn(removal),
            Err(_) => removal(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leftover_and_dropped_files_are_removed() {
        let dir = tempfile::tempdir().expect("tempdir");
        fs::write(dir.path().join("7.content"), b"left").expect("write");
        let staging = SnapshotStaging::open(dir.path(), Role::Store).expect("open");
        let count = || fs::read_dir(dir.path()).expect("read").count();
        assert_eq!(count(), 0);
        let file = staging.temp_file("content");
        fs::write(file.path(), b"new").expect("write");
        assert_eq!(count(), 1);
        drop(file);
        assert_eq!(count(), 0);
        drop(staging.temp_file("content"));
    }
}
