//! Unsafe recovery: continues a range from a single replica after its Raft group has permanently
//! lost its quorum (`docs/operations/unsafe-recovery.md`).
//!
//! That replica is the *survivor*. It is not forced to elect itself, but stopped and replaced by a
//! new replica, the *successor*. The *recovery intent* is a durable record of this replacement,
//! with the new epoch and the span to keep. The *range row* holds a replica's applied state. Each
//! recovery starts a new *generation* of the range, whose log indexes are above all those of the
//! old group.
//!
//! The successor is initialized like the child of a split:
//!
//! 1. Durably write the survivor's tombstone and the recovery intent. From here on, the old group
//!    cannot come back on this store.
//! 2. Apply the survivor's entire log, committed or not, because any entry may have been
//!    acknowledged.
//! 3. In one synced write, reassign the range row to the successor. The successor is the only voter
//!    and starts at a log position in a new generation.
//! 4. Delete the old log, then the intent.
//!
//! Startup completes the remaining steps for every intent it finds.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, stream};
use holdfast_common::env::clock;
use holdfast_common::proto::txn::TxnTimestamp;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::range::{Epoch, Replica, Role};
use holdfast_common::types::version::SupportedVersions;
use holdfast_raft::types::{LogId, StoredMembership};
use openraft::RaftLogReader;
use openraft::storage::RaftStateMachine;

use super::created_replicas::CreatedReplicas;
use super::databases::Databases;
use super::error::Error;
use super::local_state::RecoveryIntent;
use super::subsume;
use crate::fsm::apply::SplitChild;
use crate::fsm::command::CommitMerge;
use crate::fsm::range_row;
use crate::fsm::range_row::RangeRow;
use crate::fsm::sequencer::SequencerState;
use crate::fsm::state::Extension;
use crate::fsm::state::{RangeState, ReplicaIdentity};
use crate::fsm::state_machine::{RangeHost, RangeStateMachine};
use crate::fsm::transactions::{TxnTable, TxnWatermarks};
use crate::storage::corruption::Corruption;
use crate::storage::engine::{Engine, IngestRequest, WriteBatch};
use crate::storage::{engine, keys, split_check};

/// Returns the log position at which a recovered range starts. No leader ever wrote an entry there.
fn recovered_log_id(intent: &RecoveryIntent) -> LogId {
    LogId::new_term_index(0, intent.epoch.membership)
}

/// Completes recoveries that a crash interrupted. Call at startup, before any replica runs.
pub(crate) async fn resume(db: &Databases) -> Result<(), Error> {
    for (range, intent) in db.local_state.recovery_intents() {
        tracing::warn!(%range, from = %intent.from, to = %intent.to, "resuming interrupted unsafe \
            recovery");
        let host = Arc::new(StartupHost(db.clone()));
        replace_survivor(db, host, range, &intent).await?;
    }
    Ok(())
}

/// Replaces the survivor with its successor. The survivor's Raft group must be shut down and the
/// intent must be recorded.
pub(crate) async fn replace_survivor(
    db: &Databases,
    host: Arc<dyn RangeHost>,
    range: RangeId,
    intent: &RecoveryIntent,
) -> Result<(), Error> {
    let is_subsumed = |replica| db.local_state.is_subsumed(replica);
    match db.range_row(range).await? {
        // Step 3 was completed before a crash.
        Some(row) if row.replica == intent.to => {}
        Some(_) => {
            let survivor = ReplicaIdentity {
                range,
                replica: intent.from,
                store: db.store,
            };
            apply_remaining_log(db, host, survivor).await?;
            write_successor_row(db, range, intent).await?;
        }
        // The left neighbor was also being recovered, and the tail of its log merged (*subsumed*)
        // this range. Nothing is left to recover, and the replica is tombstoned with the other
        // subsumed replicas.
        None if is_subsumed(intent.from) || is_subsumed(intent.to) => {}
        None => return Err(missing_row(range).into()),
    }

    // The old log is needed until the successor's row is durable, and the intent until the log is
    // gone.
    db.log.drop_group(range, intent.from).await?;
    db.local_state.finish_recovery(range).await
}

/// Applies all of the survivor's log entries that are not yet applied.
async fn apply_remaining_log(
    db: &Databases,
    host: Arc<dyn RangeHost>,
    survivor: ReplicaIdentity,
) -> Result<(), Error> {
    let mut machine = RangeStateMachine::open(survivor, db.engine.clone(), host).await?;
    let end = db.log.log_bounds(survivor.range, survivor.replica)?.last;
    let mut reader = db.log.group(survivor.range, survivor.replica, None);
    loop {
        let (applied, _) = machine.applied_state().await.map_err(Error::Apply)?;
        let next = applied.map_or(0, |applied| applied.index + 1);
        let Some(end) = end.filter(|end| end.index >= next) else {
            return Ok(());
        };
        let entries = reader.try_get_log_entries(next..=end.index).await;
        let entries = entries.map_err(Error::Apply)?;
        if entries.first().map(|entry| entry.log_id.index) != Some(next) {
            return Err(
                Corruption::new("survivor's log", format!("entry {next} is missing")).into(),
            );
        }
        let entries = stream::iter(entries.into_iter().map(|entry| Ok((entry, None))));
        machine.apply(entries).await.map_err(Error::Apply)?;
    }
}

/// Reassigns the range row to the successor, and deletes any data outside the span that it keeps.
async fn write_successor_row(
    db: &Databases,
    range: RangeId,
    intent: &RecoveryIntent,
) -> Result<(), Error> {
    let survivor = db
        .range_row(range)
        .await?
        .ok_or_else(|| missing_row(range))?;
    let no_overlap =
        || Corruption::new("range row", "its span does not overlap the span to recover");
    let (span, bounds) =
        inherited_span(&survivor.span, survivor.bounds, intent).ok_or_else(no_overlap)?;

    let sole_voter = Replica {
        id: intent.to,
        store: db.store,
        role: Role::Voter,
    };
    let initial = recovered_log_id(intent);

    // The lost replicas may have aborted transactions, which must not commit here, so every
    // transaction that began until now is treated as aborted.
    let now = TxnTimestamp(clock::wall_ms().saturating_mul(1_000));
    let mark = survivor.txn_watermarks;

    // The survivor may have missed a split, and so hold keys that now belong to another range. The
    // successor drops those.
    let dropped = span_difference(&survivor.span, &span);
    if !dropped.is_empty() {
        cut_span_locks(&db.engine, &survivor.span, &span).await?;
    }
    let (dropped_bytes, dropped_keys) = span_totals(&db.engine, dropped.clone()).await?;

    let successor = RangeRow {
        replica: intent.to,
        // In the system range, the lost replicas may have allocated revisions that the survivor
        // never saw. So the sequencer starts over in the new generation's revisions.
        sequencer: SequencerState::initial(&span, intent.epoch),
        applied: Some(initial),
        membership: StoredMembership::new(Some(initial), range_row::membership_of(&[sole_voter])),
        bounds,
        span,
        size_bytes: survivor.size_bytes.saturating_sub(dropped_bytes),
        keys: survivor.keys.saturating_sub(dropped_keys),
        extension: Extension::default(),
        txn_watermarks: TxnWatermarks {
            abort_floor: mark.abort_floor.max(mark.max_committed).max(now),
            ..mark
        },
        ..survivor
    };

    let key = Bytes::copy_from_slice(&keys::range_row(range));
    if dropped.is_empty() {
        let mut batch = WriteBatch::with_capacity(1);
        batch.put(key, successor.encode());
        db.engine.write(batch);
        return Ok(db.engine.persist().await?);
    }

    // One ingestion replaces the row and deletes the dropped spans, so a crash cannot leave rows
    // that no range owns.
    let mut intervals = vec![keys::range_row_interval(range)];
    for rows in keys::SPAN_INTERVALS {
        intervals.extend(dropped.iter().map(rows));
    }
    let rows = Box::new(std::iter::once(Ok((key, successor.encode()))));
    Ok(db.engine.ingest(IngestRequest { intervals, rows }).await?)
}

/// Cuts the span locks in `whole` at the bounds of `kept`, so that each is either kept or deleted.
/// A *span lock* is a transaction's lock on a whole span of keys.
async fn cut_span_locks(engine: &Engine, whole: &Span, kept: &Span) -> Result<(), engine::Error> {
    let locks = keys::locks(whole);
    let mut table = engine
        .read(move |view| TxnTable::rebuild(TxnWatermarks::default(), view.rows(&locks), []))
        .await?;
    let mut rows = WriteBatch::default();
    for bound in [kept.start(), kept.end()] {
        if let Ok(at) = Key::new(bound.clone()) {
            table.cut_span_lock(&at, &mut rows);
        }
    }
    if !rows.is_empty() {
        engine.write(rows);
    }
    engine.persist().await
}

/// Returns the span that the successor inherits and its bounds version, or `None` if that span is
/// empty.
///
/// The log may end in splits and merges that the placement driver had not heard of when it chose
/// the span to keep. In that case the range's own span wins: data that it has just merged in exists
/// nowhere else, and its bounds version may be higher than the placement driver assumed.
fn inherited_span(current: &Span, bounds: u64, intent: &RecoveryIntent) -> Option<(Span, u64)> {
    // `ordered` is the epoch that the placement driver derived from the bounds version that it
    // knew. `actual` is derived in the same way from the survivor's, after its whole log is
    // applied.
    let ordered = intent.epoch;
    let actual = Epoch { bounds, ..ordered }.after_unsafe_recovery();
    if actual.bounds > ordered.bounds {
        return Some((current.clone(), actual.bounds));
    }
    Some((current.intersection(&intent.span)?, ordered.bounds))
}

/// Returns the total bytes and rows in `spans`.
async fn span_totals(engine: &Engine, spans: Vec<Span>) -> Result<(u64, u64), engine::Error> {
    let read = engine.read(move |view| {
        let mut size = 0;
        let mut keys = 0;
        for span in &spans {
            let (bytes, rows) = split_check::span_size(view, span)?;
            (size, keys) = (size + bytes, keys + rows);
        }
        Ok((size, keys))
    });
    read.await
}

/// Returns the parts of `whole` that are outside `kept`, in key order.
fn span_difference(whole: &Span, kept: &Span) -> Vec<Span> {
    let before = Span::new(whole.start().clone(), kept.start().clone()).ok();
    let before = before.filter(|_| whole.start() < kept.start());
    let ends_early = !kept.end().is_empty() && kept.end() != whole.end();
    let after = Span::new(kept.end().clone(), whole.end().clone()).ok();
    before
        .into_iter()
        .chain(after.filter(|_| ends_early))
        .collect()
}

fn missing_row(range: RangeId) -> Corruption {
    Corruption::new("range row", format!("missing for range {range}"))
}

/// The [`RangeHost`] used at startup, before any replica runs. Split children created by the
/// survivor's log are started later with all other replicas, and the replicas it subsumes are
/// tombstoned afterwards.
#[derive(Clone)]
struct StartupHost(Databases);

impl RangeHost for StartupHost {
    fn supported_versions(&self) -> SupportedVersions {
        self.0.supported
    }

    fn before_split<'a>(&'a self, child: &'a SplitChild) -> BoxFuture<'a, io::Result<bool>> {
        // Create the child unless this store already has a newer replica of its range.
        let created = CreatedReplicas::new(self.0.log.clone());
        let has_later = child
            .replica()
            .map(|replica| created.has_newer(child.descriptor.id, replica));
        async move {
            let has_later = has_later.transpose().map_err(io::Error::other)?;
            Ok(has_later != Some(true))
        }
        .boxed()
    }

    fn after_split(&self, _: SplitChild) {}

    fn before_merge<'a>(
        &'a self,
        commit_merge: &'a CommitMerge,
    ) -> BoxFuture<'a, io::Result<RangeState>> {
        let host = Arc::new(self.clone());
        subsume::prepare_subsume(&self.0, host, commit_merge).boxed()
    }

    fn after_merge(&self, _: RangeId) {}

    fn is_tombstoned(&self, replica: ReplicaId) -> bool {
        self.0.local_state.is_tombstoned(replica)
    }

    fn find_overlap(&self, _: ReplicaId, span: &Span) -> Option<RangeId> {
        self.0.local_state.overlapping_intent(span)
    }

    fn descriptor_changed(&self, _: RangeId) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &'static str, end: &'static str) -> Span {
        Span::new(start, end).unwrap()
    }

    #[test]
    fn unreported_bounds_change_is_kept() {
        let epoch = Epoch {
            bounds: 7,
            membership: 30,
        };
        let intent = RecoveryIntent {
            from: ReplicaId(1),
            to: ReplicaId(2),
            epoch: epoch.after_unsafe_recovery(),
            span: span("b", "m"),
        };
        let ordered_bounds = intent.epoch.bounds;
        let inherited_span = |current, bounds| inherited_span(&current, bounds, &intent);
        assert_eq!(
            inherited_span(span("b", "x"), 7),
            Some((span("b", "m"), ordered_bounds))
        );
        assert_eq!(
            inherited_span(span("b", "x"), 8),
            Some((span("b", "x"), ordered_bounds + 1))
        );
        assert_eq!(inherited_span(span("m", "x"), 7), None);
    }

    #[test]
    fn span_difference_covers_both_ends() {
        for (whole, kept, dropped) in [
            (span("", ""), span("", ""), vec![]),
            (span("b", "f"), span("b", "f"), vec![]),
            (span("b", "f"), span("b", "d"), vec![span("d", "f")]),
            (span("b", ""), span("c", ""), vec![span("b", "c")]),
            (
                span("", ""),
                span("c", "d"),
                vec![span("", "c"), span("d", "")],
            ),
        ] {
            assert_eq!(
                span_difference(&whole, &kept),
                dropped,
                "{whole} and {kept}"
            );
        }
    }
}
