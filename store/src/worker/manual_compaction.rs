//! Manual compaction: frees disk space on a store that rejects puts.
//!
//! Deleted rows stay on disk until a compaction reaches them, and only writes trigger compactions.
//! A store that rejects puts therefore compacts its Raft log and all of its data itself. The data
//! compaction needs free space for a copy of the live rows. Without that space an operator has to
//! grow the disk or replace the store; see `docs/operations/runbook.md`.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use tokio_util::sync::CancellationToken;

use crate::host::Host;

/// Interval between checks for a due round.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Minimum delay before a round that ran out of space is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Inputs to the scheduling decision.
#[derive(Clone, Copy, Debug)]
struct SpaceSample {
    /// The disk guard rejects puts.
    rejects_puts: bool,
    /// Records deleted since the process started, including those of removed replicas.
    removed: u64,
    /// Rows in SSTs and memtables, including obsolete ones.
    rows: u64,
    /// Total size of the local ranges' records.
    live_bytes: u64,
    /// The file system has space for a copy of those records.
    fits: bool,
}

impl SpaceSample {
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

/// Decides when to run a round of full compaction.
#[derive(Debug, Default)]
struct CompactionScheduler {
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

impl CompactionScheduler {
    /// True if a round is due: when the store starts to reject puts, and after deletes for as long
    /// as it does. A round delays other compactions, so none starts while puts are accepted.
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

/// Runs a round whenever one is due, until `shutdown`.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    let reclaiming = async {
        let mut ticks = clock::every(CHECK_INTERVAL);
        let mut scheduler = CompactionScheduler::default();
        loop {
            ticks.tick().await;
            let (sample, started) = (sample_space(&host), clock::now());
            if scheduler.is_due(sample, started) {
                let succeeded = reclaim(&host, sample).await;
                scheduler.record_round(sample, started.elapsed(), succeeded, clock::now());
            }
        }
    };
    shutdown.run_until_cancelled(reclaiming).await;
}

fn sample_space(host: &Host) -> SpaceSample {
    let replicas = host.replicas();
    let sizes = replicas
        .iter()
        .map(|replica| replica.shared.read().size_bytes);
    let live_bytes: u64 = sizes.sum();
    let stats = host.ctx.engine.stats();
    // SSTs are compressed, so their size can be the tighter bound on the compaction's output.
    let on_disk = stats.ssts.iter().map(|table| table.bytes).sum();
    SpaceSample {
        rejects_puts: host.ctx.disk.rejects_puts(),
        removed: host.ctx.engine.deleted_records(),
        rows: stats.entries,
        live_bytes,
        fits: live_bytes.min(on_disk) < host.ctx.disk.free_bytes(),
    }
}

/// Runs one round and returns true if the data was compacted. The log goes first: it is small, and
/// the data compaction can use the space that it frees.
async fn reclaim(host: &Host, sample: SpaceSample) -> bool {
    host.log.reclaim_space().await;
    let succeeded = sample.fits && host.ctx.engine.reclaim_space().await;
    if !succeeded {
        tracing::warn!(
            live_bytes = sample.live_bytes,
            free_bytes = host.ctx.disk.free_bytes(),
            "too little free space to compact the data; grow the disk or replace the store"
        );
    }
    succeeded
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOW_SPACE: SpaceSample = SpaceSample {
        rejects_puts: true,
        removed: 1_000,
        rows: 6_400,
        live_bytes: 64_000,
        fits: true,
    };

    /// Returns a scheduler whose last round took ten seconds, and the time that round ended.
    fn after_a_round() -> (CompactionScheduler, Instant) {
        let (mut scheduler, started) = (CompactionScheduler::default(), clock::now());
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
        assert!(!CompactionScheduler::default().is_due(sample, clock::now()));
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
}
