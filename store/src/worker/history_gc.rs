//! History GC: keeps old versions of keys from filling the disk.
//!
//! Every overwrite or delete leaves the old version on disk, for watches and for reads at a past
//! revision. This *history* would grow without limit. But a store cannot drop it on its own,
//! because a read at a revision must succeed in every range. The sequencer therefore keeps one
//! *retained revision* for the cluster, and each store follows it with its *GC revision*, below
//! which it may drop rows:
//!
//! ```text
//!   dropped ──┼─────────────┼──────── readable ────────┼──▶ revisions
//!        GC revision     retained                   current
//! ```
//!
//! Each store also asks the sequencer to advance the retained revision, in two cases:
//!
//! * **Expiry.** Its history exceeds `history_retention_bytes`. The sequencer then gives up only
//!   revisions that are older than the retention time.
//! * **Early compaction.** Its history is filling its disk, so puts would fail. The sequencer then
//!   also gives up younger revisions. That affects all clients, so the conditions are strict
//!   ([`early_compaction`]).
//!
//! The worker itself deletes only the rows of replaced large values, and wakes no range. SST
//! compactions drop the other rows, and [reclamation](super::reclaim) those that they do not reach.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::sequencer::{Request, RevisionBounds};
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::ClusterVersion;
use tokio_util::sync::CancellationToken;

use crate::hibernation::state::liveness::LivenessStatus::Suspected;
use crate::host::Host;
use crate::metrics::METRICS;
use crate::storage::engine::Error;
use crate::storage::history::HistorySize;

/// Pause between two rounds, and the timeout of a request to the sequencer.
const INTERVAL: Duration = Duration::from_secs(2);

/// Interval between measurements of the history size, as a multiple of the last measurement's
/// duration. It is capped at 30 times [`INTERVAL`].
const MEASUREMENT_PAUSE_FACTOR: u32 = 50;

/// Bytes of history below which a store does not shorten the retention of the whole cluster.
const MIN_EARLY_COMPACTION_BYTES: u64 = 1 << 20;

/// If no quorum depends on a store, it rejects puts for this long before it asks for an early
/// compaction. Meanwhile its replicas can move away, or reclamation can free enough.
const LOW_SPACE_DELAY: Duration = Duration::from_secs(30);

/// Time after which a silent store no longer counts toward a quorum. It outlasts a restart.
const DOWN_AFTER: Duration = Duration::from_secs(300);

/// Runs until `shutdown`, or until the engine fails.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    if let Some(Err(error)) = shutdown.run_until_cancelled(run_rounds(&host)).await {
        host.ctx.engine.report_failure(error);
    }
}

async fn run_rounds(host: &Host) -> Result<(), Error> {
    let engine = &host.ctx.engine;
    let sequencer = &host.ctx.sequencer;
    let mut retained = Revision::ZERO;
    let mut size = HistorySize::default();
    let mut measured_state = None;
    let mut next_measurement = clock::now();
    let mut had_space_at = clock::now();
    loop {
        // Follow the retained revision, one round late. A read that was admitted just before the
        // revision advanced would otherwise lose its rows.
        engine.advance_gc_revision(retained).await?;
        engine.collect_values().await?;

        // The size is estimated from a sample of the history rows. Measuring reads that whole
        // sample, so skip it if the engine has not changed, and pause longer after a slow
        // measurement.
        let engine_state = Some((engine.gc_revision(), engine.stats().entries));
        let started = clock::now();
        if engine_state != measured_state && started >= next_measurement {
            size = measure(host).await?;
            measured_state = engine_state;
            next_measurement =
                started + (MEASUREMENT_PAUSE_FACTOR * started.elapsed()).min(30 * INTERVAL);
        }
        METRICS.history_bytes.set(size.total() as f64);
        METRICS.gc_revision.set(engine.gc_revision().0 as f64);

        if !host.ctx.disk.rejects_puts() {
            had_space_at = clock::now();
        }

        // While the sequencer is unavailable, nothing is written and the history is kept.
        if let Ok(bounds) = sequencer.current(clock::now() + INTERVAL).await {
            retained = bounds.retained;

            // Ask for expiry if the history is over its budget.
            let budget = host.ctx.retention_bytes.load(Ordering::Relaxed);
            if let Some(target) = expiry_target(bounds, &size, budget) {
                // The next round repeats a failed request.
                let _ = sequencer
                    .call(Request::Expire(target), clock::now() + INTERVAL)
                    .await;
            }

            // Publish whether the history fills this disk. The other stores need that for
            // `quorum_needs_space`.
            let disk = &host.ctx.disk;
            let space = Space {
                history_bytes: size.total(),
                available: disk.capacity().available,
                shortfall: disk.shortfall(),
                delays_writes: disk.delays_writes(),
                low_for: had_space_at.elapsed(),
            };
            host.ctx
                .statuses
                .update_local(|status| status.has_excess_history = space.is_excess());

            // An outdated size may include history that is already gone, so act only on a fresh
            // one.
            if engine_state == measured_state
                && let Some(target) = early_compaction(bounds, space, || quorum_needs_space(host))
            {
                compact_early(host, bounds, target).await;
            }
        }
        clock::sleep(INTERVAL).await;
    }
}

/// Asks the sequencer to compact up to `target`. The next round repeats a failed request.
async fn compact_early(host: &Host, bounds: RevisionBounds, target: Revision) {
    let ctx = &host.ctx;
    let call = |request| ctx.sequencer.call(request, clock::now() + INTERVAL);
    let Ok(compacted) = call(Request::Compact(target)).await else {
        return;
    };
    METRICS.early_compactions.increment(1);

    // A backup or an export can place a *hold* on a revision, which stops the compaction there and
    // can last for hours. The store would reject puts for that long. So if the request gained
    // nothing and the store has already dropped all that it may, end the holds. A backup then has
    // to scan the cluster again, and saves the rows that differ.
    let has_dropped_the_rest =
        compacted.retained == bounds.retained && ctx.engine.gc_revision() >= bounds.retained;
    if has_dropped_the_rest
        && ctx.disk.rejects_puts()
        && ctx.versions.active() >= ClusterVersion::V0_5
    {
        let _ = call(Request::CompactPastHolds(target)).await;
    }
}

/// Measures the history of all user ranges, and records each replica's part for its reports.
async fn measure(host: &Host) -> Result<HistorySize, Error> {
    let mut replicas: Vec<_> = host
        .replicas()
        .iter()
        .filter_map(|replica| Some((replica.descriptor()?, replica.shared.clone())))
        .filter(|(range, _)| !range.span.is_system())
        .collect();
    replicas.sort_by(|a, b| a.0.span.start().cmp(b.0.span.start()));

    let spans = Vec::from_iter(replicas.iter().map(|(range, _)| range.span.clone()));
    let engine = &host.ctx.engine;
    let sizes = engine.read(move |view| HistorySize::measure(view, &spans));
    let sizes = sizes.await?;

    for ((range, state), bytes) in replicas.iter().zip(&sizes.by_span) {
        state.set_history_bytes(range, *bytes);
    }
    Ok(sizes)
}

/// Returns the revision below which history should be discarded once it is older than the retention
/// time. The history may outgrow its `budget` by a quarter, so that compactions are infrequent.
fn expiry_target(bounds: RevisionBounds, size: &HistorySize, budget: u64) -> Option<Revision> {
    // The size is estimated from samples, and a small history has none. It would seem to fit a
    // budget of 0, so that budget always expires everything.
    let target = match budget {
        0 => bounds.current,
        _ if size.oldest_within(budget.saturating_add(budget / 4)) <= bounds.retained => {
            return None;
        }
        _ => size.oldest_within(budget),
    };
    (target > bounds.retained).then_some(target)
}

/// The state of a store's disk, as far as it decides about an early compaction.
#[derive(Clone, Copy, Debug)]
struct Space {
    history_bytes: u64,
    /// The bytes that can be written until puts are rejected.
    available: u64,
    /// The bytes that must be freed until puts are accepted again.
    shortfall: u64,
    /// True if deletes are waiting for space.
    delays_writes: bool,
    /// The time for which puts have been rejected.
    low_for: Duration,
}

impl Space {
    /// Returns true if the store is short of space because of its history.
    ///
    /// If another program has filled the disk, dropping the history would hurt clients and gain
    /// little. So the history must exceed both of these:
    ///
    /// * The available bytes. An SST compaction could then no longer copy it.
    /// * A quarter of the shortfall. Dropping history frees up to four times its size, because it
    ///   is in the WALs and in an SST. While deletes wait for space, any gain is worth it.
    fn is_excess(self) -> bool {
        let shortfall = if self.delays_writes {
            0
        } else {
            self.shortfall
        };
        self.history_bytes
            > self
                .available
                .max(shortfall / 4)
                .max(MIN_EARLY_COMPACTION_BYTES)
    }
}

/// Returns true if a local range has no quorum without this store and the others that are short of
/// space or down.
pub(crate) fn quorum_needs_space(host: &Host) -> bool {
    let ctx = &host.ctx;
    let liveness = &ctx.hibernation.liveness;
    let now = clock::now();
    let is_impaired = |store| {
        let status = ctx.statuses.of(store);
        liveness.watch(store, now);
        status.has_excess_history
            || status.is_low
            || matches!(liveness.status(store, now), Suspected(time) if time > DOWN_AFTER)
    };

    let replicas = host.replicas();
    let ranges = replicas.iter().filter_map(|replica| replica.descriptor());
    ranges.filter(|range| !range.span.is_system()).any(|range| {
        let impaired = range
            .voters()
            .filter(|voter| voter.store == ctx.store || is_impaired(voter.store));
        2 * impaired.count() >= range.voters().count()
    })
}

/// Returns the target of an early compaction, if one is needed.
///
/// One store with a small disk must not shorten the history of the whole cluster, because its
/// ranges can usually continue without it. So a store with excess history asks only in two cases:
///
/// * A range has no quorum without stores that are short of space.
/// * The store has rejected puts for [`LOW_SPACE_DELAY`], and dropping its history would end that.
///
/// Each step drops a quarter of the revisions, or all of them if there is no room for puts.
fn early_compaction(
    bounds: RevisionBounds,
    space: Space,
    quorum_needs_space: impl FnOnce() -> bool,
) -> Option<Revision> {
    let revisions = bounds.current.0.saturating_sub(bounds.retained.0);
    let ends_shortfall = space.low_for >= LOW_SPACE_DELAY && space.history_bytes >= space.shortfall;
    if revisions == 0 || !space.is_excess() || !(ends_shortfall || quorum_needs_space()) {
        return None;
    }
    Some(match space.available {
        0 => bounds.current,
        _ => Revision(bounds.retained.0 + revisions.div_ceil(4)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_expires_only_beyond_its_budget() {
        let size = HistorySize {
            by_span: vec![1_000],
            by_revision: (1..=100).map(|revision| (Revision(revision), 10)).collect(),
        };
        for (budget, retained, target) in [
            (u64::MAX, 1, None),
            (800, 1, None),
            (700, 1, Some(31)),
            (700, 25, None),
            (0, 150, Some(200)),
            (0, 200, None),
        ] {
            let bounds = RevisionBounds {
                current: Revision(200),
                retained: Revision(retained),
                ..RevisionBounds::default()
            };
            assert_eq!(expiry_target(bounds, &size, budget), target.map(Revision));
        }
    }

    fn space(history_mib: u64, available_mib: u64, shortfall_mib: u64) -> Space {
        Space {
            history_bytes: history_mib << 20,
            available: available_mib << 20,
            shortfall: shortfall_mib << 20,
            delays_writes: false,
            low_for: Duration::ZERO,
        }
    }

    fn target(space: Space, quorum_needs_space: bool) -> Option<u64> {
        let bounds = RevisionBounds {
            current: Revision(500),
            compact: Revision(400),
            retained: Revision(100),
            ..RevisionBounds::default()
        };
        early_compaction(bounds, space, || quorum_needs_space).map(|revision| revision.0)
    }

    #[test]
    fn retention_is_shortened_only_if_history_takes_the_missing_space() {
        for (space, expected) in [
            (space(50, 50, 0), None),
            (space(51, 50, 0), Some(200)),
            (space(2, 0, 1), Some(500)),
            (space(1, 0, 1), None),
            (space(20, 0, 200), None),
        ] {
            assert_eq!(target(space, true), expected, "{space:?}");
            assert_eq!(target(space, false), None, "{space:?}");
        }
    }

    #[test]
    fn any_history_is_dropped_while_deletes_wait_for_space() {
        let mut space = space(20, 0, 200);
        space.delays_writes = true;
        assert_eq!(target(space, true), Some(500));
    }

    #[test]
    fn store_that_no_quorum_needs_drops_history_that_keeps_it_full() {
        for (history_mib, expected) in [(199, None), (200, Some(500))] {
            let mut space = space(history_mib, 0, 200);
            space.low_for = LOW_SPACE_DELAY;
            assert_eq!(target(space, false), expected);
        }
    }
}
