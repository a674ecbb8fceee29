//! Test helper that simulates a process kill.

use std::fs;
use std::path::Path;

use tempfile::TempDir;

/// Returns a copy of `dir` as it would be if the process were killed now.
pub(crate) fn crash_image(dir: &Path) -> TempDir {
    let image = TempDir::new().unwrap();
    copy(dir, image.path());
    image
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to)
        } else {
            // The store is still running, and may have deleted the file since it was listed.
            drop(fs::copy(entry.path(), to))
        }
    }
}
