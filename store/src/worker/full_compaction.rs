//! Full compaction: frees the disk space of deleted and overwritten rows, and of old history.
//!
//! Dead rows stay on disk until a compaction reaches them, and only writes trigger leveled
//! compactions. A store therefore compacts its Raft log and all of its data in a *round* when:
//!
//! * dead rows take a large part of its SSTs ([`DeadDataScheduler`]),
//! * it rejects puts ([`LowSpaceScheduler`]), or
//! * an administrator requests it ([`serve`]).
//!
//! A round needs free space for a copy of the live rows. Without that space an operator has to grow
//! the disk or replace the store; see `docs/operations/runbook.md`.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::compaction::{
    CompactionRequest, CompactionState, CompactionStatus, MAX_WAIT,
};
use holdfast_common::types::key::Span;
use tokio_util::sync::CancellationToken;

use crate::host::Host;
use crate::metrics::{CompactionResult, CompactionTrigger, METRICS};
use crate::storage::engine::{Engine, Error};
use crate::storage::keys;
use crate::storage::record_index::{EXPIRY_INDEX, LEASE_INDEX};

/// Interval between checks for a due round.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Minimum delay before a round that ran out of space is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Uncompressed bytes of dead rows below which `DeadDataScheduler` starts no round.
const MIN_DEAD_BYTES: u64 = 8 << 20;

/// Approximate bytes that an SST adds to each record.
const RECORD_OVERHEAD_BYTES: u64 = 8;

/// Minimum pause between two rounds for dead rows.
const MIN_PAUSE: Duration = Duration::from_secs(30);

/// Maximum number of times that the pause doubles.
const MAX_BACKOFF_EXPONENT: u32 = 5;

/// L0 runs at which a round for dead rows is cancelled. No leveled compaction runs during a round,
/// and flow control starts to throttle writes at one run more.
const MAX_L0_RUNS: usize = 7;

/// Rows that [`measure_metadata`] reads from one snapshot, which pins memtables and SSTs.
const MEASUREMENT_PAGE_ROWS: usize = 16_384;

/// A measurement that prevents a round is followed by a pause that is this many times as long.
const MEASUREMENT_PAUSE_FACTOR: u32 = 50;

/// Inputs to the scheduling decision.
#[derive(Clone, Copy, Debug)]
struct SpaceSample {
    /// The disk guard rejects puts.
    rejects_puts: bool,
    /// Records deleted since the process started, including those of removed replicas.
    removed: u64,
    /// Rows in SSTs and memtables, including obsolete ones.
    rows: u64,
    /// Total size of the local ranges' records and history, including their overhead in an SST.
    live_bytes: u64,
    /// The file system has space for a copy of those records.
    fits: bool,
    /// The copy would not make the store reject puts.
    fits_within_limits: bool,
    /// Size of the SSTs on disk.
    sst_bytes: u64,
    /// Size of their rows before compression.
    raw_bytes: u64,
}

impl SpaceSample {
    /// Estimates the uncompressed size of the dead rows. The estimate survives restarts, and covers
    /// both deleted and overwritten rows.
    fn raw_dead_bytes(&self) -> u64 {
        self.raw_bytes.saturating_sub(self.live_bytes)
    }

    /// Estimates the disk space that the dead rows take.
    fn dead_bytes(&self) -> u64 {
        let fraction = self.raw_dead_bytes() as f64 / self.raw_bytes.max(1) as f64;
        (self.sst_bytes as f64 * fraction) as u64
    }

    /// Returns the fraction of the store deleted since `earlier`, by rows or by bytes, whichever is
    /// larger.
    fn removed_since(&self, earlier: &Self) -> f64 {
        let fraction = |removed: u64, total: u64| removed as f64 / total.max(1) as f64;
        let rows = fraction(self.removed - earlier.removed, self.rows);
        rows.max(fraction(
            earlier.live_bytes.saturating_sub(self.live_bytes),
            earlier.live_bytes,
        ))
    }
}

/// Decides when to run a round on a store that accepts puts.
#[derive(Debug, Default)]
struct DeadDataScheduler {
    /// The end of the last round or measurement, and the pause that must follow it.
    last: Option<(Instant, Duration)>,
    /// Consecutive rounds that freed little: they were cancelled, or the estimate was wrong because
    /// it counts live rows such as idempotency keys as dead.
    futile_rounds: u32,
}

impl DeadDataScheduler {
    /// True if a quarter of the data is dead, so that a round writes at most three bytes for each
    /// byte that it frees.
    fn is_due(&mut self, sample: SpaceSample, now: Instant) -> bool {
        if sample.raw_dead_bytes() < MIN_DEAD_BYTES.max(sample.raw_bytes / 4) {
            self.futile_rounds = 0;
            return false;
        }
        let is_pause_over =
            |(ended, pause): (Instant, Duration)| now >= ended + pause * (1 << self.futile_rounds);
        sample.fits_within_limits && self.last.is_none_or(is_pause_over)
    }

    /// True if the round is still due after a measurement that took `duration` has corrected the
    /// sample. Otherwise, starts a pause.
    fn confirm(&mut self, sample: SpaceSample, duration: Duration, now: Instant) -> bool {
        let is_due = self.is_due(sample, now);
        if !is_due {
            self.last = Some((now, MIN_PAUSE.max(MEASUREMENT_PAUSE_FACTOR * duration)));
        }
        is_due
    }

    /// Records a finished round. The pause limits rounds to a tenth of the time.
    fn record_round(
        &mut self,
        before: SpaceSample,
        after: SpaceSample,
        duration: Duration,
        now: Instant,
    ) {
        self.last = Some((now, MIN_PAUSE.max(9 * duration)));
        let freed = before.raw_bytes.saturating_sub(after.raw_bytes);
        self.futile_rounds = if freed < before.raw_dead_bytes() / 2 {
            (self.futile_rounds + 1).min(MAX_BACKOFF_EXPONENT)
        } else {
            0
        };
    }
}

/// Decides when to run a round on a store that rejects puts.
#[derive(Debug, Default)]
struct LowSpaceScheduler {
    /// Puts were rejected at the last check.
    was_rejecting: bool,
    /// The live rows fit into the free space at the last check.
    did_fit: bool,
    /// Since the last round, puts started to be rejected or the live rows started to fit.
    triggered: bool,
    last: Option<CompletedRound>,
}

/// The result of a finished round.
#[derive(Debug)]
struct CompletedRound {
    /// The sample taken before the round.
    sample: SpaceSample,
    ended: Instant,
    duration: Duration,
    /// The data was compacted.
    succeeded: bool,
}

impl LowSpaceScheduler {
    /// True if a round is due: when the store starts to reject puts, and after deletes for as long
    /// as it does.
    fn is_due(&mut self, sample: SpaceSample, now: Instant) -> bool {
        self.triggered |= !self.was_rejecting || (sample.fits && !self.did_fit);
        (self.was_rejecting, self.did_fit) = (sample.rejects_puts, sample.fits);
        if !sample.rejects_puts {
            return false;
        }
        let Some(last) = &self.last else {
            return self.triggered;
        };
        let removed = if self.triggered {
            1.0
        } else {
            sample.removed_since(&last.sample)
        };
        // A round rewrites all SSTs, so pause as long as the last one took, and longer if less than
        // 1/64 of the store was deleted.
        let cooldown = last.duration.as_secs_f64() / (64.0 * removed).min(1.0);
        let idle = now.saturating_duration_since(last.ended).as_secs_f64();
        let retry = RETRY_DELAY.max(8 * last.duration).as_secs_f64();
        idle >= cooldown || (sample.fits && !last.succeeded && idle >= retry)
    }

    /// Records a finished round.
    fn record_round(
        &mut self,
        sample: SpaceSample,
        duration: Duration,
        succeeded: bool,
        now: Instant,
    ) {
        self.triggered = false;
        self.last = Some(CompletedRound {
            sample,
            ended: now,
            duration,
            succeeded,
        });
    }
}

/// Serves an administrator's request to start a round or to report on it.
pub(crate) async fn serve(host: Arc<Host>, request: CompactionRequest) -> CompactionStatus {
    let manual = &host.ctx.manual_compaction;
    if request.start {
        // A running round may miss the latest deletes, so another one follows it.
        manual.send_replace(CompactionState::Queued);
    }
    if request.wait {
        let mut states = manual.subscribe();
        // After a timeout, the response shows that the round is still pending.
        let _ = clock::timeout(MAX_WAIT, states.wait_for(|state| !state.is_pending())).await;
    }
    let state = *manual.borrow();
    let sample = sample_space(&host);
    CompactionStatus {
        state,
        sst_bytes: sample.sst_bytes,
        dead_bytes: sample.dead_bytes(),
    }
}

/// Runs a round whenever one is due, until `shutdown`.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    shutdown.run_until_cancelled(run_rounds(&host)).await;
}

async fn run_rounds(host: &Host) {
    let manual = &host.ctx.manual_compaction;
    let advance_manual = |from, to| {
        manual.send_if_modified(|state| {
            let is_expected = *state == from;
            if is_expected {
                *state = to;
            }
            is_expected
        })
    };

    let mut requests = manual.subscribe();
    let mut low_space = LowSpaceScheduler::default();
    let mut dead_data = DeadDataScheduler::default();
    loop {
        let _ = clock::timeout(CHECK_INTERVAL, requests.changed()).await;
        let mut sample = sample_space(host);
        let started = clock::now();
        METRICS.dead_bytes.set(sample.dead_bytes() as f64);

        let trigger = if advance_manual(CompactionState::Queued, CompactionState::Running) {
            CompactionTrigger::Manual
        } else if low_space.is_due(sample, started) {
            CompactionTrigger::LowSpace
        } else if dead_data.is_due(sample, started) && !has_backlog(host) {
            match measure_metadata(&host.ctx.engine).await {
                Ok(bytes) => sample.live_bytes += bytes,
                Err(error) => {
                    host.ctx.engine.report_failure(error);
                    return;
                }
            }
            if !dead_data.confirm(sample, started.elapsed(), clock::now()) {
                continue;
            }
            CompactionTrigger::DeadData
        } else {
            continue;
        };

        let result = tokio::select! {
            biased;
            result = reclaim(host, sample) => result,
            () = wait_for_backlog(host), if trigger == CompactionTrigger::DeadData => {
                CompactionResult::Cancelled
            }
        };

        let after = sample_space(host);
        let duration = started.elapsed();
        tracing::info!(
            ?trigger,
            ?result,
            ?duration,
            bytes_before = sample.sst_bytes,
            bytes_after = after.sst_bytes,
            "full compaction ended"
        );
        METRICS.full_compactions[trigger][result].increment(1);

        let succeeded = result == CompactionResult::Succeeded;
        if trigger == CompactionTrigger::LowSpace {
            low_space.record_round(sample, duration, succeeded, clock::now());
        }
        dead_data.record_round(sample, after, duration, clock::now());
        let state = if succeeded {
            CompactionState::Succeeded
        } else {
            CompactionState::Failed
        };
        advance_manual(CompactionState::Running, state);
    }
}

fn has_backlog(host: &Host) -> bool {
    host.ctx.engine.stats().l0_runs >= MAX_L0_RUNS
}

async fn wait_for_backlog(host: &Host) {
    let mut ticks = clock::every(CHECK_INTERVAL);
    while !has_backlog(host) {
        ticks.tick().await;
    }
}

fn sample_space(host: &Host) -> SpaceSample {
    let replicas = host.replicas();
    let sizes = replicas.iter().map(|replica| {
        let state = replica.shared.read();
        state.size_bytes + state.keys * RECORD_OVERHEAD_BYTES + replica.shared.history_bytes()
    });
    let live_bytes: u64 = sizes.sum();
    let stats = host.ctx.engine.stats();
    let sst_bytes = stats.ssts.iter().map(|sst| sst.bytes).sum();
    // SSTs are compressed, so their size can be the tighter bound on the compaction's output.
    let copy_bytes = live_bytes.min(sst_bytes);
    SpaceSample {
        rejects_puts: host.ctx.disk.rejects_puts(),
        removed: host.ctx.engine.deleted_records(),
        rows: stats.entries,
        live_bytes,
        fits: copy_bytes < host.ctx.disk.free_bytes(),
        fits_within_limits: copy_bytes < host.ctx.disk.capacity().available,
        sst_bytes,
        raw_bytes: stats.ssts.iter().map(|sst| sst.raw_bytes).sum(),
    }
}

/// Returns the size in bytes of the lease rows and the indexes. No range's size includes them,
/// so this function has to scan them.
async fn measure_metadata(engine: &Engine) -> Result<u64, Error> {
    let mut total = 0;
    let mut intervals = vec![
        keys::lease_rows(&Span::system()),
        EXPIRY_INDEX.all(),
        LEASE_INDEX.all(),
    ];
    while let Some(interval) = intervals.pop() {
        let page = engine.read(move |snapshot| {
            let mut rows = snapshot.rows(&interval);
            let mut bytes = 0_u64;
            for row in rows.by_ref().take(MEASUREMENT_PAGE_ROWS) {
                let (key, value) = row?;
                bytes += (key.len() + value.len()) as u64 + RECORD_OVERHEAD_BYTES;
            }
            let next = rows.next().transpose()?;
            let rest = next.map(|(start, _)| keys::Interval { start, ..interval });
            Ok((bytes, rest))
        });
        let (bytes, rest) = page.await?;
        total += bytes;
        intervals.extend(rest);
    }
    Ok(total)
}

/// Runs one round. The log goes first: it is small, and the data compaction can use the space that
/// it frees.
async fn reclaim(host: &Host, sample: SpaceSample) -> CompactionResult {
    host.db.log.reclaim_space().await;

    // A round that leaves old values behind counts as failed, so that it is repeated.
    let engine = &host.ctx.engine;
    let collected = engine
        .collect_values(host.ctx.disk.tombstone_budget())
        .await;
    if sample.fits && engine.reclaim_space().await && matches!(collected, Ok(true)) {
        return CompactionResult::Succeeded;
    }
    tracing::warn!(
        live_bytes = sample.live_bytes,
        free_bytes = host.ctx.disk.free_bytes(),
        "too little free space to compact the data; grow the disk or replace the store"
    );
    CompactionResult::Failed
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::LeaseId;

    use super::*;
    use crate::storage::engine::{Options, WriteBatch};

    const LOW_SPACE: SpaceSample = SpaceSample {
        rejects_puts: true,
        removed: 1_000,
        rows: 6_400,
        live_bytes: 64_000,
        fits: true,
        fits_within_limits: false,
        sst_bytes: 0,
        raw_bytes: 0,
    };

    /// Returns a scheduler whose last round took ten seconds, and the time that round ended.
    fn after_a_round() -> (LowSpaceScheduler, Instant) {
        let mut scheduler = LowSpaceScheduler::default();
        let started = clock::now();
        assert!(scheduler.is_due(LOW_SPACE, started));
        let duration = Duration::from_secs(10);
        let ended = started + duration;
        scheduler.record_round(LOW_SPACE, duration, true, ended);
        (scheduler, ended)
    }

    fn removed(rows: u64) -> SpaceSample {
        SpaceSample {
            removed: LOW_SPACE.removed + rows,
            ..LOW_SPACE
        }
    }

    #[test]
    fn no_round_is_due_while_puts_are_accepted() {
        let sample = SpaceSample {
            rejects_puts: false,
            ..LOW_SPACE
        };
        assert!(!LowSpaceScheduler::default().is_due(sample, clock::now()));
    }

    #[test]
    fn cooldown_is_longer_when_less_was_deleted() {
        let (mut scheduler, ended) = after_a_round();
        let fewer_bytes = SpaceSample {
            live_bytes: 1_000,
            ..LOW_SPACE
        };
        for (sample, cooldown) in [(removed(100), 10), (removed(50), 20), (fewer_bytes, 10)] {
            assert!(!scheduler.is_due(sample, ended + Duration::from_secs(cooldown - 1)));
            assert!(scheduler.is_due(sample, ended + Duration::from_secs(cooldown)));
        }
        assert!(!scheduler.is_due(LOW_SPACE, ended + Duration::from_secs(1_000_000)));
    }

    #[test]
    fn a_round_that_ran_out_of_space_is_repeated() {
        let (mut scheduler, ended) = after_a_round();
        scheduler.record_round(LOW_SPACE, Duration::from_secs(1), false, ended);
        assert!(!scheduler.is_due(LOW_SPACE, ended + RETRY_DELAY / 2));
        assert!(scheduler.is_due(LOW_SPACE, ended + RETRY_DELAY));
    }

    #[test]
    fn round_is_due_when_rejection_starts_or_live_rows_fit() {
        for (rejects_puts, fits) in [(false, true), (true, false)] {
            let (mut scheduler, ended) = after_a_round();
            let later = ended + Duration::from_secs(60);
            assert!(!scheduler.is_due(
                SpaceSample {
                    rejects_puts,
                    fits,
                    ..LOW_SPACE
                },
                later
            ));
            assert!(scheduler.is_due(LOW_SPACE, later));
        }
    }

    /// A store with enough space whose data compresses to a tenth. Sizes are in MiB.
    fn with_data(live: u64, dead: u64) -> SpaceSample {
        let raw_bytes = (live + dead) << 20;
        SpaceSample {
            rejects_puts: false,
            fits_within_limits: true,
            live_bytes: live << 20,
            sst_bytes: raw_bytes / 10,
            raw_bytes,
            ..LOW_SPACE
        }
    }

    #[test]
    fn round_is_due_when_a_quarter_is_dead_and_a_copy_fits() {
        let is_due = |sample| DeadDataScheduler::default().is_due(sample, clock::now());
        assert!(is_due(with_data(300, 100)) && is_due(with_data(0, 8)));
        assert!(!is_due(with_data(300, 99)) && !is_due(with_data(0, 7)));
        assert!(!is_due(SpaceSample {
            fits_within_limits: false,
            ..with_data(300, 100)
        }));
        assert_eq!(with_data(300, 100).dead_bytes(), 10 << 20);
    }

    #[test]
    fn measurement_that_finds_live_rows_postpones_the_round() {
        let mut scheduler = DeadDataScheduler::default();
        let now = clock::now();
        let estimate = with_data(100, 100);
        assert!(scheduler.confirm(estimate, Duration::ZERO, now));
        assert!(!scheduler.confirm(with_data(200, 0), Duration::ZERO, now));
        assert!(!scheduler.is_due(estimate, now));
        assert!(scheduler.is_due(estimate, now + MIN_PAUSE));
    }

    #[tokio::test]
    async fn lease_rows_and_indexes_are_measured() {
        let dir = tempfile::TempDir::new().unwrap();
        let engine = Engine::open(dir.path(), Options::default()).unwrap();
        let mut rows = WriteBatch::default();
        let expiring = MEASUREMENT_PAGE_ROWS as u64 + 2;
        // Each row has ten bytes.
        rows.put(keys::lease(LeaseId(1)), "v".into());
        rows.put(LEASE_INDEX.key(1, b"k"), "".into());
        for expires_ms in 1..=expiring {
            rows.put(EXPIRY_INDEX.key(expires_ms, b"k"), "".into());
        }
        engine.write(rows);
        let expected = (2 + expiring) * (10 + RECORD_OVERHEAD_BYTES);
        assert_eq!(measure_metadata(&engine).await.unwrap(), expected);
    }

    #[test]
    fn pause_grows_with_long_and_futile_rounds() {
        let mut scheduler = DeadDataScheduler::default();
        let now = clock::now();
        let before = with_data(100, 100);
        let seconds = Duration::from_secs;
        for (duration, left, pause) in [(1, 0, 30), (1, 90, 60), (1, 90, 120), (10, 0, 90)] {
            scheduler.record_round(before, with_data(100, left), seconds(duration), now);
            assert!(!scheduler.is_due(before, now + seconds(pause - 1)));
            assert!(scheduler.is_due(before, now + seconds(pause)));
        }
    }
}
