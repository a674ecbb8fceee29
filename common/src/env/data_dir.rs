//! Data directories: what they take on disk, and whose they are. Each is one process's at a time: whoever holds the lock on its file `LOCK`.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

/// The file in the directory.
pub const LOCK_FILE: &str = "LOCK";

/// How long a process that was killed may hold on: it has gigabytes to give back before it is gone.
const GRACE: Duration = Duration::from_secs(3);

/// Takes the directory for this process, until the value is dropped. None if another process has it, and keeps it for three
/// seconds. Blocks.
///
/// # Errors
/// The file can't be opened or locked.
pub fn hold(dir: &Path) -> io::Result<Option<File>> {
    hold_within(dir, GRACE)
}

fn hold_within(dir: &Path, patience: Duration) -> io::Result<Option<File>> {
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(dir.join(LOCK_FILE))?;
    match file.try_lock() {
        Ok(()) => return Ok(Some(file)),
        Err(TryLockError::WouldBlock) => {}
        Err(TryLockError::Error(error)) => return Err(error),
    }
    let (sender, taken) = mpsc::channel();
    // Should nobody wait any more when it has the lock, it lets go at once.
    thread::spawn(move || sender.send(file.lock().map(|()| file)));
    taken.recv_timeout(patience).ok().transpose()
}

/// What a file system has where it is mounted, and may let nobody but root look into.
const FILE_SYSTEMS_OWN: &str = "lost+found";

/// Bytes of all files below `dir`; one that vanishes meanwhile counts as nothing. Blocks.
///
/// # Errors
/// The file system does not answer.
pub fn size(dir: &Path) -> io::Result<u64> {
    let mut total = 0;
    let mut pending = vec![dir.to_owned()];
    while let Some(dir) = pending.pop() {
        let entries = match fs::read_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            if entry.file_name() == FILE_SYSTEMS_OWN {
                continue;
            }
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => pending.push(entry.path()),
                Ok(metadata) => total += metadata.len(),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(total)
}

/// Reads only the `format` field of an `IDENTITY` file, so that a process can report an unsupported
/// version even if the other fields have changed. Returns `None` if the field cannot be read.
pub fn format_version(identity: &[u8]) -> Option<u32> {
    #[derive(serde::Deserialize)]
    struct Header {
        format: u32,
    }
    serde_json::from_slice::<Header>(identity)
        .ok()
        .map(|header| header.format)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_held_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let held = hold(dir.path()).expect("a file").expect("nobody has it");
        assert!(hold_within(dir.path(), Duration::ZERO).expect("a file").is_none());
        drop(held);
        assert!(hold(dir.path()).expect("a file").is_some());
    }

    #[test]
    fn one_that_is_about_to_be_free_is_waited_for() {
        let dir = tempfile::tempdir().expect("a directory");
        let held = hold(dir.path()).expect("a file").expect("nobody has it");
        thread::scope(|threads| {
            let next = threads.spawn(|| hold_within(dir.path(), Duration::from_secs(600)));
            drop(held);
            let next = next.join().expect("no panic");
            assert!(next.expect("a file").is_some());
        });
    }
}
