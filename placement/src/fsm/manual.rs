//! The splits and moves that an administrator has made. Performs no I/O.
//!
//! To the schedulers, a range that was split by hand is just small and idle, and a store that
//! received a replica by hand just has too many. They would undo both changes. So the state records
//! them:
//!
//! * A manual split stays until someone merges it, like CockroachDB's sticky bit. A range keeps its
//!   start key for life, so the record is the ID of the right half.
//! * A range that was moved by hand is not balanced or merged for [`MOVE_PIN_MS`].
//!
//! Repair, evacuation and placement rules ignore the records. Nothing is recorded before cluster
//! version 0.5, and a record is deleted with its range.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::types::ids::{OperatorId, RangeId};
use holdfast_common::types::version::ClusterVersion;
use serde::{Deserialize, Serialize};

use super::state::ClusterState;
use crate::operator::{Operator, OperatorKind, OperatorStatus, OperatorStep, source};

/// Time for which a range stays where an administrator has moved it, in milliseconds.
pub(crate) const MOVE_PIN_MS: u64 = 3_600_000;

/// The manual changes to the existing ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManualChanges {
    /// The ranges whose start key an administrator has chosen.
    splits: BTreeSet<RangeId>,
    /// The end of each range's latest manual move, in milliseconds since the Unix epoch.
    moves: BTreeMap<RangeId, u64>,
}

impl ManualChanges {
    /// Returns true if a manual split has created `range`.
    pub(crate) fn is_split(&self, range: RangeId) -> bool {
        self.splits.contains(&range)
    }

    /// Returns true if `range` was moved by hand within [`MOVE_PIN_MS`] of `wall_ms`.
    pub(crate) fn is_pinned(&self, range: RangeId, wall_ms: u64) -> bool {
        // The difference is absolute so that a clock that is set back cannot extend the time much.
        let moved_ms = self.moves.get(&range);
        moved_ms.is_some_and(|it| it.abs_diff(wall_ms) < MOVE_PIN_MS)
    }

    /// Returns all ranges that are [pinned](Self::is_pinned).
    pub(crate) fn pinned(&self, wall_ms: u64) -> impl Iterator<Item = RangeId> {
        let moved = self.moves.keys().copied();
        moved.filter(move |range| self.is_pinned(*range, wall_ms))
    }

    /// Deletes the records of a range that no longer exists.
    pub(super) fn remove(&mut self, range: RangeId) {
        self.splits.remove(&range);
        self.moves.remove(&range);
    }
}

impl ClusterState {
    /// Records a range that is new in the map, if a manual split has created it.
    pub(super) fn record_manual_split(&mut self, range: RangeId) {
        let creates_range = |step: &OperatorStep| match step {
            OperatorStep::Split { right, .. } => *right == range,
            _ => false,
        };
        // A store can complete a split after its operator has timed out.
        let is_manual = (self.operators.running())
            .chain(self.operators.finished())
            .any(|it| self.is_recorded(it) && it.steps.iter().any(creates_range));
        if is_manual {
            self.manual.splits.insert(range);
        }
    }

    /// Records an operator that has just advanced, if that has completed a manual move.
    pub(super) fn record_manual_move(&mut self, id: OperatorId, now_ms: u64) {
        if let Some(operator) = self.operators.get(id)
            && self.is_recorded(operator)
            && operator.status == OperatorStatus::Done
            && matches!(operator.intent.kind, OperatorKind::MoveReplica { .. })
            && self.map.get(operator.range()).is_some()
        {
            self.manual.moves.insert(operator.range(), now_ms);
        }
    }

    fn is_recorded(&self, operator: &Operator) -> bool {
        self.version.active >= ClusterVersion::V0_5 && operator.intent.source == source::ADMIN
    }
}
