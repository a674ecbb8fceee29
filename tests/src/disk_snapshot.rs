//! Snapshots of data directories, for tests of disk rollbacks.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;

/// A copy of a data directory, stored next to it.
pub struct DiskSnapshot {
    dir: PathBuf,
    copy: PathBuf,
}

impl DiskSnapshot {
    /// Copies `dir`, whose process must be stopped or paused.
    pub fn take(dir: &Path) -> anyhow::Result<Self> {
        let (dir, copy) = (dir.to_owned(), dir.with_extension("snapshot"));
        copy_contents(&dir, &copy)?;
        Ok(Self { dir, copy })
    }

    /// Returns the location of the copy.
    pub fn path(&self) -> &Path {
        &self.copy
    }

    /// Rolls the directory back. A process recognizes a copied directory because its `IDENTITY`
    /// file records its own inode. A volume snapshot preserves inodes, so this overwrites that file
    /// in place.
    pub fn restore(self) -> anyhow::Result<()> {
        remove_all_but_identity(&self.dir)?;
        copy_contents(&self.copy, &self.dir)?;
        Ok(fs::remove_dir_all(&self.copy)?)
    }
}

/// Returns true if the process that owns `dir` has ever *quarantined* its data: marked it as
/// unusable or moved it aside, because it was corrupt or rolled back.
pub fn was_quarantined(dir: &Path) -> bool {
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| {
        entry
            .file_name()
            .to_string_lossy()
            .to_lowercase()
            .starts_with("quarantine")
    })
}

fn remove_all_but_identity(dir: &Path) -> anyhow::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.ends_with("store") || path.ends_with("placement") {
            // A server has one data directory for each of these roles.
            remove_all_but_identity(&path)?;
        } else if path.is_dir() {
            fs::remove_dir_all(path)?;
        } else if !path.ends_with("IDENTITY") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

fn copy_contents(from: &Path, to: &Path) -> anyhow::Result<()> {
    let status = Command::new("cp")
        .args(["-aT", "--sparse=always"])
        .args([from, to])
        .status()?;
    ensure!(status.success(), "failed to copy {}", from.display());
    Ok(())
}
