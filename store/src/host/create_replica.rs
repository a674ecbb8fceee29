//! Creation of replicas on the placement driver's request.
//!
//! A replica that joins an existing range starts *uninitialized*: it has no data until its leader
//! sends a snapshot. The first replica of a range is *bootstrapped* instead, by writing its *range
//! row*, which holds a replica's descriptor and applied state.
//!
//! A replica that has run before starts under a *vote embargo*: it does not vote until the leader
//! leases that it may have promised have expired.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::proto::placement::StepError;
use holdfast_common::proto::recovery::RecoverRequest;
use holdfast_common::proto::txn::TxnTimestamp;
use holdfast_common::testing::failpoint;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Descriptor, Epoch, Replica as Member, Role};
use holdfast_common::types::version::ClusterVersion;
use holdfast_raft::types::{LogId, StoredMembership};

use super::{Error, Host, RangeGuard};
use crate::fsm::apply::INITIAL_LOG_INDEX;
use crate::fsm::range_row;
use crate::fsm::state::{Extension, RangeState};
use crate::fsm::transactions::TxnTable;
use crate::storage::engine::WriteBatch;
use crate::storage::keys;

impl Host {
    /// Creates the first user range or the system range, with this store as its only member.
    pub(crate) async fn create_initial(
        self: &Arc<Self>,
        range: RangeId,
        replica: ReplicaId,
        span: Span,
    ) -> Result<(), StepError> {
        let guard = self.lock_range(range).await;
        if self.is_already_running(range, replica)? {
            return Ok(());
        }
        if let Some(other) = self.ctx.ranges.overlaps(replica, &span) {
            return Err(StepError::Rejected(format!(
                "range {other} already has data on this store"
            )));
        }
        let epoch = Epoch {
            bounds: 1,
            membership: INITIAL_LOG_INDEX,
        };
        self.bootstrap_range(&guard, range, replica, span, epoch)
            .await?;
        tracing::info!(%range, %replica, "initial range created");
        Ok(())
    }

    /// Recreates a range that has no surviving replica, empty and with this store as its only
    /// member. This is part of unsafe recovery. `order.to` is the ID of the new replica.
    pub(super) async fn recreate_empty_range(
        self: &Arc<Self>,
        range: RangeId,
        order: RecoverRequest,
    ) -> Result<(), StepError> {
        let guard = self.lock_range(range).await;
        if self.is_already_running(range, order.to)? {
            return Ok(());
        }
        let replica = order.to;
        let span = order.span.clone();
        // Neither another replica nor an unfinished destruction or recovery (an *intent*) may have
        // keys in the span.
        let overlapping = self.ctx.ranges.overlaps(replica, &span);
        if let Some(other) = overlapping.or_else(|| self.db.local_state.overlapping_intent(&span)) {
            return Err(StepError::Busy(format!(
                "range {other} overlaps {span} on this store"
            )));
        }

        // The range's writes are lost, so no snapshot or watch may continue across this point.
        self.invalidate_history(&order).await?;
        self.bootstrap_range(&guard, range, replica, span, order.epoch)
            .await?;
        tracing::warn!(%range, %replica, "unsafe recovery: no replica survived; range recreated \
            empty");
        Ok(())
    }

    /// Creates an uninitialized replica, which waits for a snapshot.
    pub(crate) async fn create_uninitialized(
        self: &Arc<Self>,
        range: RangeId,
        replica: ReplicaId,
    ) -> Result<(), StepError> {
        let guard = self.lock_range(range).await;
        if self.is_already_running(range, replica)? {
            return Ok(());
        }
        self.created
            .record(range, replica)
            .await
            .map_err(|error| self.log_failed(&error))?;
        failpoint::reached(failpoint::CrashPoint::ReplicaRecorded);
        let embargo_until = self.embargo_until(range, replica);
        let created = self.start(&guard, range, replica, embargo_until).await;
        created.map_err(|error| self.start_failed(range, &error))?;
        tracing::info!(%range, %replica, "uninitialized replica created");
        Ok(())
    }

    /// Returns true if there is no sign that the replica ever ran on this store.
    pub(super) fn is_fresh(&self, range: RangeId, replica: ReplicaId) -> bool {
        self.db
            .log
            .log_bounds(range, replica)
            .is_ok_and(|bounds| bounds.vote.is_none())
    }

    /// Raises a fatal error: a replica that cannot start leaves the store without part of its
    /// state.
    pub(super) fn start_failed(&self, range: RangeId, error: &Error) -> StepError {
        self.fail(format!("failed to start range {range}: {error}"))
    }

    /// Returns true if the replica is already running. Fails with `Busy` if another replica of the
    /// range is running, and rejects a tombstoned replica.
    fn is_already_running(&self, range: RangeId, replica: ReplicaId) -> Result<bool, StepError> {
        match self.replica(range) {
            Some(running) if running.id == replica => Ok(true),
            Some(running) => Err(StepError::Busy(format!(
                "replica {} of the range already exists on this store",
                running.id
            ))),
            None if self.db.local_state.is_tombstoned(replica) => Err(StepError::Rejected(
                format!("replica {replica} was destroyed on this store"),
            )),
            None => Ok(false),
        }
    }

    /// Writes the row of a new, empty range, starts its replica and triggers an election.
    ///
    /// The range's bounds are in no log entry, so a replica that is added later must get them from
    /// a snapshot. Like a split child, this replica therefore starts at a log position that no
    /// leader wrote. No other replica can then catch up from the log alone.
    async fn bootstrap_range(
        &self,
        guard: &RangeGuard,
        range: RangeId,
        replica: ReplicaId,
        span: Span,
        epoch: Epoch,
    ) -> Result<(), StepError> {
        let store = self.ctx.store;
        let members = vec![Member {
            id: replica,
            store,
            role: Role::Voter,
        }];
        let initial = LogId::new_term_index(0, epoch.membership);
        let membership = StoredMembership::new(Some(initial), range_row::membership_of(&members));

        let now = TxnTimestamp(clock::wall_ms().saturating_mul(1_000));
        // The generation counts the range's unsafe recoveries. Above 0, a lost range is being
        // recreated. It no longer knows which transactions it had aborted, so it treats all that
        // started until now as aborted. A range that is created with the cluster has lost nothing.
        let floor = if epoch.generation() > 0 {
            now
        } else {
            TxnTimestamp::default()
        };

        let descriptor = Descriptor {
            id: range,
            span,
            epoch,
            replicas: members,
        };
        let version = self.ctx.versions.active();
        let state = RangeState {
            version,
            extension: Extension {
                is_size_exact: version >= ClusterVersion::V0_5,
                ..Extension::default()
            },
            transactions: TxnTable::with_abort_floor(floor),
            ..RangeState::empty(descriptor, replica, store)
        };

        // No log entry can recreate this row, so it must be durable before the replica runs.
        let mut batch = WriteBatch::with_capacity(1);
        batch.put(
            keys::range_row(range),
            range_row::encode(&state, Some(initial), &membership),
        );
        self.ctx.engine.write(batch);
        let persisted = self.ctx.engine.persist().await;
        persisted.map_err(|error| self.start_failed(range, &error.into()))?;
        failpoint::reached(failpoint::CrashPoint::RangeBootstrapped);

        let embargo_until = self.embargo_until(range, replica);
        let created = self.start(guard, range, replica, embargo_until).await;
        let created = created.map_err(|error| self.start_failed(range, &error))?;

        // As the only voter, it wins immediately.
        let elected = created.raft.trigger().elect(false).await;
        elected.map_err(|_| StepError::Busy("the replica is stopping".to_owned()))
    }
}
