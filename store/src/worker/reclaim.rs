//! Starts the rounds in which the databases free the space of dead data: routinely, more thoroughly
//! while the store is short of space, and completely when an administrator asks. See
//! `docs/internals/storage.md`.
//!
//! *Dead data* is deleted or overwritten rows that are still in a file. The *disk budget* slows
//! down writes when free space is low, so that a round has room to rewrite files.
//!
//! Compaction has two meanings here. A *manual compaction* is the round that an administrator asks
//! for. *Compacting the history* advances the compact revision, below which no client can read, as
//! in etcd. A *hold*, such as that of a backup, keeps that revision from advancing.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::proto::compaction::{
    CompactionRequest, CompactionState, CompactionStatus, MAX_WAIT,
};
use holdfast_common::proto::sequencer::{self, Request};
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::ClusterVersion;
use holdfast_lsm::ReclaimMode;
use tokio_util::sync::CancellationToken;

use crate::context::disk_guard::DiskGuard;
use crate::host::Host;
use crate::lifecycle::databases::Databases;
use crate::storage::engine;

/// A round is followed by a pause that is this many times as long, within these bounds.
const PAUSE_FACTOR: u32 = 20;
const MIN_PAUSE: Duration = Duration::from_secs(3);
const MAX_PAUSE: Duration = Duration::from_secs(20);

/// The pause between two rounds while the disk budget delays writes.
const URGENT_PAUSE: Duration = Duration::from_millis(250);

/// Number of replicas whose logs a manual compaction purges at a time. They share their syncs.
const MAX_CONCURRENT_PURGES: usize = 512;

/// Time for which a manual compaction waits for the sequencer, and for a hold that delays the
/// compaction of the history. A continuous backup advances its hold every few seconds.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(15);
const HISTORY_INTERVAL: Duration = Duration::from_millis(500);

/// Time for which writes may wait for space before a manual compaction gives way to the automatic
/// rounds, which free it sooner.
const MAX_WRITE_DELAY: Duration = Duration::from_secs(10);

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

/// Runs `work` before the store's background tasks have started. Meanwhile it measures the disk and
/// frees space, because `work` may wait for the disk budget.
pub(crate) async fn during<T>(
    work: impl Future<Output = T>,
    disk: &Arc<DiskGuard>,
    db: &Databases,
) -> T {
    let rounds = async {
        loop {
            pause(disk, MIN_PAUSE).await;
            if disk.delays_writes() {
                db.log.reclaim_space(ReclaimMode::OutOfSpace).await;
                db.engine.reclaim_space(ReclaimMode::OutOfSpace).await;
            }
        }
    };
    tokio::select! {
        biased;
        result = work => result,
        never = disk.clone().run(db.engine.clone(), db.log.clone()) => match never {},
        never = rounds => never,
    }
}

/// Waits for `duration`, or less if writes are waiting for the space that the next round frees.
async fn pause(disk: &DiskGuard, duration: Duration) {
    let end = clock::now() + duration;
    clock::sleep(URGENT_PAUSE).await;
    let _ = clock::timeout_at(end, disk.wait_for_delayed_writes()).await;
}

/// Waits until the disk budget has delayed writes for [`MAX_WRITE_DELAY`] without a break.
async fn wait_for_lasting_delay(disk: &DiskGuard) {
    loop {
        disk.wait_for_delayed_writes().await;
        let since = clock::now();
        while disk.delays_writes() {
            if since.elapsed() >= MAX_WRITE_DELAY {
                return;
            }
            clock::sleep(URGENT_PAUSE).await;
        }
    }
}

fn automatic_mode(disk: &DiskGuard) -> ReclaimMode {
    if disk.delays_writes() {
        ReclaimMode::OutOfSpace
    } else if disk.rejects_puts() {
        ReclaimMode::LowSpace
    } else {
        ReclaimMode::Routine
    }
}

/// Runs the rounds of the Raft log engine. They are separate from those of the data engine, which
/// can take long, because the log's size budget needs a recent estimate of its dead data.
async fn run_log_rounds(host: &Host) {
    loop {
        pause(&host.ctx.disk, MIN_PAUSE).await;
        host.db
            .log
            .reclaim_space(automatic_mode(&host.ctx.disk))
            .await;
    }
}

/// Runs the automatic rounds of the data engine, and the manual compactions.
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
    let mut interval = MIN_PAUSE;
    let mut had_space = true;
    loop {
        tokio::select! {
            biased;
            _ = states.wait_for(|it| *it == CompactionState::Queued) => {}
            () = pause(&host.ctx.disk, interval) => {}
        }

        // If another request arrives meanwhile, the state is `Queued` again and must stay so.
        if advance_manual(CompactionState::Queued, CompactionState::Running) {
            let is_erased = tokio::select! {
                biased;
                is_erased = erase(host) => is_erased,
                () = wait_for_lasting_delay(&host.ctx.disk) => false,
            };
            let state = if is_erased {
                CompactionState::Succeeded
            } else {
                CompactionState::Failed
            };
            advance_manual(CompactionState::Running, state);
            continue;
        }

        let mode = automatic_mode(&host.ctx.disk);
        let started = clock::now();
        let has_space = host.ctx.engine.reclaim_space(mode).await;
        if had_space && !has_space {
            let free_bytes = host.ctx.disk.free_bytes();
            tracing::warn!(
                free_bytes,
                "low disk space or a compaction backlog delays reclamation"
            );
        }
        had_space = has_space;
        interval = match mode {
            ReclaimMode::Routine => (PAUSE_FACTOR * started.elapsed()).clamp(MIN_PAUSE, MAX_PAUSE),
            _ => MIN_PAUSE,
        };
    }
}

/// Removes every value that can no longer be read from all files of the store. Returns false if one
/// may remain. It frees as much space as it can in that case too.
async fn erase(host: &Host) -> bool {
    // The Raft logs still have the puts that wrote those values, so purge them first. A value may
    // also remain in a follower that lacks its delete, or in a replica that is being destroyed and
    // will never apply it.
    let mut replicas = host.replicas().to_vec();
    replicas.retain(|replica| !replica.is_system());
    let mut is_purged = true;
    for replicas in replicas.chunks(MAX_CONCURRENT_PURGES) {
        let purges = replicas.iter().map(|replica| replica.purge_whole_log());
        is_purged &= !join_all(purges).await.contains(&false);
    }
    is_purged &= host.db.local_state.destroy_intents().is_empty();
    let is_log_erased = host.db.log.erase_purged().await;

    // Then delete the old versions, and rewrite the files of the data engine.
    let is_history_dropped = matches!(drop_compacted_history(host).await, Ok(true));
    let is_data_erased = host.ctx.engine.erase_dead_rows().await;
    is_purged && is_log_erased && is_history_dropped && is_data_erased
}

/// Deletes the history that is compacted, without the usual delay for watches that lag. Returns
/// false if a requested compaction is incomplete, or if the disk has no room for the deletes.
async fn drop_compacted_history(host: &Host) -> Result<bool, engine::Error> {
    let engine = &host.ctx.engine;
    let (compact, is_complete) = wait_for_compact_revision(host).await;
    engine.advance_gc_revision(compact).await?;
    let is_collected = engine.collect_values().await?;
    let is_discarded = engine.discard_oldest_records().await?;
    Ok(is_complete && is_collected && is_discarded)
}

/// Returns the compact revision, and true if it has reached the one that clients have asked for.
async fn wait_for_compact_revision(host: &Host) -> (Revision, bool) {
    let (sequencer, deadline) = (&host.ctx.sequencer, clock::now() + HISTORY_TIMEOUT);
    let request = if host.ctx.versions.active() >= ClusterVersion::V0_5 {
        Request::CheckCompaction
    } else {
        Request::Current
    };
    let mut compact = Revision::ZERO;
    while clock::now() < deadline {
        match sequencer.call(request.clone(), deadline).await {
            Ok(bounds) => return (bounds.compact, true),
            // A hold delays a requested compaction. `held` is the revision reached so far.
            Err(sequencer::Error::Compacted(held)) => compact = held,
            Err(_) => break,
        }
        clock::sleep(HISTORY_INTERVAL).await;
    }
    (compact, false)
}
