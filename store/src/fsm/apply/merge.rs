//! A range that goes into its left neighbour (`docs/internals/split-merge.md`).
//!
//! Whether it goes is decided in its own log, by [`freeze`], then [`thaw`] or [`give_up`], whichever comes first. The
//! neighbour takes it over with [`absorb`].

use std::sync::Arc;

use holdfast_common::types::range::Descriptor;

use super::{Answer, Applied, MergeRefused};
use crate::fsm::command::Absorb;
use crate::fsm::state::{Merge, RangeState};
use crate::storage::engine::Batch;
use crate::storage::keys;

/// Stops serving.
pub(super) fn freeze(state: &mut RangeState, index: u64, bounds: u64) -> Applied {
    let frozen = at_bounds(state, bounds).and_then(|()| {
        if state.merge != Merge::No {
            return Err(MergeRefused::Merging);
        }
        if state.descriptor.span.start().is_empty() {
            return Err(MergeRefused::NoNeighbour);
        }
        if !has_voters_only(&state.descriptor) {
            return Err(MergeRefused::Members);
        }
        state.merge = Merge::Frozen { at: index };
        raise_bounds(state);
        Ok(())
    });
    answered(frozen)
}

/// Serves again, unless the range has given itself up.
pub(super) fn thaw(state: &mut RangeState, bounds: u64) -> Applied {
    let thawed = frozen_at(state, bounds).map(|_| {
        state.merge = Merge::No;
        raise_bounds(state);
    });
    answered(thawed)
}

/// Gives the range up, unless it has thawed.
pub(super) fn give_up(state: &mut RangeState, bounds: u64) -> Applied {
    let given_up = frozen_at(state, bounds).map(|frozen| state.merge = Merge::Yielded { frozen });
    answered(given_up)
}

/// Whether the range takes its right neighbour over as it was asked to.
pub(crate) fn may_absorb(state: &RangeState, absorb: &Absorb) -> Result<(), MergeRefused> {
    at_bounds(state, absorb.bounds)?;
    let membership = state.descriptor.epoch.membership;
    if membership != absorb.membership {
        return Err(MergeRefused::OtherMembers {
            planned: absorb.membership,
            current: membership,
        });
    }
    if state.merge != Merge::No {
        return Err(MergeRefused::Merging);
    }
    Ok(())
}

/// Takes over a neighbour whose state on this store is `source`, at the entry `index`. The rows delete what was the
/// neighbour's own; its records stay where they are.
///
/// Nothing is taken over, and nothing changed, if the two don't touch: only a bug can bring that about.
pub(crate) fn absorb(state: &mut RangeState, index: u64, source: &RangeState) -> Option<Applied> {
    let (left, right) = (&state.descriptor, &source.descriptor);
    let span = left.span.join(&right.span)?;
    let range = state.identity.range;
    let mut descriptor = Descriptor::clone(left);
    descriptor.span = span;
    descriptor.epoch.bounds = left.epoch.bounds.max(right.epoch.bounds) + 1;
    state.descriptor = Arc::new(descriptor);
    state.last_revision = state.last_revision.max(source.last_revision);
    state.size_bytes = state.size_bytes.saturating_add(source.size_bytes);
    state.keys = state.keys.saturating_add(source.keys);
    state.tokens.absorb(source.tokens.clone());
    state.transactions.absorb(source.transactions.clone());

    let mut rows = Batch::with_capacity(4);
    rows.delete(keys::range_row(source.identity.range));
    for entry in source.sessions.entries() {
        let key = keys::outcomes(source.identity.range, entry);
        rows.delete(key);
    }
    let mut forgotten = Vec::new();
    if state.sessions.absorb(&source.sessions, index, &mut forgotten) {
        state.transactions.give_up_committed();
    }
    for entry in forgotten.into_iter().filter(|entry| *entry != index) {
        rows.delete(keys::outcomes(range, entry));
    }
    if let Some(row) = state.sessions.row(index) {
        rows.put(keys::outcomes(range, index), row);
    }
    Some(Applied {
        rows,
        answer: Answer::Merge(Ok(())),
        effects: Vec::new(),
    })
}

/// An answer that changed no row but the range's own.
pub(crate) fn answered(outcome: Result<(), MergeRefused>) -> Applied {
    Applied {
        rows: Batch::with_capacity(1),
        answer: Answer::Merge(outcome),
        effects: Vec::new(),
    }
}

fn at_bounds(state: &RangeState, planned: u64) -> Result<(), MergeRefused> {
    match state.descriptor.epoch.bounds {
        current if current == planned => Ok(()),
        current => Err(MergeRefused::OtherBounds { planned, current }),
    }
}

/// The entry of the freeze that made these bounds, if the range is still in it.
fn frozen_at(state: &RangeState, bounds: u64) -> Result<u64, MergeRefused> {
    at_bounds(state, bounds)?;
    match state.merge {
        Merge::Frozen { at } => Ok(at),
        Merge::No => Err(MergeRefused::NotFrozen),
        Merge::Yielded { .. } => Err(MergeRefused::Merging),
    }
}

/// Whether there are but voters, and no change of membership under way.
pub(crate) fn has_voters_only(descriptor: &Descriptor) -> bool {
    !descriptor.is_joint() && descriptor.voters().count() == descriptor.replicas.len()
}

fn raise_bounds(state: &mut RangeState) {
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

    use super::*;
    use crate::fsm::apply::{Reads, apply};
    use crate::fsm::command::{Command, Write};
    use crate::fsm::sessions::{Admission, WriteName};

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

    fn answer(applied: &Applied) -> Result<(), MergeRefused> {
        match &applied.answer {
            Answer::Merge(answer) => answer.clone(),
            other => panic!("{other:?}"),
        }
    }

    fn name(session: u64, sequence: u64) -> WriteName {
        WriteName {
            session: SessionId(session),
            sequence,
            finished_below: 0,
        }
    }

    fn remember(state: &mut RangeState, index: u64, name: WriteName) {
        let mut forgotten = Vec::new();
        assert_eq!(
            state.sessions.admit(name, index, 0, &mut forgotten),
            Admission::New
        );
        let outcome = WriteOutcome::Created(Revision(index));
        state.sessions.remember(name, index, outcome, &mut forgotten);
    }

    #[test]
    fn a_frozen_range_thaws_or_gives_itself_up_and_never_both() {
        let mut range = right();
        assert_eq!(answer(&freeze(&mut range, 9, 7)), Ok(()));
        assert_eq!(range.merge, Merge::Frozen { at: 9 });
        assert_eq!(range.descriptor.epoch.bounds, 8);
        assert_eq!(answer(&freeze(&mut range, 10, 8)), Err(MergeRefused::Merging));

        let mut thawed = range.clone();
        assert_eq!(answer(&thaw(&mut thawed, 8)), Ok(()));
        assert_eq!((thawed.merge, thawed.descriptor.epoch.bounds), (Merge::No, 9));
        let late = answer(&give_up(&mut thawed, 8));
        assert!(matches!(late, Err(MergeRefused::OtherBounds { .. })), "{late:?}");
        assert_eq!(answer(&give_up(&mut thawed, 9)), Err(MergeRefused::NotFrozen));

        assert_eq!(answer(&give_up(&mut range, 8)), Ok(()));
        assert_eq!(range.merge, Merge::Yielded { frozen: 9 });
        assert_eq!(answer(&thaw(&mut range, 8)), Err(MergeRefused::Merging));
        assert_eq!(range.merge, Merge::Yielded { frozen: 9 });
    }

    #[test]
    fn a_second_freeze_after_a_thaw_is_another_one() {
        let mut range = right();
        assert_eq!(answer(&freeze(&mut range, 9, 7)), Ok(()));
        assert_eq!(answer(&thaw(&mut range, 8)), Ok(()));
        // A yield of the first attempt that arrives in the second one.
        assert_eq!(answer(&freeze(&mut range, 12, 9)), Ok(()));
        assert!(answer(&give_up(&mut range, 8)).is_err());
        assert_eq!(range.merge, Merge::Frozen { at: 12 });
    }

    #[test]
    fn what_can_not_be_merged_is_not_frozen() {
        let mut first = range(1, Span::new("", "m").unwrap(), 4);
        assert_eq!(answer(&freeze(&mut first, 9, 4)), Err(MergeRefused::NoNeighbour));
        let mut moved_on = right();
        assert!(matches!(
            answer(&freeze(&mut moved_on, 9, 6)),
            Err(MergeRefused::OtherBounds { .. })
        ));
        let mut learning = right();
        let mut descriptor = Descriptor::clone(&learning.descriptor);
        descriptor.replicas[2].role = Role::Learner;
        learning.descriptor = Arc::new(descriptor);
        assert_eq!(answer(&freeze(&mut learning, 9, 7)), Err(MergeRefused::Members));
        assert_eq!(learning.merge, Merge::No);
    }

    #[test]
    fn a_neighbour_is_taken_over_with_all_that_it_was() {
        let (mut target, mut source) = (left(), right());
        remember(&mut target, 3, name(1, 1));
        remember(&mut source, 5, name(1, 2));
        remember(&mut source, 6, name(2, 1));
        freeze(&mut source, 9, 7);
        give_up(&mut source, 8);

        let applied = absorb(&mut target, 20, &source).unwrap();
        let epoch = Epoch {
            bounds: 9,
            membership: 2,
        };
        assert_eq!(target.descriptor.span, Span::new("a", "z").unwrap());
        assert_eq!(target.descriptor.epoch, epoch, "larger than either side's");
        assert_eq!(target.last_revision, Revision(200));
        assert_eq!((target.size_bytes, target.keys), (30, 3));
        assert_eq!(target.merge, Merge::No);
        assert_eq!(target.validate(), Ok(()));

        let mut forgotten = Vec::new();
        for (write, index) in [(name(1, 1), 3), (name(1, 2), 5), (name(2, 1), 6)] {
            let repeated = Admission::Repeated(WriteOutcome::Created(Revision(index)));
            assert_eq!(target.sessions.admit(write, 21, 0, &mut forgotten), repeated);
        }

        let gone: BTreeSet<_> = applied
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
        assert_eq!(gone, BTreeSet::from(expected), "no record is touched");
    }

    /// Nothing is asked of them.
    struct NoRows;

    impl Reads for NoRows {
        fn get(&self, _: &[u8]) -> Result<Option<Bytes>, crate::storage::engine::Error> {
            Ok(None)
        }
    }

    #[test]
    fn what_is_refused_behind_the_freeze_leaves_no_trace_for_the_neighbour() {
        // One store's replica has applied the source's log up to the freeze alone, another's also what came behind.
        let mut up_to_freeze = right();
        freeze(&mut up_to_freeze, 9, 7);
        let mut further = up_to_freeze.clone();
        let late = Write {
            session: SessionId(1),
            sequence: 1,
            finished_below: 0,
            key: Key::new("n").unwrap(),
            condition: Condition::None,
            mutation: Mutation::Delete,
            once: None,
        };
        let command = Command::Writes {
            stamp: Revision::at_millis(5_000),
            writes: vec![late],
        };
        let applied = apply(&mut further, 10, &command, &NoRows).unwrap();
        let Answer::Writes(answers) = &applied.answer else {
            panic!("{applied:?}");
        };
        assert!(format!("{answers:?}").contains("NotReady"), "{answers:?}");
        assert!(applied.rows.rows().is_empty());
        assert_eq!(further, up_to_freeze);

        give_up(&mut further, 8);
        let (mut here, mut there) = (left(), left());
        absorb(&mut here, 20, &up_to_freeze).unwrap();
        absorb(&mut there, 20, &further).unwrap();
        assert_eq!(here, there);
    }

    #[test]
    fn only_what_was_agreed_upon_is_taken_over() {
        let agreed = Absorb {
            bounds: 4,
            membership: 2,
            source: RangeId(2),
            frozen: 9,
        };
        assert_eq!(may_absorb(&left(), &agreed), Ok(()));
        let late = Absorb { bounds: 3, ..agreed };
        assert!(matches!(
            may_absorb(&left(), &late),
            Err(MergeRefused::OtherBounds { .. })
        ));
        let moved = Absorb {
            membership: 1,
            ..agreed
        };
        assert!(matches!(
            may_absorb(&left(), &moved),
            Err(MergeRefused::OtherMembers { .. })
        ));
        let mut frozen = left();
        freeze(&mut frozen, 8, 4);
        let meanwhile = Absorb { bounds: 5, ..agreed };
        assert_eq!(may_absorb(&frozen, &meanwhile), Err(MergeRefused::Merging));
        let far = range(3, Span::new("n", "z").unwrap(), 1);
        assert!(absorb(&mut left(), 20, &far).is_none(), "they do not touch");
    }
}
