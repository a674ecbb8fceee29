//! Disk space for output that cannot be aborted: a flush, a compaction's tombstones, and the index
//! that ends its current SST.
//!
//! If such output filled the disk, the next write to a WAL would stop the process. So the job
//! starts only if that output fits, and all other work leaves room for what it has yet to write.
//!
//! A process has several databases, such as a store's data and its Raft log. Those on one file
//! system take space from each other, so they share their [`Reservations`].

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// The reservations on one file system.
#[derive(Default)]
pub(crate) struct Reservations(Mutex<Vec<Weak<Reservation>>>);

impl Reservations {
    /// Returns those of the file system that holds `dir`, which is created if it is missing.
    pub(crate) fn of(dir: &Path) -> io::Result<Arc<Self>> {
        static BY_DEVICE: Mutex<BTreeMap<u64, Arc<Reservations>>> = Mutex::new(BTreeMap::new());
        fs::create_dir_all(dir)?;
        let device = dir.metadata()?.dev();
        Ok(Arc::clone(BY_DEVICE.lock().entry(device).or_default()))
    }

    /// Adds a reservation, which lasts until the result is dropped. `fits` gets the remaining bytes
    /// of all reservations including the new one, and can refuse it.
    pub(super) fn add(
        &self,
        reservation: Reservation,
        fits: impl FnOnce(u64) -> bool,
    ) -> Option<Arc<Reservation>> {
        // The lock is held during the check, or two jobs could both find the same space free.
        let mut all = self.0.lock();
        all.retain(|it| it.strong_count() > 0);
        let reservation = Arc::new(reservation);
        all.push(Arc::downgrade(&reservation));
        fits(remaining_bytes(&all, None)).then_some(reservation)
    }

    /// Returns the bytes that the jobs have yet to write, or only those of the database in `dir`.
    pub(super) fn remaining_bytes(&self, dir: Option<&Path>) -> u64 {
        remaining_bytes(&self.0.lock(), dir)
    }
}

fn remaining_bytes(all: &[Weak<Reservation>], dir: Option<&Path>) -> u64 {
    let running = all.iter().filter_map(Weak::upgrade);
    let chosen = running.filter(|it| dir.is_none_or(|dir| it.dir == dir));
    chosen.map(|it| it.remaining_bytes()).sum()
}

/// The disk space of one job.
pub(super) struct Reservation {
    /// The directory of the job's database.
    dir: PathBuf,
    /// Size of the output that cannot be aborted, in bytes.
    bytes: u64,
    /// Size of the whole output at most, in bytes.
    max_output_bytes: u64,
    /// Size of the values that a compaction has written so far, in bytes before compression.
    value_bytes: AtomicU64,
    /// Size of the index that a compaction holds in memory until the current SST ends, in bytes.
    index_bytes: AtomicU64,
    /// Without this, the job counts as having written nothing until it ends.
    writes: Option<ThreadWrites>,
}

impl Reservation {
    /// Describes a flush of `bytes`. It is short, so its progress is not followed.
    pub(super) fn flush(dir: &Path, bytes: u64) -> Self {
        Self {
            dir: dir.to_owned(),
            bytes,
            max_output_bytes: bytes,
            value_bytes: AtomicU64::new(0),
            index_bytes: AtomicU64::new(0),
            writes: None,
        }
    }

    /// Describes a compaction that the calling thread is about to run.
    pub(super) fn compaction(dir: &Path, tombstone_bytes: u64, max_output_bytes: u64) -> Self {
        Self {
            max_output_bytes,
            writes: ThreadWrites::start(),
            ..Self::flush(dir, tombstone_bytes)
        }
    }

    /// Counts output of the compaction that is not a tombstone.
    pub(super) fn add_value(&self, bytes: u64) {
        self.value_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Reserves `bytes` for the index of the values that a compaction has written.
    pub(super) fn set_index_bytes(&self, bytes: u64) {
        self.index_bytes.store(bytes, Ordering::Relaxed);
    }

    fn remaining_bytes(&self) -> u64 {
        let written = self.writes.as_ref().map_or(0, ThreadWrites::bytes);
        let tombstones = written.saturating_sub(self.value_bytes.load(Ordering::Relaxed));
        let remaining = self.bytes.saturating_sub(tombstones);
        let remaining = remaining.min(self.max_output_bytes.saturating_sub(written));
        remaining + self.index_bytes.load(Ordering::Relaxed)
    }
}

/// Counts the bytes that one thread writes. lsm-tree does not report the progress of a compaction,
/// but Linux does, in `proc_pid_io(5)`.
pub(super) struct ThreadWrites {
    file: File,
    at_start: u64,
}

impl ThreadWrites {
    /// Starts to count for the calling thread. Returns `None` if the system does not support that.
    pub(super) fn start() -> Option<Self> {
        let file = File::open("/proc/thread-self/io").ok()?;
        let at_start = Self::read_total(&file)?;
        Some(Self { file, at_start })
    }

    pub(super) fn bytes(&self) -> u64 {
        Self::read_total(&self.file).map_or(0, |total| total.saturating_sub(self.at_start))
    }

    fn read_total(file: &File) -> Option<u64> {
        let mut buffer = [0; 256];
        let length = file.read_at(&mut buffer, 0).ok()?;
        let mut lines = str::from_utf8(&buffer[..length]).ok()?.lines();
        let total = lines.find_map(|line| line.strip_prefix("wchar: "))?;
        total.parse().ok()
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn a_reservation_shrinks_as_its_compaction_writes() {
        let dir = tempfile::tempdir().expect("create a temp directory");
        let write = |bytes| fs::write(dir.path().join("sst"), vec![0; bytes]).expect("write");
        let reservations = Reservations::default();
        let reservation = Reservation::compaction(dir.path(), 5_000, 8_000);
        let reservation = reservations.add(reservation, |_| true).expect("it fits");
        let remaining = || {
            let read = || reservations.remaining_bytes(None);
            thread::scope(|scope| scope.spawn(read).join().expect("no panic"))
        };

        // Neither values nor the writes of another thread count as tombstones.
        thread::scope(|scope| scope.spawn(|| write(700)).join().expect("no panic"));
        reservation.add_value(1_000);
        write(1_000);
        assert_eq!(remaining(), 5_000);
        write(2_000);
        assert_eq!(remaining(), 3_000);
        reservation.set_index_bytes(500);
        assert_eq!(remaining(), 3_500);

        // Values may compress well, and then hide the tombstones. The whole output is bounded too.
        reservation.add_value(100_000);
        write(4_000);
        assert_eq!(remaining(), 1_000 + 500);

        assert_eq!(reservations.remaining_bytes(Some(Path::new("other"))), 0);
        drop(reservation);
        assert_eq!(remaining(), 0);
    }
}
