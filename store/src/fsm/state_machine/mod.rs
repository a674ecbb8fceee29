//! A range's Raft state machine (FSM) for openraft: a thin I/O shell around
//! [`apply`].
//!
//! Each entry becomes one engine write batch that holds its rows and the range row with the applied
//! index. The batch is visible when [`Engine::write`] returns. Then the [`SharedAppliedState`] is
//! updated, and then the proposer gets its response.
//!
//! Any error here is a local failure, never a rejected write. It stops the Raft group and the
//! process.
//!
//! The *range row* holds a replica's descriptor and applied index, a *record* holds a key's value,
//! and *outcome rows* hold the results of recent writes for their retries. A *stamp* is the cluster
//! version under which an entry or a range row was written. The *host* is the store, as far as a
//! range needs it ([`RangeHost`]).

mod host;
mod invariants;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use holdfast_common::env::blocking;
use holdfast_common::env::clock;
use holdfast_common::proto;
use holdfast_common::proto::kv::Mutation;
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::range::Descriptor;
use holdfast_common::types::version::{ClusterVersion, VersionError};
use holdfast_raft::log::GroupLog;
use holdfast_raft::types;
use holdfast_raft::types::{
    ApplyResult, LogId, Membership, Payload, Snapshot, SnapshotData, SnapshotMeta,
    StoredMembership, TypeConfig,
};
use openraft::RaftLogReader;
use openraft::storage::{EntryResponder, RaftStateMachine};

pub use self::host::RangeHost;
use super::applied_state::{AppliedState, SharedAppliedState};
use super::apply::{ApplyEffect, CommandResult, INITIAL_LOG_INDEX, SplitChild};
use super::command::{Command, CommitMerge};
use super::idempotency::IdempotencyTable;
use super::range_row::RangeRow;
use super::sessions::SessionTable;
use super::snapshot::RangeSnapshotBuilder;
use super::state::{RangeState, ReplicaIdentity};
use super::transactions::TxnTable;
use super::{apply, range_row, snapshot};
use crate::metrics::METRICS;
use crate::storage::corruption::Corruption;
use crate::storage::disk_budget::WriteKind;
use crate::storage::engine::{Engine, EngineSnapshot, IngestRequest, WriteBatch};
use crate::storage::{codec, keys};

/// Number of deletes in one entry above which its records are always prefetched.
const BULK_DELETE_KEYS: usize = 32;

/// Time after which a run of entries lets the thread's other tasks, such as heartbeats, proceed.
const YIELD_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the log ID at which a new group starts, whether it is created by a split or is the
/// cluster's first range. It is passed to `LogEngine::group` and is the replicas' initial applied
/// position.
pub fn initial_log_id() -> LogId {
    LogId::new_term_index(0, INITIAL_LOG_INDEX)
}

/// An error opening a replica.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The storage engine failed.
    #[error(transparent)]
    Engine(#[from] crate::storage::engine::Error),
    /// The replica's rows cannot be decoded.
    #[error(transparent)]
    Corrupt(#[from] Corruption),
    /// A later release wrote the replica's rows.
    #[error(transparent)]
    Version(#[from] VersionError),
    /// The range's rows belong to a different replica.
    #[error("the rows of range {range} belong to replica {found}, not to {expected}")]
    ReplicaMismatch {
        /// The range ID.
        range: RangeId,
        /// The replica being opened.
        expected: ReplicaId,
        /// The replica recorded in the range row.
        found: ReplicaId,
    },
}

impl OpenError {
    /// Returns true if the error indicates on-disk corruption.
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Engine(error) => error.is_corruption(),
            Self::Corrupt(_) => true,
            Self::Version(_) | Self::ReplicaMismatch { .. } => false,
        }
    }
}

/// The Raft state machine of one replica.
pub struct RangeStateMachine {
    identity: ReplicaIdentity,
    engine: Engine,
    host: Arc<dyn RangeHost>,
    shared: SharedAppliedState,
    /// `None` while the replica is uninitialized (before its first snapshot).
    state: Option<RangeState>,
    applied: Option<LogId>,
    membership: StoredMembership,
}

/// Rebuilds a range's state from its range row and its outcome, idempotency, lock and decision
/// rows. Blocks: these rows are short-lived, so there may be any number of tombstones among them.
///
/// # Errors
/// Fails if a row cannot be read or decoded, or if the rows are inconsistent.
pub(crate) fn load_range_state(
    view: &EngineSnapshot,
    range: RangeId,
    row: RangeRow,
    store: StoreId,
) -> Result<RangeState, OpenError> {
    let mut outcomes = Vec::new();
    for stored in view.rows(&keys::all_outcomes(range)) {
        let (key, value) = stored?;
        let index = keys::decode_outcomes_index(&key)
            .ok_or_else(|| Corruption::new("outcome row", "malformed key"))?;
        outcomes.push((index, value));
    }
    let sessions = SessionTable::rebuild(
        row.session_floors.iter().copied(),
        row.evicted_revision,
        outcomes,
    )?;
    let idempotency: Vec<_> = view
        .rows(&keys::idempotency_keys(&row.span))
        .collect::<Result<_, _>>()?;
    let idempotency = IdempotencyTable::rebuild(idempotency)?;
    let transactions = TxnTable::rebuild(
        row.txn_watermarks,
        view.rows(&keys::locks(&row.span)),
        view.rows(&keys::decisions(&row.span)),
    )?;
    let state = row.into_state(range, store, sessions, idempotency, transactions);
    state
        .validate()
        .map_err(|reason| Corruption::new("range state", reason))?;
    Ok(state)
}

fn is_bulk_delete(command: &Command) -> bool {
    let Command::Writes { writes, .. } = command else {
        return false;
    };
    let deletes = writes
        .iter()
        .filter(|write| matches!(write.mutation, Mutation::Delete | Mutation::Expire));
    deletes.count() > BULK_DELETE_KEYS
}

impl RangeStateMachine {
    /// Opens a replica from its rows. A replica without rows is uninitialized and can only install
    /// a snapshot.
    ///
    /// Syncs the engine first, because openraft treats the applied state at startup as a snapshot
    /// and may purge the log up to it.
    pub async fn open(
        identity: ReplicaIdentity,
        engine: Engine,
        host: Arc<dyn RangeHost>,
    ) -> Result<Self, OpenError> {
        let mut machine = Self {
            identity,
            engine,
            host,
            shared: SharedAppliedState::default(),
            state: None,
            applied: None,
            membership: StoredMembership::default(),
        };
        machine.engine.persist().await?;
        let view = machine.engine.snapshot().await?;
        machine.load(view).await?;
        Ok(machine)
    }

    /// Returns a handle to the published applied state.
    pub fn shared(&self) -> SharedAppliedState {
        self.shared.clone()
    }

    async fn load(&mut self, view: EngineSnapshot) -> Result<(), OpenError> {
        let range = self.identity.range;
        let Some(stored) = view.get(&keys::range_row(range))? else {
            return Ok(());
        };
        codec::check_stamp(proto::ROW, &stored, self.host.supported_versions())?;
        let row = RangeRow::decode(stored)?;
        if row.replica != self.identity.replica {
            let expected = self.identity.replica;
            let found = row.replica;
            return Err(OpenError::ReplicaMismatch {
                range,
                expected,
                found,
            });
        }
        // Scans at a recent revision find deleted keys in a list in memory. That list lacks the
        // deletes in a Raft snapshot and those from before a restart.
        self.engine
            .recent_deletes()
            .mark_incomplete(row.last_revision);
        self.applied = row.applied;
        self.membership = row.membership.clone();
        let store = self.identity.store;
        let state = blocking::run(move || load_range_state(&view, range, row, store)).await;
        let state = state.map_err(|_| crate::storage::engine::Error::Closed)??;
        self.shared.set(AppliedState::new(&state, self.applied));
        self.state = Some(state);
        Ok(())
    }

    /// Applies the log up to and including index `last`, after the Raft group has stopped.
    pub(crate) async fn replay(&mut self, log: &mut GroupLog, last: u64) -> io::Result<()> {
        loop {
            let next = self.applied.map_or(0, |applied| applied.index + 1);
            if next > last {
                return Ok(());
            }
            let entries = log.limited_get_log_entries(next, last + 1).await?;
            if entries
                .first()
                .is_none_or(|entry| entry.log_id.index != next)
            {
                return Err(io::Error::other(format!(
                    "the log of range {} is missing entry {next}, which is needed to replay up to \
                     entry {last}",
                    self.identity.range
                )));
            }
            let without_responders = entries.into_iter().map(|entry| Ok((entry, None)));
            self.apply_entries(stream::iter(without_responders)).await?;
        }
    }

    /// Consumes the state machine and returns its final state.
    pub(crate) fn into_state(self) -> Option<RangeState> {
        self.state
    }

    /// Writes an entry's rows together with the range row, then publishes the new state.
    fn write_and_publish(&mut self, log_id: LogId, mut rows: WriteBatch) -> io::Result<()> {
        rows.put(
            keys::range_row(self.identity.range),
            self.encode_range_row(log_id)?,
        );

        // Write first. A reader that finds a lock released must also find the record.
        self.engine.write(rows);
        self.publish(log_id);
        Ok(())
    }

    fn encode_range_row(&self, log_id: LogId) -> io::Result<Bytes> {
        let state = initialized(self.state.as_ref(), self.identity)?;
        Ok(range_row::encode(state, Some(log_id), &self.membership))
    }

    fn publish(&mut self, log_id: LogId) {
        self.applied = Some(log_id);
        if let Some(state) = &self.state {
            if cfg!(debug_assertions) {
                invariants::check_transition(&self.shared.read(), state, log_id);
            }
            drop(self.shared.update(|view| view.refresh(state, log_id)));
        }
    }

    /// Applies all entries and responds to the waiting proposers.
    async fn apply_entries(
        &mut self,
        mut entries: impl Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin,
    ) -> io::Result<()> {
        let mut busy = Duration::ZERO;
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            let started = clock::now();
            self.engine.admit().await;
            let result = self
                .apply_entry(entry.log_id, entry.payload, responder.is_some())
                .await?;
            failpoint::reached(CrashPoint::EntryApplied);
            let elapsed = started.elapsed();
            METRICS.apply_duration.record(elapsed);

            // The leader's reads wait for the writes that it has in flight, and the response
            // releases them. The rows are visible by now.
            if let Some(responder) = responder {
                let result =
                    result.map_or_else(ApplyResult::default, |result| result.into_apply_result());
                responder.send(types::TimedApplyResult(result, elapsed));
            }

            busy += elapsed;
            if busy >= YIELD_INTERVAL {
                busy = Duration::ZERO;
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Applies one entry, and returns its result if it holds a command.
    async fn apply_entry(
        &mut self,
        log_id: LogId,
        payload: Payload,
        is_proposer: bool,
    ) -> io::Result<Option<CommandResult>> {
        match payload {
            Payload::Blank => self.write_and_publish(log_id, WriteBatch::with_capacity(1))?,
            Payload::Membership(membership) => self.apply_membership(log_id, membership)?,
            Payload::Normal(types::Command(encoded)) => {
                self.shared.add_log_bytes(encoded.len());
                codec::check_stamp(proto::LOG, &encoded, self.host.supported_versions())
                    .map_err(io::Error::other)?;
                let (stamp, command) = Command::decode(&encoded)?;
                let result = if matches!(command, Command::Writes { .. }) {
                    self.apply_writes(log_id, stamp, &command, is_proposer)
                        .await?
                } else {
                    // Boxed to keep the future of the write path small.
                    Box::pin(self.apply_command(log_id, stamp, &command)).await?
                };
                return Ok(Some(result));
            }
        }
        Ok(None)
    }

    /// Applies a write entry. Only the replica that proposed it publishes the changes to watches.
    async fn apply_writes(
        &mut self,
        log_id: LogId,
        stamp: ClusterVersion,
        command: &Command,
        is_proposer: bool,
    ) -> io::Result<CommandResult> {
        // Wait for disk space. A follower can have any number of entries to apply, and deletes
        // write far more here than they did in the log. The proposer need not wait, because it
        // charged the disk budget for both the log and the rows when it admitted the writes.
        let budget = self.engine.disk_budget();
        while !is_proposer && !budget.try_admit(WriteKind::Finish, 0) {
            self.host.wait_for_disk_space().await?;
        }

        // Always prefetch for bulk deletes. Their records have rarely been read recently, so these
        // lookups may all hit the disk, however fast recent reads were.
        if self.engine.is_slow() || is_bulk_delete(command) {
            let keys = command
                .keys()
                .map(|key| keys::record(key.as_bytes()))
                .collect();
            // Watches are the usual reason to read the value that a write replaces.
            let span = &initialized(self.state.as_mut(), self.identity)?
                .descriptor
                .span;
            let with_values = is_proposer && self.host.is_watched(span);
            self.engine.prefetch(keys, with_values).await;
            // During the prefetch, other ranges may have filled the engine's buffer of uncommitted
            // writes.
            self.engine.admit().await;
        }

        // Nothing may be awaited below, while the in-memory state is ahead of the rows.
        let state = initialized(self.state.as_mut(), self.identity)?;
        let is_watched = is_proposer && self.host.is_watched(&state.descriptor.span);
        let mut changes = is_watched.then(Vec::new);
        let applied =
            apply::apply_with_changes(state, log_id, stamp, command, &self.engine, &mut changes)
                .map_err(io::Error::other)?;
        if cfg!(debug_assertions) {
            invariants::check_changes(state, &applied.rows);
        }
        self.shared
            .key_counts()
            .apply(&applied.rows, state.last_revision);

        // Pass the changes to the watches, or else record that they must read them from disk. Do
        // this before updating the applied state. Otherwise a watch could see these revisions as
        // complete and read a buffer that lacks their changes.
        match changes {
            Some(changes) => self.host.publish_changes(&changes),
            None => self.shared.record_unpublished(state.last_revision),
        }
        self.write_and_publish(log_id, applied.rows)?;
        Ok(applied.result)
    }

    /// Applies an admin command, such as a split, a merge command or a consistency check.
    async fn apply_command(
        &mut self,
        log_id: LogId,
        stamp: ClusterVersion,
        command: &Command,
    ) -> io::Result<CommandResult> {
        let state = initialized(self.state.as_mut(), self.identity)?;
        let applied =
            apply::apply(state, log_id, stamp, command, &self.engine).map_err(io::Error::other)?;
        match applied.effects.into_iter().next() {
            None => self.write_and_publish(log_id, applied.rows)?,
            Some(ApplyEffect::Split(child)) => self.split(log_id, applied.rows, *child).await?,
            Some(ApplyEffect::CommitMerge(commit)) => self.commit_merge(log_id, &commit).await?,
            Some(ApplyEffect::ConsistencyCheck(check_id, history_from)) => {
                self.host.before_consistency_check(self.identity, check_id);
                self.write_and_publish(log_id, applied.rows)?;
                self.host
                    .run_consistency_check(self.identity, check_id, history_from)
                    .await;
            }
        }
        if matches!(applied.result, CommandResult::Merge(Ok(()))) {
            failpoint::reached(CrashPoint::MergeApplied);
            self.host.descriptor_changed(self.identity.range);
        }
        Ok(applied.result)
    }

    fn apply_membership(&mut self, log_id: LogId, membership: Membership) -> io::Result<()> {
        let state = initialized(self.state.as_mut(), self.identity)?;
        let mut descriptor = Descriptor::clone(&state.descriptor);
        descriptor.replicas = range_row::replicas(&membership);
        descriptor.epoch.membership = log_id.index;
        state.descriptor = Arc::new(descriptor);
        self.membership = StoredMembership::new(Some(log_id), membership);
        self.write_and_publish(log_id, WriteBatch::with_capacity(1))?;
        failpoint::reached(CrashPoint::ConfChangeApplied);
        self.host.descriptor_changed(self.identity.range);
        Ok(())
    }

    /// Completes a split. This range keeps the left half, and the right half becomes the *child*.
    /// Both ranges' rows are written in one batch, so a crash cannot leave a gap or an overlap
    /// between them.
    async fn split(
        &mut self,
        log_id: LogId,
        mut rows: WriteBatch,
        child: SplitChild,
    ) -> io::Result<()> {
        if self
            .engine
            .get(&keys::range_row(child.descriptor.id))?
            .is_some()
        {
            // The child's ID already belongs to a range on this store. The entry is committed, so
            // an error here would recur at every start. Apply the split without the child. The
            // right half's rows stay on disk, because no other store may be able to create the
            // child either.
            tracing::error!(
                range = %self.identity.range, right = %child.descriptor.id,
                "split reuses the ID of another local range; not creating its right half here"
            );
            self.write_and_publish(log_id, rows)?;
            self.host.descriptor_changed(self.identity.range);
            return Ok(());
        }

        // This replica may apply the split long after the others. By then the child may have been
        // removed from this store, and a destroyed replica must never return.
        let state = child.state.as_ref();
        let created = match state.filter(|state| !self.host.is_tombstoned(state.identity.replica)) {
            Some(state) if self.host.before_split(&child).await? => Some(state),
            _ => None,
        };
        let Some(state) = created else {
            // `rows` has rows of both halves. The next step deletes those of the right half. If the
            // store crashes before that, it applies the entry again and rewrites them.
            self.engine.write(rows);
            return self.split_without_child(log_id, &child).await;
        };
        failpoint::reached(CrashPoint::SplitPrepared);

        // Every store derives the same initial state, so the child needs no Raft snapshot.
        let created = initial_log_id();
        let membership = StoredMembership::new(
            Some(created),
            range_row::membership_of(&state.descriptor.replicas),
        );
        rows.put(
            keys::range_row(child.descriptor.id),
            range_row::encode(state, Some(created), &membership),
        );
        // The child inherits the recorded outcomes, so that it recognizes retries of earlier
        // writes.
        if let Some(outcomes) = state.sessions.combined_row() {
            rows.put(keys::outcomes(child.descriptor.id, created.index), outcomes);
        }
        self.write_and_publish(log_id, rows)?;
        failpoint::reached(CrashPoint::SplitApplied);

        // Start the child last, because it loads its state from those rows.
        self.host.descriptor_changed(self.identity.range);
        self.host.after_split(child);
        Ok(())
    }

    /// Completes a split whose right half has no owner on this store: its replica was already
    /// created and destroyed, was superseded by a newer one, or was never assigned here. Deletes
    /// the right half's rows atomically with the change of bounds.
    async fn split_without_child(&mut self, log_id: LogId, child: &SplitChild) -> io::Result<()> {
        // An ingestion atomically replaces the contents of key intervals. Replace the range row
        // with its new version, and all rows of the right half with nothing.
        let key = Bytes::copy_from_slice(&keys::range_row(self.identity.range));
        let row = self.encode_range_row(log_id)?;
        let mut intervals = vec![keys::range_row_interval(self.identity.range)];
        intervals.extend(keys::SPAN_INTERVALS.map(|rows| rows(&child.descriptor.span)));
        let request = || {
            let rows = Box::new(std::iter::once(Ok((key.clone(), row.clone()))));
            let intervals = intervals.clone();
            std::future::ready(Ok(IngestRequest { intervals, rows }))
        };

        // The tombstones for those rows need disk space.
        let (engine, span) = (self.engine.clone(), child.descriptor.span.clone());
        let bytes = blocking::run(move || engine.tombstone_bytes(&span)).await??;
        let _reservation = loop {
            match self.engine.disk_budget().try_reserve(bytes) {
                Some(reservation) => break reservation,
                None => self.host.wait_for_disk_space().await?,
            }
        };
        self.engine.ingest_with_retries(request).await?;
        self.publish(log_id);
        self.host.descriptor_changed(self.identity.range);
        Ok(())
    }

    /// Completes a merge. One batch removes the source range and extends this range's bounds. The
    /// records stay in place.
    async fn commit_merge(&mut self, log_id: LogId, commit: &CommitMerge) -> io::Result<()> {
        // The source's local replica may lag. It must first apply the entry that froze the source
        // for this merge, so that every store merges the same state.
        let source = self.host.before_merge(commit).await?;
        let state = initialized(self.state.as_mut(), self.identity)?;
        let applied =
            apply::merge::commit_merge(state, log_id.index, &source).ok_or_else(|| {
                let (left, right) = (&state.descriptor.span, &source.descriptor.span);
                io::Error::other(format!(
                    "cannot merge range {} {left} with range {} {right}: they are not adjacent",
                    self.identity.range, commit.source
                ))
            })?;

        // The source may have had its leader elsewhere, so watches must read its changes from disk.
        self.shared.record_unpublished(source.last_revision);
        self.shared.key_counts().reset(source.last_revision);
        self.write_and_publish(log_id, applied.rows)?;
        failpoint::reached(CrashPoint::MergeCommitted);
        self.host.after_merge(commit.source);
        Ok(())
    }
}

impl RaftStateMachine<TypeConfig> for RangeStateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = RangeSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Entries>(&mut self, entries: Entries) -> Result<(), io::Error>
    where
        Entries: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        self.apply_entries(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> RangeSnapshotBuilder {
        RangeSnapshotBuilder {
            engine: self.engine.clone(),
            range: self.identity.range,
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: SnapshotData,
    ) -> Result<(), io::Error> {
        let SnapshotData::Staged(path) = data else {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "only a snapshot staged in a file can be installed",
            ));
        };
        let old_span = self
            .state
            .as_ref()
            .map(|state| state.descriptor.span.clone());
        snapshot::install(
            &self.engine,
            &*self.host,
            self.identity,
            meta,
            &path,
            old_span,
        )
        .await?;
        let view = self.engine.snapshot().await?;
        self.load(view).await.map_err(io::Error::other)?;
        self.host.descriptor_changed(self.identity.range);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let snapshot =
            snapshot::take(&self.engine, self.identity.range, self.shared.clone()).await?;
        if let Some(position) = snapshot
            .as_ref()
            .and_then(|snapshot| snapshot.meta.last_log_id)
        {
            self.shared.record_snapshot_sent(position.index);
        }
        Ok(snapshot)
    }
}

/// Returns `state`, or an error if the replica is still waiting for its first snapshot.
fn initialized<T>(state: Option<T>, identity: ReplicaIdentity) -> io::Result<T> {
    let ReplicaIdentity { range, replica, .. } = identity;
    state.ok_or_else(|| {
        io::Error::other(format!(
            "replica {replica} of range {range} cannot apply an entry before its first snapshot"
        ))
    })
}

#[cfg(test)]
mod tests;
