//! The disk guard: refuses puts before the disk is full, and keeps room to recover from a full one.
//!
//! Past the soft limit a store still deletes, reads, moves replicas away and compacts, all of which a full disk would end.
//! When some of the reserve is gone, too, the store *runs short*: other stores are told, and send it no more than they must
//! ([`shortage`](crate::health::disk_status)).
//! A reserve file takes space that nothing else can; when the file system is almost full all the same (another process's
//! doing), it is given up, so that compaction and deletes can free more.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_common::env::{blocking, clock, data_dir};
use holdfast_common::proto::placement::Capacity;
use parking_lot::Mutex;
use rustix::fs::FallocateFlags;
use tokio_util::sync::CancellationToken;

use crate::metrics;

/// Time between two looks at the disk.
const INTERVAL: Duration = Duration::from_secs(2);

const RESERVE_FILE: &str = "RESERVE";

/// Size of the reserve file, bytes.
const RESERVE_BYTES: u64 = 32 << 20;

/// Bytes that a merge takes for a while where the engine is not behind. The usual reserve has room for that.
const USUAL_MERGE_BYTES: u64 = 704 << 20;

/// What the guard allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Free bytes on the file system below which puts are refused.
    pub min_available: u64,
    /// Most bytes that the directory may take before puts are refused.
    pub max_used: u64,
}

impl Limits {
    /// `soft_limit` of 0 is none.
    pub(crate) fn new(min_available: u64, soft_limit: u64) -> Self {
        Self {
            min_available,
            max_used: if soft_limit == 0 { u64::MAX } else { soft_limit },
        }
    }

    /// The least that has to be free and the most that may be taken. Once puts are refused they are until there is a sixteenth
    /// more room, so that the answer does not flap.
    fn bounds(&self, refusing: bool) -> (u64, u64) {
        let slack = |bound: u64| if refusing { bound / 16 } else { 0 };
        (
            self.min_available.saturating_add(slack(self.min_available)),
            self.max_used - slack(self.max_used),
        )
    }

    /// Whether puts are to be refused.
    fn refuse(&self, capacity: Capacity, refusing: bool) -> bool {
        let (least, most) = self.bounds(refusing);
        capacity.available < least || capacity.used > most
    }

    /// Whether others should do without the store as far as they can: from when a quarter of the reserve is gone, or as much is taken beyond
    /// the soft limit, until puts are no longer refused. What is left by then is for merging tables.
    fn is_short(&self, capacity: Capacity, refusing: bool, short: bool) -> bool {
        let gone = self.min_available / 4;
        capacity.available < self.min_available - gone
            || capacity.used > self.max_used.saturating_add(gone)
            || (refusing && short)
    }

    /// What can be filled until puts and snapshots are refused, and nothing while they are: what others may count on.
    fn offer(&self, capacity: Capacity, refusing: bool) -> Capacity {
        let (least, most) = self.bounds(refusing);
        let left = capacity.available.saturating_sub(least);
        let total = capacity.total.saturating_sub(self.min_available);
        Capacity {
            // Zero would say that it is not known.
            total: total.min(self.max_used).max(1),
            used: capacity.used,
            available: left.min(most.saturating_sub(capacity.used)),
        }
    }
}

/// Watches the disk of one data directory.
#[derive(Debug)]
pub(crate) struct DiskGuard {
    dir: PathBuf,
    limits: Limits,
    refusing: AtomicBool,
    short: AtomicBool,
    free: AtomicU64,
    /// Bytes of that which a large merge is going to need.
    kept: AtomicU64,
    capacity: Mutex<Capacity>,
}

impl DiskGuard {
    /// Takes a first look. Blocks.
    ///
    /// # Errors
    /// The file system does not answer.
    pub(crate) fn new(dir: &Path, limits: Limits) -> io::Result<Self> {
        let guard = Self {
            dir: dir.to_owned(),
            limits,
            refusing: AtomicBool::new(false),
            short: AtomicBool::new(false),
            free: AtomicU64::new(0),
            kept: AtomicU64::new(0),
            capacity: Mutex::new(Capacity::default()),
        };
        guard.look()?;
        Ok(guard)
    }

    /// Whether what takes space is refused now.
    pub(crate) fn refuses_puts(&self) -> bool {
        self.refusing.load(Ordering::Relaxed)
    }

    /// Whether the store runs short, so that others should do without it as far as they can.
    pub(crate) fn is_short(&self) -> bool {
        self.short.load(Ordering::Relaxed)
    }

    /// What the limits leave of the disk, as of the last look.
    pub(crate) fn capacity(&self) -> Capacity {
        *self.capacity.lock()
    }

    /// Bytes that are free on the file system, whatever the limits leave of them, as of the last look.
    pub(crate) fn free(&self) -> u64 {
        self.free.load(Ordering::Relaxed)
    }

    /// Keeps room for a merge of so many bytes, from the next look on. Writes that took it would leave a store that can't merge, and so can't make room.
    pub(crate) fn keep_for_merge(&self, bytes: u64) {
        let kept = bytes.saturating_sub(USUAL_MERGE_BYTES);
        self.kept.store(kept, Ordering::Relaxed);
    }

    /// Looks again and again until `shutdown`.
    pub(crate) async fn watch(self: std::sync::Arc<Self>, shutdown: CancellationToken) {
        let mut ticks = clock::every(INTERVAL);
        while shutdown.run_until_cancelled(ticks.tick()).await.is_some() {
            let guard = self.clone();
            let looked = blocking::run(move || guard.look()).await;
            if let Ok(Err(error)) = looked {
                tracing::warn!(%error, "the disk can't be measured");
            }
        }
    }

    fn look(&self) -> io::Result<()> {
        let mut capacity = measure(&self.dir)?;
        self.free.store(capacity.available, Ordering::Relaxed);
        self.mind_the_reserve(capacity)?;
        capacity.available = capacity
            .available
            .saturating_sub(self.kept.load(Ordering::Relaxed));
        let before = self.refuses_puts();
        let now = self.limits.refuse(capacity, before);
        let offered = self.limits.offer(capacity, now);
        metrics::capacity(offered);
        *self.capacity.lock() = offered;
        self.refusing.store(now, Ordering::Relaxed);
        match (before, now) {
            (false, true) => tracing::error!(?capacity, "the disk is nearly full: puts are refused"),
            (true, false) => tracing::info!(?capacity, "the disk has room again: puts are taken"),
            _ => {}
        }
        let short = self.limits.is_short(capacity, now, self.is_short());
        let was_short = self.short.swap(short, Ordering::Relaxed);
        if short && !was_short {
            tracing::error!(
                ?capacity,
                "the disk runs short: other stores are to send no more than they must"
            );
        }
        Ok(())
    }

    /// Sets the reserve file up while there is plenty of room, and gives it up when there is nearly none.
    fn mind_the_reserve(&self, capacity: Capacity) -> io::Result<()> {
        let path = self.dir.join(RESERVE_FILE);
        if capacity.available < RESERVE_BYTES / 2 {
            give_up(&path)?;
        } else if capacity.available > 8 * RESERVE_BYTES
            && !path.exists()
            && let Err(error) = set_up(&path)
        {
            // Some file systems can't take space ahead, and a quota may allow less than is free. That is no reason not to run.
            tracing::warn!(%error, "no space could be reserved on the disk");
        }
        Ok(())
    }
}

fn set_up(reserve: &Path) -> io::Result<()> {
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(reserve)?;
    rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, RESERVE_BYTES)?;
    Ok(())
}

/// Gives the reserve file in `dir` up if the disk is full: what is opened there next has to be able to write. Blocks.
///
/// # Errors
/// The file system does not answer.
pub(crate) fn make_room(dir: &Path) -> io::Result<()> {
    if measure(dir)?.available < RESERVE_BYTES / 2 {
        give_up(&dir.join(RESERVE_FILE))?;
    }
    Ok(())
}

fn give_up(reserve: &Path) -> io::Result<()> {
    match fs::remove_file(reserve) {
        Ok(()) => tracing::error!("the disk is full: the reserve file was given up"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

fn measure(dir: &Path) -> io::Result<Capacity> {
    #[cfg(feature = "simulation")]
    if holdfast_common::testing::simulation::is_on() {
        return Ok(Capacity {
            total: 64 * RESERVE_BYTES,
            used: 0,
            available: 8 * RESERVE_BYTES,
        });
    }
    let stat = rustix::fs::statvfs(dir)?;
    Ok(Capacity {
        total: stat.f_blocks * stat.f_frsize,
        used: data_dir::size(dir)?,
        available: stat.f_bavail * stat.f_frsize,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn capacity(used: u64, available: u64) -> Capacity {
        Capacity {
            total: 10_000,
            used,
            available,
        }
    }

    #[test]
    fn puts_are_refused_past_either_limit() {
        let limits = Limits::new(160, 1_600);
        assert!(!limits.refuse(capacity(1_600, 160), false));
        assert!(limits.refuse(capacity(1_601, 160), false));
        assert!(limits.refuse(capacity(1_600, 159), false));
        assert!(!Limits::new(160, 0).refuse(capacity(u64::MAX, 160), false));
    }

    #[test]
    fn puts_leave_the_room_that_a_large_merge_needs() {
        let dir = tempfile::tempdir().expect("a directory");
        let guard = DiskGuard::new(dir.path(), Limits::new(1, 0)).expect("a guard");
        for (merge, is_refused) in [(USUAL_MERGE_BYTES, false), (u64::MAX, true), (0, false)] {
            guard.keep_for_merge(merge);
            guard.look().expect("a look");
            assert_eq!(guard.refuses_puts(), is_refused, "a merge of {merge} bytes");
            assert!(guard.free() > 0);
        }
    }

    #[test]
    fn a_refusal_ends_only_with_some_room_to_spare() {
        let limits = Limits::new(160, 1_600);
        assert!(limits.refuse(capacity(100, 169), true));
        assert!(!limits.refuse(capacity(100, 170), true));
        assert!(limits.refuse(capacity(1_501, 1_000), true));
        assert!(!limits.refuse(capacity(1_500, 1_000), true));
    }

    #[test]
    fn a_store_runs_short_once_some_of_the_reserve_is_gone_and_until_puts_are_taken() {
        let limits = Limits::new(160, 1_600);
        assert!(!limits.is_short(capacity(1_640, 120), true, false));
        assert!(limits.is_short(capacity(1_600, 119), true, false));
        assert!(limits.is_short(capacity(1_641, 160), true, false));
        assert!(limits.is_short(capacity(100, 169), true, true));
        assert!(!limits.is_short(capacity(100, 170), false, true));
        assert!(!Limits::new(0, 0).is_short(capacity(u64::MAX, 0), false, false));
    }

    #[test]
    fn what_is_offered_ends_where_refusals_begin() {
        let offer = |limits: Limits, capacity, refusing| {
            let offered = limits.offer(capacity, refusing);
            (offered.total, offered.used, offered.available)
        };
        let both = Limits::new(160, 1_600);
        assert_eq!(offer(both, capacity(100, 1_000), false), (1_600, 100, 840));
        assert_eq!(offer(both, capacity(1_000, 5_000), false), (1_600, 1_000, 600));
        assert_eq!(offer(both, capacity(100, 100), true), (1_600, 100, 0));
        assert_eq!(offer(both, capacity(100, 169), true).2, 0, "still refused");
        assert_eq!(offer(both, capacity(100, 170), false).2, 10, "and no more");
        assert_eq!(offer(both, capacity(1_700, 5_000), true).2, 0);
        let reserve = Limits::new(160, 0);
        assert_eq!(offer(reserve, capacity(100, 1_000), false), (9_840, 100, 840));
        assert_eq!(
            offer(Limits::new(20_000, 0), capacity(100, 1_000), true),
            (1, 100, 0)
        );
    }

    #[test]
    fn the_directory_is_measured_with_everything_below_it() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("data")).unwrap();
        fs::write(dir.path().join("data/table"), vec![0; 1_000]).unwrap();
        fs::write(dir.path().join("LOCK"), "").unwrap();
        // On a disk of its own it has this as well, which is root's.
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        fs::write(dir.path().join("lost+found/#12"), vec![0; 500]).unwrap();
        let measured = measure(dir.path()).unwrap();
        assert!(measured.used == 1_000 && measured.total > measured.available);
    }

    #[test]
    fn where_nothing_can_be_reserved_there_is_no_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let nowhere = dir.path().join("missing/file");
        std::os::unix::fs::symlink(nowhere, dir.path().join(RESERVE_FILE)).unwrap();
        let guard = DiskGuard::new(dir.path(), Limits::new(0, 0)).unwrap();
        assert!(!guard.refuses_puts());
    }

    #[test]
    fn the_reserve_is_given_up_if_it_is_there() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = dir.path().join(RESERVE_FILE);
        fs::write(&reserve, vec![0; 1_000]).unwrap();
        give_up(&reserve).unwrap();
        assert!(!reserve.exists());
        give_up(&reserve).unwrap();
    }

    #[test]
    fn puts_are_refused_on_a_directory_over_its_limit_and_no_room_is_offered() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("table"), vec![0; 1_000]).unwrap();
        let full = DiskGuard::new(dir.path(), Limits::new(0, 999)).unwrap();
        assert!(full.refuses_puts() && full.capacity().available == 0);
        assert!(
            !DiskGuard::new(dir.path(), Limits::new(0, 0))
                .unwrap()
                .refuses_puts()
        );
    }
}
