//! Deletes old backups. This changes no file that a running backup uses, so it needs no lock.
//!
//! Each backup has a numbered *manifest*, which names its data files. A full backup is the *base*
//! of the incremental ones that follow it. The file `OLDEST` holds the number of the first manifest
//! that was not pruned.

use crate::catalog::Catalog;
use crate::error::Result;
use crate::format::{Base, MANIFESTS, OLDEST};

/// Returns the oldest full backup to keep, so that at least `keep` remain and every time from
/// `cutoff_ms` on stays restorable. `bases` is sorted newest first.
pub fn oldest_to_keep(bases: &[Base], keep: usize, cutoff_ms: u64) -> Option<Base> {
    let mut candidates = bases.iter().skip(keep.saturating_sub(1));
    candidates
        .find(|base| base.position.time_ms <= cutoff_ms)
        .or(bases.last())
        .copied()
}

/// Deletes the files before the full backup `first`, and returns their number and size. Fails
/// without deleting anything if that backup is damaged.
pub async fn delete_before(catalog: &Catalog, first: u64, dry_run: bool) -> Result<(usize, u64)> {
    let storage = &catalog.storage;
    let select = |sequence, name: &str, size| (sequence < first).then(|| (name.to_owned(), size));

    // A data file is named after a manifest number. Incremental backups continue during the scan of
    // a full one, so the full backup can own files with earlier numbers. Keep those.
    let kept = [catalog.manifest(first).await?];
    let mut files = storage.unused_data(0..first, &kept).await?;
    files.extend(storage.list(MANIFESTS, select).await?);

    let has_work = first > catalog.first || !files.is_empty();
    if has_work {
        storage.check(kept[0].own_files()).await?;
    }

    if has_work && !dry_run {
        // Readers ignore older files from here on, so an interruption leaves no visible damage.
        storage.write(OLDEST, &first).await?;
        storage.delete_all(&files).await?;
    }
    Ok((files.len(), files.iter().map(|(_, size)| size).sum()))
}
