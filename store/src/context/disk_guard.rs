//! Disk guard: rejects puts before the disk fills up, and reserves space to recover from a full
//! disk.
//!
//! Past the soft limit a store still serves deletes and reads, moves replicas away and compacts; a
//! full disk would stop all of these. Once part of the free-space reserve is used as well, the
//! store is *almost full* (TiKV's `AlmostFull`). It notifies the other stores, which then send it
//! as little as they can (see [peer disk status](crate::health)).
//!
//! A preallocated reserve file holds space that nothing else can take. If the file system nearly
//! fills up anyway, because of another process, the guard deletes the file so that compaction and
//! deletes can free more.

use std::collections::HashMap;
use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_common::env::{blocking, clock, data_dir};
use holdfast_common::proto::placement::Capacity;
use holdfast_common::types::ids::ReplicaId;
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, StatVfs};
use tokio_util::sync::CancellationToken;

use crate::metrics::METRICS;
use crate::storage::engine::Engine;

/// Bounds of the interval between disk usage measurements.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(2);

const RESERVE_FILE: &str = "RESERVE";

/// Size of the reserve file, in bytes.
const RESERVE_BYTES: u64 = 32 << 20;

/// Time for which the size of a refused snapshot is remembered. Its range may shrink meanwhile.
const REFUSAL_TIME: Duration = Duration::from_secs(600);

/// Returns the default reserve for a store that can use `bytes`: 2 %, and at least 1 GiB unless
/// that is more than a quarter of the `total` file system.
fn default_reserve(bytes: u64, total: u64) -> u64 {
    (bytes / 50).max((total / 4).min(1 << 30))
}

/// Returns the largest memtable for a disk with this default reserve. Flushes of all memtables must
/// fit in the reserve, or the store could not delete its WAL files or reclaim any space.
pub(crate) fn max_memtable_bytes(reserve: u64) -> u64 {
    (reserve / 16).max(1 << 20)
}

/// Returns an interval in which writing 512 MiB per second uses half of this default reserve.
fn check_interval(reserve: u64) -> Duration {
    Duration::from_millis(reserve >> 20).clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL)
}

/// Returns the reserve of the store in `dir`, if none is configured. Blocks.
pub(crate) fn measure_reserve(dir: &Path) -> io::Result<u64> {
    let disk = measure(dir)?;
    Ok(default_reserve(disk.used + disk.available, disk.total))
}

/// Disk usage limits enforced by the guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskLimits {
    /// Puts are rejected when the file system has fewer free bytes than this.
    pub min_available: u64,
    /// Puts are rejected when the data directory uses more bytes than this.
    pub max_used: u64,
}

impl DiskLimits {
    /// A `soft_limit` of 0 means no limit.
    pub(crate) fn new(min_available: u64, soft_limit: u64) -> Self {
        Self {
            min_available,
            max_used: if soft_limit == 0 {
                u64::MAX
            } else {
                soft_limit
            },
        }
    }

    /// Returns the minimum free bytes and the maximum used bytes. While puts are rejected, both are
    /// 1/16 stricter, so that the state does not flap.
    fn thresholds(&self, rejecting: bool) -> (u64, u64) {
        let hysteresis = |bound: u64| if rejecting { bound / 16 } else { 0 };
        (
            self.min_available
                .saturating_add(hysteresis(self.min_available)),
            self.max_used - hysteresis(self.max_used),
        )
    }

    /// Returns true if puts must be rejected.
    fn should_reject(&self, capacity: Capacity, rejecting: bool) -> bool {
        self.shortfall(capacity, rejecting) > 0
    }

    /// Returns the bytes that must be freed before puts are accepted.
    fn shortfall(&self, capacity: Capacity, rejecting: bool) -> u64 {
        let (min_available, max_used) = self.thresholds(rejecting);
        let missing = min_available.saturating_sub(capacity.available);
        missing.max(capacity.used.saturating_sub(max_used))
    }

    /// Returns true if other stores should avoid sending data to this one. The state starts when a
    /// quarter of the reserve is used, or the soft limit is exceeded by that amount, and ends when
    /// puts are accepted again. The remaining space is left for compaction.
    fn is_almost_full(&self, capacity: Capacity, rejecting: bool, almost_full: bool) -> bool {
        let margin = self.min_available / 4;
        capacity.available < self.min_available - margin
            || capacity.used > self.max_used.saturating_add(margin)
            || (rejecting && almost_full)
    }

    /// Returns the capacity to advertise to others: the space left until puts and Raft snapshots
    /// are rejected, and none while they are.
    fn usable_capacity(&self, capacity: Capacity, rejecting: bool) -> Capacity {
        let (min_available, max_used) = self.thresholds(rejecting);
        let available = capacity.available.saturating_sub(min_available);
        let total = capacity.total.saturating_sub(self.min_available);
        Capacity {
            // A total of zero would mean "unknown".
            total: total.min(self.max_used).max(1),
            used: capacity.used,
            available: available.min(max_used.saturating_sub(capacity.used)),
        }
    }
}

/// Monitors the disk usage of one data directory.
#[derive(Debug)]
pub(crate) struct DiskGuard {
    dir: PathBuf,
    limits: DiskLimits,
    check_interval: Duration,
    shortfall: AtomicU64,
    almost_full: AtomicBool,
    free_bytes: AtomicU64,
    /// Free bytes set aside for an upcoming large compaction.
    compaction_reserve: AtomicU64,
    capacity: Mutex<Capacity>,
    /// The bytes after which a replica's snapshot was refused, and when.
    refused_snapshots: Mutex<HashMap<ReplicaId, (u64, clock::Instant)>>,
}

impl DiskGuard {
    /// Creates the guard and takes the first measurement. Blocks.
    ///
    /// # Errors
    /// Fails if the file system cannot be queried.
    pub(crate) fn new(dir: &Path, limits: DiskLimits) -> io::Result<Self> {
        let guard = Self {
            dir: dir.to_owned(),
            limits,
            check_interval: check_interval(measure_reserve(dir)?),
            shortfall: AtomicU64::new(0),
            almost_full: AtomicBool::new(false),
            free_bytes: AtomicU64::new(0),
            compaction_reserve: AtomicU64::new(0),
            capacity: Mutex::new(Capacity::default()),
            refused_snapshots: Mutex::default(),
        };
        guard.refresh()?;
        Ok(guard)
    }

    /// Returns true if writes that consume space are currently rejected.
    pub(crate) fn rejects_puts(&self) -> bool {
        self.shortfall() > 0
    }

    /// Returns the bytes that must be freed before puts are accepted.
    pub(crate) fn shortfall(&self) -> u64 {
        self.shortfall.load(Ordering::Relaxed)
    }

    /// Returns true if the disk is almost full, so that other stores should avoid sending data
    /// here.
    pub(crate) fn is_almost_full(&self) -> bool {
        self.almost_full.load(Ordering::Relaxed)
    }

    /// Returns the usable capacity under the limits, as of the last measurement.
    pub(crate) fn capacity(&self) -> Capacity {
        *self.capacity.lock()
    }

    /// Returns the file system's free bytes, ignoring the limits, as of the last measurement.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Reserves space for a compaction of `bytes`, starting with the next measurement. If writes
    /// used that space, the store could not compact and so could not free any.
    pub(crate) fn reserve_for_compaction(&self, bytes: u64) {
        // Three quarters of the reserve are meant for that.
        let compaction_reserve = bytes.saturating_sub(self.limits.min_available / 4 * 3);
        self.compaction_reserve
            .store(compaction_reserve, Ordering::Relaxed);
    }

    /// Returns true if the snapshot for `replica`, of which `bytes` have been received, can still
    /// be installed. That takes as much again, and a second snapshot may be arriving.
    ///
    /// A snapshot's size is known only at its end. So an offer, which has 0 bytes, needs room for
    /// the part of the previous attempt that did not fit.
    pub(crate) fn admit_snapshot(&self, replica: ReplicaId, bytes: u64) -> bool {
        let mut refused = self.refused_snapshots.lock();
        refused.retain(|_, (_, at)| at.elapsed() < REFUSAL_TIME);
        let needed = match refused.get(&replica) {
            Some((received, _)) if bytes == 0 => 3 * received,
            _ => 2 * bytes,
        };
        let has_room = self.capacity().available > needed;
        if !has_room && bytes > 0 {
            refused.insert(replica, (bytes, clock::now()));
        }
        has_room
    }

    /// Returns the bytes of Raft log that all replicas together may retain for lagging peers.
    pub(crate) fn log_budget(&self) -> u64 {
        let capacity = self.capacity();
        let share = (capacity.total / 20).min(capacity.available / 2);
        share.max(self.limits.min_available / 8)
    }

    /// Returns the bytes of previous records that may be stored until the next measurement without
    /// making the file system almost full. Each takes space in the WAL and in an SST.
    pub(crate) fn history_budget(&self) -> u64 {
        let keep_free = (self.limits.min_available / 4 * 3).max(RESERVE_BYTES);
        self.free_bytes().saturating_sub(keep_free) / 2
    }

    /// Returns the bytes of tombstones that one deletion of old value rows may write. They take
    /// space in the WAL and in an SST before they free any, and a full WAL would stop the store.
    pub(crate) fn tombstone_budget(&self) -> u64 {
        self.free_bytes().saturating_sub(RESERVE_BYTES / 2) / 4
    }

    /// Measures the disk periodically until `shutdown`, and renews the engine's budgets.
    pub(crate) async fn run(
        self: std::sync::Arc<Self>,
        engine: Engine,
        shutdown: CancellationToken,
    ) {
        let mut ticks = clock::every(self.check_interval);
        while shutdown.run_until_cancelled(ticks.tick()).await.is_some() {
            let guard = self.clone();
            let result = blocking::run(move || guard.refresh()).await;
            if let Ok(Err(error)) = result {
                tracing::warn!(%error, "failed to measure disk usage");
            }
            engine.set_history_budget(self.history_budget());
            engine.set_spare_bytes(self.capacity().available);
        }
    }

    fn refresh(&self) -> io::Result<()> {
        let mut capacity = measure(&self.dir)?;
        self.free_bytes.store(capacity.available, Ordering::Relaxed);
        self.manage_reserve_file(capacity)?;

        capacity.available = capacity
            .available
            .saturating_sub(self.compaction_reserve.load(Ordering::Relaxed));
        let was_rejecting = self.rejects_puts();
        let rejecting = self.limits.should_reject(capacity, was_rejecting);
        let usable = self.limits.usable_capacity(capacity, rejecting);
        METRICS.set_capacity(usable);
        *self.capacity.lock() = usable;
        let shortfall = self.limits.shortfall(capacity, rejecting);
        self.shortfall.store(shortfall, Ordering::Relaxed);

        match (was_rejecting, rejecting) {
            (false, true) => tracing::error!(?capacity, "disk space is low: rejecting puts"),
            (true, false) => tracing::info!(?capacity, "disk space recovered: accepting puts"),
            _ => {}
        }

        let almost_full = self
            .limits
            .is_almost_full(capacity, rejecting, self.is_almost_full());
        let was_almost_full = self.almost_full.swap(almost_full, Ordering::Relaxed);
        if almost_full && !was_almost_full {
            tracing::error!(
                ?capacity,
                "disk is almost full: asking other stores to minimize replication to this store"
            );
        }
        Ok(())
    }

    /// Creates the reserve file while space is plentiful, and deletes it when the disk is nearly
    /// full.
    fn manage_reserve_file(&self, capacity: Capacity) -> io::Result<()> {
        let path = self.dir.join(RESERVE_FILE);
        if capacity.available < RESERVE_BYTES / 2 {
            release_reserve_file(&path)?;
        } else if capacity.available > 8 * RESERVE_BYTES
            && !path.exists()
            && let Err(error) = create_reserve_file(&path)
        {
            // Some file systems cannot preallocate, and a quota may allow less than the free space.
            // Neither should stop the store from running.
            tracing::warn!(%error, "failed to preallocate the disk reserve file");
        }
        Ok(())
    }
}

fn create_reserve_file(reserve: &Path) -> io::Result<()> {
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(reserve)?;
    rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, RESERVE_BYTES)?;
    Ok(())
}

/// Deletes the reserve file in `dir` if the disk is full, so that the databases opened next can
/// write. Blocks.
///
/// # Errors
/// Fails on a file system error.
pub(crate) fn release_reserve_if_full(dir: &Path) -> io::Result<()> {
    if measure(dir)?.available < RESERVE_BYTES / 2 {
        release_reserve_file(&dir.join(RESERVE_FILE))?;
    }
    Ok(())
}

fn release_reserve_file(reserve: &Path) -> io::Result<()> {
    match fs::remove_file(reserve) {
        Ok(()) => tracing::error!("disk is full: deleted the reserve file"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

fn measure(dir: &Path) -> io::Result<Capacity> {
    #[cfg(feature = "simulation")]
    if holdfast_common::testing::simulation::is_active() {
        return Ok(Capacity {
            total: 64 * RESERVE_BYTES,
            used: 0,
            available: holdfast_common::testing::simulation::disk()
                .free_bytes
                .unwrap_or(8 * RESERVE_BYTES),
        });
    }
    let stat = rustix::fs::statvfs(dir)?;
    Ok(file_system_capacity(&stat, data_dir::size(dir)?))
}

/// Excludes reserved blocks from the total, as `df` does for its percentage. They would otherwise
/// appear to be in use.
fn file_system_capacity(stat: &StatVfs, used: u64) -> Capacity {
    let reserved = stat.f_bfree.saturating_sub(stat.f_bavail);
    Capacity {
        total: stat.f_blocks.saturating_sub(reserved) * stat.f_frsize,
        used,
        available: stat.f_bavail * stat.f_frsize,
    }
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
    fn reserved_blocks_do_not_count_as_used() {
        let mut stat = rustix::fs::statvfs("/").expect("statvfs");
        (stat.f_frsize, stat.f_blocks) = (100, 250);
        (stat.f_bfree, stat.f_bavail) = (200, 50);
        assert_eq!(file_system_capacity(&stat, 7), capacity(7, 5_000));
    }

    #[test]
    fn puts_are_rejected_past_either_limit() {
        let limits = DiskLimits::new(160, 1_600);
        assert!(!limits.should_reject(capacity(1_600, 160), false));
        assert!(limits.should_reject(capacity(1_601, 160), false));
        assert!(limits.should_reject(capacity(1_600, 159), false));
        assert!(!DiskLimits::new(160, 0).should_reject(capacity(u64::MAX, 160), false));
    }

    #[test]
    fn space_is_reserved_for_a_large_compaction() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let guard = DiskGuard::new(dir.path(), DiskLimits::new(1, 0)).expect("create the guard");
        for (compaction_bytes, is_rejected) in [(1 << 20, false), (u64::MAX, true), (0, false)] {
            guard.reserve_for_compaction(compaction_bytes);
            guard.refresh().expect("measure the disk");
            assert_eq!(
                guard.rejects_puts(),
                is_rejected,
                "compaction of {compaction_bytes} bytes"
            );
            assert!(guard.free_bytes() > 0);
        }
    }

    #[test]
    fn rejection_ends_with_hysteresis() {
        let limits = DiskLimits::new(160, 1_600);
        assert!(limits.should_reject(capacity(100, 169), true));
        assert!(!limits.should_reject(capacity(100, 170), true));
        assert!(limits.should_reject(capacity(1_501, 1_000), true));
        assert!(!limits.should_reject(capacity(1_500, 1_000), true));
    }

    #[test]
    fn almost_full_lasts_until_puts_are_accepted() {
        let limits = DiskLimits::new(160, 1_600);
        assert!(!limits.is_almost_full(capacity(1_640, 120), true, false));
        assert!(limits.is_almost_full(capacity(1_600, 119), true, false));
        assert!(limits.is_almost_full(capacity(1_641, 160), true, false));
        assert!(limits.is_almost_full(capacity(100, 169), true, true));
        assert!(!limits.is_almost_full(capacity(100, 170), false, true));
        assert!(!DiskLimits::new(0, 0).is_almost_full(capacity(u64::MAX, 0), false, false));
    }

    #[test]
    fn usable_capacity_ends_where_rejection_starts() {
        let usable_capacity = |limits: DiskLimits, capacity, rejecting| {
            let usable = limits.usable_capacity(capacity, rejecting);
            (usable.total, usable.used, usable.available)
        };
        let both = DiskLimits::new(160, 1_600);
        assert_eq!(
            usable_capacity(both, capacity(100, 1_000), false),
            (1_600, 100, 840)
        );
        assert_eq!(
            usable_capacity(both, capacity(1_000, 5_000), false),
            (1_600, 1_000, 600)
        );
        assert_eq!(
            usable_capacity(both, capacity(100, 100), true),
            (1_600, 100, 0)
        );
        assert_eq!(
            usable_capacity(both, capacity(100, 169), true).2,
            0,
            "still rejecting"
        );
        assert_eq!(
            usable_capacity(both, capacity(100, 170), false).2,
            10,
            "accepting again"
        );
        assert_eq!(usable_capacity(both, capacity(1_700, 5_000), true).2, 0);
        let reserve = DiskLimits::new(160, 0);
        assert_eq!(
            usable_capacity(reserve, capacity(100, 1_000), false),
            (9_840, 100, 840)
        );
        assert_eq!(
            usable_capacity(DiskLimits::new(20_000, 0), capacity(100, 1_000), true),
            (1, 100, 0)
        );
    }

    #[test]
    fn usage_includes_subdirectories() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("data")).unwrap();
        fs::write(dir.path().join("data/table"), vec![0; 1_000]).unwrap();
        fs::write(dir.path().join("LOCK"), "").unwrap();
        // A dedicated file system also has this directory, which is owned by root.
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        fs::write(dir.path().join("lost+found/#12"), vec![0; 500]).unwrap();
        let measured = measure(dir.path()).unwrap();
        assert!(measured.used == 1_000 && measured.total > measured.available);
    }

    #[test]
    fn failure_to_create_the_reserve_file_is_not_fatal() {
        let dir = tempfile::tempdir().unwrap();
        let dangling = dir.path().join("missing/file");
        std::os::unix::fs::symlink(dangling, dir.path().join(RESERVE_FILE)).unwrap();
        let guard = DiskGuard::new(dir.path(), DiskLimits::new(0, 0)).unwrap();
        assert!(!guard.rejects_puts());
    }

    #[test]
    fn releasing_the_reserve_file_is_idempotent() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = dir.path().join(RESERVE_FILE);
        fs::write(&reserve, vec![0; 1_000]).unwrap();
        release_reserve_file(&reserve).unwrap();
        assert!(!reserve.exists());
        release_reserve_file(&reserve).unwrap();
    }

    #[test]
    fn directory_over_its_limit_rejects_puts() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("table"), vec![0; 1_000]).unwrap();
        let full = DiskGuard::new(dir.path(), DiskLimits::new(0, 999)).unwrap();
        assert!(full.rejects_puts() && full.capacity().available == 0);
        assert!(
            !DiskGuard::new(dir.path(), DiskLimits::new(0, 0))
                .unwrap()
                .rejects_puts()
        );
    }

    #[test]
    fn default_reserve_follows_the_disk() {
        let reserve = |usable: u64, total: u64| default_reserve(usable << 20, total << 20) >> 20;
        assert_eq!(reserve(750_000, 750_000), 15_000);
        assert_eq!(
            reserve(20_000, 750_000),
            1_024,
            "others use most of the disk"
        );
        assert_eq!(reserve(1_000, 1_000), 250);
    }

    #[test]
    fn a_small_disk_gets_small_memtables_and_frequent_checks() {
        let scaled = |disk_mib: u64| {
            let reserve = default_reserve(disk_mib << 20, disk_mib << 20);
            let memtable_mib = max_memtable_bytes(reserve) >> 20;
            (memtable_mib, check_interval(reserve).as_millis())
        };
        assert_eq!(scaled(256), (4, 100));
        assert_eq!(scaled(4_096), (64, 1_024));
        assert_eq!(scaled(800_000), (1_000, 2_000));
    }

    #[test]
    fn a_snapshot_that_did_not_fit_is_not_received_again() {
        let dir = tempfile::tempdir().unwrap();
        let guard = DiskGuard::new(dir.path(), DiskLimits::new(0, 1 << 20)).unwrap();
        let admits = |replica, bytes| guard.admit_snapshot(ReplicaId(replica), bytes);
        assert!(admits(1, 0) && admits(1, 400 << 10));
        assert!(!admits(1, 600 << 10) && !admits(1, 0));
        assert!(admits(2, 0));
    }
}
