//! The compaction threads.
//!
//! fjall's workers treat a full disk as fatal, cannot be cancelled, compact only after a flush, and
//! spin if there are several. So fjall gets a strategy with very high thresholds, and these threads
//! call lsm-tree, the library below fjall. A compaction filter, which lsm-tree calls for each
//! value, aborts a compaction when the disk is almost full or the database closes.
//!
//! lsm-tree does not call the filter for tombstones, so nothing can abort a compaction while it
//! writes them. They therefore have a [`Reservation`].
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
use lsm_tree::compaction::{Choice, CompactionStrategy};

use super::database::{BackgroundSignals, FjallShared, MAX_SPACE_WAIT};
use super::keyspace::Keyspace;
use super::level_locks::{LevelGuard, LevelLocks, SHAPE};
use super::levels::{Compaction, LAST_LEVEL, URGENT_L0_SSTS};
use super::output::{self, CHECK_BYTES, Output};
use super::reached;
use super::reclaim::Relocation;
use super::reservation::{Reservation, Reservations};
use crate::KeyspaceKind;

/// Disk space that flushes and compactions leave for the WAL, in bytes.
const MIN_FREE_BYTES: u64 = 16 << 20;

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
    reservations: Arc<Reservations>,
    is_stopped: AtomicBool,
}

impl CompactionControl {
    pub(super) fn new(dir: &Path, reservations: Arc<Reservations>) -> Self {
        Self {
            dir: dir.to_owned(),
            reservations,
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

    /// Fails if the database is closing.
    pub(super) fn check_open(&self) -> io::Result<()> {
        if self.is_stopped() {
            return Err(io::Error::new(
                ErrorKind::Interrupted,
                "the database is closing",
            ));
        }
        Ok(())
    }

    /// Adds a row of `bytes` to a job's output. Fails if the job must be aborted, because the disk
    /// is full or the database is closing.
    pub(super) fn admit(&self, output: &mut Output, key: &[u8], bytes: usize) -> io::Result<()> {
        self.check_open()?;

        // The index may use half of `MIN_FREE_BYTES`.
        if output.add(key.len(), bytes)
            && !self.has_space(output.unwritten_bytes().saturating_sub(MIN_FREE_BYTES / 2))
        {
            return Err(ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// Reserves the space for a flush of `bytes`. Returns `None` if they do not fit.
    ///
    /// A flush that helps to delete an old WAL file may use most of [`MIN_FREE_BYTES`]. That file
    /// could otherwise keep the disk too full for the flush.
    pub(super) fn reserve_flush(&self, bytes: u64, frees_wal: bool) -> Option<Arc<Reservation>> {
        let min_free = self.min_free() / if frees_wal { 8 } else { 1 };
        let fits = |reserved| self.leaves_free(reserved, min_free);
        self.reservations
            .add(Reservation::flush(&self.dir, bytes), fits)
    }

    /// Reserves the space for the tombstones of a compaction that the calling thread is about to
    /// run. Returns `None` if they do not fit.
    pub(super) fn reserve_compaction(
        &self,
        tombstone_bytes: u64,
        max_output_bytes: u64,
    ) -> Option<Arc<Reservation>> {
        let bytes = unless_negligible(tombstone_bytes);
        let reservation = Reservation::compaction(&self.dir, bytes, max_output_bytes);
        let fits = |reserved| bytes == 0 || self.leaves_free(reserved, self.min_free());
        self.reservations.add(reservation, fits)
    }

    /// Reserves the space for the index of an ingestion that is about to end, which may use most of
    /// [`MIN_FREE_BYTES`]. Returns `None` if it does not fit.
    pub(super) fn reserve_index(&self, output: &Output) -> Option<Arc<Reservation>> {
        let bytes = unless_negligible(output.unwritten_bytes());
        let fits = |reserved| bytes == 0 || self.leaves_free(reserved, self.min_free() / 8);
        self.reservations
            .add(Reservation::flush(&self.dir, bytes), fits)
    }

    /// Returns the reserved bytes that the jobs on this file system have yet to write.
    pub(super) fn reserved_bytes(&self) -> u64 {
        self.reservations.remaining_bytes(None)
    }

    /// Like [`Self::reserved_bytes`], but only for the jobs of this database.
    pub(super) fn own_reserved_bytes(&self) -> u64 {
        self.reservations.remaining_bytes(Some(&self.dir))
    }

    /// True if writing `bytes` beside the reservations leaves enough free space, or if the file
    /// system does not report it.
    pub(super) fn has_space(&self, bytes: u64) -> bool {
        self.leaves_free(bytes + self.reserved_bytes(), self.min_free())
    }

    /// True if `bytes` fit in the WAL, which may use most of [`MIN_FREE_BYTES`].
    pub(super) fn has_space_for_wal(&self, bytes: u64) -> bool {
        self.leaves_free(bytes, self.min_free() / 16)
    }

    /// True if writing `bytes` to the WAL could take reserved space.
    pub(super) fn conflicts_with_jobs(&self, bytes: u64) -> bool {
        let reserved = self.reserved_bytes();
        reserved > 0 && !self.has_space_for_wal(bytes + reserved)
    }

    /// True if `min_free` bytes remain after writing `bytes`, or if that is unknown.
    fn leaves_free(&self, bytes: u64, min_free: u64) -> bool {
        let Ok(disk) = rustix::fs::statvfs(&self.dir) else {
            return true;
        };
        disk.f_bavail.saturating_mul(disk.f_frsize) >= bytes.saturating_add(min_free)
    }

    fn min_free(&self) -> u64 {
        self.min_free_bytes.load(Ordering::Relaxed)
    }
}

/// Returns 0 for so few bytes that they need no reservation. A compaction writes as much between
/// two checks of the free space anyway.
fn unless_negligible(bytes: u64) -> u64 {
    if bytes < CHECK_BYTES as u64 { 0 } else { bytes }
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
    matches!(error, LsmError::Io(error) if is_disk_full(error))
}

pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    [ErrorKind::StorageFull, ErrorKind::QuotaExceeded].contains(&error.kind())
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
    control: Arc<CompactionControl>,
    reservation: Arc<Reservation>,
    locks: Arc<LevelLocks>,
    kind: KeyspaceKind,
    /// The values to move out of blob files whose space is being reclaimed.
    relocation: Option<Relocation>,
    output: Output,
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

        let index_bytes = output::index_bytes(key.len(), bytes);
        job.reservation.add_value(bytes as u64 + index_bytes);

        // The filter may not be called again before the index is written, if only tombstones
        // follow. So other work must leave room for it.
        job.control.check_open()?;
        if job.output.add(key.len(), bytes) {
            let index_bytes = unless_negligible(job.output.unwritten_bytes());
            job.reservation.set_index_bytes(index_bytes);
            if !job.control.has_space(0) {
                return Err(io::Error::from(ErrorKind::StorageFull).into());
            }
        }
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
        let bytes = shape.input_bytes(compaction);
        let was_reserved = shared.control.reserved_bytes() > 0;
        let may_fit =
            is_worth_trying || bytes < CHECK_BYTES as u64 || shared.control.has_space(bytes);
        let result = if may_fit {
            compact(shared, keyspace, compaction, shape_guard, None)?
        } else {
            Outcome::NoSpace
        };
        if result == Outcome::Changed {
            if is_l0 {
                keyspace.l0_blocked_since.lock().take();
            }
            return Ok(result);
        }
        outcome = outcome.max(result);

        // Space that another job has reserved may be free again soon. So level 0 counts as
        // blocked only if its compaction did not fit while nothing was reserved.
        let is_reserved = was_reserved || shared.control.reserved_bytes() > 0;
        is_l0_blocked |= is_l0 && result == Outcome::NoSpace && !is_reserved;
    }

    // Commits wait for this compaction. If no space appears, failing lets other replicas take over.
    if is_l0_blocked && keyspace.is_l0_full() {
        let since = *keyspace.l0_blocked_since.lock().get_or_insert(clock::now());
        if since.elapsed() > MAX_SPACE_WAIT {
            return Err(io::Error::from(ErrorKind::StorageFull).into());
        }
    }
    Ok(outcome)
}

/// What a compaction will write. All sizes are in bytes.
pub(super) struct OutputEstimate {
    max_bytes: u64,
    pub(super) tombstone_bytes: u64,
    /// The size at which it ends an SST.
    sst_bytes: u64,
}

/// Estimates the output of a compaction. Returns `None` if it merges nothing.
///
/// lsm-tree merges all SSTs that lie within the keys of one in the next level, so even a partial
/// compaction can read the tombstones of a whole deleted range. So this asks `strategy` which SSTs
/// it will choose.
pub(super) fn estimate_output(
    keyspace: &Keyspace,
    strategy: &dyn CompactionStrategy,
) -> Option<OutputEstimate> {
    // The caller has locked the levels, so the strategy need not know of other compactions.
    let tree = &keyspace.inner.tree;
    let version = tree.current_version();
    let choice = strategy.choose(&version, tree.tree_config(), &Default::default());
    let Choice::Merge(input) = choice else {
        return None;
    };

    let (mut max_bytes, mut tombstone_bytes) = (0, 0);
    let ssts = version.iter_tables();
    for sst in ssts.filter(|it| input.table_ids.contains(&it.id())) {
        // An SST records only the number of its tombstones, so assume the average entry size.
        let bytes = output::copy_bytes(sst);
        max_bytes += bytes;
        tombstone_bytes += bytes.div_ceil(sst.metadata.item_count.max(1)) * sst.tombstone_count();
    }

    // The last level keeps no tombstones.
    let keeps_tombstones = usize::from(input.dest_level) < LAST_LEVEL;
    Some(OutputEstimate {
        max_bytes,
        tombstone_bytes: if keeps_tombstones { tombstone_bytes } else { 0 },
        sst_bytes: input.target_size,
    })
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

    let estimate = estimate_output(keyspace, &*strategy).unwrap_or(OutputEstimate {
        max_bytes: 0,
        tombstone_bytes: 0,
        sst_bytes: shape.sst_bytes(),
    });

    // Values that move to new blob files add to the output.
    let max_bytes = relocation.as_ref().map_or(estimate.max_bytes, |_| u64::MAX);
    let control = Arc::clone(&shared.control);
    let Some(reservation) = control.reserve_compaction(estimate.tombstone_bytes, max_bytes) else {
        return Ok(Outcome::NoSpace);
    };

    keyspace.begin_job();
    SHAPE_GUARD.set(Some(shape_guard));
    NEXT_FILTER.set(Some(JobFilter {
        control,
        reservation: Arc::clone(&reservation),
        locks: Arc::clone(&keyspace.locks),
        kind: keyspace.kind.clone(),
        relocation,
        output: Output::start(estimate.sst_bytes),
    }));
    // Snapshots pin their own SSTs, so the output needs only the newest value of each key.
    let result = tree.compact(strategy, SeqNo::MAX);
    // lsm-tree drops the filter before it has written the end of the last SST.
    drop((NEXT_FILTER.take(), reservation));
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
