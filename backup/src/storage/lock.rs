//! The writer's lock on a backup location.
//!
//! A local directory is locked through the operating system. Elsewhere, the writer keeps rewriting
//! a lock file, and another writer takes over if that file stops changing.
//!
//! The lock only rejects a second writer early. Safety does not depend on it: a backup is complete
//! once its numbered manifest exists, and only one writer can create the file with that number.

use std::fs::{self, File, TryLockError};
use std::path::Path;
use std::time::Duration;

use holdfast_common::env::clock;
use tokio::time::sleep;

use super::Storage;
use crate::error::{Error, Result};
use crate::format::{CHECKPOINT, DATA, LATEST, MANIFESTS, sequence_of};

/// A file with the writer's random ID and a number that changes with each heartbeat.
const LOCK: &str = "LOCK";

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

impl Storage {
    /// Runs `work` as the only writer.
    pub async fn with_lock(&self, work: impl Future<Output = Result>) -> Result {
        if let Some(path) = &self.directory {
            let directory = File::open(path)?;
            match directory.try_lock() {
                Ok(()) => {
                    remove_partial_files(path);
                    return work.await;
                }
                Err(TryLockError::WouldBlock) => return Err(other_writer()),
                // Some network file systems cannot lock a directory.
                Err(TryLockError::Error(_)) => {}
            }
        }

        let owner = clock::random_id();
        self.acquire(owner).await?;
        let result = tokio::select! {
            result = work => result,
            () = self.heartbeat(owner) => return Err(other_writer()),
        };
        // A lock that remains only delays the next writer.
        let _ = self.delete(LOCK).await;
        result
    }

    /// Takes a lock that is free or has no heartbeats. This needs no synchronized clocks.
    async fn acquire(&self, owner: u64) -> Result {
        let Some(before) = self.get(LOCK).await? else {
            return self.write_new(LOCK, &(owner, 0u64)).await;
        };
        sleep(3 * HEARTBEAT_INTERVAL).await;
        if self.get(LOCK).await?.is_some_and(|after| after != before) {
            return Err(other_writer());
        }
        self.write(LOCK, &(owner, 0u64)).await
    }

    /// Refreshes the lock file until another writer has taken the lock. Ignores storage errors,
    /// because the backup's own writes report them.
    async fn heartbeat(&self, owner: u64) {
        loop {
            sleep(HEARTBEAT_INTERVAL).await;
            match self.read::<(u64, u64)>(LOCK).await {
                Ok(Some((other, _))) if other != owner => return,
                Ok(_) => drop(self.write(LOCK, &(owner, clock::random_id())).await),
                Err(_) => {}
            }
        }
    }
}

/// Removes the files that a killed writer was writing. `object_store` names them `NAME#NUMBER`, and
/// omits them from lists. A file that remains only takes space, so errors are ignored.
fn remove_partial_files(location: &Path) {
    for directory in ["", DATA, MANIFESTS] {
        let entries = fs::read_dir(location.join(directory));
        for entry in entries.into_iter().flatten().flatten() {
            let name = Path::new(directory).join(entry.file_name());
            if let Some((name, _)) = name.to_string_lossy().split_once('#')
                && (matches!(name, CHECKPOINT | LATEST) || sequence_of(name).is_some())
            {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

pub(super) fn other_writer() -> Error {
    Error::PreconditionFailed(
        "another backup is writing to this location: stop it, or use another URL".into(),
    )
}
