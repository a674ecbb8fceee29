//! Removes deleted and overwritten values from every file of a database.
//!
//! `Database::reclaim` rewrites the SSTs and blob files without these *dead* values. That leaves
//! two kinds of copies: the WAL, which a quiet database may keep for months, and the old files that
//! a reader still uses.
//!
//! fjall cannot be asked to start a new WAL file. It does so only once the current one is long
//! enough, so this module fills that file with padding.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::{blocking, clock};

use crate::disk::wal_files::{PADDING_BYTES, ROTATION_BYTES};
use crate::{Database, ReclaimMode};

/// Time for which an old file may stay in use, for example by a Raft snapshot that is being sent.
const FILE_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between checks for old files. Neither fjall nor a reader reports their deletion.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Removes the values that were dead at the time of the call from all files of `db`.
///
/// The padding is written as part of a commit. So `commit` must commit a batch, whose contents do
/// not matter, and return true if it did.
///
/// Returns false if some may remain: the disk has too little space, a reader keeps an old file, or
/// the database has failed. Writes up to 64 MB to the WAL, and reads all SSTs.
pub async fn erase<F>(db: &Arc<dyn Database>, commit: impl Fn() -> F) -> bool
where
    F: Future<Output = bool>,
{
    // Reclamation goes first, because it may free the space that the padding needs.
    db.reclaim(ReclaimMode::Manual).await == Ok(true)
        && replace_wal(db, commit).await == Some(true)
        && wait_until(db, |db| db.release_old_files()).await
}

/// Makes the database delete all WAL files that exist now, and returns `Some(true)` if it did.
/// Returns `None` if the database has failed.
async fn replace_wal<F>(db: &Arc<dyn Database>, commit: impl Fn() -> F) -> Option<bool>
where
    F: Future<Output = bool>,
{
    let current_file = async || run(db, |db| db.wal_files()).await.map(|mut it| it.pop());
    let Some(old) = current_file().await? else {
        return Some(true);
    };

    // Pad the file until a flush makes fjall start a new one. The file system's count of a file's
    // bytes is not exact, so it only selects when to try a flush.
    let passes = ROTATION_BYTES / PADDING_BYTES as u64 + 1;
    for pass in 0..=passes {
        let file = current_file().await??;
        if file.id > old.id {
            break;
        }
        if !db.pad_next_commit() || !commit().await {
            return Some(false);
        }
        if file.bytes + PADDING_BYTES as u64 > ROTATION_BYTES || pass == passes {
            run(db, |db| db.flush()).await?;
        }
    }

    // An old file is deleted once all keyspaces have flushed the rows in it.
    let is_flushed = commit().await && run(db, |db| db.flush()).await?;
    let is_deleted = move |db: &dyn Database| Ok(db.wal_files()?.iter().all(|it| it.id > old.id));
    Some(is_flushed && wait_until(db, is_deleted).await)
}

/// Polls a blocking `condition` for at most [`FILE_TIMEOUT`].
async fn wait_until(
    db: &Arc<dyn Database>,
    condition: impl Fn(&dyn Database) -> fjall::Result<bool> + Copy + Send + 'static,
) -> bool {
    let deadline = clock::now() + FILE_TIMEOUT;
    loop {
        match run(db, condition).await {
            Some(false) if clock::now() < deadline => clock::sleep(POLL_INTERVAL).await,
            result => return result == Some(true),
        }
    }
}

/// Runs `work` on a blocking thread. Returns `None` if it fails.
async fn run<T: Send + 'static>(
    db: &Arc<dyn Database>,
    work: impl FnOnce(&dyn Database) -> fjall::Result<T> + Send + 'static,
) -> Option<T> {
    let db = db.clone();
    blocking::run(move || work(&*db)).await.ok()?.ok()
}
