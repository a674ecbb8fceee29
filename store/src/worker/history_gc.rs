//! History GC: follows the cluster's retained revision, measures the history that remains, and asks
//! the sequencer to compact when that exceeds `history_retention_bytes` or a quorum needs space.
//!
//! The worker deletes only old value rows, and wakes no range. Compactions drop the other rows
//! below the GC revision, and [reclamation](super::reclaim) those that they do not reach.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::sequencer::{Request, RevisionBounds};
use holdfast_common::types::revision::Revision;
use tokio_util::sync::CancellationToken;

use crate::context::hibernation::liveness::LivenessStatus::Suspected;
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
    let mut measured = None;
    let mut next_measurement = clock::now();
    loop {
        // This revision is one round old, so reads that were admitted just above it can finish.
        engine.advance_gc_revision(retained).await?;
        engine
            .collect_values(host.ctx.disk.tombstone_budget())
            .await?;

        let state = Some((engine.gc_revision(), engine.stats().entries));
        let started = clock::now();
        if state != measured && started >= next_measurement {
            size = measure(host).await?;
            measured = state;
            next_measurement =
                started + (MEASUREMENT_PAUSE_FACTOR * started.elapsed()).min(30 * INTERVAL);
        }
        METRICS.history_bytes.set(size.total() as f64);
        METRICS.gc_revision.set(engine.gc_revision().0 as f64);

        // While the sequencer is unavailable, nothing is written and the history is kept.
        if let Ok(bounds) = sequencer.current(clock::now() + INTERVAL).await {
            retained = bounds.retained;
            let budget = host.ctx.retention_bytes.load(Ordering::Relaxed);
            if let Some(target) = expiry_target(bounds, &size, budget) {
                // The next round repeats a failed request.
                let _ = sequencer
                    .call(Request::Expire(target), clock::now() + INTERVAL)
                    .await;
            }

            let available = host.ctx.disk.capacity().available;
            let is_excess = is_excess(size.total(), available, host.ctx.disk.shortfall());
            host.ctx
                .statuses
                .update_local(|status| status.has_excess_history = is_excess);
            if is_excess
                && quorum_needs_space(host)
                && state == measured
                && let Some(target) = early_compaction(bounds, available)
                && sequencer
                    .call(Request::Compact(target), clock::now() + INTERVAL)
                    .await
                    .is_ok()
            {
                METRICS.early_compactions.increment(1);
            }
        }
        clock::sleep(INTERVAL).await;
    }
}

/// Updates the history size of every replica.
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
    // A small history has no samples, so its size cannot show that it is empty.
    let target = match budget {
        0 => bounds.current,
        _ if size.oldest_within(budget.saturating_add(budget / 4)) <= bounds.retained => {
            return None;
        }
        _ => size.oldest_within(budget),
    };
    (target > bounds.retained).then_some(target)
}

/// Returns true if a store is short of space because of its history.
///
/// The history must exceed the bytes that are `available` until puts are rejected, because a
/// compaction could then no longer copy it. If they are rejected already, it must also account for
/// the `shortfall`. It takes up to four times its size while it is in the WALs and in an SST.
fn is_excess(history_bytes: u64, available: u64, shortfall: u64) -> bool {
    history_bytes > available.max(shortfall / 4).max(MIN_EARLY_COMPACTION_BYTES)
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

/// Returns the revision to compact to. Each step drops a quarter of the revisions, or all of them
/// if no bytes are `available` for puts.
fn early_compaction(bounds: RevisionBounds, available: u64) -> Option<Revision> {
    let retained = bounds.current.0.saturating_sub(bounds.retained.0);
    let step = match available {
        0 => retained,
        _ => retained.div_ceil(4),
    };
    (step > 0).then_some(Revision(bounds.retained.0 + step))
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

    #[test]
    fn retention_is_shortened_only_if_history_takes_the_missing_space() {
        for (history_mib, available_mib, shortfall_mib, target) in [
            (50, 50, 0, None),
            (51, 50, 0, Some(200)),
            (2, 0, 1, Some(500)),
            (1, 0, 1, None),
            (20, 0, 200, None),
        ] {
            let bounds = RevisionBounds {
                current: Revision(500),
                compact: Revision(400),
                retained: Revision(100),
                ..RevisionBounds::default()
            };
            let is_excess = is_excess(history_mib << 20, available_mib << 20, shortfall_mib << 20);
            assert_eq!(
                early_compaction(bounds, available_mib << 20).filter(|_| is_excess),
                target.map(Revision)
            );
        }
    }
}
