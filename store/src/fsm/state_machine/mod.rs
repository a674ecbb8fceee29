//! The state machine of a range, as openraft drives it: a thin shell around [`apply`](crate::fsm::apply).
//!
//! Each entry, or [`apply_batch`] of them, becomes one engine batch that carries its rows and the range's row with the applied position. The batch is
//! visible when [`Engine::write`] returns; then [`SharedRange`] is updated, then the proposer is answered. Whatever goes
//! wrong here is this store's failure, never a write's: the error ends the group, and the process with it.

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
use super::applied_state::{RangeView, SharedRange};
use super::apply::BIRTH_INDEX;
use super::idempotency::Tokens;
use super::range_row::{EncodedMembership, RangeRow};
use super::sessions::Sessions;
use super::snapshot::SnapshotTaker;
use super::state::{Identity, RangeState};
use super::transactions::Transactions;
use super::{range_row, snapshot};
use crate::storage::corruption::Damage;
use crate::storage::engine::{Batch, Engine, View};
use crate::storage::keys;

/// Where a group born of a split begins, and the cluster's first one: for `LogEngine::group`, and what its replicas have applied at first.
pub fn birth_log_id() -> LogId {
    LogId::new_term_index(0, BIRTH_INDEX)
}

/// Why a replica does not open.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] crate::storage::engine::Error),
    /// Its rows do not decode.
    #[error(transparent)]
    Damaged(#[from] Damage),
    /// The range's rows belong to another replica.
    #[error("the rows of range {range} belong to replica {found}, not to {expected}")]
    OtherReplica {
        /// The range.
        range: RangeId,
        /// The replica that was to be opened.
        expected: ReplicaId,
        /// The one whose rows they are.
        found: ReplicaId,
    },
}

impl OpenError {
    /// Whether it says that what is on disk is not what was written.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Engine(error) => error.is_damage(),
            Self::Damaged(_) => true,
            Self::OtherReplica { .. } => false,
        }
    }
}

/// A replica's state machine.
pub struct RangeMachine {
    identity: Identity,
    engine: Engine,
    host: Arc<dyn RangeHost>,
    shared: SharedRange,
    /// None until the replica has had its first snapshot.
    state: Option<RangeState>,
    applied: Option<LogId>,
    membership: EncodedMembership,
}

/// A range's state, from its row and from those that remember writes.
///
/// # Errors
/// Something does not read back, or does not fit together.
pub(crate) fn rebuild(
    view: &View,
    range: RangeId,
    row: RangeRow,
    store: StoreId,
) -> Result<RangeState, OpenError> {
    let mut outcomes = Vec::new();
    for stored in view.rows(&keys::all_outcomes(range)) {
        let (key, value) = stored?;
        let index = keys::index_of_outcomes(&key).ok_or_else(|| Damage::new("outcome row", "not its key"))?;
        outcomes.push((index, value));
    }
    let sessions = Sessions::rebuild(row.floors.iter().copied(), outcomes)?;
    let tokens: Vec<_> = view.rows(&keys::tokens(&row.span)).collect::<Result<_, _>>()?;
    let tokens = Tokens::rebuild(tokens)?;
    let transactions = transactions(view, &row)?;
    let state = row.into_state(range, store, sessions, tokens, transactions);
    state.validate().map_err(|why| Damage::new("range state", why))?;
    Ok(state)
}

fn transactions(view: &View, row: &RangeRow) -> Result<Transactions, OpenError> {
    Ok(Transactions::rebuild(
        row.given_up,
        view.rows(&keys::locks(&row.span)),
        view.rows(&keys::decisions(&row.span)),
    )?)
}

impl RangeMachine {
    /// Opens a replica from its rows. Without any it is uninitialised: it applies nothing but a snapshot.
    ///
    /// Its rows are synced first: openraft takes what has been applied when it starts for a snapshot, and may purge the log
    /// up to there.
    pub async fn open(
        identity: Identity,
        engine: Engine,
        host: Arc<dyn RangeHost>,
    ) -> Result<Self, OpenError> {
        let mut machine = Self {
            identity,
            engine,
            host,
            shared: SharedRange::default(),
            state: None,
            applied: None,
            membership: StoredMembership::default().into(),
        };
        machine.engine.persist().await?;
        let view = machine.engine.view().await?;
        machine.load(&view)?;
        if let (Some(state), Some(feed)) = (&machine.state, machine.host.take_feed(identity.range)) {
            machine.shared.feed().resume(feed, state.last_revision);
        }
        Ok(machine)
    }

    /// What others may see of it.
    pub fn shared(&self) -> SharedRange {
        self.shared.clone()
    }

    fn load(&mut self, view: &View) -> Result<(), OpenError> {
        let range = self.identity.range;
        let Some(stored) = view.get(&keys::range_row(range))? else {
            return Ok(());
        };
        let row = RangeRow::decode(stored)?;
        if row.replica != self.identity.replica {
            let (expected, found) = (self.identity.replica, row.replica);
            return Err(OpenError::OtherReplica {
                range,
                expected,
                found,
            });
        }
        self.applied = row.applied;
        self.membership = row.membership.clone().into();
        let state = rebuild(view, range, row, self.identity.store)?;
        self.shared.set(RangeView::of(&state, self.applied));
        self.state = Some(state);
        Ok(())
    }

    /// Applies the log up to the entry at `last` without its group, which has ended.
    pub(crate) async fn replay(&mut self, log: &mut GroupLog, last: u64) -> io::Result<()> {
        loop {
            let next = self.applied.map_or(0, |applied| applied.index + 1);
            if next > last {
                return Ok(());
            }
            let entries = log.limited_get_log_entries(next, last + 1).await?;
            if entries.first().is_none_or(|entry| entry.log_id.index != next) {
                return Err(io::Error::other(format!(
                    "the log of range {} lacks entry {next}, needed to reach entry {last}",
                    self.identity.range
                )));
            }
            let unawaited = entries.into_iter().map(|entry| Ok((entry, None)));
            self.apply_entries(stream::iter(unawaited)).await?;
        }
    }

    /// What the replica was, once it is done with. What it remembers is left to whoever takes the range over.
    pub(crate) fn into_state(self) -> Option<RangeState> {
        if let Some(feed) = self.shared.feed().take() {
            self.host.leave_feed(self.identity.range, feed);
        }
        self.state
    }

    /// Writes an entry's rows with the range's own, and makes the new state known.
    fn finish(&mut self, log_id: LogId, mut rows: Batch) -> io::Result<()> {
        rows.put(keys::range_row(self.identity.range), self.row_at(log_id)?);
        self.engine.write(rows);
        self.publish(log_id);
        Ok(())
    }

    fn row_at(&self, log_id: LogId) -> io::Result<Bytes> {
        let state = self.state.as_ref().ok_or_else(|| uninitialised(self.identity))?;
        Ok(range_row::encode_under(state, Some(log_id), &self.membership))
    }

    fn publish(&mut self, log_id: LogId) {
        self.applied = Some(log_id);
        if let Some(state) = &self.state {
            drop(self.shared.update(|view| view.refresh(state, log_id)));
        }
    }
}

impl RaftStateMachine<TypeConfig> for RangeMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotTaker;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.stored().clone()))
    }

    async fn apply<Entries>(&mut self, entries: Entries) -> Result<(), io::Error>
    where
        Entries: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        self.apply_entries(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotTaker {
        SnapshotTaker::new(self.engine.clone(), self.identity.range)
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: SnapshotData) -> Result<(), io::Error> {
        let SnapshotData::Staged(path) = data else {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "a snapshot is installed from a file",
            ));
        };
        let old_span = self.state.as_ref().map(|state| state.descriptor.span.clone());
        snapshot::install(&self.engine, &*self.host, self.identity, meta, &path, old_span).await?;
        let view = self.engine.view().await?;
        self.load(&view).map_err(io::Error::other)?;
        self.host.changed(self.identity.range);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let snapshot = snapshot::take(&self.engine, self.identity.range).await?;
        if let Some(position) = snapshot.as_ref().and_then(|snapshot| snapshot.meta.last_log_id) {
            self.shared.snapshot_taken(position.index);
        }
        Ok(snapshot)
    }
}

fn uninitialised(identity: Identity) -> io::Error {
    let Identity {
        range,
        replica,
        store: StoreId(_),
    } = identity;
    io::Error::other(format!(
        "replica {replica} of range {range} has an entry to apply and no snapshot"
    ))
}

#[cfg(test)]
mod tests;
