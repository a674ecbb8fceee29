//! Applies the commands that merge a range into its left neighbor
//! (`docs/internals/split-merge.md`).
//!
//! The source range's own log decides the outcome: [`freeze`] prepares the merge, and whichever of
//! [`unfreeze`] (roll back) and [`yield_range`] (point of no return) comes first wins. The left
//! neighbor then completes it with [`commit_merge`]. Compare TiKV's `PrepareMerge`,
//! `RollbackMerge` and `CommitMerge`.
//!
//! The left neighbor is the *target*. A range's *range row* stores its replicated state, and its
//! *outcome rows* store the results of recent writes, with which it answers a retry.

use std::sync::Arc;

use holdfast_common::types::range::Descriptor;

use super::{ApplyOutput, CommandResult, MergeRejection};
use crate::fsm::command::CommitMerge;
use crate::fsm::state::{MergeState, RangeState};
use crate::storage::engine::WriteBatch;
use crate::storage::keys;

/// Prepares a merge: the range stops serving requests.
pub(super) fn freeze(state: &mut RangeState, freeze_index: u64, bounds: u64) -> ApplyOutput {
    let result = check_bounds(state, bounds).and_then(|()| {
        if state.merge != MergeState::Normal {
            return Err(MergeRejection::Merging);
        }
        if state.descriptor.span.start().is_empty() {
            return Err(MergeRejection::NoLeftNeighbor);
        }
        if !has_voters_only(&state.descriptor) {
            return Err(MergeRejection::NonVoters);
        }

        // The new bounds version identifies this freeze, so a late unfreeze or yield of an earlier
        // attempt is rejected.
        state.merge = MergeState::Frozen { freeze_index };
        bump_bounds_version(state);
        Ok(())
    });
    CommandResult::Merge(result).into()
}

/// Rolls back a prepared merge, unless the range has already yielded.
pub(super) fn unfreeze(state: &mut RangeState, bounds: u64) -> ApplyOutput {
    let result = freeze_index(state, bounds).map(|_| {
        state.merge = MergeState::Normal;
        bump_bounds_version(state);
    });
    CommandResult::Merge(result).into()
}

/// Makes a prepared merge irrevocable, unless it has already been rolled back.
pub(super) fn yield_range(state: &mut RangeState, bounds: u64) -> ApplyOutput {
    let result = freeze_index(state, bounds)
        .map(|freeze_index| state.merge = MergeState::Yielded { freeze_index });
    CommandResult::Merge(result).into()
}

/// Checks that the target range's epoch matches the command and that it is not being merged itself.
pub(crate) fn check_commit_merge(
    state: &RangeState,
    commit: &CommitMerge,
) -> Result<(), MergeRejection> {
    check_bounds(state, commit.bounds)?;
    let membership = state.descriptor.epoch.membership;
    if membership != commit.membership {
        return Err(MergeRejection::StaleMembership {
            expected: commit.membership,
            current: membership,
        });
    }
    if state.merge != MergeState::Normal {
        return Err(MergeRejection::Merging);
    }
    Ok(())
}

/// Merges the right neighbor, whose local replica has the state `source`, into `state` at log
/// index `index`. The returned rows delete the source's range row and outcome rows; its records
/// stay in place.
///
/// Returns `None` and changes nothing if the ranges are not adjacent, which indicates a bug.
pub(crate) fn commit_merge(
    state: &mut RangeState,
    index: u64,
    source: &RangeState,
) -> Option<ApplyOutput> {
    let (left, right) = (&state.descriptor, &source.descriptor);
    let span = left.span.join(&right.span)?;
    let range = state.identity.range;

    // The bounds version must exceed those of both ranges, so that the new descriptor supersedes
    // both in every range map.
    let mut descriptor = Descriptor::clone(left);
    descriptor.span = span;
    descriptor.epoch.bounds = left.epoch.bounds.max(right.epoch.bounds) + 1;
    state.descriptor = Arc::new(descriptor);
    // During an upgrade, the source may already be at a newer cluster version. The merged range
    // takes the higher one, so that the version never decreases for any key.
    if source.version > state.version {
        state.version = source.version;
        state.record_version_change(index);
    }

    // Retries and unfinished transactions for the source's keys now come to this range.
    state.last_revision = state.last_revision.max(source.last_revision);
    state.size_bytes = state.size_bytes.saturating_add(source.size_bytes);
    state.keys = state.keys.saturating_add(source.keys);
    let (merged, added) = (&mut state.extension, source.extension);
    merged.is_size_exact &= added.is_size_exact;
    merged.indexed_keys = merged.indexed_keys.saturating_add(added.indexed_keys);
    state.idempotency.merge(source.idempotency.clone());
    state.transactions.merge(source.transactions.clone());

    let mut rows = WriteBatch::with_capacity(4);
    rows.delete(keys::range_row(source.identity.range));
    for entry in source.sessions.live_entries() {
        let key = keys::outcomes(source.identity.range, entry);
        rows.delete(key);
    }

    // Outcome rows are keyed by range and log index, so the source's move into this entry's row.
    let mut released = Vec::new();
    state.sessions.merge(&source.sessions, index, &mut released);
    for entry in released.into_iter().filter(|entry| *entry != index) {
        rows.delete(keys::outcomes(range, entry));
    }
    if let Some(row) = state.sessions.row(index) {
        rows.put(keys::outcomes(range, index), row);
    }

    Some(ApplyOutput {
        rows,
        result: CommandResult::Merge(Ok(())),
        effects: Vec::new(),
    })
}

fn check_bounds(state: &RangeState, expected: u64) -> Result<(), MergeRejection> {
    match state.descriptor.epoch.bounds {
        current if current == expected => Ok(()),
        current => Err(MergeRejection::StaleBounds { expected, current }),
    }
}

/// Returns the log index of the freeze that produced bounds version `bounds`, if the range is still
/// frozen by it.
fn freeze_index(state: &RangeState, bounds: u64) -> Result<u64, MergeRejection> {
    check_bounds(state, bounds)?;
    match state.merge {
        MergeState::Frozen { freeze_index } => Ok(freeze_index),
        MergeState::Normal => Err(MergeRejection::NotFrozen),
        MergeState::Yielded { .. } => Err(MergeRejection::Merging),
    }
}

/// Returns true if all replicas are voters and no membership change is in progress.
pub(crate) fn has_voters_only(descriptor: &Descriptor) -> bool {
    !descriptor.is_joint() && descriptor.voters().count() == descriptor.replicas.len()
}

fn bump_bounds_version(state: &mut RangeState) {
    let mut descriptor = Descriptor::clone(&state.descriptor);
    descriptor.epoch.bounds += 1;
    state.descriptor = Arc::new(descriptor);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use holdfast_common::proto::kv::{Condition, Mutation, WriteOutcome};
    use holdfast_common::types::ids::{RangeId, ReplicaId, SessionId, StoreId};
    use holdfast_common::types::key::{Key, Span};
    use holdfast_common::types::range::{Epoch, Replica, Role};
    use holdfast_common::types::revision::Revision;
    use holdfast_common::types::version::ClusterVersion;
    use holdfast_raft::types::LogId;

    use super::*;
    use crate::fsm::apply::{RowReader, apply};
    use crate::fsm::command::{BatchHeader, Command, Write};
    use crate::fsm::sessions::{SessionAdmission, WriteId};

    fn range(id: u64, span: Span, bounds: u64) -> RangeState {
        let replicas = (1..=3).map(|store| Replica {
            id: ReplicaId(10 * id + store),
            store: StoreId(store),
            role: Role::Voter,
        });
        let descriptor = Descriptor {
            id: RangeId(id),
            span,
            epoch: Epoch {
                bounds,
                membership: 2,
            },
            replicas: replicas.collect(),
        };
        RangeState {
            last_revision: Revision(100 * id),
            size_bytes: 10 * id,
            keys: id,
            ..RangeState::empty(descriptor, ReplicaId(10 * id + 1), StoreId(1))
        }
    }

    fn left() -> RangeState {
        range(1, Span::new("a", "m").unwrap(), 4)
    }

    fn right() -> RangeState {
        range(2, Span::new("m", "z").unwrap(), 7)
    }

    #[test]
    fn merge_keeps_the_higher_version() {
        let (earlier, later) = (ClusterVersion::V0_3, ClusterVersion(0, 4));
        for versions in [(earlier, later), (later, earlier)] {
            let (mut target, mut source) = (left(), right());
            (target.version, source.version) = versions;
            commit_merge(&mut target, 20, &source).unwrap();
            assert_eq!(target.version, later);
        }
    }

    fn merge_result(applied: &ApplyOutput) -> Result<(), MergeRejection> {
        match &applied.result {
            CommandResult::Merge(merge_result) => merge_result.clone(),
            other => panic!("{other:?}"),
        }
    }

    fn write_id(session: u64, sequence: u64) -> WriteId {
        WriteId {
            session: SessionId(session),
            sequence,
            finished_below: 0,
            known_revision: None,
            revision: Revision::ZERO,
        }
    }

    fn record_write(state: &mut RangeState, index: u64, write_id: WriteId) {
        let mut released = Vec::new();
        assert_eq!(
            state.sessions.admit(write_id, index, 0, &mut released),
            SessionAdmission::New
        );
        let outcome = WriteOutcome::Created(Revision(index));
        state
            .sessions
            .record(write_id, index, outcome, &mut released);
    }

    #[test]
    fn frozen_range_unfreezes_or_yields_but_not_both() {
        let mut range = right();
        assert_eq!(merge_result(&freeze(&mut range, 9, 7)), Ok(()));
        assert_eq!(range.merge, MergeState::Frozen { freeze_index: 9 });
        assert_eq!(range.descriptor.epoch.bounds, 8);
        assert_eq!(
            merge_result(&freeze(&mut range, 10, 8)),
            Err(MergeRejection::Merging)
        );

        let mut unfrozen = range.clone();
        assert_eq!(merge_result(&unfreeze(&mut unfrozen, 8)), Ok(()));
        assert_eq!(
            (unfrozen.merge, unfrozen.descriptor.epoch.bounds),
            (MergeState::Normal, 9)
        );
        let late = merge_result(&yield_range(&mut unfrozen, 8));
        assert!(
            matches!(late, Err(MergeRejection::StaleBounds { .. })),
            "{late:?}"
        );
        assert_eq!(
            merge_result(&yield_range(&mut unfrozen, 9)),
            Err(MergeRejection::NotFrozen)
        );

        assert_eq!(merge_result(&yield_range(&mut range, 8)), Ok(()));
        assert_eq!(range.merge, MergeState::Yielded { freeze_index: 9 });
        assert_eq!(
            merge_result(&unfreeze(&mut range, 8)),
            Err(MergeRejection::Merging)
        );
        assert_eq!(range.merge, MergeState::Yielded { freeze_index: 9 });
    }

    #[test]
    fn stale_yield_does_not_affect_a_later_freeze() {
        let mut range = right();
        assert_eq!(merge_result(&freeze(&mut range, 9, 7)), Ok(()));
        assert_eq!(merge_result(&unfreeze(&mut range, 8)), Ok(()));
        // A yield from the first attempt arrives during the second.
        assert_eq!(merge_result(&freeze(&mut range, 12, 9)), Ok(()));
        assert!(merge_result(&yield_range(&mut range, 8)).is_err());
        assert_eq!(range.merge, MergeState::Frozen { freeze_index: 12 });
    }

    #[test]
    fn freeze_is_rejected_if_the_range_cannot_merge() {
        let mut first = range(1, Span::new("", "m").unwrap(), 4);
        assert_eq!(
            merge_result(&freeze(&mut first, 9, 4)),
            Err(MergeRejection::NoLeftNeighbor)
        );
        let mut newer = right();
        assert!(matches!(
            merge_result(&freeze(&mut newer, 9, 6)),
            Err(MergeRejection::StaleBounds { .. })
        ));
        let mut with_learner = right();
        let mut descriptor = Descriptor::clone(&with_learner.descriptor);
        descriptor.replicas[2].role = Role::Learner;
        with_learner.descriptor = Arc::new(descriptor);
        assert_eq!(
            merge_result(&freeze(&mut with_learner, 9, 7)),
            Err(MergeRejection::NonVoters)
        );
        assert_eq!(with_learner.merge, MergeState::Normal);
    }

    #[test]
    fn commit_merge_inherits_the_source_state() {
        let (mut target, mut source) = (left(), right());
        record_write(&mut target, 3, write_id(1, 1));
        record_write(&mut source, 5, write_id(1, 2));
        record_write(&mut source, 6, write_id(2, 1));
        freeze(&mut source, 9, 7);
        yield_range(&mut source, 8);

        let applied = commit_merge(&mut target, 20, &source).unwrap();
        let epoch = Epoch {
            bounds: 9,
            membership: 2,
        };
        assert_eq!(target.descriptor.span, Span::new("a", "z").unwrap());
        assert_eq!(
            target.descriptor.epoch, epoch,
            "the bounds version exceeds both inputs"
        );
        assert_eq!(target.last_revision, Revision(200));
        assert_eq!((target.size_bytes, target.keys), (30, 3));
        assert_eq!(target.merge, MergeState::Normal);
        assert_eq!(target.validate(), Ok(()));

        let mut released = Vec::new();
        for (write, index) in [
            (write_id(1, 1), 3),
            (write_id(1, 2), 5),
            (write_id(2, 1), 6),
        ] {
            let repeated = SessionAdmission::Duplicate(WriteOutcome::Created(Revision(index)));
            assert_eq!(target.sessions.admit(write, 21, 0, &mut released), repeated);
        }

        let touched: BTreeSet<_> = applied
            .rows
            .rows()
            .iter()
            .map(|row| Bytes::copy_from_slice(&row.key))
            .collect();
        let expected = [
            Bytes::copy_from_slice(&keys::range_row(RangeId(2))),
            Bytes::copy_from_slice(&keys::outcomes(RangeId(2), 5)),
            Bytes::copy_from_slice(&keys::outcomes(RangeId(2), 6)),
            Bytes::copy_from_slice(&keys::outcomes(RangeId(1), 20)),
        ];
        assert_eq!(touched, BTreeSet::from(expected), "no record is touched");
    }

    /// A reader with no rows.
    struct NoRows;

    impl RowReader for NoRows {
        fn get(&self, _: &[u8]) -> Result<Option<Bytes>, crate::storage::engine::Error> {
            Ok(None)
        }
    }

    #[test]
    fn writes_after_the_freeze_leave_the_state_unchanged() {
        // One source replica has applied the log only up to the freeze; another has applied later
        // entries too.
        let mut up_to_freeze = right();
        freeze(&mut up_to_freeze, 9, 7);
        let mut past_freeze = up_to_freeze.clone();
        let late = Write {
            session: SessionId(1),
            sequence: 1,
            finished_below: 0,
            known_revision: None,
            key: Key::new("n").unwrap(),
            condition: Condition::None,
            mutation: Mutation::Delete,
            idempotency_key: None,
            refused_leases: Default::default(),
        };
        let command = Command::Writes {
            header: BatchHeader {
                first_revision: Revision(5_000),
                term: 1,
                bounds: 8,
                time_ms: 5,
                clock_ms: 5,
            },
            writes: vec![late],
        };
        let applied = apply(
            &mut past_freeze,
            LogId::new_term_index(1, 10),
            ClusterVersion(0, 4),
            &command,
            &NoRows,
        )
        .unwrap();
        let CommandResult::Writes(results) = &applied.result else {
            panic!("{applied:?}");
        };
        assert!(format!("{results:?}").contains("NotReady"), "{results:?}");
        assert!(applied.rows.rows().is_empty());
        assert_eq!(past_freeze, up_to_freeze);

        yield_range(&mut past_freeze, 8);
        let (mut first, mut second) = (left(), left());
        commit_merge(&mut first, 20, &up_to_freeze).unwrap();
        commit_merge(&mut second, 20, &past_freeze).unwrap();
        assert_eq!(first, second);
    }

    #[test]
    fn commit_merge_checks_epoch_state_and_adjacency() {
        let commit = CommitMerge {
            bounds: 4,
            membership: 2,
            source: RangeId(2),
            freeze_index: 9,
        };
        assert_eq!(check_commit_merge(&left(), &commit), Ok(()));
        let late = CommitMerge {
            bounds: 3,
            ..commit
        };
        assert!(matches!(
            check_commit_merge(&left(), &late),
            Err(MergeRejection::StaleBounds { .. })
        ));
        let moved = CommitMerge {
            membership: 1,
            ..commit
        };
        assert!(matches!(
            check_commit_merge(&left(), &moved),
            Err(MergeRejection::StaleMembership { .. })
        ));
        let mut frozen = left();
        freeze(&mut frozen, 8, 4);
        let while_frozen = CommitMerge {
            bounds: 5,
            ..commit
        };
        assert_eq!(
            check_commit_merge(&frozen, &while_frozen),
            Err(MergeRejection::Merging)
        );
        let non_adjacent = range(3, Span::new("n", "z").unwrap(), 1);
        assert!(
            commit_merge(&mut left(), 20, &non_adjacent).is_none(),
            "the ranges are not adjacent"
        );
    }
}
