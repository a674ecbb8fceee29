//! Tests of applying transactions that lock whole spans of keys, including the absent keys.
//!
//! Such a transaction locks its spans, and commits in the range of its anchor. That range stores a
//! *decision* with the remaining writes, which a `Decide` step returns. A *finish* step applies
//! those writes in a span and releases its locks. Each write has a *position*: its index in the
//! transaction.
//!
//! `range.write(ms, write)` applies an entry whose time is `ms`, and `at(ms, n)` is the revision of
//! that entry's write at index `n`.

use holdfast_common::proto::history::ChangeKind;
use holdfast_common::proto::kv::{Action, ActionKind, Txn};
use holdfast_common::proto::lease::LeaseRefusal;
use holdfast_common::proto::txn::{LockKeys, TxnId, TxnStep};
use holdfast_common::rpc::MAX_BODY_BYTES;
use holdfast_common::types::limits::{
    MAX_ENTRY_BYTES, MAX_LOCK_SPANS, MAX_SPAN_TXN_WRITES, MAX_TXN_BYTES,
};

use super::txn_steps::{finish, finish_span, id, lock, prepared, step};
use super::txns::{committed, delete_key, get, key, set, txn};
use super::*;
use crate::fsm::command::validation;
use crate::fsm::snapshot::format::MAX_BLOCK_BYTES;

pub(super) fn lock_spans(txn: TxnId, anchor: Key, spans: Vec<Span>) -> Write {
    let key = spans[0].first_key().unwrap();
    let request = LockKeys {
        txn,
        anchor,
        conditions: Vec::new(),
        reads: Vec::new(),
        writes: Vec::new(),
        spans,
        grace_ms: 70,
        wait: true,
        leases: Default::default(),
    };
    Write {
        key,
        ..step("a", TxnStep::Lock(Box::new(request)))
    }
}

/// Locks the spans `[start, end)` for transaction `number`. An empty end is unbounded.
fn lock_bounds(number: u64, bounds: &[(&'static str, &'static str)]) -> Write {
    let spans = bounds
        .iter()
        .map(|&(start, end)| Span::new(start, end).unwrap());
    lock_spans(id(number), key("a"), spans.collect())
}

/// Commits transaction 1, whose anchor is `a` and whose keys are all locked.
fn commit(then: Vec<Action>) -> Write {
    let txn = Box::new(Txn {
        conditions: Vec::new(),
        then,
        otherwise: Vec::new(),
    });
    prepared(
        id(1),
        "a",
        true,
        sessionless("a", Condition::None, Mutation::Txn(txn)),
    )
}

#[test]
fn span_locks_exclude_overlapping_requests_until_one_unlock() {
    let mut range = TestRange::new(Span::new("", "x").unwrap());
    let outside = range.write(4, lock_bounds(1, &[("c", "")]));
    assert!(matches!(outside, Err(kv::Error::StaleEpoch { .. })));
    let locked = range.write(5, lock_bounds(1, &[("c", "f"), ("m", "p")]));
    assert!(matches!(locked, Ok(WriteOutcome::Locked(it)) if it.revision == at(5, 0)));
    range.write(6, lock_bounds(2, &[("f", "m")])).unwrap();
    // Finishing one key releases only that key. The rest of transaction 1's spans stay locked.
    range.write(6, finish(id(1), set("cc", "1"))).unwrap();
    range.write(8, put("cc", "2")).unwrap();
    let requests = vec![
        put("c", "2"),
        expire("d"),
        txn(&[], vec![get("n")], vec![]),
        lock(id(3), &[], &["e"], &[]),
        lock_bounds(4, &[("a", "d")]),
        lock_bounds(5, &[("o", "q")]),
    ];
    for result in range.writes(7, requests.clone()) {
        assert!(
            matches!(result, Err(kv::Error::Locked(it)) if it.txn == id(1) && it.grace_ms == 70)
        );
    }
    range
        .write(
            8,
            finish_span(id(1), Span::new("", "x").unwrap(), Revision::ZERO, vec![]),
        )
        .unwrap();
    // Transaction 1 has released all its spans. Transaction 2 still holds `[f, m)`.
    assert!(range.writes(9, requests).iter().all(Result::is_ok));
    assert!(range.write(10, put("g", "1")).is_err());
    assert!(
        range.write(10, lock_bounds(6, &[("d", "f")])).is_err(),
        "e has a key lock"
    );
}

/// The spans of a request must start with a valid key, and be sorted, disjoint and few enough.
#[test]
fn malformed_spans_are_rejected() {
    let many = (0..=MAX_LOCK_SPANS as u8).map(|byte| Span::prefix(vec![byte]));
    for write in [
        lock_bounds(1, &[("", "c")]),
        lock_bounds(1, &[("a", ""), ("c", "d")]),
        lock_bounds(1, &[("a", "d"), ("c", "e")]),
        lock_bounds(1, &[("c", "d"), ("a", "b")]),
        lock_spans(id(1), key("a"), many.collect()),
    ] {
        assert!(validation::check(&write).is_err(), "{write:?}");
    }
}

#[test]
fn range_delete_is_valid_on_a_full_disk() {
    for write in [
        lock_bounds(1, &[("a", "c"), ("c", "")]),
        commit(vec![]),
        commit(vec![delete_key("b")]),
    ] {
        assert_eq!(validation::check(&write), Ok(()));
        assert!(!validation::needs_disk_space(&write));
    }
}

#[test]
fn largest_commit_and_its_decision_fit_in_messages_and_snapshots() {
    // The keys are as long as the size limit allows for the maximum number of actions.
    let width = MAX_TXN_BYTES / MAX_SPAN_TXN_WRITES - 1;
    let action = |number| set(&format!("k{number:0width$}"), "");
    let mut then: Vec<_> = (0..=MAX_SPAN_TXN_WRITES).map(action).collect();
    assert!(validation::check(&commit(then.clone())).is_err());
    then.pop();
    let write = commit(then.clone());
    assert_eq!(validation::check(&write), Ok(()));
    let mut range = TestRange::new(Span::prefix("a"));
    let entry = Command::Writes {
        header: range.header(5),
        writes: vec![write],
    }
    .encode(ClusterVersion::V0_3);
    assert!(entry.len() + MAX_ENTRY_BYTES < MAX_BODY_BYTES);
    range.apply(&Command::decode(&entry).unwrap().1);
    let stored = range.state.transactions.decision(&key("a"), id(1)).unwrap();
    assert!(stored.bytes + (512 << 10) < MAX_BLOCK_BYTES);
    let decided = range.write(6, step("a", TxnStep::Decide(id(1)))).unwrap();
    let response = holdfast_common::proto::encode(&decided);
    assert!(response.len() < MAX_BODY_BYTES);
    let Ok(WriteOutcome::Decided(Some(decision))) = holdfast_common::proto::decode(&response)
    else {
        panic!("expected a decision");
    };
    assert!(decision.actions.into_iter().eq((0..).zip(then)));
}

/// The commit applies its writes in key order, and stops before the span delete at `d`. That delete
/// and the put of `g` remain in the decision, and their keys stay locked.
#[test]
fn commit_finishes_its_own_range_up_to_a_span_delete() {
    let mut range = TestRange::new(Span::everything());
    range.writes(
        5,
        vec![put("b", "1"), put("d", "1"), lock_bounds(1, &[("a", "x")])],
    );
    let rest = Action {
        key: key("d"),
        kind: ActionKind::DeleteSpan {
            end: "f".into(),
            lease: LeaseId::NONE,
            is_expiry: false,
        },
    };
    let done = committed(range.write(
        6,
        commit(vec![set("g", "1"), delete_key("b"), rest.clone()]),
    ));
    assert_eq!(done.finished, Span::new("a", "d").ok());
    assert_eq!(Vec::from_iter(range.records().into_keys()), ["d"]);
    let puts = range.writes(7, vec![put("c", "1"), put("d", "2")]);
    assert!(matches!(puts[..], [Ok(_), Err(kv::Error::Locked(_))]));

    let Ok(WriteOutcome::Decided(Some(pending))) =
        range.write(8, step("a", TxnStep::Decide(id(1))))
    else {
        panic!("expected a decision");
    };
    assert_eq!(pending.actions, [(2, rest), (0, set("g", "1"))]);
}

/// Each deleted value has the size `MAX_APPLY_BYTES`, so an entry has room to delete only
/// one. A finish step that is incomplete returns `Deferred`, and is proposed again.
#[test]
fn large_values_are_finished_over_several_entries() {
    let mut range = TestRange::new(Span::everything());
    let names = ["b", "c", "d"];
    let value = "v".repeat(writes::MAX_APPLY_BYTES);
    for name in names {
        range.write(5, put(name, &value)).unwrap();
    }
    range.write(6, lock_bounds(1, &[("a", "")])).unwrap();
    committed(range.write(7, commit(names.map(delete_key).into())));
    assert_eq!(range.records().len(), 2);

    let all = finish_span(
        id(1),
        Span::everything(),
        at(7, 0),
        (0..).zip(names.map(delete_key)).collect(),
    );
    assert_eq!(
        range.write(8, all.clone()),
        Err(kv::Error::Deferred(vec![]))
    );
    assert_eq!(range.records().len(), 1);
    range.write(9, all).unwrap();
    assert!(range.records().is_empty() && range.state.transactions.locks().is_empty());
}

/// `refused_leases` lists the leases that the sequencer refused when it allocated the revision.
#[test]
fn refused_lease_rejects_only_a_new_write_whose_branch_uses_it() {
    let mut range = TestRange::new(Span::everything());
    let value = Bytes::new();
    let ttl_ms = 0;
    let lease = LeaseId(7);
    let key = key("a");
    let kind = ActionKind::Put {
        value,
        ttl_ms,
        lease,
    };
    let create = txn(
        &[("a", Condition::Absent)],
        vec![Action { key, kind }],
        vec![],
    );
    let refused = Write {
        refused_leases: [(lease, LeaseRefusal::Ended)].into(),
        ..create.clone()
    };

    let rejected = range.write(5, refused.clone());
    assert_eq!(
        rejected,
        Err(kv::Error::LeaseRefused(lease, LeaseRefusal::Ended))
    );
    // A transaction that holds locks is aborted, because they may block the deletion of the lease's
    // keys.
    let with_locks = range.write(5, prepared(id(1), "x", true, refused.clone()));
    assert!(matches!(with_locks, Err(kv::Error::TxnAborted { .. })));

    // Once `a` exists, the other branch runs, which uses no lease. A retry of the successful write
    // gets the recorded outcome.
    committed(range.write(6, with_session(1, 1, create)));
    assert!(!committed(range.write(7, refused.clone())).conditions_met);
    range.write(8, delete("a")).unwrap();
    assert_eq!(
        committed(range.write(9, with_session(1, 1, refused))).revision,
        at(6, 0)
    );
}

#[test]
fn changes_have_the_positions_of_their_actions() {
    let mut range = TestRange::new(Span::everything());
    range.writes(
        5,
        vec![put("b", "1"), put("n", "1"), lock_bounds(1, &[("m", "")])],
    );
    let expiry = Action {
        key: key("b"),
        kind: ActionKind::Expire,
    };
    let locked_expiry = Action {
        key: key("n"),
        ..expiry.clone()
    };
    // This finishes a transaction that committed at time 6. Its second copy changes nothing.
    let secondary = finish_span(id(1), Span::prefix("n"), at(6, 0), vec![(9, locked_expiry)]);
    let writes = vec![
        txn(&[], vec![get("a"), set("c", "1"), expiry], vec![]),
        secondary.clone(),
        secondary,
    ];
    let command = Command::Writes {
        header: range.header(7),
        writes,
    };
    let log_id = LogId::new_term_index(1, 20);
    let mut changes = Some(Vec::new());
    apply_with_changes(
        &mut range.state,
        log_id,
        ClusterVersion::V0_3,
        &command,
        &range.rows,
        &mut changes,
    )
    .unwrap();
    let changes = changes
        .iter()
        .flatten()
        .map(|it| (it.revision, it.position, it.kind == ChangeKind::Expired));
    assert_eq!(
        Vec::from_iter(changes),
        [
            (at(7, 0), 1, false),
            (at(7, 0), 2, true),
            (at(6, 0), 9, true)
        ]
    );
}
