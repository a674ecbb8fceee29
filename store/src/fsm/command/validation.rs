//! Bounds on a write from outside, checked before it may wait to be proposed: what goes into a log must fit it.

use std::collections::HashSet;

use holdfast_common::proto::kv::{Act, Action, Condition, Mutation, Txn};
use holdfast_common::proto::txn::{LockKeys, TxnStep};
use holdfast_common::rpc::MAX_BODY_BYTES;
use holdfast_common::types::ids::SessionId;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::{
    MAX_ENTRY_BYTES, MAX_TOKEN_BYTES, MAX_TXN_BYTES, MAX_TXN_ITEMS, MAX_VALUE_BYTES,
};

use super::Write;

/// Most bytes of a value that is written, and of the one that has to be there for that. A follower is sent both in one message, with up to an
/// entry's worth of others before them.
const MAX_PAIR_BYTES: usize = MAX_BODY_BYTES - 2 * MAX_ENTRY_BYTES;

/// Whether it takes space on the disk that it may be refused. What a committed transaction has left to write may not: its keys are locked
/// until then.
pub(crate) fn takes_space(write: &Write) -> bool {
    if matches!(write.condition, Condition::Locked(_)) {
        return false;
    }
    match &write.mutation {
        Mutation::Put { .. } => true,
        Mutation::Delete => false,
        Mutation::Txn(txn) => txn.actions().any(|action| matches!(action.act, Act::Put { .. })),
        Mutation::Step(TxnStep::Lock(lock)) => !lock.writes.is_empty(),
        Mutation::Step(TxnStep::Keep | TxnStep::Decide(_) | TxnStep::Forget(_)) => false,
    }
}

/// Whether it changes nothing, whichever branch is taken.
pub(crate) fn only_reads(write: &Write) -> bool {
    match &write.mutation {
        Mutation::Txn(txn) => !txn.actions().any(|action| action.act.writes()),
        Mutation::Put { .. } | Mutation::Delete | Mutation::Step(_) => false,
    }
}

/// Whether it frees keys that a transaction holds, or leads to that. Others wait for it: it is not held up when there is too much to do.
pub(crate) fn frees_keys(write: &Write) -> bool {
    let decides = matches!(
        write.mutation,
        Mutation::Step(TxnStep::Decide(_) | TxnStep::Forget(_))
    );
    decides || matches!(write.condition, Condition::Locked(_))
}

/// Whether a condition is about a transaction, not about a record.
fn is_of_step(condition: &Condition) -> bool {
    matches!(condition, Condition::Locked(_) | Condition::Prepared(_))
}

/// Says what no write may be.
pub(crate) fn check(write: &Write) -> Result<(), String> {
    if let Some(once) = &write.once
        && (once.token.is_empty() || once.token.len() > MAX_TOKEN_BYTES)
    {
        return Err(format!("an idempotency key of {} bytes", once.token.len()));
    }
    match (&write.mutation, &write.condition) {
        (Mutation::Txn(txn), _) => check_txn(write, txn),
        (Mutation::Step(step), _) => check_step(write, step),
        (_, Condition::Prepared(_)) => Err("only a transaction can be prepared".to_owned()),
        (Mutation::Put { value, .. }, condition) => check_values(value.len(), condition),
        (Mutation::Delete, condition) => check_values(0, condition),
    }
}

/// Of the value that is put, and of the one that has to be there. An entry with a longer one than a record can have is damage to every replica
/// that applies it, again after each start.
fn check_values(put: usize, condition: &Condition) -> Result<(), String> {
    let present = condition_bytes(condition);
    let longest = put.max(present);
    if longest > MAX_VALUE_BYTES {
        return Err(format!("a value of {longest} bytes"));
    }
    if put + present > MAX_PAIR_BYTES {
        return Err(format!("values of {put} and {present} bytes in one write"));
    }
    Ok(())
}

fn check_txn(write: &Write, txn: &Txn) -> Result<(), String> {
    let items = txn.conditions.len() + txn.then.len() + txn.otherwise.len();
    if items > MAX_TXN_ITEMS {
        return Err(format!("a transaction of {items} conditions and actions"));
    }
    let may_stand = matches!(write.condition, Condition::None | Condition::Prepared(_));
    if !may_stand || !txn.keys().any(|key| *key == write.key) {
        return Err("a transaction goes by one of its own keys, without a condition beside it".to_owned());
    }
    check_conditions(&txn.conditions)?;
    check_bytes(txn.keys(), &txn.conditions, txn.actions().map(action_bytes).sum())?;
    for branch in [&txn.then, &txn.otherwise] {
        let mut keys = HashSet::new();
        if !branch.iter().all(|action| keys.insert(&action.key)) {
            return Err("a transaction that names a key twice in one branch".to_owned());
        }
    }
    Ok(())
}

fn check_step(write: &Write, step: &TxnStep) -> Result<(), String> {
    if matches!(step, TxnStep::Keep) {
        return match write.condition {
            Condition::Locked(_) => Ok(()),
            _ => Err("only a locked key can be kept as it is".to_owned()),
        };
    }
    // What they are answered is not remembered.
    if write.session != SessionId::NONE || write.once.is_some() || write.condition != Condition::None {
        return Err("a step of a transaction that has a name or a condition".to_owned());
    }
    match step {
        TxnStep::Lock(lock) => check_lock(write, lock),
        TxnStep::Keep | TxnStep::Decide(_) | TxnStep::Forget(_) => Ok(()),
    }
}

fn check_lock(write: &Write, lock: &LockKeys) -> Result<(), String> {
    let longest = lock.conditions.len().max(lock.reads.len()).max(lock.writes.len());
    if longest > MAX_TXN_ITEMS {
        return Err(format!("a list of {longest} keys to lock"));
    }
    if !lock.keys().any(|key| *key == write.key) {
        return Err("keys are locked by one of them".to_owned());
    }
    check_conditions(&lock.conditions)?;
    check_bytes(lock.keys(), &lock.conditions, 0)
}

/// Those of a list are about records.
fn check_conditions(conditions: &[(Key, Condition)]) -> Result<(), String> {
    if conditions.iter().any(|(_, condition)| is_of_step(condition)) {
        return Err("a condition that a transaction can't have".to_owned());
    }
    Ok(())
}

/// Of keys, conditions and `values` bytes more.
fn check_bytes<'a>(
    keys: impl Iterator<Item = &'a Key>,
    conditions: &[(Key, Condition)],
    values: usize,
) -> Result<(), String> {
    let conditions = conditions.iter().map(|(_, condition)| condition_bytes(condition));
    let bytes = values + keys.map(|key| key.as_bytes().len()).sum::<usize>() + conditions.sum::<usize>();
    if bytes > MAX_TXN_BYTES {
        return Err(format!("a transaction of {bytes} bytes"));
    }
    Ok(())
}

fn action_bytes(action: &Action) -> usize {
    match &action.act {
        Act::Put { value, .. } => value.len(),
        Act::Delete | Act::Get => 0,
    }
}

fn condition_bytes(condition: &Condition) -> usize {
    match condition {
        Condition::Value(value) => value.len(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use bytes::Bytes;
    use holdfast_common::proto::kv::Once;
    use holdfast_common::proto::txn::{Prepared, TxnId};
    use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
    use holdfast_common::types::limits::MAX_KEY_BYTES;
    use holdfast_common::types::range::Descriptor;
    use holdfast_common::types::revision::Revision;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::fsm::apply::{Reads, apply};
    use crate::fsm::command::{Command, encode_writes};
    use crate::fsm::state::RangeState;
    use crate::storage::engine;

    const TXN: TxnId = TxnId {
        begun: Revision(5),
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
            key: key("k"),
            condition,
            mutation,
            once: None,
        }
    }

    fn prepared() -> Condition {
        Condition::Prepared(Box::new(Prepared {
            txn: TXN,
            from: key("l"),
            held: true,
        }))
    }

    fn put() -> Mutation {
        Mutation::Put {
            value: Bytes::from_static(b"v"),
            ttl_ms: 0,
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
        })))
    }

    #[test]
    fn each_step_has_its_condition() {
        let keep = || Mutation::Step(TxnStep::Keep);
        let locked = || Condition::Locked(TXN);
        for (condition, mutation, is_sound) in [
            (prepared(), txn(Condition::Exists), true),
            (prepared(), put(), false),
            (prepared(), Mutation::Delete, false),
            (locked(), txn(Condition::Exists), false),
            (locked(), put(), true),
            (locked(), keep(), true),
            (Condition::None, keep(), false),
            (
                Condition::None,
                lock(Vec::new(), vec![key("k")], Vec::new()),
                true,
            ),
            (locked(), lock(Vec::new(), vec![key("k")], Vec::new()), false),
            (Condition::None, Mutation::Step(TxnStep::Decide(TXN)), true),
            (Condition::Exists, Mutation::Step(TxnStep::Forget(TXN)), false),
            // Among the conditions of a list there is none about a transaction: apply would call it true.
            (Condition::None, txn(locked()), false),
            (Condition::None, txn(prepared()), false),
            (
                Condition::None,
                lock(vec![(key("k"), locked())], Vec::new(), Vec::new()),
                false,
            ),
        ] {
            let write = write(condition, mutation);
            assert_eq!(check(&write).is_ok(), is_sound, "{write:?}");
        }
    }

    /// Sessions and tokens could not tell what was answered.
    #[test]
    fn a_step_has_no_name() {
        let decide = write(Condition::None, Mutation::Step(TxnStep::Decide(TXN)));
        let of_session = Write {
            session: SessionId(1),
            ..decide.clone()
        };
        let once = Once {
            token: Bytes::from_static(b"t"),
            window_ms: 1,
            done: 0,
        };
        let of_client = Write {
            once: Some(once),
            ..decide
        };
        assert!(check(&of_session).is_err());
        assert!(check(&of_client).is_err());
    }

    #[test]
    fn what_is_locked_has_bounds() {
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

    /// Keys stay locked until it is through.
    #[test]
    fn what_unlocks_goes_through_when_the_disk_is_nearly_full() {
        let writes = [
            (Condition::None, put(), true),
            (Condition::Locked(TXN), put(), false),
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
        for (condition, mutation, is_refused) in writes {
            let write = write(condition, mutation);
            assert_eq!(takes_space(&write), is_refused, "{write:?}");
        }
    }

    /// A delete that asked for a value of 9 MiB went into the log, and all replicas of its range stopped at it for good.
    #[test]
    fn what_no_replica_could_read_does_not_get_into_a_log() {
        let value = |bytes: usize| Bytes::from(vec![0; bytes]);
        let put = |bytes| Mutation::Put {
            value: value(bytes),
            ttl_ms: 0,
        };
        let (most, too_long) = (MAX_VALUE_BYTES, MAX_VALUE_BYTES + 1);
        for (present, mutation, is_readable) in [
            (most, Mutation::Delete, true),
            (too_long, Mutation::Delete, false),
            (1, put(most), true),
            (1, put(too_long), false),
            (too_long, put(1), false),
        ] {
            let write = write(Condition::Value(value(present)), mutation);
            let entry = encode_writes(Revision::ZERO, std::iter::once(&write));
            assert_eq!(Command::decode(&entry).is_ok(), is_readable, "{}", entry.len());
            assert_eq!(check(&write).is_ok(), is_readable, "{}", entry.len());
        }
        // Each by itself is sound, but no message to a follower holds both.
        let both = write(Condition::Value(value(most)), put(most));
        assert!(check(&both).is_err());
    }

    /// Nothing is there.
    struct Nothing;

    impl Reads for Nothing {
        fn get(&self, _: &[u8]) -> Result<Option<Bytes>, engine::Error> {
            Ok(None)
        }
    }

    fn zeroes(length: usize) -> Bytes {
        static ZEROES: LazyLock<Bytes> = LazyLock::new(|| vec![0; MAX_VALUE_BYTES + 1].into());
        ZEROES.slice(..length)
    }

    /// One of each kind; those of records come first.
    fn condition_of(kind: u8, present: usize) -> Condition {
        match kind {
            0 => Condition::None,
            1 => Condition::Absent,
            2 => Condition::Revision(Revision(u64::MAX)),
            3 => Condition::Value(zeroes(present)),
            4 => Condition::Locked(TXN),
            _ => prepared(),
        }
    }

    /// One of each kind. Lists have so many items, under keys of this length, of which another range has every second.
    fn mutation_of(
        kind: u8,
        value: usize,
        condition: Condition,
        (items, key_bytes): (usize, usize),
    ) -> Mutation {
        let (value, ttl_ms, width) = (zeroes(value), u64::MAX, key_bytes - 1);
        let keys = (1..items).map(|item| {
            let prefix = if item % 2 == 0 { "k" } else { "m" };
            Key::new(format!("{prefix}{item:0width$}")).unwrap()
        });
        let keys: Vec<_> = std::iter::once(key("k")).chain(keys).collect();
        match kind {
            0 => Mutation::Put { value, ttl_ms },
            1 => Mutation::Delete,
            2 => {
                let get = |key| Action { key, act: Act::Get };
                let mut then: Vec<_> = keys.into_iter().map(get).collect();
                then[items - 1].act = Act::Put { value, ttl_ms };
                Mutation::Txn(Box::new(Txn {
                    conditions: vec![(key("k"), condition)],
                    then,
                    otherwise: Vec::new(),
                }))
            }
            3 => lock(vec![(key("k"), condition)], keys.clone(), keys),
            4 => Mutation::Step(TxnStep::Keep),
            5 => Mutation::Step(TxnStep::Decide(TXN)),
            _ => Mutation::Step(TxnStep::Forget(TXN)),
        }
    }

    /// What values may have, and almost, and not.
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

        /// Whatever is let through fits a message to a follower behind others, is read back, and is applied. Otherwise all replicas of its range
        /// would stop at it, again after each start.
        #[test]
        fn what_is_let_through_stops_no_replica(
            (kind, condition, of_record) in (0u8..7, 0u8..6, 0u8..4),
            (value, present) in (any_length(), any_length()),
            list in (select(vec![1, MAX_TXN_ITEMS - 1, MAX_TXN_ITEMS]), select(vec![4, MAX_KEY_BYTES])),
            token in select(vec![None, Some(0), Some(1), Some(MAX_TOKEN_BYTES), Some(MAX_TOKEN_BYTES + 1)]),
            (session, number) in (0u64..2, select(vec![0, 1, u64::MAX])),
        ) {
            let mutation = mutation_of(kind, value, condition_of(of_record, present), list);
            let asked = Write {
                session: SessionId(session),
                sequence: number,
                finished_below: number,
                once: token.map(|length| Once {
                    token: zeroes(length),
                    window_ms: number,
                    done: number,
                }),
                ..write(condition_of(condition, present), mutation)
            };
            if check(&asked).is_err() {
                return Ok(());
            }
            let stamp = Revision::at_millis(1_000);
            let entry = encode_writes(stamp, std::iter::once(&asked));
            prop_assert!(entry.len() + MAX_ENTRY_BYTES < MAX_BODY_BYTES);
            let command = Command::decode(&entry).unwrap();
            let is_the_same = command == Command::Writes { stamp, writes: vec![asked] };
            prop_assert!(is_the_same);
            let range = Descriptor::unknown(RangeId(1));
            let mut state = RangeState::empty(range, ReplicaId(1), StoreId(1));
            apply(&mut state, 9, &command, &Nothing).unwrap();
            state.validate().unwrap();
        }
    }
}
