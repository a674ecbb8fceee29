//! Data directory locking and disk usage. A directory belongs to one process at a time: the one
//! that holds the lock on its `LOCK` file.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

/// Name of the lock file in a data directory.
pub const LOCK_FILE: &str = "LOCK";

/// Time to wait for the lock. A killed process can hold it for a while, because it must release
/// gigabytes of memory before it exits.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// Locks the directory until the returned file is dropped. Returns `None` if another process still
/// holds the lock after three seconds. Blocks the calling thread.
///
/// # Errors
/// Fails if the lock file cannot be opened or locked.
pub fn lock(dir: &Path) -> io::Result<Option<File>> {
    lock_with_timeout(dir, LOCK_TIMEOUT)
}

fn lock_with_timeout(dir: &Path, timeout: Duration) -> io::Result<Option<File>> {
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
    let (sender, receiver) = mpsc::channel();
    // If the caller has timed out by the time this thread gets the lock, the lock is released
    // immediately.
    thread::spawn(move || sender.send(file.lock().map(|()| file)));
    receiver.recv_timeout(timeout).ok().transpose()
}

/// Renames a file or a closed database. In the simulation, the database's volume moves too.
///
/// # Errors
/// As for [`fs::rename`].
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    #[cfg(feature = "simulation")]
    if let Some(machine) = crate::testing::simulation::current_machine() {
        let mut volumes = machine.world.volumes();
        volumes.copy(from, to);
        volumes.wipe(from);
    }
    fs::rename(from, to)
}

/// Directory that a file system creates at its mount point. It may be readable only by root.
const LOST_AND_FOUND: &str = "lost+found";

/// Extension of the WAL files, which are created as sparse files of 64 MiB.
const WAL_EXTENSION: &str = "jnl";

/// Returns the total size in bytes of all files under `dir`, without the unwritten part of WAL
/// files. Files deleted during the scan count as zero. Blocks the calling thread.
///
/// # Errors
/// Fails if a directory or a file's metadata cannot be read.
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
            if entry.file_name() == LOST_AND_FOUND {
                continue;
            }
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => pending.push(entry.path()),
                Ok(metadata) if entry.path().extension() == Some(WAL_EXTENSION.as_ref()) => {
                    total += metadata.len().min(metadata.blocks() * 512);
                }
                Ok(metadata) => total += metadata.len(),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(total)
}

/// Durably replaces the file `name` in `dir` with what `write` produces. A crash leaves the old or
/// the new file, and possibly `<name>.new`. Blocks the calling thread.
///
/// # Errors
/// Fails on an I/O error.
pub fn replace_file(
    dir: &Path,
    name: &str,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let temporary = dir.join(format!("{name}.new"));
    let mut file = File::create(&temporary)?;
    write(&mut file)?;
    file.sync_all()?;
    fs::rename(&temporary, dir.join(name))?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unwritten_part_of_a_wal_file_has_no_size() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let wal = File::create(dir.path().join("0.jnl")).expect("create");
        wal.set_len(64 << 20).expect("extend");
        assert!(size(dir.path()).expect("measure") < 1 << 20);
    }

    #[test]
    fn lock_is_exclusive() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let guard = lock(dir.path())
            .expect("open the lock file")
            .expect("directory is unlocked");
        assert!(
            lock_with_timeout(dir.path(), Duration::ZERO)
                .expect("open the lock file")
                .is_none()
        );
        drop(guard);
        assert!(lock(dir.path()).expect("open the lock file").is_some());
    }

    #[test]
    fn lock_waits_for_release() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let guard = lock(dir.path())
            .expect("open the lock file")
            .expect("directory is unlocked");
        thread::scope(|threads| {
            let next = threads.spawn(|| lock_with_timeout(dir.path(), Duration::from_secs(600)));
            drop(guard);
            let next = next.join().expect("join the thread");
            assert!(next.expect("open the lock file").is_some());
        });
    }
}
