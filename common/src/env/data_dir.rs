//! File operations on a data directory: locking, atomic replacement, disk usage, and telling
//! damaged files from other I/O errors.
//!
//! A directory belongs to one process at a time: the one that holds the lock on its `LOCK` file.
//! Data that the process cannot use is *quarantined*: moved aside within the directory, and not
//! deleted.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::clock;

/// Name of the lock file in a data directory.
pub const LOCK_FILE: &str = "LOCK";

/// Name prefix of the entries that hold damaged data, or the data of an earlier identity.
pub const QUARANTINE_DIR_PREFIX: &str = "quarantine-";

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
    move_aside_if(&dir.join(LOCK_FILE), Path::is_dir)?;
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

    // A blocking lock has no timeout, so another thread waits for it.
    let (sender, receiver) = mpsc::channel();
    // If the caller has timed out by the time this thread gets the lock, the lock is released
    // immediately.
    thread::spawn(move || sender.send(file.lock().map(|()| file)));
    receiver.recv_timeout(timeout).ok().transpose()
}

/// Renames `path` to `quarantine-<time>-<name>` if it `is_in_the_way`, for example because a
/// directory has taken the place of a file. Use it only for entries that can be recreated.
///
/// # Errors
/// As for [`fs::rename`].
pub fn move_aside_if(path: &Path, is_in_the_way: fn(&Path) -> bool) -> io::Result<()> {
    if !is_in_the_way(path) {
        return Ok(());
    }
    let name = path.file_name().unwrap_or_default().display();
    let aside = path.with_file_name(format!(
        "{QUARANTINE_DIR_PREFIX}{}-{name}",
        clock::wall_ms()
    ));
    tracing::warn!(to = %aside.display(), "moving aside an entry that has the wrong file type");
    fs::rename(path, aside)
}

/// Returns true if an operation on a file that must exist has failed because the file is damaged:
/// it is missing, truncated, invalid or of the wrong type, or the file system reports corruption.
///
/// Other errors, such as a full disk, a lack of permission or a failed device, can end without any
/// change to the file. They must not lead to quarantine.
pub fn is_damage(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, IsADirectory, NotADirectory, NotFound, UnexpectedEof};
    // ext4 and XFS report corrupt metadata and failed checksums with these codes.
    const EBADMSG: i32 = 74;
    const EUCLEAN: i32 = 117;
    matches!(
        error.kind(),
        NotFound | UnexpectedEof | InvalidData | IsADirectory | NotADirectory
    ) || matches!(error.raw_os_error(), Some(EBADMSG | EUCLEAN))
}

/// Returns true if an operation on `path` has failed with [damage](is_damage), or because of a bad
/// sector. `path` may be a directory. Blocks, and after `EIO` may read all its files.
///
/// A bad sector gives `EIO`, as does a failed checksum on btrfs or ZFS. But so does a disk that is
/// disconnected for a while. So `EIO` counts only if the disk accepts a synced write, and a file
/// then fails again.
pub fn is_damage_at(path: &Path, error: &io::Error) -> bool {
    let dir = path.ancestors().find(|it| it.is_dir());
    is_damage(error)
        || (is_eio(error)
            && dir.is_some_and(|dir| probe_disk(dir).is_ok())
            && has_unreadable_file(path))
}

fn is_eio(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::IO)
}

/// Writes and syncs a file in `dir`. It has no name, so a crash leaves nothing behind.
fn probe_disk(dir: &Path) -> io::Result<()> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(dir, flags, Mode::WUSR)?);
    file.write_all(&[0])?;
    file.sync_all()
}

/// Returns true if reading the file `path`, or a file below it, fails with `EIO`.
fn has_unreadable_file(path: &Path) -> bool {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.flatten().any(|it| has_unreadable_file(&it.path()));
    }
    let read = File::open(path).and_then(|mut file| io::copy(&mut file, &mut io::sink()));
    read.is_err_and(|error| is_eio(&error))
}

/// Like [`fs::create_dir_all`], but reports a file in the directory's place as [damage](is_damage).
///
/// # Errors
/// Fails on an I/O error.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => io::ErrorKind::NotADirectory.into(),
        _ => error,
    })
}

/// Removes all access to `dir`, and thus to its contents, for users other than its owner. Only the
/// owner can do that, so a failure is logged: a volume may belong to root and to this user's group.
pub fn make_private(dir: &Path) {
    let result = fs::metadata(dir).and_then(|metadata| match metadata.mode() & 0o7777 {
        mode if mode & 0o077 == 0 => Ok(()),
        mode => fs::set_permissions(dir, fs::Permissions::from_mode(mode & !0o077)),
    });
    if let Err(error) = result {
        tracing::info!(dir = %dir.display(), %error, "cannot restrict a directory to its owner");
    }
}

/// Returns true if `dir` is missing or has no entries. Returns false if it cannot be read.
pub fn is_missing_or_empty(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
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
    move_aside_if(&temporary, Path::is_dir)?;
    move_aside_if(&dir.join(name), Path::is_dir)?;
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
    fn only_errors_that_describe_the_file_are_damage() {
        let is_damage = |code| is_damage(&io::Error::from_raw_os_error(code));
        // EPERM, EIO, EAGAIN, ENOMEM, EACCES, ENFILE, EMFILE, ENOSPC, EROFS, ESTALE and EDQUOT.
        assert!(
            ![1, 5, 11, 12, 13, 23, 24, 28, 30, 116, 122]
                .into_iter()
                .any(is_damage)
        );
        // ENOENT, ENOTDIR, EISDIR, EBADMSG and EUCLEAN.
        assert!([2, 20, 21, 74, 117].into_iter().all(is_damage));
    }

    #[test]
    fn eio_is_damage_only_if_a_file_fails_again_on_a_disk_that_works() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let (good, bad) = (dir.path().join("good"), dir.path().join("tables/bad"));
        fs::write(&good, "data").expect("write");
        let is_damage = |path: &Path| is_damage_at(path, &Errno::IO.into());
        assert!(!is_damage(&good) && !is_damage(dir.path()));

        // Reading the start of this file fails with `EIO`, and its file system accepts no writes.
        let unreadable = Path::new("/proc/self/mem");
        assert!(!is_damage(unreadable));
        fs::create_dir(dir.path().join("tables")).expect("create a directory");
        std::os::unix::fs::symlink(unreadable, &bad).expect("create a link");
        assert!(is_damage(&bad) && is_damage(dir.path()) && !is_damage(&good));
        assert!(!is_damage_at(&bad, &Errno::MFILE.into()));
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
