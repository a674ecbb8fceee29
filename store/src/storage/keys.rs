//! On-disk key encoding: the layout of the data engine.
//!
//! | tag | rest of the key | value |
//! |---|---|---|
//! | `0x01` | range ID (8 bytes, big endian) | [range row](crate::fsm::range_row): descriptor and apply state of a replica |
//! | `0x02` | user key | [record](crate::storage::record): header and value |
//! | `0x03` | range ID, log index (8 + 8 bytes, big endian) | [outcomes](crate::fsm::sessions) of that entry's writes |
//! | `0x04` | escaped user key, idempotency key | [result of the idempotent write](crate::fsm::idempotency) |
//! | `0x05` | user key | [lock](crate::fsm::transactions) of a cross-range (2PC) transaction |
//! | `0x06` | escaped anchor key, transaction ID (8 + 8 bytes, big endian) | [decision](crate::fsm::transactions): remaining writes of a committed transaction |
//! | `0x08`, `0x09` | | [client leases](crate::fsm::leases), in the system range |
//! | `0x0a` | escaped user key, revision (8 bytes, big endian) | a [large value](crate::storage::record) |
//! | `0x10` to `0x13` | | [MVCC history](crate::storage::history) |
//! | `0x14` | start of an interval of value rows | its end: an ingestion may have left values without an owner there |
//! | `0xf0` | expiry time (8 bytes, big endian), user key | none: the expiry index |
//! | `0xf1` | lease ID (8 bytes, big endian), user key | none: the lease index |
//!
//! Tag `0x00` is reserved for the engine's per-batch sequence marker.
//!
//! A *value row* holds a large value, and its *owner* is the record or undo row that refers to it.
//! An *undo row* holds the record that a change replaced. An *ingestion* installs a Raft snapshot
//! by writing SSTs directly. An *escaped* key is encoded so that rows sort by user key although a
//! suffix follows it (see [`idempotency_key`]).
//!
//! Records, idempotency keys, locks and decisions carry no range ID. All ranges share one ordered
//! key space, so a split moves no data. Tags are stable for the life of the format
//! (`docs/internals/disk-format.md`).

use bytes::Bytes;
use holdfast_common::proto::txn::{TxnId, TxnTimestamp};
use holdfast_common::types::ids::{LeaseId, RangeId};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use smallvec::SmallVec;

/// Tag of range rows.
pub const RANGE: u8 = 0x01;
/// Tag of records.
pub const RECORD: u8 = 0x02;
/// Tag of outcome rows.
pub const OUTCOMES: u8 = 0x03;

/// Tag of idempotency keys.
pub const IDEMPOTENCY_KEY: u8 = 0x04;
/// Tag of transaction locks.
pub const LOCK: u8 = 0x05;
/// Tag of transaction decisions.
pub const DECISION: u8 = 0x06;

/// The whole key of the lease service's counters.
pub const LEASE_COUNTERS: u8 = 0x08;
/// Tag of client leases.
pub const LEASE: u8 = 0x09;

/// Tag of value rows.
pub const VALUE: u8 = 0x0a;

/// Tag of undo rows.
pub const UNDO: u8 = 0x10;
/// Tag of the size samples: a few undo rows have one, from which the store estimates the size of
/// the history.
pub const SIZE_SAMPLE: u8 = 0x11;
/// Tag of the revision index.
pub const REVISION_INDEX: u8 = 0x12;
/// Key of the store's GC revision, below which history may be dropped.
pub const GC_REVISION: &[u8] = &[0x13];

/// Tag of the rows that mark where an unfinished ingestion may have left values without an owner.
pub const INGESTION: u8 = 0x14;

/// The intervals that a range owns through its span, in key order.
pub const SPAN_INTERVALS: [fn(&Span) -> Interval; 8] = [
    records,
    idempotency_keys,
    locks,
    decisions,
    lease_rows,
    value_rows,
    undo_rows,
    size_samples,
];
/// Tag of the expiry index. The indexes have the highest tags, because an ingestion writes their
/// rows last.
pub const EXPIRY: u8 = 0xf0;
/// Tag of the lease index.
pub const LEASED_KEY: u8 = 0xf1;

/// Returns true if rows with this tag are not added to the *overlay*, the engine's in-memory table
/// through which point reads see writes that are not committed yet.
///
/// These rows are read only through [engine snapshots](crate::storage::engine::EngineSnapshot).
/// They are a range's history and the metadata that it writes when it applies entries, except
/// decisions. Value rows need no overlay either, because a record includes its value until both are
/// committed.
pub fn bypasses_overlay(tag: u8) -> bool {
    matches!(
        tag,
        RANGE
            | OUTCOMES
            | IDEMPOTENCY_KEY
            | LOCK
            | EXPIRY
            | LEASED_KEY
            | VALUE
            | UNDO
            | SIZE_SAMPLE
    )
}

/// Length of a range row's key.
pub const RANGE_KEY_BYTES: usize = 9;
/// Length of an outcome row's key.
pub const OUTCOMES_KEY_BYTES: usize = 17;
/// Length of the transaction ID in a decision's key.
const TXN_ID_BYTES: usize = 16;

/// A half-open interval of stored keys, `[start, end)`. Unlike a span of user keys, it is never
/// unbounded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interval {
    /// Inclusive start key.
    pub start: Bytes,
    /// Exclusive end key.
    pub end: Bytes,
}

impl Interval {
    /// Returns the interval of all keys with `tag`.
    pub(crate) fn of_tag(tag: u8) -> Self {
        Self {
            start: tagged(tag, &[]),
            end: tagged(tag + 1, &[]),
        }
    }

    /// Returns the interval with `prefix` before each of its keys.
    pub(super) fn prefixed(&self, prefix: &[u8]) -> Self {
        Self {
            start: [prefix, &self.start].concat().into(),
            end: [prefix, &self.end].concat().into(),
        }
    }

    /// Returns true if `key` is in the interval.
    pub fn contains(&self, key: &[u8]) -> bool {
        *key >= *self.start && *key < *self.end
    }
}

/// Returns the key of a range's row.
pub fn range_row(range: RangeId) -> [u8; RANGE_KEY_BYTES] {
    let mut key = [RANGE; RANGE_KEY_BYTES];
    key[1..].copy_from_slice(&range.0.to_be_bytes());
    key
}

/// Returns the range ID in a range row's key, or `None` for any other key.
pub fn decode_range_row_key(key: &[u8]) -> Option<RangeId> {
    let (&tag, rest) = key.split_first()?;
    let id = <[u8; 8]>::try_from(rest).ok()?;
    (tag == RANGE).then(|| RangeId(u64::from_be_bytes(id)))
}

/// Returns the interval of all range rows.
pub fn all_range_rows() -> Interval {
    Interval::of_tag(RANGE)
}

/// Returns the interval that contains only this range's row.
pub fn range_row_interval(range: RangeId) -> Interval {
    let start = Bytes::copy_from_slice(&range_row(range));
    let end = successor(&start);
    Interval { start, end }
}

/// Returns the user key in a record's key without copying, or `None` for any other key.
pub fn user_key(key: &Bytes) -> Option<Bytes> {
    (key.first() == Some(&RECORD)).then(|| key.slice(1..))
}

/// Returns the key of the record for `user_key`. [`RecordKey`] avoids the allocation for
/// short-lived keys.
pub fn record(user_key: &[u8]) -> Bytes {
    tagged(RECORD, user_key)
}

/// Returns the interval of the records in `span`.
pub fn records(span: &Span) -> Interval {
    span_interval(RECORD, span)
}

/// Returns the key of the lock on `user_key`.
pub fn lock(user_key: &[u8]) -> Bytes {
    tagged(LOCK, user_key)
}

/// Returns the user key in a lock's key without copying, or `None` for any other key.
pub fn locked_key(key: &Bytes) -> Option<Bytes> {
    (key.first() == Some(&LOCK)).then(|| key.slice(1..))
}

/// Returns the interval of the locks in `span`.
pub fn locks(span: &Span) -> Interval {
    span_interval(LOCK, span)
}

/// Returns the key of the outcome row for the log entry at `index`.
pub fn outcomes(range: RangeId, index: u64) -> [u8; OUTCOMES_KEY_BYTES] {
    let mut key = [OUTCOMES; OUTCOMES_KEY_BYTES];
    key[1..9].copy_from_slice(&range.0.to_be_bytes());
    key[9..].copy_from_slice(&index.to_be_bytes());
    key
}

/// Returns the log index in an outcome row's key, or `None` for any other key.
pub fn decode_outcomes_index(key: &[u8]) -> Option<u64> {
    if key.len() != OUTCOMES_KEY_BYTES || key[0] != OUTCOMES {
        return None;
    }
    <[u8; 8]>::try_from(&key[9..]).ok().map(u64::from_be_bytes)
}

/// Returns the interval of all outcome rows of a range.
pub fn all_outcomes(range: RangeId) -> Interval {
    Interval {
        start: Bytes::copy_from_slice(&outcomes(range, 0)),
        end: successor(&outcomes(range, u64::MAX)),
    }
}

/// Returns the stored key for idempotency key `id` of a write to `user_key`. Each zero byte of the
/// user key is followed by `0xff`, and `0x00 0x01` terminates it, so these rows sort by user key
/// regardless of `id`.
pub fn idempotency_key(user_key: &[u8], id: &[u8]) -> Bytes {
    escape_with_suffix(IDEMPOTENCY_KEY, user_key, id)
}

/// Splits the key of an idempotency row into the user key and the idempotency key.
pub fn decode_idempotency_key(key: &[u8]) -> Option<(Bytes, Bytes)> {
    let (user_key, id) = unescape(IDEMPOTENCY_KEY, key)?;
    Some((user_key, Bytes::copy_from_slice(id)))
}

/// Returns the interval of the idempotency keys for the user keys in `span`.
pub fn idempotency_keys(span: &Span) -> Interval {
    escaped_span_interval(IDEMPOTENCY_KEY, span)
}

/// Returns the key of a transaction's decision, which sorts by its anchor. The anchor is escaped as
/// in [`idempotency_key`].
pub fn decision(anchor: &[u8], txn: TxnId) -> Bytes {
    let mut id = [0; TXN_ID_BYTES];
    id[..8].copy_from_slice(&txn.started_at.0.to_be_bytes());
    id[8..].copy_from_slice(&txn.router.to_be_bytes());
    escape_with_suffix(DECISION, anchor, &id)
}

/// Splits a decision's key into the anchor and the transaction ID.
pub fn decode_decision_key(key: &[u8]) -> Option<(Bytes, TxnId)> {
    let (anchor, id) = unescape(DECISION, key)?;
    let id = u128::from_be_bytes(<[u8; TXN_ID_BYTES]>::try_from(id).ok()?);
    let txn = TxnId {
        started_at: TxnTimestamp((id >> 64) as u64),
        router: id as u64,
    };
    Some((anchor, txn))
}

/// Returns the key of the value row that the write at `revision` added for `user_key`.
pub fn value_row(user_key: &[u8], revision: Revision) -> Bytes {
    escape_with_suffix(VALUE, user_key, &revision.0.to_be_bytes())
}

/// Returns the interval of the value rows of the keys in `span`.
pub fn value_rows(span: &Span) -> Interval {
    escaped_span_interval(VALUE, span)
}

/// Returns the interval of the undo rows of the keys in `span`.
pub fn undo_rows(span: &Span) -> Interval {
    escaped_span_interval(UNDO, span)
}

/// Returns the interval of the size samples of the keys in `span`.
pub fn size_samples(span: &Span) -> Interval {
    undo_rows(span).prefixed(&[SIZE_SAMPLE])
}

/// Returns the interval of the decisions whose anchors are in `span`.
pub fn decisions(span: &Span) -> Interval {
    escaped_span_interval(DECISION, span)
}

/// Returns the key of a lease's row.
pub fn lease(id: LeaseId) -> Bytes {
    tagged(LEASE, &id.0.to_be_bytes())
}

/// Returns the interval of all rows of the lease service. It is empty for a user range.
pub fn lease_rows(span: &Span) -> Interval {
    let end = if span.is_system() {
        LEASE + 1
    } else {
        LEASE_COUNTERS
    };
    Interval {
        start: tagged(LEASE_COUNTERS, &[]),
        end: tagged(end, &[]),
    }
}

fn span_interval(tag: u8, span: &Span) -> Interval {
    encode_span(tag, span, |bound| tagged(tag, bound))
}

fn escaped_span_interval(tag: u8, span: &Span) -> Interval {
    encode_span(tag, span, |bound| escape(tag, bound, 0).into())
}

fn encode_span(tag: u8, span: &Span, encode: impl Fn(&[u8]) -> Bytes) -> Interval {
    let start = encode(span.start());
    let end = match span.end() {
        // The system span must get an empty interval. Its bounds enclose the empty key, which is no
        // user key, but under which the first user range stores some of its idempotency rows.
        _ if span.is_system() => start.clone(),
        end if end.is_empty() => Bytes::copy_from_slice(&[tag + 1]),
        end => encode(end),
    };
    Interval { start, end }
}

/// Encodes the tag, the escaped user key, the terminator and `suffix`.
pub(super) fn escape_with_suffix(tag: u8, user_key: &[u8], suffix: &[u8]) -> Bytes {
    let mut key = escape(tag, user_key, 2 + suffix.len());
    key.extend_from_slice(&[0x00, 0x01]);
    key.extend_from_slice(suffix);
    Bytes::from(key)
}

fn escape(tag: u8, user_key: &[u8], extra_capacity: usize) -> Vec<u8> {
    let mut key = Vec::with_capacity(1 + user_key.len() + extra_capacity);
    key.push(tag);
    for byte in user_key {
        key.push(*byte);
        if *byte == 0 {
            key.push(0xff);
        }
    }
    key
}

/// Decodes an escaped key with this tag into the user key and the suffix.
pub(super) fn unescape(tag: u8, key: &[u8]) -> Option<(Bytes, &[u8])> {
    let mut rest = key.strip_prefix(&[tag])?;
    let mut user_key = Vec::with_capacity(rest.len());
    loop {
        let zero = rest.iter().position(|byte| *byte == 0)?;
        user_key.extend_from_slice(&rest[..zero]);
        match rest.get(zero + 1)? {
            0xff => user_key.push(0),
            0x01 => return Some((user_key.into(), &rest[zero + 2..])),
            _ => return None,
        }
        rest = &rest[zero + 2..];
    }
}

/// Returns the smallest key greater than `key`.
pub fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

fn tagged(tag: u8, rest: &[u8]) -> Bytes {
    [&[tag], rest].concat().into()
}

/// A record's key for a point read, stored on the stack unless it is long.
pub struct RecordKey(SmallVec<[u8; 128]>);

impl RecordKey {
    /// Builds the key of the record for `user_key`.
    pub fn new(user_key: &[u8]) -> Self {
        let mut key = SmallVec::from_slice(&[RECORD]);
        key.extend_from_slice(user_key);
        Self(key)
    }
}

impl AsRef<[u8]> for RecordKey {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_kinds_do_not_overlap() {
        let records = records(&Span::everything());
        for key in [
            &range_row(RangeId(u64::MAX))[..],
            &outcomes(RangeId(0), 0)[..],
        ] {
            assert!(!records.contains(key));
        }
        assert!(records.contains(RecordKey::new(&[0xff; 4096]).as_ref()));
        assert!(all_outcomes(RangeId(7)).contains(&outcomes(RangeId(7), u64::MAX)));
        assert!(!all_outcomes(RangeId(7)).contains(&outcomes(RangeId(8), 0)));
        assert!(!range_row_interval(RangeId(7)).contains(&range_row(RangeId(8))));
    }

    #[test]
    fn system_range_shares_no_row_with_user_ranges() {
        for rows in SPAN_INTERVALS {
            let system = rows(&Span::system());
            let user = rows(&Span::everything());
            assert!(system.start.max(user.start) >= system.end.min(user.end));
        }
    }

    #[test]
    fn keys_round_trip() {
        assert_eq!(
            decode_range_row_key(&range_row(RangeId(9))),
            Some(RangeId(9))
        );
        assert_eq!(decode_range_row_key(&outcomes(RangeId(9), 1)), None);
        assert_eq!(decode_outcomes_index(&outcomes(RangeId(9), 77)), Some(77));
        for length in [1, 127, 128, 129, 4096] {
            let user = vec![b'k'; length];
            let buffer = record(&user);
            assert_eq!(&buffer[..], RecordKey::new(&user).as_ref());
            assert_eq!(user_key(&buffer).as_deref(), Some(&user[..]));
        }
    }

    #[test]
    fn idempotency_keys_round_trip_and_sort_by_user_key() {
        let user_keys: [&[u8]; 8] = [
            b"\0", b"\0\0", b"\0\x01", b"\0\xff", b"a", b"a\0", b"a\0b", b"b",
        ];
        let mut rows = Vec::new();
        for user in user_keys {
            for id in [&b"\0"[..], b"x", b"\xff\0\x01"] {
                let row = idempotency_key(user, id);
                let (key, decoded) =
                    decode_idempotency_key(&row).expect("decode the idempotency key");
                assert_eq!((&key[..], &decoded[..]), (user, id));
                rows.push((user, row));
            }
        }
        for (user, row) in &rows {
            for start in user_keys {
                let span = Span::new(start, "").unwrap();
                assert_eq!(
                    idempotency_keys(&span).contains(row),
                    *user >= start,
                    "{user:?} from {start:?}"
                );
                let span = Span::new("", start).unwrap();
                assert_eq!(
                    idempotency_keys(&span).contains(row),
                    *user < start,
                    "{user:?} before {start:?}"
                );
            }
        }
        for malformed in [&b"\x04a"[..], b"\x04a\0", b"\x04a\0\x02", b"\x02a\0\x01"] {
            assert_eq!(decode_idempotency_key(malformed), None);
        }
    }

    #[test]
    fn locks_and_decisions_sort_by_user_key() {
        let txn = TxnId {
            started_at: TxnTimestamp(0x0102_0304),
            router: u64::MAX - 1,
        };
        for user in [&b"\0"[..], b"a", b"a\0b", b"b", b"\xff"] {
            let lock = lock(user);
            let decision = decision(user, txn);
            assert_eq!(locked_key(&lock).as_deref(), Some(user));
            let (anchor, decoded) =
                decode_decision_key(&decision).expect("decode the decision key");
            assert_eq!((&anchor[..], decoded), (user, txn));
            let span = Span::new("a", "b").unwrap();
            let is_inside = span.contains(user);
            assert_eq!(locks(&span).contains(&lock), is_inside, "{user:?}");
            assert_eq!(decisions(&span).contains(&decision), is_inside, "{user:?}");
            assert!(locks(&Span::everything()).contains(&lock));
            assert!(decisions(&Span::everything()).contains(&decision));
            assert_eq!(decode_decision_key(&decision[..decision.len() - 1]), None);
            assert_eq!(decode_idempotency_key(&decision), None);
        }
        assert_eq!(locked_key(&record(b"a")), None);
    }

    #[test]
    fn span_interval_contains_exactly_its_keys() {
        let span = Span::new("b", "d").unwrap();
        let interval = records(&span);
        for (key, inside) in [("a", false), ("b", true), ("c\u{7f}", true), ("d", false)] {
            assert_eq!(
                interval.contains(RecordKey::new(key.as_bytes()).as_ref()),
                inside,
                "{key}"
            );
        }
    }
}
