//! The compaction thread.
//!
//! fjall's workers treat a full disk as fatal, cannot be cancelled, compact only after a flush, and
//! spin if there are several. So fjall gets a strategy with very high thresholds, and this thread
//! calls lsm-tree's leveled compaction. A compaction filter, which lsm-tree calls for each value,
//! aborts a compaction when the disk is almost full, the caller cancels it or the database closes.

use std::io::{self, ErrorKind};
use std::panic::AssertUnwindSafe;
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
use lsm_tree::compaction::{CompactionStrategy, PullDown};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::database::{BackgroundSignals, FjallShared};
use super::keyspace::Keyspace;
use crate::stats::CompactionBacklog;
use crate::{GarbageFilter, LEVELS, Options};

/// Disk space that flushes and compactions leave for the WAL, in bytes.
const MIN_FREE_BYTES: u64 = 16 << 20;

/// Bytes that a compaction writes between two checks of the free space.
const CHECK_BYTES: usize = 1 << 20;

/// Level 0 runs at which a compaction starts even if a copy of its input does not fit. Its output
/// may be smaller, and writes will stall soon.
const URGENT_RUNS: usize = 12;

/// Level 0 runs at which a full compaction no longer flushes first. It is well above
/// [`URGENT_RUNS`], because on a full disk level 0 may be impossible to compact until the
/// memtable's tombstones are flushed.
const MAX_FLUSH_RUNS: usize = 28;

/// Bounds of the delay before a compaction that ran out of space is retried. No compaction runs
/// during the delay, so it must stay short: commits stall if level 0 fills up meanwhile.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);

/// State that the compaction filter shares with the database.
#[derive(Default)]
pub(super) struct CompactionControl {
    dir: PathBuf,
    /// [`MIN_FREE_BYTES`], except in tests.
    pub(super) min_free_bytes: AtomicU64,
    /// Size of the memtables that are being flushed. A compaction leaves this much space for them.
    pub(super) flushing_bytes: AtomicU64,
    is_stopped: AtomicBool,
    /// A compaction is writing SSTs and has not touched the manifest, so an error changes nothing.
    is_abortable: AtomicBool,
    /// The reply channel of the full compaction that is running.
    requester: Mutex<Option<oneshot::Sender<bool>>>,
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

    fn is_cancelled(&self) -> bool {
        self.requester
            .lock()
            .as_ref()
            .is_some_and(oneshot::Sender::is_closed)
    }

    /// True if writing `bytes` leaves enough free space, or if the file system does not report it.
    pub(super) fn has_space(&self, bytes: u64) -> bool {
        let needed = bytes.saturating_add(self.min_free_bytes.load(Ordering::Relaxed));
        let disk = rustix::fs::statvfs(&self.dir).ok();
        disk.is_none_or(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) >= needed)
    }
}

/// The strategy for fjall's worker. It would compact level 0 at 255 SSTs, but commits and
/// ingestions stall long before that. It still moves an SST that overlaps no other.
pub(super) fn disabled() -> Arc<Leveled> {
    let strategy = Leveled::default().with_l0_threshold(u8::MAX);
    Arc::new(strategy.with_table_target_size(1 << 50))
}

type FilterByKeyspace = dyn Fn(&str) -> Option<Arc<dyn Factory>> + Send + Sync;

/// The compaction filter of each keyspace.
pub(super) fn filters(
    control: &Arc<CompactionControl>,
    options: &Options,
) -> Arc<FilterByKeyspace> {
    let control = Arc::clone(control);
    let keyspaces = options.keyspaces.clone();
    Arc::new(move |name| {
        let (_, is_garbage) = keyspaces.iter().find(|(candidate, _)| *candidate == name)?;
        Some(Arc::new(FilterFactory(AssertUnwindSafe(AbortingFilter {
            control: Arc::clone(&control),
            is_garbage: is_garbage.clone(),
            unchecked_bytes: 0,
        }))))
    })
}

struct FilterFactory(AssertUnwindSafe<AbortingFilter>);

impl Factory for FilterFactory {
    fn name(&self) -> &str {
        "holdfast"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        self.0.control.is_abortable.store(true, Ordering::Relaxed);
        Box::new(self.0.clone())
    }
}

#[derive(Clone)]
struct AbortingFilter {
    control: Arc<CompactionControl>,
    is_garbage: Option<GarbageFilter>,
    unchecked_bytes: usize,
}

impl CompactionFilter for AbortingFilter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        if self.control.is_stopped() {
            return Err(io::Error::new(
                ErrorKind::Interrupted,
                "cancelled: the database is closing",
            )
            .into());
        }

        if self
            .is_garbage
            .as_ref()
            .is_some_and(|filter| filter(item.key()))
        {
            return Ok(Verdict::Destroy);
        }

        self.unchecked_bytes += item.key().len() + item.value()?.len();
        if self.unchecked_bytes >= CHECK_BYTES {
            self.unchecked_bytes = 0;
            if self.control.is_cancelled() {
                return Err(
                    io::Error::new(ErrorKind::Interrupted, "cancelled by the caller").into(),
                );
            }
            let flushing_bytes = self.control.flushing_bytes.load(Ordering::Relaxed);
            if !self.control.has_space(flushing_bytes) {
                return Err(io::Error::from(ErrorKind::StorageFull).into());
            }
        }
        Ok(Verdict::Keep)
    }

    fn finish(self: Box<Self>) {
        self.control.is_abortable.store(false, Ordering::Relaxed);
    }
}

/// Compacts whenever a version changes, until the database closes or fails.
pub(super) fn run(shared: &FjallShared) -> Result<()> {
    let mut retry_after = None;
    loop {
        let mut signals = shared.signals.lock();
        let is_idle = |signals: &mut BackgroundSignals| {
            let is_due = signals.needs_compaction && retry_after.is_none();
            !is_due && signals.full_compaction.is_none() && !shared.control.is_stopped()
        };
        match retry_after {
            Some(delay) => _ = shared.changed.wait_while_for(&mut signals, is_idle, delay),
            None => shared.changed.wait_while(&mut signals, is_idle),
        }
        signals.needs_compaction = false;
        let request = signals.full_compaction.take();
        drop(signals);

        let mut result = Ok(true);
        if let Some(reply) = request {
            *shared.control.requester.lock() = Some(reply);
            result = compact_fully(shared);
            if let (Some(reply), Ok(is_done)) = (shared.control.requester.lock().take(), &result) {
                let _ = reply.send(*is_done);
            }
        }
        let started = clock::now();
        let result = result.and_then(|_| compact_due(shared));
        if shared.control.is_stopped() {
            return Ok(());
        }
        // A failed attempt takes space from other writers, so most of the time is spent waiting.
        retry_after =
            (!result?).then(|| (8 * started.elapsed()).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY));
    }
}

/// Runs at most one leveled compaction per keyspace. Returns false if one lacked space.
fn compact_due(shared: &FjallShared) -> Result<bool> {
    let mut had_space = true;
    for keyspace in &shared.keyspaces {
        let stats = keyspace.stats();
        let input_bytes = CompactionBacklog::of(&stats).next_compaction_bytes;
        // If most rows are garbage, the size of the input says little about the output.
        let may_fit = input_bytes == 0
            || keyspace.is_mostly_garbage
            || stats.l0_runs >= URGENT_RUNS
            || shared.control.has_space(input_bytes);
        if may_fit && compact(shared, keyspace, Arc::new(Leveled::default()))? {
            continue;
        }
        if keyspace.is_l0_full() {
            // Commits wait for this compaction. Failing lets the other replicas take over.
            return Err(io::Error::from(ErrorKind::StorageFull).into());
        }
        had_space = false;
    }
    Ok(had_space)
}

/// Flushes, then merges each level into the next one in use. Returns false if space ran out.
///
/// `major_compact` would do the same in one pass, but it blocks fjall's worker and thus flushes.
fn compact_fully(shared: &FjallShared) -> Result<bool> {
    // Each flush adds a run. Repeated requests on a full disk must not fill level 0.
    let has_few_runs = |keyspace: &Keyspace| keyspace.version().l0_runs < MAX_FLUSH_RUNS;
    let mut is_done = shared.keyspaces.iter().all(has_few_runs) && shared.flush()?;
    for keyspace in &shared.keyspaces {
        let ssts = keyspace.stats().ssts;
        let levels = ssts.iter().map(|sst| sst.level).chain([LEVELS - 1]);
        let mut levels: Vec<_> = levels
            .filter_map(|level| u8::try_from(level).ok())
            .collect();
        levels.dedup();
        if !ssts.is_empty() && levels.len() == 1 {
            // An SST that overlaps no other is moved to the last level without being rewritten, so
            // it may still hold garbage. With no level to merge into it, merge it with itself.
            levels.push(levels[0]);
        }
        for pair in levels.windows(2) {
            if !compact(shared, keyspace, Arc::new(PullDown(pair[0], pair[1])))? {
                is_done = false;
                break;
            }
        }
    }
    Ok(is_done)
}

/// Runs one compaction, if `strategy` chooses any. Returns false if it was cancelled or ran out
/// of space, which leaves the keyspace unchanged.
fn compact(
    shared: &FjallShared,
    keyspace: &Keyspace,
    strategy: Arc<dyn CompactionStrategy>,
) -> Result<bool> {
    let tree = &keyspace.inner.tree;
    // Frees the input of the previous compaction, or its output if it was aborted.
    keyspace.clean_up()?;

    keyspace.begin_job();
    // Snapshots pin their own SSTs, so the output needs only the newest value of each key.
    let result = tree.compact(strategy, SeqNo::MAX);

    // An error is harmless only while the compaction has not touched the manifest.
    let is_abortable = shared.control.is_abortable.swap(false, Ordering::Relaxed);
    let is_done = match result {
        Ok(()) => true,
        Err(LsmError::Io(error)) if is_abortable => match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => false,
            ErrorKind::Interrupted if shared.control.is_cancelled() => false,
            _ => return Err(LsmError::Io(error).into()),
        },
        Err(error) => return Err(error.into()),
    };

    if tree.current_version().id() != keyspace.version().id {
        shared.update(keyspace, || Ok(None))?;
    }
    shared.end_job(keyspace, !is_done);
    Ok(is_done)
}
