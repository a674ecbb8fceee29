//! Fuzzes a store's on-disk formats: commands, rows, keys and local metadata.
//!
//! The first byte of an input selects the format. No decoder may panic, and most values that decode
//! must also survive a round trip through their encoder.

use bytes::Bytes;
use holdfast_common::types::ids::SessionId;
use holdfast_common::types::revision::Revision;
use holdfast_store::fsm::command::Command;
use holdfast_store::fsm::idempotency::IdempotencyTable;
use holdfast_store::fsm::range_row::RangeRow;
use holdfast_store::fsm::sessions::{SessionMeta, SessionTable};
use holdfast_store::fsm::transactions::{TxnTable, TxnWatermarks};
use holdfast_store::server::testing;
use holdfast_store::storage::corruption::Corruption;
use holdfast_store::storage::{keys, record};

use crate::input::Input;

pub(crate) const COMMAND: u8 = 0;
pub(crate) const RANGE_ROW: u8 = 1;
pub(crate) const RECORD: u8 = 2;
pub(crate) const OUTCOMES: u8 = 3;
pub(crate) const IDEMPOTENCY_KEY: u8 = 4;
pub(crate) const KEY: u8 = 5;
pub(crate) const DESTROY_INTENT: u8 = 6;
pub(crate) const RECOVERY_INTENT: u8 = 7;
pub(crate) const IDENTITY: u8 = 8;
pub(crate) const LOCK: u8 = 9;
pub(crate) const DECISION: u8 = 10;

pub(crate) fn target(data: &[u8]) {
    let mut input = Input::new(data);
    match input.byte() % 11 {
        COMMAND => command(&Bytes::copy_from_slice(input.rest())),
        RANGE_ROW => {
            if let Ok(row) = RangeRow::decode(Bytes::copy_from_slice(input.rest())) {
                assert_eq!(RangeRow::decode(row.encode()), Ok(row));
            }
        }
        RECORD => stored_record(&Bytes::copy_from_slice(input.rest())),
        OUTCOMES => outcomes(input),
        IDEMPOTENCY_KEY => {
            if let Ok(table) = IdempotencyTable::rebuild([(input.section(), input.section())]) {
                assert_ne!(table, IdempotencyTable::default());
            }
        }
        KEY => key(&Bytes::copy_from_slice(input.rest())),
        DESTROY_INTENT => drop(testing::destroy_intent(Bytes::copy_from_slice(
            input.rest(),
        ))),
        RECOVERY_INTENT => drop(testing::recovery_intent(Bytes::copy_from_slice(
            input.rest(),
        ))),
        IDENTITY => drop(testing::identity(input.rest())),
        LOCK => transactions(Some((input.section(), input.section())), None),
        _ => transactions(None, Some((input.section(), input.section()))),
    }
}

fn command(bytes: &Bytes) {
    if let Ok((stamp, command)) = Command::decode(bytes) {
        // The bytes may differ from the input, because decoding normalizes the system span.
        let encoded = command.encode(stamp);
        assert_eq!(Command::decode(&encoded), Ok((stamp, command)));
    }
}

fn stored_record(bytes: &Bytes) {
    let Ok(stored) = record::StoredRecord::decode(bytes.clone()) else {
        return;
    };
    let value = stored.value().unwrap_or_default();
    let encoded = record::StoredRecord::new(stored.header, &value, stored.header.revision);
    let decoded = record::StoredRecord::decode(encoded.into_bytes()).expect("record decodes");
    assert_eq!(
        (decoded.header, decoded.value()),
        (stored.header, Some(value))
    );
}

fn transactions(lock: Option<(Bytes, Bytes)>, decision: Option<(Bytes, Bytes)>) {
    if let Ok(transactions) = TxnTable::rebuild(
        TxnWatermarks::default(),
        lock.map(Ok::<_, Corruption>),
        decision.map(Ok),
    ) {
        assert_ne!(transactions, TxnTable::default());
    }
}

/// Rebuilds the table that deduplicates writes, from one session and two *outcome rows*. Such a row
/// has the results of the writes in one log entry. The log indexes 5 and 6 are arbitrary.
fn outcomes(mut input: Input<'_>) {
    let floor = SessionMeta {
        session: SessionId(input.number()),
        floor: input.number(),
        first_index: u64::from(input.byte()),
        last_used_ms: 0,
        last_revision: Revision::ZERO,
    };
    let rows = [(5, input.section()), (6, input.section())];
    let Ok(sessions) = SessionTable::rebuild([floor], Revision::ZERO, rows) else {
        return;
    };
    assert_eq!(sessions.validate(), Ok(()));
    let floors: Vec<_> = sessions.metas().collect();
    let rows = sessions
        .live_entries()
        .filter_map(|index| Some((index, sessions.row(index)?)));
    assert_eq!(
        SessionTable::rebuild(floors, Revision::ZERO, rows),
        Ok(sessions.clone())
    );
}

/// Checks that each kind of row key that `key` decodes as encodes to the same bytes.
fn key(key: &Bytes) {
    if let Some((user_key, idempotency_key)) = keys::decode_idempotency_key(key) {
        assert_eq!(keys::idempotency_key(&user_key, &idempotency_key), *key);
    }
    if let Some((anchor, txn)) = keys::decode_decision_key(key) {
        assert_eq!(keys::decision(&anchor, txn), *key);
    }
    if let Some(user_key) = keys::locked_key(key) {
        assert_eq!(keys::lock(&user_key), *key);
    }
    if let Some(range) = keys::decode_range_row_key(key) {
        assert_eq!(keys::range_row(range)[..], key[..]);
    }
    if let Some(index) = keys::decode_outcomes_index(key) {
        // The log index follows a tag byte and the range ID.
        assert_eq!(key[9..], index.to_be_bytes());
    }
    if let Some(user_key) = keys::user_key(key) {
        assert_eq!(keys::RecordKey::new(&user_key).as_ref(), &key[..]);
    }
}
