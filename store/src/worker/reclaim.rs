//! Starts the rounds in which the databases free the space of dead data: routinely, more thoroughly
//! while the store rejects puts, and when an administrator asks. See `docs/internals/storage.md`.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::compaction::{
    CompactionRequest, CompactionState, CompactionStatus, MAX_WAIT,
};
use holdfast_lsm::ReclaimMode;
use tokio_util::sync::CancellationToken;

use crate::host::Host;

/// A round is followed by a pause that is this many times as long, within these bounds.
const PAUSE_FACTOR: u32 = 20;
const MIN_PAUSE: Duration = Duration::from_secs(3);
const MAX_PAUSE: Duration = Duration::from_secs(20);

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
    let stats = host.ctx.engine.stats();
    CompactionStatus {
        state,
        sst_bytes: stats.bytes,
        dead_bytes: stats.dead_bytes,
    }
}

/// Runs rounds until `shutdown`.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    let both = futures::future::join(run_rounds(&host), run_log_rounds(&host));
    shutdown.run_until_cancelled(both).await;
}

fn automatic_mode(host: &Host) -> ReclaimMode {
    match host.ctx.disk.rejects_puts() {
        true => ReclaimMode::LowSpace,
        false => ReclaimMode::Routine,
    }
}

/// The log does not wait for the data's rounds, because its budget depends on a recent estimate.
async fn run_log_rounds(host: &Host) {
    loop {
        clock::sleep(MIN_PAUSE).await;
        host.db.log.reclaim_space(automatic_mode(host)).await;
    }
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
    let mut states = manual.subscribe();
    let mut pause = MIN_PAUSE;
    let mut had_space = true;
    loop {
        let _ = clock::timeout(pause, states.wait_for(|it| *it == CompactionState::Queued)).await;
        let mode = if advance_manual(CompactionState::Queued, CompactionState::Running) {
            ReclaimMode::Manual
        } else {
            automatic_mode(host)
        };

        let started = clock::now();
        let has_space = reclaim(host, mode).await;
        if had_space && !has_space {
            let free_bytes = host.ctx.disk.free_bytes();
            tracing::warn!(
                free_bytes,
                "low disk space or a compaction backlog delays reclamation"
            );
        }
        had_space = has_space;
        let state = if has_space {
            CompactionState::Succeeded
        } else {
            CompactionState::Failed
        };
        advance_manual(CompactionState::Running, state);
        pause = match mode {
            ReclaimMode::Routine => (PAUSE_FACTOR * started.elapsed()).clamp(MIN_PAUSE, MAX_PAUSE),
            _ => MIN_PAUSE,
        };
    }
}

/// Runs one round of the data engine. A manual one first frees all else that it can.
async fn reclaim(host: &Host, mode: ReclaimMode) -> bool {
    let engine = &host.ctx.engine;
    let mut is_collected = true;
    if mode == ReclaimMode::Manual {
        host.db.log.reclaim_space(mode).await;
        let collected = engine
            .collect_values(host.ctx.disk.tombstone_budget())
            .await;
        is_collected = matches!(collected, Ok(true));
    }
    engine.reclaim_space(mode).await && is_collected
}
