//! Validation and classification of incoming writes, before they are queued for proposal. Anything
//! that enters the Raft log must be within the log's limits.
//!
//! A transaction's commit is addressed to its smallest key, the *anchor*. Its *steps* are the other
//! writes of two-phase commit: lock, finish, decide and forget (`docs/internals/transactions.md`).
//!
//! A lock step locks either keys or whole spans. A transaction that must cover a span, such as a
//! range delete, takes *span locks*. An *ingest* stores a record from a backup.

use std::collections::HashSet;

use holdfast_common::proto::kv::{Action, ActionKind, Condition, Mutation, Operand, Txn};
use holdfast_common::proto::txn::{FinishKeys, LockKeys, TxnStep};
use holdfast_common::rpc::MAX_BODY_BYTES;
use holdfast_common::types::ids::SessionId;
use holdfast_common::types::key::{Key, MAX_BOUND_BYTES, Span};
use holdfast_common::types::limits::{
    MAX_ENTRY_BYTES, MAX_IDEMPOTENCY_KEY_BYTES, MAX_KEY_BYTES, MAX_LOCK_SPANS, MAX_SPAN_TXN_WRITES,
    MAX_TXN_BYTES, MAX_TXN_ITEMS, MAX_VALUE_BYTES,
};

use super::Write;

/// Maximum combined size of a write's new value and the value in its condition. A follower receives
/// both in one message, after up to one entry's worth of other writes.
const MAX_VALUE_PAIR_BYTES: usize = MAX_BODY_BYTES - 2 * MAX_ENTRY_BYTES;

/// Returns true if the write consumes disk space and may be rejected when the disk is almost full.
/// The remaining writes of a committed transaction are exempt, because their keys stay locked until
/// they are applied. So are span locks, which range deletes need.
pub(crate) fn needs_disk_space(write: &Write) -> bool {
    match &write.mutation {
        Mutation::Put { .. } | Mutation::Ingest(_) => true,
        Mutation::Delete | Mutation::Expire => false,
        Mutation::Txn(txn) => txn
            .actions()
            .any(|action| matches!(action.kind, ActionKind::Put { .. })),
        Mutation::Step(TxnStep::Lock(lock)) => !lock.writes.is_empty(),
        Mutation::Step(TxnStep::LockToDelete(_)) => false,
        Mutation::Step(TxnStep::Finish(_) | TxnStep::Decide(_) | TxnStep::Forget(_)) => false,
    }
}

/// Returns true if the write releases transaction locks or leads to their release. Other requests
/// wait for such writes, so they bypass backpressure.
pub(crate) fn releases_locks(write: &Write) -> bool {
    matches!(
        write.mutation,
        Mutation::Step(TxnStep::Finish(_) | TxnStep::Decide(_) | TxnStep::Forget(_))
    )
}

/// Checks that a write is well formed and within the size limits. The error describes the
/// violation.
pub(crate) fn check(write: &Write) -> Result<(), String> {
    if let Some(idempotency_key) = &write.idempotency_key
        && (idempotency_key.bytes.is_empty()
            || idempotency_key.bytes.len() > MAX_IDEMPOTENCY_KEY_BYTES)
    {
        return Err(format!(
            "invalid idempotency key length: {} bytes",
            idempotency_key.bytes.len()
        ));
    }

    match (&write.mutation, &write.condition) {
        (Mutation::Txn(txn), _) => check_txn(write, txn),
        (Mutation::Step(step), _) => check_step(write, step),
        (Mutation::Ingest(record), absent @ Condition::Absent) => {
            check_values(record.value.len(), absent)
        }
        (Mutation::Ingest(_), _) => Err("an ingest requires that the key is absent".to_owned()),
        (Mutation::Expire, _) if *write == Write::expire(write.key.clone()) => Ok(()),
        (Mutation::Expire, _) => {
            Err("an expiry must not have a session, an idempotency key or a condition".to_owned())
        }
        (_, Condition::Prepared(_)) => Err("only a transaction can be prepared".to_owned()),
        (_, Condition::Compare(..)) => Err("a comparison requires a transaction".to_owned()),
        (Mutation::Put { value, .. }, condition) => check_values(value.len(), condition),
        (Mutation::Delete, condition) => check_values(0, condition),
    }
}

/// Checks the sizes of the new value and of the value in the condition.
fn check_values(put_bytes: usize, condition: &Condition) -> Result<(), String> {
    let expected = condition_bytes(condition);
    let longest = put_bytes.max(expected);
    if longest > MAX_VALUE_BYTES {
        return Err(format!("value too large: {longest} bytes"));
    }
    if put_bytes + expected > MAX_VALUE_PAIR_BYTES {
        return Err(format!(
            "new value ({put_bytes} bytes) and expected value ({expected} bytes) are too large for \
             one write"
        ));
    }
    Ok(())
}

/// Returns true if the transaction has the form of a commit under span locks.
///
/// `is_secondary` is true for a key that was locked before the commit. An ordinary transaction
/// locks only keys outside the anchor's range. One under span locks has locked all of its keys,
/// even the anchor. The router has already done its reads, so the commit only writes.
///
/// An ordinary transaction locks only keys outside the anchor's range. One under span locks has
/// locked all of its keys, even the anchor, so `is_secondary`, which means "locked before the
/// commit", holds for each. The router has already done its reads, so the commit only writes.
fn is_span_commit(write: &Write, txn: &Txn) -> bool {
    let is_secondary = |key| write.condition.is_secondary(key);
    is_secondary(&write.key)
        && txn.conditions.is_empty()
        && txn.otherwise.is_empty()
        && txn
            .then
            .iter()
            .all(|action| action.kind.is_write() && is_secondary(&action.key))
}

fn check_txn(write: &Write, txn: &Txn) -> Result<(), String> {
    let items = txn.conditions.len() + txn.then.len() + txn.otherwise.len();
    let has_span_locks = is_span_commit(write, txn);
    let (max_items, has_anchor) = if has_span_locks {
        (MAX_SPAN_TXN_WRITES, true)
    } else {
        (MAX_TXN_ITEMS, txn.keys().any(|key| *key == write.key))
    };
    if items > max_items {
        return Err(format!(
            "too many conditions and actions in the transaction: {items}"
        ));
    }

    let condition_allowed = matches!(write.condition, Condition::None | Condition::Prepared(_));
    if !condition_allowed || !has_anchor {
        return Err(
            "a transaction must be addressed to one of its own keys and have no outer condition"
                .to_owned(),
        );
    }

    check_conditions(&txn.conditions)?;
    check_txn_size(
        txn.conditions.iter().map(|(key, _)| key),
        &txn.conditions,
        txn.actions().map(Action::size).sum(),
    )?;

    // `Action::span` accepts an end that is not after the key, but then returns a span with another
    // end. So the last comparison rejects such bounds.
    let is_valid = |action: &Action| match &action.kind {
        ActionKind::DeleteSpan { end, .. } => {
            has_span_locks && end.len() <= MAX_BOUND_BYTES && action.span().end() == end
        }
        _ => true,
    };
    if !txn.actions().all(is_valid) {
        return Err("a span delete requires span locks and valid bounds".to_owned());
    }

    // A key can change only once per revision.
    for branch in [&txn.then, &txn.otherwise] {
        let mut keys = HashSet::new();
        if !branch.iter().all(|action| keys.insert(&action.key)) {
            return Err("a key occurs twice in one branch of the transaction".to_owned());
        }
    }
    Ok(())
}

fn check_step(write: &Write, step: &TxnStep) -> Result<(), String> {
    // A session or an idempotency key makes the range record the outcome for a retry. A recorded
    // outcome cannot hold the reads that a lock step returns, or the writes that a decide step
    // returns. So steps are not deduplicated.
    if write.session != SessionId::NONE
        || write.idempotency_key.is_some()
        || write.condition != Condition::None
    {
        return Err(
            "a transaction step must not have a session, an idempotency key or a condition"
                .to_owned(),
        );
    }
    match step {
        TxnStep::Lock(lock) | TxnStep::LockToDelete(lock) => check_lock(write, lock),
        TxnStep::Finish(finish) => check_finish(write, finish),
        TxnStep::Decide(_) | TxnStep::Forget(_) => Ok(()),
    }
}

fn check_finish(write: &Write, FinishKeys { span, writes, .. }: &FinishKeys) -> Result<(), String> {
    let actions = || writes.actions.iter().map(|(_, action)| action);
    if !write.keys().all(|key| span.contains(key.as_ref()))
        || !actions().is_sorted_by(|a, b| a.key < b.key)
        || actions().any(|action| action.kind.is_span_delete())
    {
        return Err("a finish step requires sorted, single keys within its span".to_owned());
    }
    if actions().len() > MAX_TXN_ITEMS {
        return Err(format!("too many keys to finish: {}", actions().len()));
    }
    check_txn_size(std::iter::empty(), &[], actions().map(Action::size).sum())
}

/// The part of [`check`] that the lock table relies on. Every replica repeats it before apply.
pub(super) fn check_locked_spans(write: &Write) -> Result<(), String> {
    match &write.mutation {
        Mutation::Step(TxnStep::Lock(lock) | TxnStep::LockToDelete(lock)) => check_lock_lists(lock),
        Mutation::Step(TxnStep::Finish(finish)) if finish.span.is_system() => {
            Err("a finish step must not name the system span".to_owned())
        }
        _ => Ok(()),
    }
}

/// Checks the numbers of keys and spans in a lock request, and that its locks cannot overlap.
fn check_lock_lists(lock: &LockKeys) -> Result<(), String> {
    let longest = lock
        .conditions
        .len()
        .max(lock.reads.len())
        .max(lock.writes.len());
    if longest > MAX_TXN_ITEMS {
        return Err(format!("too many keys to lock: {longest}"));
    }
    if lock.spans.len() > MAX_LOCK_SPANS {
        return Err(format!("too many spans to lock: {}", lock.spans.len()));
    }
    if longest > 0 && !lock.spans.is_empty() {
        return Err("a lock request must not have both keys and spans".to_owned());
    }
    let has_valid_bounds = |span: &Span| {
        (1..=MAX_KEY_BYTES).contains(&span.start().len()) && span.end().len() <= MAX_BOUND_BYTES
    };
    let precedes = |a: &Span, b: &Span| !a.end().is_empty() && a.end() <= b.start();
    if !lock.spans.iter().all(has_valid_bounds) || !lock.spans.is_sorted_by(precedes) {
        return Err("spans to lock must be sorted and disjoint, and start with a key".to_owned());
    }
    Ok(())
}

fn check_lock(write: &Write, lock: &LockKeys) -> Result<(), String> {
    check_lock_lists(lock)?;
    if !lock.keys().any(|key| *key == write.key)
        && !lock
            .spans
            .iter()
            .any(|span| span.contains(write.key.as_ref()))
    {
        return Err("a lock request must be addressed to one of the keys it locks".to_owned());
    }
    check_conditions(&lock.conditions)?;
    check_txn_size(lock.keys(), &lock.conditions, 0)
}

/// Checks that a transaction's conditions refer only to records.
fn check_conditions(conditions: &[(Key, Condition)]) -> Result<(), String> {
    if conditions
        .iter()
        .any(|(_, condition)| matches!(condition, Condition::Prepared(_)))
    {
        return Err("a prepare condition is not allowed inside a transaction".to_owned());
    }
    Ok(())
}

/// Checks the total size of a transaction's keys, conditions and values.
fn check_txn_size<'a>(
    keys: impl Iterator<Item = &'a Key>,
    conditions: &[(Key, Condition)],
    action_bytes: usize,
) -> Result<(), String> {
    let conditions = conditions
        .iter()
        .map(|(_, condition)| condition_bytes(condition));
    let bytes = action_bytes
        + keys.map(|key| key.as_bytes().len()).sum::<usize>()
        + conditions.sum::<usize>();
    if bytes > MAX_TXN_BYTES {
        return Err(format!("transaction too large: {bytes} bytes"));
    }
    Ok(())
}

/// Returns the length of the value that a condition compares, in bytes.
fn condition_bytes(condition: &Condition) -> usize {
    match condition {
        Condition::Value(value) | Condition::Compare(_, Operand::Value(value)) => value.len(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use bytes::Bytes;
    use holdfast_common::proto::kv::{IdempotencyKey, Relation};
    use holdfast_common::proto::txn::{PreparedTxn, TxnId, TxnTimestamp};
    use holdfast_common::types::ids::{LeaseId, RangeId, ReplicaId, StoreId};
    use holdfast_common::types::limits::MAX_KEY_BYTES;
    use holdfast_common::types::range::Descriptor;
    use holdfast_common::types::revision::Revision;
    use holdfast_common::types::version::ClusterVersion;
    use holdfast_raft::types::LogId;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::fsm::apply::{RowReader, apply};
    use crate::fsm::command::{BatchHeader, Command, encode_writes};
    use crate::fsm::state::RangeState;
    use crate::storage::engine;

    const TXN: TxnId = TxnId {
        started_at: TxnTimestamp(5),
        router: 7,
    };

    fn key(name: &'static str) -> Key {
        Key::new(name).unwrap()
    }

    fn write(condition: Condition, mutation: Mutation) -> Write {
        Write {
            session: SessionId::NONE,
            sequence: 0,
            finished_below: 0,
            known_revision: None,
            key: key("k"),
            condition,
            mutation,
            idempotency_key: None,
            refused_leases: Default::default(),
        }
    }

    fn prepared() -> Condition {
        Condition::Prepared(Box::new(PreparedTxn {
            txn: TXN,
            first_locked_key: key("l"),
            conditions_met: true,
        }))
    }

    fn put() -> Mutation {
        Mutation::Put {
            value: Bytes::from_static(b"v"),
            ttl_ms: 0,
            lease: LeaseId::NONE,
        }
    }

    fn put_action(value: Bytes) -> ActionKind {
        ActionKind::Put {
            value,
            ttl_ms: u64::MAX,
            lease: LeaseId(1),
        }
    }

    fn txn(condition: Condition) -> Mutation {
        Mutation::Txn(Box::new(Txn {
            conditions: vec![(key("k"), condition)],
            then: Vec::new(),
            otherwise: Vec::new(),
        }))
    }

    fn lock(conditions: Vec<(Key, Condition)>, reads: Vec<Key>, writes: Vec<Key>) -> Mutation {
        Mutation::Step(TxnStep::Lock(Box::new(LockKeys {
            txn: TXN,
            anchor: key("a"),
            conditions,
            reads,
            writes,
            spans: Vec::new(),
            grace_ms: 0,
            wait: false,
            leases: Default::default(),
        })))
    }

    fn finish(names: &[&'static str], kind: ActionKind) -> Mutation {
        let actions = names.iter().map(|name| {
            (
                0,
                Action {
                    key: key(name),
                    kind: kind.clone(),
                },
            )
        });
        Mutation::Step(TxnStep::finish(
            TXN,
            Span::prefix("k"),
            Revision(9),
            actions.collect(),
        ))
    }

    #[test]
    fn conditions_must_match_the_mutation() {
        let compare = |length| Condition::Compare(Relation::Less, Operand::Value(zeroes(length)));
        let span_delete = ActionKind::DeleteSpan {
            end: Bytes::new(),
            lease: LeaseId::NONE,
            is_expiry: false,
        };
        for (condition, mutation, is_valid) in [
            (prepared(), txn(Condition::Exists), true),
            (prepared(), put(), false),
            (prepared(), Mutation::Delete, false),
            (Condition::Exists, Mutation::Expire, false),
            (compare(1), put(), false),
            (Condition::None, txn(compare(1)), true),
            (Condition::None, txn(compare(MAX_VALUE_BYTES + 1)), false),
            (Condition::None, Mutation::Expire, true),
            (
                Condition::None,
                finish(&["k1", "k2"], ActionKind::Delete),
                true,
            ),
            (
                Condition::None,
                finish(&["k1", "k1"], ActionKind::Delete),
                false,
            ),
            (Condition::None, finish(&["l"], ActionKind::Delete), false),
            (Condition::None, finish(&["k"], span_delete), false),
            (
                Condition::None,
                lock(Vec::new(), vec![key("k")], Vec::new()),
                true,
            ),
            (
                prepared(),
                lock(Vec::new(), vec![key("k")], Vec::new()),
                false,
            ),
            (Condition::None, Mutation::Step(TxnStep::Decide(TXN)), true),
            (
                Condition::Exists,
                Mutation::Step(TxnStep::Forget(TXN)),
                false,
            ),
            // A condition list must not refer to transaction state: apply would evaluate that as
            // true.
            (Condition::None, txn(prepared()), false),
            (
                Condition::None,
                lock(vec![(key("k"), prepared())], Vec::new(), Vec::new()),
                false,
            ),
        ] {
            let write = write(condition, mutation);
            assert_eq!(check(&write).is_ok(), is_valid, "{write:?}");
        }
    }

    /// Neither the session table nor the idempotency table can store a step's result.
    #[test]
    fn txn_step_cannot_have_a_session_or_idempotency_key() {
        let decide = write(Condition::None, Mutation::Step(TxnStep::Decide(TXN)));
        let with_session = Write {
            session: SessionId(1),
            ..decide.clone()
        };
        let idempotency_key = IdempotencyKey {
            bytes: Bytes::from_static(b"t"),
            window_ms: 1,
            done_below: 0,
        };
        let with_idempotency_key = Write {
            idempotency_key: Some(idempotency_key),
            ..decide
        };
        assert!(check(&with_session).is_err());
        assert!(check(&with_idempotency_key).is_err());
    }

    #[test]
    fn invalid_lock_requests_are_rejected() {
        let many = vec![key("k"); MAX_TXN_ITEMS + 1];
        let long = || {
            let value = Bytes::from(vec![0; MAX_TXN_BYTES / 2]);
            (key("k"), Condition::Value(value))
        };
        for lock in [
            lock(Vec::new(), many.clone(), Vec::new()),
            lock(Vec::new(), Vec::new(), many),
            lock(vec![long(), long()], Vec::new(), Vec::new()),
            lock(Vec::new(), vec![key("l")], Vec::new()),
        ] {
            assert!(check(&write(Condition::None, lock)).is_err());
        }
    }

    /// Keys stay locked until these writes are applied.
    #[test]
    fn unlocking_writes_are_allowed_on_an_almost_full_disk() {
        let writes = [
            (Condition::None, put(), true),
            (Condition::None, Mutation::Expire, false),
            (
                Condition::None,
                finish(&["k"], put_action(Bytes::new())),
                false,
            ),
            (
                Condition::None,
                lock(Vec::new(), Vec::new(), vec![key("k")]),
                true,
            ),
            (
                Condition::None,
                lock(Vec::new(), vec![key("k")], Vec::new()),
                false,
            ),
        ];
        for (condition, mutation, needs_space) in writes {
            let write = write(condition, mutation);
            assert_eq!(needs_disk_space(&write), needs_space, "{write:?}");
        }
    }

    #[test]
    fn oversized_values_are_rejected_before_the_log() {
        let value = |bytes: usize| Bytes::from(vec![0; bytes]);
        let put = |bytes| Mutation::Put {
            value: value(bytes),
            ttl_ms: 0,
            lease: LeaseId::NONE,
        };
        let max_len = MAX_VALUE_BYTES;
        let too_long = MAX_VALUE_BYTES + 1;
        for (expected_len, mutation, is_valid) in [
            (max_len, Mutation::Delete, true),
            (too_long, Mutation::Delete, false),
            (1, put(max_len), true),
            (1, put(too_long), false),
            (too_long, put(1), false),
        ] {
            let write = write(Condition::Value(value(expected_len)), mutation);
            assert_eq!(check(&write).is_ok(), is_valid, "{expected_len}");
        }
        // Each value is valid alone, but both do not fit in one message to a follower.
        let both = write(Condition::Value(value(max_len)), put(max_len));
        assert!(check(&both).is_err());
    }

    /// A reader with no rows.
    struct NoRows;

    impl RowReader for NoRows {
        fn get(&self, _: &[u8]) -> Result<Option<Bytes>, engine::Error> {
            Ok(None)
        }
    }

    fn zeroes(length: usize) -> Bytes {
        static ZEROES: LazyLock<Bytes> = LazyLock::new(|| vec![0; MAX_VALUE_BYTES + 1].into());
        ZEROES.slice(..length)
    }

    /// Returns a condition of the given kind. Kinds 0 to 3 are conditions on records.
    fn condition_of(kind: u8, expected_len: usize) -> Condition {
        match kind {
            0 => Condition::None,
            1 => Condition::Absent,
            2 => Condition::Revision(Revision(u64::MAX)),
            3 => Condition::Value(zeroes(expected_len)),
            _ => prepared(),
        }
    }

    /// Returns a mutation of the given kind. Key lists have `items` keys of `key_bytes` bytes, with
    /// every second key in another range.
    fn mutation_of(
        kind: u8,
        value: usize,
        condition: Condition,
        (items, key_bytes): (usize, usize),
    ) -> Mutation {
        let value = zeroes(value);
        let ttl_ms = u64::MAX;
        let width = key_bytes - 1;
        let keys = (1..items).map(|item| {
            let prefix = if item % 2 == 0 { "k" } else { "m" };
            Key::new(format!("{prefix}{item:0width$}")).unwrap()
        });
        let keys: Vec<_> = std::iter::once(key("k")).chain(keys).collect();
        match kind {
            0 => Mutation::Put {
                value,
                ttl_ms,
                lease: LeaseId::NONE,
            },
            1 => Mutation::Delete,
            2 => {
                let get = |key| Action {
                    key,
                    kind: ActionKind::Get,
                };
                let mut then: Vec<_> = keys.into_iter().map(get).collect();
                then[items - 1].kind = put_action(value);
                Mutation::Txn(Box::new(Txn {
                    conditions: vec![(key("k"), condition)],
                    then,
                    otherwise: Vec::new(),
                }))
            }
            3 => lock(vec![(key("k"), condition)], keys.clone(), keys),
            4 => finish(&["k"], put_action(value)),
            5 => Mutation::Step(TxnStep::Decide(TXN)),
            6 => Mutation::Expire,
            _ => Mutation::Step(TxnStep::Forget(TXN)),
        }
    }

    /// Value lengths below, at and above the limit.
    fn any_length() -> impl Strategy<Value = usize> {
        select(vec![
            0,
            1,
            MAX_VALUE_BYTES / 4 * 3,
            MAX_VALUE_BYTES,
            MAX_VALUE_BYTES + 1,
        ])
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]

        /// Every valid write fits in a message to a follower after other writes, decodes and
        /// applies. Otherwise it would stop every replica of its range, again after each restart.
        #[test]
        fn valid_writes_decode_and_apply(
            (kind, condition, inner_condition) in (0u8..8, 0u8..6, 0u8..4),
            (value, expected_len) in (any_length(), any_length()),
            list in prop_oneof![
                20 => Just((1, 4)),
                1 => Just((MAX_TXN_ITEMS - 1, 4)),
                1 => Just((MAX_TXN_BYTES / MAX_KEY_BYTES, MAX_KEY_BYTES)),
            ],
            id_len in select(vec![
                None,
                Some(0),
                Some(1),
                Some(MAX_IDEMPOTENCY_KEY_BYTES),
                Some(MAX_IDEMPOTENCY_KEY_BYTES + 1),
            ]),
            (session, number) in (0u64..2, select(vec![0, 1, u64::MAX])),
        ) {
            let mutation =
                mutation_of(kind, value, condition_of(inner_condition, expected_len), list);
            let request = Write {
                session: SessionId(session),
                sequence: number,
                finished_below: number,
                known_revision: None,
                idempotency_key: id_len.map(|length| IdempotencyKey {
                    bytes: zeroes(length),
                    window_ms: number,
                    done_below: number,
                }),
                ..write(condition_of(condition, expected_len), mutation)
            };
            if check(&request).is_err() {
                return Ok(());
            }
            let header = BatchHeader { time_ms: 1_000, ..BatchHeader::default() };
            let entry = encode_writes(ClusterVersion::V0_3, header, std::iter::once(&request));
            prop_assert!(entry.len() + MAX_ENTRY_BYTES < MAX_BODY_BYTES);
            let (stamp, command) = Command::decode(&entry).unwrap();
            let round_trips = command == Command::Writes { header, writes: vec![request] };
            prop_assert!(round_trips);
            let range = Descriptor::unknown(RangeId(1));
            let mut state = RangeState::empty(range, ReplicaId(1), StoreId(1));
            apply(&mut state, LogId::new_term_index(0, 9), stamp, &command, &NoRows).unwrap();
            state.validate().unwrap();
        }
    }
}
