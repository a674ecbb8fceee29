//! Tests of applying a split. The *parent* keeps the left part, and the *child* is the new range.
//!
//! A `TestRange` is range 5 at bounds version 3. It has voters on stores 1 and 2 and a learner on
//! store 3, and applies as the replica on store 1. The first argument of `write` and `writes` is
//! the entry's time. An entry's *stamp* is the cluster version under which it was proposed.

use std::sync::Arc;

use super::*;
use crate::fsm::command::Split;
use crate::fsm::state::ReplicaIdentity;

/// Returns a valid split of a `TestRange`. The child is range 6, with one key and 12 bytes.
pub(super) fn split_at(at: &str) -> Split {
    let replicas = [(1, 21), (2, 19), (3, 23)]
        .map(|(store, id)| (StoreId(store), ReplicaId(id)))
        .to_vec();
    let at = Key::new(at.to_owned()).unwrap();
    Split {
        bounds: 3,
        at,
        right: RangeId(6),
        replicas,
        right_size: 12,
        right_keys: 1,
    }
}

#[test]
fn version_is_the_highest_stamp_and_a_split_inherits_it() {
    let mut range = TestRange::new(Span::new("b", "y").unwrap());
    let later = ClusterVersion(0, 4);
    range.apply_stamped(later, &Command::Unfreeze { bounds: 0 });
    assert_eq!(range.state.version, later, "a rejected command counts");

    let applied = range.apply_stamped(ClusterVersion::V0_3, &Command::Split(split_at("m")));
    let [ApplyEffect::Split(child)] = &applied.effects[..] else {
        panic!("{:?}", applied.effects)
    };
    assert_eq!(range.state.version, later);
    assert_eq!(child.state.as_ref().unwrap().version, later);
}

#[test]
fn split_produces_two_ranges() {
    let mut range = TestRange::new(Span::new("b", "y").unwrap());
    range.writes(
        5,
        vec![
            with_session(7, 1, put("c", "1")),
            with_session(7, 2, put("p", "1")),
        ],
    );
    let before = range.state.clone();
    let applied = range.apply(&Command::Split(split_at("m")));
    assert_eq!(applied.result, CommandResult::Split(Ok(())));
    let [ApplyEffect::Split(child)] = &applied.effects[..] else {
        panic!("{:?}", applied.effects)
    };

    let parent = &range.state;
    assert_eq!(parent.descriptor.span, Span::new("b", "m").unwrap());
    assert_eq!(
        parent.descriptor.epoch,
        Epoch {
            bounds: 4,
            membership: 2
        }
    );
    assert_eq!(parent.descriptor.replicas, before.descriptor.replicas);
    assert_eq!(
        (parent.keys, parent.size_bytes),
        (1, before.size_bytes - 12)
    );
    assert_eq!(parent.sessions, before.sessions);

    assert_eq!(child.descriptor.span, Span::new("m", "y").unwrap());
    assert_eq!(
        child.descriptor.epoch,
        Epoch {
            bounds: 4,
            membership: INITIAL_LOG_INDEX
        }
    );
    let members = [
        replica(19, 2, Role::Voter),
        replica(21, 1, Role::Voter),
        replica(23, 3, Role::Learner),
    ];
    assert_eq!(child.descriptor.replicas, members);
    assert_eq!(child.replica(), Some(ReplicaId(21)));
    let state = child.state.as_ref().unwrap();
    assert_eq!(state.validate(), Ok(()));
    assert_eq!(
        (state.last_revision, state.keys, state.size_bytes),
        (before.last_revision, 1, 12)
    );

    // The child inherits the parent's sessions. The parent rejects a retry of the write to "p", and
    // the child returns its original outcome.
    let right = with_session(7, 2, put("p", "again"));
    assert!(matches!(
        range.write(6, right.clone()),
        Err(kv::Error::StaleEpoch { .. })
    ));
    let mut child = TestRange {
        state: state.clone(),
        rows: range.rows,
        index: INITIAL_LOG_INDEX,
    };
    assert_eq!(child.write(6, right), Ok(WriteOutcome::Created(at(5, 1))));
    assert_eq!(
        child.write(1, put("p", "2")),
        Ok(WriteOutcome::Replaced(at(6, 1))),
    );
}

#[test]
fn invalid_split_changes_nothing() {
    type Change = fn(&mut Split);
    let cases: [(&str, Change); 9] = [
        ("stale bounds", |split| split.bounds = 2),
        ("at the start", |split| split.at = Key::new("b").unwrap()),
        ("at the end", |split| split.at = Key::new("y").unwrap()),
        ("outside", |split| split.at = Key::new("z").unwrap()),
        ("missing member", |split| split.replicas.truncate(2)),
        ("wrong store", |split| split.replicas[0].0 = StoreId(9)),
        ("duplicate replica id", |split| {
            split.replicas[0].1 = ReplicaId(19)
        }),
        ("null replica id", |split| {
            split.replicas[0].1 = ReplicaId::NONE
        }),
        ("reused range id", |split| split.right = RangeId(5)),
    ];
    for (name, change) in cases {
        let mut range = TestRange::new(Span::new("b", "y").unwrap());
        let before = range.state.clone();
        let mut split = split_at("m");
        change(&mut split);
        let applied = range.apply(&Command::Split(split));
        assert!(
            matches!(applied.result, CommandResult::Split(Err(_))),
            "{name}"
        );
        assert!(
            applied.effects.is_empty() && applied.rows.is_empty(),
            "{name}"
        );
        assert_eq!(range.state, before, "{name}");
    }
    let mut range = TestRange::new(Span::new("b", "y").unwrap());
    let mut joint = Descriptor::clone(&range.state.descriptor);
    joint.replicas[0].role = Role::Outgoing;
    range.state.descriptor = Arc::new(joint);
    assert_eq!(
        range.apply(&Command::Split(split_at("m"))).result,
        CommandResult::Split(Err(SplitRejection::JointConfig))
    );
}

/// Otherwise the child would list the same replica twice.
#[test]
fn split_rejects_two_members_on_one_store() {
    let mut range = TestRange::new(Span::new("b", "y").unwrap());
    let mut colocated = Descriptor::clone(&range.state.descriptor);
    colocated.replicas[2].store = colocated.replicas[0].store;
    range.state.descriptor = Arc::new(colocated);
    let before = range.state.clone();
    let applied = range.apply(&Command::Split(split_at("m")));
    assert!(matches!(
        applied.result,
        CommandResult::Split(Err(SplitRejection::InvalidReplicas(_)))
    ));
    assert_eq!(range.state, before);
}

#[test]
fn store_without_a_member_gets_no_child() {
    let mut range = TestRange::new(Span::everything());
    range.state.identity = ReplicaIdentity {
        range: RangeId(5),
        replica: ReplicaId(14),
        store: StoreId(4),
    };
    let applied = range.apply(&Command::Split(split_at("m")));
    let [ApplyEffect::Split(child)] = &applied.effects[..] else {
        panic!("{:?}", applied.effects)
    };
    assert_eq!(child.replica(), None);
}
