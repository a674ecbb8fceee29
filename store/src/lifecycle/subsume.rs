//! Subsumption: removal of the *source* replica after its range was merged into its left neighbor,
//! the *target* (`docs/internals/split-merge.md`). The source's *freeze* is the entry in its log
//! after which it accepts no writes. A replica's *range row* holds its descriptor and applied
//! index, and is deleted by the merge.
//!
//! The order of steps makes a crash safe at any point. The target replica waits until the source's
//! Raft group has stopped on this store, the source's log is applied up to the freeze, and the
//! *subsume intent*, a synced record in the Raft log engine, is written. One write batch then
//! transfers the source's rows to the target. If startup finds the intent but no range row for the
//! source, that batch is durable and startup finishes destroying the source. If it finds the row,
//! the batch was lost and the entry is applied again.
//!
//! A target replica that missed the merge may receive its result in a snapshot. The snapshot then
//! [displaces](prepare_displace) the local source replica with the same steps, taking the place of
//! the batch.

use std::io;
use std::sync::Arc;

use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;

use super::databases::Databases;
use super::destroy;
use super::error::Error;
use crate::fsm::command::CommitMerge;
use crate::fsm::state::{RangeState, ReplicaIdentity};
use crate::fsm::state_machine::{RangeHost, RangeStateMachine};

/// Replays the source replica's log up to the freeze and records the subsume intent. The source's
/// Raft group must be shut down.
///
/// # Errors
/// Fails if the source has no data on this store or its log ends before the freeze. Either
/// indicates a bug.
pub(crate) async fn prepare_subsume(
    db: &Databases,
    host: Arc<dyn RangeHost>,
    commit_merge: &CommitMerge,
) -> io::Result<RangeState> {
    let range = commit_merge.source;

    let missing = || no_data(range);
    let replica = db.range_row(range).await?.ok_or_else(missing)?.replica;
    let identity = ReplicaIdentity {
        range,
        replica,
        store: db.store,
    };

    // Opening syncs the data engine, so a crash can no longer lose the source's range row. From
    // here on, a missing row means that the source was subsumed.
    let machine = RangeStateMachine::open(identity, db.engine.clone(), host).await;
    let mut machine = machine.map_err(io::Error::other)?;
    let mut log = db.log.group(range, replica, None);
    machine.replay(&mut log, commit_merge.freeze_index).await?;
    let state = machine.into_state().ok_or_else(missing)?;
    db.local_state.begin_subsume(range, replica).await?;
    failpoint::reached(CrashPoint::MergeCleanupStarted);
    Ok(state)
}

/// Records that a snapshot is about to displace the local replica of `range`, whose Raft group must
/// be shut down. Returns the replica's ID and span.
///
/// # Errors
/// Fails if a database fails or the range has no data on this store.
pub(crate) async fn prepare_displace(
    db: &Databases,
    range: RangeId,
) -> io::Result<(ReplicaId, Span)> {
    // After this sync, a missing range row means that the snapshot was installed.
    db.engine.persist().await?;
    let row = db.range_row(range).await?.ok_or_else(|| no_data(range))?;
    db.local_state.begin_subsume(range, row.replica).await?;
    failpoint::reached(CrashPoint::MergeCleanupStarted);
    Ok((row.replica, row.span))
}

fn no_data(range: RangeId) -> io::Error {
    io::Error::other(format!(
        "cannot subsume range {range}: it has no data on this store"
    ))
}

/// Destroys and tombstones a replica whose rows now belong to its neighbor.
///
/// # Errors
/// On failure the process must exit; the next start resumes from the recorded intent.
pub(crate) async fn destroy_subsumed(
    db: &Databases,
    range: RangeId,
    replica: ReplicaId,
) -> Result<(), Error> {
    // The merge must be durable first. If a crash undid it, the target would need the source again.
    db.engine.persist().await?;
    failpoint::reached(CrashPoint::MergeSourceDestroying);
    destroy::destroy(db, range, replica).await?;
    db.local_state.finish_subsume(range, replica).await
}

/// Completes subsumptions that a crash interrupted. Call at startup, before any replica runs.
///
/// If the merge batch was lost, the source still has its range row, so it is started and subsumed
/// again. Otherwise only its log is left to delete.
pub(crate) async fn resume(db: &Databases) -> Result<(), Error> {
    for (range, replica) in db.local_state.subsume_intents() {
        let row = db.range_row(range).await?;
        if row.is_none_or(|row| row.replica != replica) {
            tracing::info!(%range, %replica, "destroying subsumed replica after restart");
            destroy::destroy(db, range, replica).await?;
        }
        db.local_state.finish_subsume(range, replica).await?;
    }
    Ok(())
}
