//! A range's Raft state machine (FSM) for openraft: a thin I/O shell around
//! [`apply`](crate::fsm::apply).
//!
//! Each entry, or apply batch of entries, becomes one engine write batch that holds its rows and
//! the range row with the applied index. The batch is visible when [`Engine::write`] returns. Then
//! the [`SharedAppliedState`] is updated, and then the proposer gets its response.
//!
//! Any error here is a local failure, never a rejected write. It stops the Raft group and the
//! process.

mod apply_batch;
mod entries;
mod host;
mod split_merge;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, stream};
use holdfast_common::raft::log::GroupLog;
use holdfast_common::raft::types::{
    LogId, Snapshot, SnapshotData, SnapshotMeta, StoredMembership, TypeConfig,
};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use openraft::storage::{EntryResponder, RaftLogReader, RaftStateMachine};

pub use self::host::RangeHost;
use super::applied_state::{AppliedState, SharedAppliedState};
use super::apply::INITIAL_LOG_INDEX;
use super::idempotency::IdempotencyTable;
use super::range_row::{EncodedMembership, RangeRow};
use super::sessions::SessionTable;
use super::snapshot::RangeSnapshotBuilder;
use super::state::{RangeState, ReplicaIdentity};
use super::transactions::TxnTable;
use super::{range_row, snapshot};
use crate::storage::corruption::Corruption;
use crate::storage::engine::{Engine, EngineSnapshot, WriteBatch};
use crate::storage::keys;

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
            Self::ReplicaMismatch { .. } => false,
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
    membership: EncodedMembership,
}

/// Rebuilds a range's state from its range row and its outcome, idempotency, lock and decision
/// rows.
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
    let sessions = SessionTable::rebuild(row.session_floors.iter().copied(), outcomes)?;
    let idempotency: Vec<_> = view
        .rows(&keys::idempotency_keys(&row.span))
        .collect::<Result<_, _>>()?;
    let idempotency = IdempotencyTable::rebuild(idempotency)?;
    let transactions = load_txn_table(view, &row)?;
    let state = row.into_state(range, store, sessions, idempotency, transactions);
    state
        .validate()
        .map_err(|reason| Corruption::new("range state", reason))?;
    Ok(state)
}

fn load_txn_table(view: &EngineSnapshot, row: &RangeRow) -> Result<TxnTable, OpenError> {
    Ok(TxnTable::rebuild(
        row.txn_watermarks,
        view.rows(&keys::locks(&row.span)),
        view.rows(&keys::decisions(&row.span)),
    )?)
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
            membership: StoredMembership::default().into(),
        };
        machine.engine.persist().await?;
        let view = machine.engine.snapshot().await?;
        machine.load(&view)?;
        if let (Some(state), Some(feed)) = (&machine.state, machine.host.take_feed(identity.range))
        {
            machine.shared.feed().resume(feed, state.last_revision);
        }
        Ok(machine)
    }

    /// Returns a handle to the published applied state.
    pub fn shared(&self) -> SharedAppliedState {
        self.shared.clone()
    }

    fn load(&mut self, view: &EngineSnapshot) -> Result<(), OpenError> {
        let range = self.identity.range;
        let Some(stored) = view.get(&keys::range_row(range))? else {
            return Ok(());
        };
        let row = RangeRow::decode(stored)?;
        if row.replica != self.identity.replica {
            let (expected, found) = (self.identity.replica, row.replica);
            return Err(OpenError::ReplicaMismatch {
                range,
                expected,
                found,
            });
        }
        self.applied = row.applied;
        self.membership = row.membership.clone().into();
        let state = load_range_state(view, range, row, self.identity.store)?;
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

    /// Consumes the state machine and returns its final state. Hands the change feed to the host,
    /// for the range's next owner.
    pub(crate) fn into_state(self) -> Option<RangeState> {
        if let Some(feed) = self.shared.feed().take() {
            self.host.stash_feed(self.identity.range, feed);
        }
        self.state
    }

    /// Writes an entry's rows together with the range row, then publishes the new state.
    fn write_and_publish(&mut self, log_id: LogId, mut rows: WriteBatch) -> io::Result<()> {
        rows.put(
            keys::range_row(self.identity.range),
            self.encode_range_row(log_id)?,
        );
        self.engine.write(rows);
        self.publish(log_id);
        Ok(())
    }

    fn encode_range_row(&self, log_id: LogId) -> io::Result<Bytes> {
        let state = self
            .state
            .as_ref()
            .ok_or_else(|| uninitialized_error(self.identity))?;
        Ok(range_row::encode_with_membership(
            state,
            Some(log_id),
            &self.membership,
        ))
    }

    fn publish(&mut self, log_id: LogId) {
        self.applied = Some(log_id);
        if let Some(state) = &self.state {
            drop(self.shared.update(|view| view.refresh(state, log_id)));
        }
    }
}

impl RaftStateMachine<TypeConfig> for RangeStateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = RangeSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.stored().clone()))
    }

    async fn apply<Entries>(&mut self, entries: Entries) -> Result<(), io::Error>
    where
        Entries: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        self.apply_entries(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> RangeSnapshotBuilder {
        RangeSnapshotBuilder::new(self.engine.clone(), self.identity.range)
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
        self.load(&view).map_err(io::Error::other)?;
        self.host.descriptor_changed(self.identity.range);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let snapshot = snapshot::take(&self.engine, self.identity.range).await?;
        if let Some(position) = snapshot
            .as_ref()
            .and_then(|snapshot| snapshot.meta.last_log_id)
        {
            self.shared.record_snapshot_sent(position.index);
        }
        Ok(snapshot)
    }
}

fn uninitialized_error(identity: ReplicaIdentity) -> io::Error {
    let ReplicaIdentity {
        range,
        replica,
        store: StoreId(_),
    } = identity;
    io::Error::other(format!(
        "replica {replica} of range {range} cannot apply an entry before its first snapshot"
    ))
}

#[cfg(test)]
mod tests;
