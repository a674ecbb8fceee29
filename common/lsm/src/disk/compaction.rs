//! The compaction threads.
//!
//! fjall's workers treat a full disk as fatal, cannot be cancelled, compact only after a flush, and
//! spin if there are several. So fjall gets a strategy with very high thresholds, and these threads
//! call lsm-tree, the library below fjall. A compaction filter, which lsm-tree calls for each
//! value, aborts a compaction when the disk is almost full or the database closes.
//!
//! lsm-tree does not call the filter for tombstones, so nothing can abort a compaction while it
//! writes them. If other work took the space meanwhile, the disk would fill completely, and the
//! next write to the WAL would stop the process. Such a compaction therefore has a [`Reservation`].
//!
//! A *version* is a keyspace's set of memtables and files at one time, and its *shape* describes
//! the SSTs in each level. A compaction is planned for one shape, so the lock `SHAPE` keeps other
//! compactions from changing it until lsm-tree has chosen the input.

use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use fjall::compaction::Leveled;
use fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};
use fjall::{AbstractTree as _, LsmError, Result, SeqNo};
use holdfast_common::env::clock;

use super::database::{BackgroundSignals, FjallShared};
use super::keyspace::Keyspace;
use super::level_locks::{LevelGuard, LevelLocks, SHAPE};
use super::levels::{Compaction, URGENT_L0_SSTS};
use super::reached;
use super::reclaim::Relocation;
use crate::KeyspaceKind;

/// Disk space that flushes and compactions leave for the WAL, in bytes.
const MIN_FREE_BYTES: u64 = 16 << 20;

/// Bytes that a compaction writes between two checks of the free space.
const CHECK_BYTES: usize = 1 << 20;

/// Bounds of the delay before a compaction that ran out of space is retried. No compaction runs
/// during the delay, so it must stay short: commits stall if level 0 fills up meanwhile.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);

/// State that the compaction filter shares with the database.
#[derive(Default)]
pub(super) struct CompactionControl {
    pub(super) dir: PathBuf,
    /// [`MIN_FREE_BYTES`], except in tests.
    pub(super) min_free_bytes: AtomicU64,
    /// Size of the memtables that are being flushed. Other work leaves this much space for them.
    pub(super) flushing_bytes: AtomicU64,
    /// The bytes of all [`Reservation`]s. Other work leaves this much space too.
    reserved_bytes: AtomicU64,
    is_stopped: AtomicBool,
}

/// Disk space that only one compaction may use, until this is dropped.
pub(super) struct Reservation {
    control: Arc<CompactionControl>,
    bytes: u64,
    /// The part of `bytes` that is for tombstones.
    tombstone_bytes: u64,
}

impl Reservation {
    /// True if the compaction may continue after it has written `value_bytes` of values.
    ///
    /// Values that exceed the reservation must leave room for all the tombstones, because it is not
    /// known how many of them are still to come.
    pub(super) fn has_space(&self, value_bytes: u64) -> bool {
        let control = &self.control;
        let needed = if value_bytes <= self.bytes - self.tombstone_bytes {
            0
        } else {
            self.tombstone_bytes + (control.reserved_bytes() - self.bytes)
        };
        control.free_above(control.min_free()) >= Some(needed)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let reserved = &self.control.reserved_bytes;
        reserved.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl CompactionControl {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            min_free_bytes: AtomicU64::new(MIN_FREE_BYTES),
            ..Self::default()
        }
    }

    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    /// Adds `bytes` of a job's output to `unchecked`, the bytes since the last check of the free
    /// space. Fails if the job must be aborted, because the disk is full or the database is
    /// closing.
    pub(super) fn admit(&self, unchecked: &mut usize, bytes: usize) -> io::Result<()> {
        self.admit_if(unchecked, bytes, || self.has_space(0))
    }

    fn admit_if(
        &self,
        unchecked: &mut usize,
        bytes: usize,
        has_space: impl FnOnce() -> bool,
    ) -> io::Result<()> {
        if self.is_stopped() {
            return Err(io::Error::new(
                ErrorKind::Interrupted,
                "the database is closing",
            ));
        }
        *unchecked += bytes;
        if *unchecked >= CHECK_BYTES {
            *unchecked = 0;
            if !has_space() {
                return Err(ErrorKind::StorageFull.into());
            }
        }
        Ok(())
    }

    /// Reserves the space for `tombstone_bytes`, and for as much of a compaction's other output as
    /// fits. `bytes` is the total. Returns `None` if the tombstones do not fit.
    pub(super) fn reserve(
        self: &Arc<Self>,
        bytes: u64,
        tombstone_bytes: u64,
    ) -> Option<Reservation> {
        let reservation = |bytes, tombstone_bytes| Reservation {
            control: Arc::clone(self),
            bytes,
            tombstone_bytes,
        };
        // So few tombstones need no reservation. A compaction writes as much between two checks of
        // the free space anyway.
        if tombstone_bytes < CHECK_BYTES as u64 {
            return Some(reservation(0, 0));
        }

        let free = self.free_above(self.min_free())?;
        let granted = |reserved: u64| bytes.min(free.saturating_sub(reserved));
        let add =
            |reserved| (granted(reserved) >= tombstone_bytes).then(|| reserved + granted(reserved));
        let before = self
            .reserved_bytes
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
        Some(reservation(granted(before.ok()?), tombstone_bytes))
    }

    pub(super) fn reserved_bytes(&self) -> u64 {
        self.reserved_bytes.load(Ordering::Relaxed)
    }

    /// True if writing `bytes` beside the running flushes and the reservations leaves enough free
    /// space, or if the file system does not report it.
    pub(super) fn has_space(&self, bytes: u64) -> bool {
        self.leaves_free(bytes, self.min_free())
    }

    /// Like [`Self::has_space`], but a flush that helps to delete an old WAL file may use most of
    /// [`MIN_FREE_BYTES`]. That file could otherwise keep the disk too full for the flush.
    pub(super) fn has_space_to_flush(&self, bytes: u64, frees_wal: bool) -> bool {
        let min_free = self.min_free();
        self.leaves_free(bytes, if frees_wal { min_free / 8 } else { min_free })
    }

    /// True if writing `bytes` to the WAL could take space that a running flush or a reservation
    /// needs. Neither can be aborted, so that would fill the disk. The WAL may use most of
    /// [`MIN_FREE_BYTES`].
    pub(super) fn conflicts_with_jobs(&self, bytes: u64) -> bool {
        let has_jobs = self.flushing_bytes.load(Ordering::Relaxed) > 0 || self.reserved_bytes() > 0;
        has_jobs && !self.leaves_free(bytes, self.min_free() / 16)
    }

    fn leaves_free(&self, bytes: u64, min_free: u64) -> bool {
        self.free_above(min_free) >= Some(bytes + self.reserved_bytes())
    }

    fn min_free(&self) -> u64 {
        self.min_free_bytes.load(Ordering::Relaxed)
    }

    /// Returns the free bytes above `min_free` that remain after the running flushes, or `None` if
    /// less than `min_free` remains.
    fn free_above(&self, min_free: u64) -> Option<u64> {
        let Ok(disk) = rustix::fs::statvfs(&self.dir) else {
            return Some(u64::MAX);
        };
        let needed = min_free.saturating_add(self.flushing_bytes.load(Ordering::Relaxed));
        disk.f_bavail
            .saturating_mul(disk.f_frsize)
            .checked_sub(needed)
    }
}

/// Returns the strategy for fjall's own worker, which in effect never compacts. It would compact
/// level 0 at 255 SSTs, but commits and ingestions stall long before that. It still moves an SST
/// that overlaps no other.
pub(super) fn disabled() -> Arc<Leveled> {
    let strategy = Leveled::default().with_l0_threshold(u8::MAX);
    Arc::new(strategy.with_table_target_size(1 << 50))
}

/// The result of a job that did not fail the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Unchanged,
    /// The keyspace is unchanged, because the job did not fit on the disk.
    NoSpace,
    Changed,
}

pub(super) fn is_out_of_space(error: &LsmError) -> bool {
    let kinds = [ErrorKind::StorageFull, ErrorKind::QuotaExceeded];
    matches!(error, LsmError::Io(error) if kinds.contains(&error.kind()))
}

// lsm-tree creates and calls a filter on the compacting thread, but passes it no context.
thread_local! {
    static NEXT_FILTER: RefCell<Option<JobFilter>> = const { RefCell::new(None) };
    /// The running compaction's lock on `SHAPE`. It is released when lsm-tree has chosen the input
    /// and creates the filter, and taken again before the output is installed. So during a
    /// compaction, this is empty only while the output is written.
    static SHAPE_GUARD: RefCell<Option<LevelGuard>> = const { RefCell::new(None) };
}

pub(super) struct FilterFactory;

impl Factory for FilterFactory {
    fn name(&self) -> &str {
        "holdfast"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        SHAPE_GUARD.take();
        Box::new(OptionalFilter(NEXT_FILTER.take()))
    }
}

/// The filter of a compaction. It is `None` on fjall's own worker, and then keeps every entry.
struct OptionalFilter(Option<JobFilter>);

struct JobFilter {
    reservation: Reservation,
    locks: Arc<LevelLocks>,
    kind: KeyspaceKind,
    /// The values to move out of blob files whose space is being reclaimed.
    relocation: Option<Relocation>,
    /// Bytes that the compaction has written so far, without tombstones.
    value_bytes: u64,
    unchecked_bytes: usize,
}

impl CompactionFilter for OptionalFilter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        let Some(job) = &mut self.0 else {
            return Ok(Verdict::Keep);
        };
        let key = item.key();
        let (verdict, bytes) = if job.kind.is_garbage(key) {
            (Verdict::Destroy, 0)
        } else if !item.is_indirection() {
            (Verdict::Keep, key.len() + item.value()?.len())
        } else if let Some(relocation) = &mut job.relocation
            && let Some(value) = relocation.take(key)?
        {
            // lsm-tree writes the value to a new blob file, and counts the old blob as dead.
            reached("moving-values");
            let bytes = value.len();
            (Verdict::ReplaceValue(value.into()), bytes)
        } else {
            (Verdict::Keep, key.len())
        };

        job.value_bytes += bytes as u64;
        let has_space = || job.reservation.has_space(job.value_bytes);
        let control = &job.reservation.control;
        control.admit_if(&mut job.unchecked_bytes, bytes, has_space)?;
        Ok(verdict)
    }

    fn finish(self: Box<Self>) {
        reached("merged");
        SHAPE_GUARD.set(self.0.map(|job| job.locks.lock(SHAPE)));
    }
}

/// Compacts whenever a version changes, until the database closes or fails.
pub(super) fn run(shared: &FjallShared) -> Result<()> {
    while !shared.control.is_stopped() {
        let seen = shared.signals.lock().changes;
        let started = clock::now();
        let mut outcome = Outcome::Unchanged;
        for keyspace in &shared.keyspaces {
            outcome = outcome.max(compact_due(shared, keyspace)?);
        }

        let mut signals = shared.signals.lock();
        let is_open = |_: &mut BackgroundSignals| !shared.control.is_stopped();
        if outcome == Outcome::NoSpace {
            // An attempt that runs out of space takes that space from other writers while it runs.
            // So wait much longer than the attempt took.
            let delay = (8 * started.elapsed()).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
            shared.changed.wait_while_for(&mut signals, is_open, delay);
        } else {
            shared
                .changed
                .wait_while(&mut signals, |it| it.changes == seen && is_open(it));
        }
    }
    Ok(())
}

/// Runs the first due compaction whose levels are free, which fits, and which changes something.
pub(super) fn compact_due(shared: &FjallShared, keyspace: &Keyspace) -> Result<Outcome> {
    let mut outcome = Outcome::Unchanged;
    let mut is_l0_blocked = false;
    for attempt in 0.. {
        // A thread that holds one of these locks looks for more work afterwards.
        let Some(shape_guard) = keyspace.locks.try_lock(SHAPE) else {
            return Ok(outcome);
        };
        let shape = keyspace.version().shape;
        let Some(&compaction) = shape.due().get(attempt) else {
            break;
        };
        let Some(_levels) = keyspace.locks.try_lock(compaction.levels()) else {
            continue;
        };

        // A compaction normally starts only if the disk has room for a copy of its input. But the
        // output may be much smaller. So try anyway in a log, whose entries are mostly garbage, and
        // if level 0 is about to stall writes. Only the tombstones must then fit from the start.
        let is_l0 = compaction.levels().contains(&0);
        let is_worth_trying = matches!(keyspace.kind, KeyspaceKind::Log(_))
            || (is_l0 && shape.levels[0].ssts >= URGENT_L0_SSTS);
        let (bytes, _) = shape.input_bytes(compaction);
        let was_reserved = shared.control.reserved_bytes() > 0;
        let may_fit =
            is_worth_trying || bytes < CHECK_BYTES as u64 || shared.control.has_space(bytes);
        let result = if may_fit {
            compact(shared, keyspace, compaction, shape_guard, None)?
        } else {
            Outcome::NoSpace
        };
        if result == Outcome::Changed {
            return Ok(result);
        }
        outcome = outcome.max(result);

        // Space that another compaction has reserved will be free again. So level 0 counts as
        // blocked only if its compaction did not fit while nothing was reserved.
        let is_reserved = was_reserved || shared.control.reserved_bytes() > 0;
        is_l0_blocked |= is_l0 && result == Outcome::NoSpace && !is_reserved;
    }

    if is_l0_blocked && keyspace.is_l0_full() {
        // Commits wait for this compaction. Failing lets the other replicas take over.
        return Err(io::Error::from(ErrorKind::StorageFull).into());
    }
    Ok(outcome)
}

/// Runs a compaction whose levels the caller has locked.
pub(super) fn compact(
    shared: &FjallShared,
    keyspace: &Keyspace,
    compaction: Compaction,
    shape_guard: LevelGuard,
    relocation: Option<Relocation>,
) -> Result<Outcome> {
    let tree = &keyspace.inner.tree;
    // Frees the input of the previous compaction, or its output if it was aborted.
    keyspace.clean_up()?;
    let shape = keyspace.version().shape;
    let strategy = shape.strategy(compaction);
    let before = keyspace.version().id;

    let (bytes, tombstone_bytes) = shape.input_bytes(compaction);
    let Some(reservation) = shared.control.reserve(bytes, tombstone_bytes) else {
        return Ok(Outcome::NoSpace);
    };

    keyspace.begin_job();
    SHAPE_GUARD.set(Some(shape_guard));
    NEXT_FILTER.set(Some(JobFilter {
        reservation,
        locks: Arc::clone(&keyspace.locks),
        kind: keyspace.kind.clone(),
        relocation,
        value_bytes: 0,
        unchecked_bytes: 0,
    }));
    // Snapshots pin their own SSTs, so the output needs only the newest value of each key.
    let result = tree.compact(strategy, SeqNo::MAX);
    NEXT_FILTER.take();
    let shape_guard = SHAPE_GUARD.take();

    let outcome = match result {
        Ok(()) if tree.current_version().id() == before => Outcome::Unchanged,
        Ok(()) => {
            reached("installed");
            shared.update(keyspace, || Ok(None))?;
            Outcome::Changed
        }
        // An error is harmless only while the compaction has not touched the manifest. The guard is
        // absent exactly while the output is written, which is before that.
        Err(error) if shape_guard.is_none() && is_out_of_space(&error) => Outcome::NoSpace,
        Err(error) => return Err(error.into()),
    };
    shared.end_job(keyspace, outcome == Outcome::NoSpace);
    Ok(outcome)
}
