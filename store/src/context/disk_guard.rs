//! Disk guard: measures the disk, and rejects puts before it fills up. It also sets the limits of
//! the [disk budget](crate::storage::disk_budget), which estimates the free space between two
//! measurements and slows down writes as it runs out.
//!
//! The *reserve* is the free space below which a store rejects puts. The store then still serves
//! deletes and reads, moves replicas away and compacts; a full disk would stop all of these. When a
//! quarter of the reserve is used as well, the store is *almost full* (TiKV's `AlmostFull`). It
//! notifies the other stores, which then send it as little as they can (see [peer disk
//! status](crate::health)).
//!
//! An optional *soft limit* on the size of the data directory also makes the store reject puts.
//!
//! Apart from the reserve, a small preallocated *reserve file* holds space that nothing else can
//! take. If the file system nearly fills up anyway, because of another process, the guard deletes
//! the file so that compaction and deletes can free more.

use std::collections::HashMap;
use std::convert::Infallible;
use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::env::{blocking, data_dir};
use holdfast_common::proto::placement::Capacity;
use holdfast_common::types::ids::ReplicaId;
use holdfast_lsm::DiskNeeds;
use holdfast_raft::log::LogEngine;
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, StatVfs};

use crate::metrics::METRICS;
use crate::storage::disk_budget::{self, DiskBudget, Limits};
use crate::storage::engine::Engine;

/// Bounds of the interval between disk usage measurements.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(2);

const RESERVE_FILE: &str = "RESERVE";

/// Size of the reserve file, in bytes.
const RESERVE_BYTES: u64 = 32 << 20;

/// Bounds of the time for which a store remembers that a Raft snapshot did not fit. During that
/// time, it accepts another snapshot for the replica only if it has room for the refused one. The
/// range may shrink meanwhile, as it does within seconds of a delete on a full cluster. So the time
/// starts short, and doubles with each attempt that does not fit.
const MIN_REFUSAL_TIME: Duration = Duration::from_secs(4);
const MAX_REFUSAL_TIME: Duration = Duration::from_secs(60);

/// Time after which a refusal no longer lengthens the next one. It must be long enough for the next
/// attempt to transfer the snapshot and fail.
const FORGET_REFUSAL_AFTER: Duration = Duration::from_secs(600);

/// Returns the default reserve for a store that can use `bytes`: 2 %, and at least 1 GiB unless
/// that is more than a quarter of the `total` file system.
fn default_reserve(bytes: u64, total: u64) -> u64 {
    (bytes / 50).max((total / 4).min(1 << 30))
}

/// Returns the largest memtable for a disk with this `default` reserve. Flushes of all memtables
/// must fit in the reserve, or the store could not delete its WAL files or reclaim any space.
///
/// A configured `reserve` or `soft_limit` (0 for none) may leave less room than the disk suggests.
/// The store then gets the memtables of a smaller disk, down to those for a reserve of 1 GiB.
pub(crate) fn max_memtable_bytes(default: u64, reserve: u64, soft_limit: u64) -> u64 {
    // A soft limit counts as a disk of that size, whose default reserve is 2 %.
    let configured = [reserve, soft_limit / 50].into_iter().filter(|it| *it > 0);
    let reserve = configured.map(|it| it.max(1 << 30)).fold(default, u64::min);
    (reserve / 16).max(1 << 20)
}

/// Returns the interval between measurements for this default reserve. Writing 512 MiB per second
/// uses half of the reserve in that time.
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

    /// Returns the free space at which the store is almost full, unless the databases need more.
    fn almost_full_bytes(&self) -> u64 {
        self.min_available - self.min_available / 4
    }

    /// Returns the limits of the disk budget, given what the databases need on a file system of
    /// `total` bytes.
    ///
    /// A limit is the free space below which a kind of write slows down. Deletes must leave the
    /// space that flushes and reclamation need. Puts must also leave room for what deletes write
    /// before any space is freed: the rest of the WAL files, and `step_bytes`.
    fn budget_limits(&self, needs: DiskNeeds, step_bytes: u64, total: u64) -> Limits {
        let deletes = disk_budget::MIN_FREE_BYTES + needs.working_bytes;
        // A file system that is too small for the WAL files must still be able to hold some data.
        let for_deletes = (needs.wal_bytes + step_bytes).min(total / 3);
        Limits {
            puts: self.almost_full_bytes().max(deletes + for_deletes),
            deletes,
        }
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
        capacity.available < self.almost_full_bytes()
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

/// A snapshot that did not fit.
#[derive(Clone, Copy, Debug)]
struct Refusal {
    /// The bytes that had been received.
    received: u64,
    /// The further bytes that installing them takes.
    to_install: u64,
    at: Instant,
    /// The time after `at` for which another snapshot for the replica needs room for those bytes.
    duration: Duration,
}

/// Monitors the disk usage of one data directory.
#[derive(Debug)]
pub(crate) struct DiskGuard {
    dir: PathBuf,
    limits: DiskLimits,
    check_interval: Duration,
    budget: Arc<DiskBudget>,
    /// Bytes that deletes can always write between two rounds of reclamation.
    step_bytes: u64,
    shortfall: AtomicU64,
    almost_full: AtomicBool,
    free_bytes: AtomicU64,
    capacity: Mutex<Capacity>,
    measured_at: Mutex<Instant>,
    refused_snapshots: Mutex<HashMap<ReplicaId, Refusal>>,
    /// Replaces the free bytes that the file system reports.
    #[cfg(test)]
    pub(crate) test_free_bytes: Mutex<Option<u64>>,
}

impl DiskGuard {
    /// Creates a guard that has not [measured](Self::refresh) the disk yet. Blocks.
    ///
    /// # Errors
    /// Fails if the file system cannot be queried.
    pub(crate) fn new(
        dir: &Path,
        limits: DiskLimits,
        budget: Arc<DiskBudget>,
        memtable_bytes: u64,
    ) -> io::Result<Self> {
        Ok(Self {
            dir: dir.to_owned(),
            limits,
            check_interval: check_interval(measure_reserve(dir)?),
            budget,
            step_bytes: 2 * memtable_bytes,
            shortfall: AtomicU64::new(0),
            almost_full: AtomicBool::new(false),
            free_bytes: AtomicU64::new(0),
            capacity: Mutex::new(Capacity::default()),
            measured_at: Mutex::new(clock::now()),
            refused_snapshots: Mutex::default(),
            #[cfg(test)]
            test_free_bytes: Mutex::default(),
        })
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

    /// Returns true if the disk budget is slowing down deletes for lack of space.
    pub(crate) fn delays_writes(&self) -> bool {
        self.budget.delays_writes()
    }

    /// Waits until [`delays_writes`](Self::delays_writes) is true.
    pub(crate) async fn wait_for_delayed_writes(&self) {
        while !self.delays_writes() {
            self.budget.updated().await;
        }
    }

    /// Returns true if more of the snapshot for `replica` may be received, given the `bytes` so
    /// far.
    ///
    /// The received file is as large as the replica will be, so it must not make the store reject
    /// puts. Installing it takes as much again, but only briefly, so that part may use the reserve.
    ///
    /// A snapshot's size is known only at its end, and `bytes` is 0 when the sender first offers
    /// it. If the previous attempt has just failed to fit, the offer needs room for that attempt.
    pub(crate) fn admit_snapshot(&self, replica: ReplicaId, bytes: u64) -> bool {
        let mut refused = self.refused_snapshots.lock();
        refused.retain(|_, refusal| refusal.at.elapsed() < FORGET_REFUSAL_AFTER);
        let recent = refused
            .get(&replica)
            .filter(|it| it.at.elapsed() < it.duration);
        let (to_receive, to_install) = match recent {
            Some(refusal) if bytes == 0 => (refusal.received, refusal.to_install),
            _ => (0, bytes),
        };
        drop(refused);

        // The received file must neither stop nor slow down puts. Together with its installation,
        // it must not slow down deletes.
        let has_room = self.capacity().available > to_receive
            && self.budget.is_above_limits(to_receive)
            && self.budget.spare_bytes() >= to_receive + to_install;
        if !has_room && bytes > 0 {
            self.record_refusal(replica, bytes, bytes);
        }
        has_room
    }

    /// Records that a snapshot did not fit. It had `received` bytes, and needed `to_install` more.
    pub(crate) fn record_refusal(&self, replica: ReplicaId, received: u64, to_install: u64) {
        let mut refused = self.refused_snapshots.lock();
        let doubled = refused.get(&replica).map(|previous| 2 * previous.duration);
        let refusal = Refusal {
            received,
            to_install,
            at: clock::now(),
            duration: doubled.unwrap_or(MIN_REFUSAL_TIME).min(MAX_REFUSAL_TIME),
        };
        refused.insert(replica, refusal);
    }

    /// Returns the bytes of Raft log that all replicas together may retain for lagging peers: 5 %
    /// of the capacity, or half of the available space if that is less. A full store may still use
    /// an eighth of its reserve.
    pub(crate) fn log_budget(&self) -> u64 {
        let capacity = self.capacity();
        let share = (capacity.total / 20).min(capacity.available / 2);
        share.max(self.limits.min_available / 8)
    }

    /// Measures the disk periodically, and sooner while the budget refuses writes.
    pub(crate) async fn run(self: Arc<Self>, engine: Engine, log: LogEngine) -> Infallible {
        loop {
            clock::sleep(MIN_CHECK_INTERVAL).await;
            let rest = self.check_interval - MIN_CHECK_INTERVAL;
            let _ = clock::timeout(rest, self.budget.refused()).await;

            let (guard, engine, log) = (self.clone(), engine.clone(), log.clone());
            if let Ok(Err(error)) = blocking::run(move || guard.refresh(&engine, &log)).await {
                tracing::warn!(%error, "failed to measure disk usage");
            }
        }
    }

    /// Measures the disk, and passes the result to the budget and the engine. Blocks.
    ///
    /// # Errors
    /// Fails if the file system cannot be queried.
    pub(crate) fn refresh(&self, engine: &Engine, log: &LogEngine) -> io::Result<()> {
        let data = engine.disk_needs().map_err(io::Error::other)?;
        let log = log.disk_needs().map_err(io::Error::other)?;
        self.refresh_for(DiskNeeds {
            working_bytes: data.working_bytes + log.working_bytes,
            wal_bytes: data.wal_bytes + log.wal_bytes,
        })?;
        // A delete normally copies the old record into the MVCC history, which takes space. When
        // space is this low, the engine omits that copy.
        engine.set_discards_records(self.is_almost_full() && !self.budget.is_above_limits(0));
        engine.set_spare_bytes(self.capacity().available);
        Ok(())
    }

    fn refresh_for(&self, needs: DiskNeeds) -> io::Result<()> {
        let mut capacity = measure(&self.dir)?;
        #[cfg(test)]
        if let Some(bytes) = *self.test_free_bytes.lock() {
            capacity.available = bytes;
        }
        self.free_bytes.store(capacity.available, Ordering::Relaxed);
        self.manage_reserve_file(capacity)?;

        // Replace the budget's estimate with the measurement.
        let limits = self
            .limits
            .budget_limits(needs, self.step_bytes, capacity.total);
        let now = clock::now();
        let elapsed = now - std::mem::replace(&mut *self.measured_at.lock(), now);
        self.budget.update(capacity.available, limits, elapsed);

        // If the databases need more than their part of the reserve, puts stop earlier by the
        // difference.
        let extra_reserve = limits.puts - self.limits.almost_full_bytes();
        capacity.available = capacity.available.saturating_sub(extra_reserve);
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

    fn measured_guard(dir: &Path, limits: DiskLimits) -> DiskGuard {
        let guard = DiskGuard::new(dir, limits, Arc::default(), 1 << 20).expect("create the guard");
        guard.refresh_for(DiskNeeds::default()).expect("measure");
        guard
    }

    #[test]
    fn puts_leave_what_deletes_need_however_small_the_reserve() {
        let limits = |reserve_mib: u64, total_mib: u64| {
            let needs = DiskNeeds {
                working_bytes: 32 << 20,
                wal_bytes: 120 << 20,
            };
            let limits = DiskLimits::new(reserve_mib << 20, 0);
            let limits = limits.budget_limits(needs, 30 << 20, total_mib << 20);
            (limits.puts >> 20, limits.deletes >> 20)
        };
        assert_eq!(limits(10_000, 500_000), (7_500, 50));
        assert_eq!(limits(20, 1_000), (200, 50));
        assert_eq!(limits(20, 150), (100, 50), "the WAL files cannot fit");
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
        let guard = measured_guard(dir.path(), DiskLimits::new(1, 0));
        for (compaction_bytes, is_rejected) in [(1 << 20, false), (1 << 60, true), (0, false)] {
            let needs = DiskNeeds {
                working_bytes: compaction_bytes,
                wal_bytes: 0,
            };
            guard.refresh_for(needs).expect("measure the disk");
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
        let guard = measured_guard(dir.path(), DiskLimits::new(0, 0));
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
        let full = measured_guard(dir.path(), DiskLimits::new(0, 999));
        assert!(full.rejects_puts() && full.capacity().available == 0);
        assert!(!measured_guard(dir.path(), DiskLimits::new(0, 0)).rejects_puts());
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
            let memtable_mib = max_memtable_bytes(reserve, 0, 0) >> 20;
            (memtable_mib, check_interval(reserve).as_millis())
        };
        assert_eq!(scaled(256), (4, 100));
        assert_eq!(scaled(4_096), (64, 1_024));
        assert_eq!(scaled(800_000), (1_000, 2_000));
    }

    #[test]
    fn configured_limits_keep_memtables_from_growing_with_the_disk() {
        let memtable_mib = |reserve_mib: u64, soft_limit_mib: u64| {
            max_memtable_bytes(16 << 30, reserve_mib << 20, soft_limit_mib << 20) >> 20
        };
        assert_eq!(memtable_mib(2_048, 0), 128);
        assert_eq!(memtable_mib(0, 102_400), 128);
        assert_eq!(memtable_mib(100, 0), 64);
        assert_eq!(memtable_mib(8_192, 1_024), 64);
    }

    /// Returns a guard with `available_mib` above a reserve of 400 MiB.
    fn guard_with(dir: &Path, available_mib: u64) -> DiskGuard {
        let guard = measured_guard(dir, DiskLimits::new(0, 0));
        guard.capacity.lock().available = available_mib << 20;
        let limits = Limits {
            puts: 300 << 20,
            deletes: 100 << 20,
        };
        let free = (400 + available_mib) << 20;
        guard.budget.update(free, limits, Duration::ZERO);
        guard
    }

    #[test]
    fn installing_a_snapshot_may_use_the_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let admits = |available_mib, received_mib: u64| {
            guard_with(dir.path(), available_mib).admit_snapshot(ReplicaId(1), received_mib << 20)
        };
        assert!(admits(10, 300) && admits(200, 500));
        assert!(!admits(10, 320), "it would not leave the working space");
        assert!(!admits(0, 1), "the store rejects puts");
    }

    #[test]
    fn a_snapshot_that_did_not_fit_is_not_received_again() {
        let dir = tempfile::tempdir().unwrap();
        let guard = guard_with(dir.path(), 500);
        let admits = |replica| guard.admit_snapshot(ReplicaId(replica), 0);
        guard.record_refusal(ReplicaId(1), 400 << 20, 400 << 20);
        guard.record_refusal(ReplicaId(2), 401 << 20, 401 << 20);
        assert!(admits(1) && !admits(2) && admits(3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_snapshot_is_soon_tried_again_because_its_range_may_shrink() {
        let dir = tempfile::tempdir().unwrap();
        let guard = guard_with(dir.path(), 500);
        for seconds in [4, 8, 16, 32, 60, 60] {
            guard.record_refusal(ReplicaId(1), 600 << 20, 600 << 20);
            tokio::time::advance(Duration::from_secs(seconds - 1)).await;
            assert!(!guard.admit_snapshot(ReplicaId(1), 0), "{seconds} s");
            tokio::time::advance(Duration::from_secs(1)).await;
            assert!(guard.admit_snapshot(ReplicaId(1), 0), "{seconds} s");
        }
    }
}
