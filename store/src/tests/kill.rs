//! For tests that go on where a process was killed.

use std::fs;
use std::path::Path;

use tempfile::TempDir;

/// What a process that is killed now leaves in its directory: a copy, for the process lives on.
pub(crate) fn left_behind(dir: &Path) -> TempDir {
    let left = TempDir::new().unwrap();
    copy(dir, left.path());
    left
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to)
        } else {
            drop(fs::copy(entry.path(), to))
        }
    }
}
