//! Tests of the idempotency table.
//!
//! An idempotency key is scoped to a user key, and is remembered for a *window*. A *fingerprint*
//! identifies the contents of a request, so a retry has the same one. A client may number its keys
//! (`client/7`), and reports with each write its *floor*: the number below which all its writes are
//! finished. The floor is stored in the rows of those writes. If a split would leave one half
//! without it, that half gets a *floor marker* row.

use holdfast_common::proto::kv::CommittedTxn;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use proptest::prelude::*;

use super::*;

const WINDOW_MS: u64 = 600_000;

/// An idempotency table and its on-disk rows, for checking recovery after each write.
#[derive(Default)]
struct Fixture {
    keys: IdempotencyTable,
    rows: BTreeMap<Bytes, Bytes>,
}

impl Fixture {
    /// Sends a write to the user key `key` with the idempotency key `id`. If it is new, its outcome
    /// has the revision `now_ms`.
    fn write(
        &mut self,
        now_ms: u64,
        key: &str,
        id: &str,
        window_ms: u64,
        fingerprint: u128,
    ) -> IdempotencyAdmission {
        let idempotency_key = IdempotencyKey {
            bytes: id.to_owned().into(),
            window_ms,
            done_below: 0,
        };
        self.write_with_key(now_ms, key, &idempotency_key, fingerprint)
    }

    /// Sends the write with the number `write_numbered`, of a client whose floor is `done`.
    fn write_numbered(
        &mut self,
        now_ms: u64,
        key: &str,
        write_numbered: u64,
        done: u64,
    ) -> IdempotencyAdmission {
        let idempotency_key = IdempotencyKey {
            bytes: format!("client/{write_numbered}").into(),
            window_ms: 100,
            done_below: done,
        };
        self.write_with_key(now_ms, key, &idempotency_key, 7)
    }

    fn write_with_key(
        &mut self,
        now_ms: u64,
        key: &str,
        idempotency_key: &IdempotencyKey,
        fingerprint: u128,
    ) -> IdempotencyAdmission {
        let mut rows = WriteBatch::default();
        self.keys.expire(now_ms, &mut rows);
        let admission = self.keys.admit(
            key.as_bytes(),
            idempotency_key,
            fingerprint,
            now_ms,
            &mut rows,
        );
        if admission == IdempotencyAdmission::New {
            let outcome = WriteOutcome::Created(Revision(now_ms));
            self.keys.record(
                key.as_bytes(),
                idempotency_key,
                fingerprint,
                now_ms,
                &outcome,
                &mut rows,
            );
        }
        self.persist(&rows);
        admission
    }

    /// Applies `rows`, and checks that a restart would rebuild the same table from them.
    fn persist(&mut self, rows: &WriteBatch) {
        for row in rows.rows() {
            match &row.value {
                Some(value) => drop(
                    self.rows
                        .insert(bytes::Bytes::copy_from_slice(&row.key), value.clone()),
                ),
                None => drop(self.rows.remove(&row.key[..])),
            }
        }
        self.keys.validate(&Span::everything()).unwrap();
        assert_eq!(
            IdempotencyTable::rebuild(self.rows.clone()).unwrap(),
            self.keys
        );
    }
}

/// Returns the admission of a retry of the write that was applied at `ms`.
fn duplicate(ms: u64) -> IdempotencyAdmission {
    IdempotencyAdmission::Duplicate(WriteOutcome::Created(Revision(ms)))
}

#[test]
fn idempotency_key_is_bound_to_its_first_write() {
    let mut table = Fixture::default();
    assert_eq!(table.write(1, "k", "t", 100, 7), IdempotencyAdmission::New);
    assert_eq!(table.write(2, "k", "t", 100, 7), duplicate(1));
    assert_eq!(
        table.write(3, "k", "t", 100, 8),
        IdempotencyAdmission::Reused
    );
    assert_eq!(table.write(4, "k", "u", 100, 8), IdempotencyAdmission::New);
    assert_eq!(table.write(5, "l", "t", 100, 8), IdempotencyAdmission::New);
    assert_eq!(table.write(6, "k", "t", 100, 7), duplicate(1));
}

#[test]
fn idempotency_key_can_be_reused_after_its_window() {
    let mut table = Fixture::default();
    assert_eq!(
        table.write(1_000, "k", "t", 50, 7),
        IdempotencyAdmission::New
    );
    assert_eq!(table.write(1_049, "k", "t", 50, 7), duplicate(1_000));
    assert_eq!(
        table.write(1_050, "k", "t", 50, 8),
        IdempotencyAdmission::New
    );
    assert_eq!(table.write(1_051, "k", "t", 50, 8), duplicate(1_050));
    assert_eq!(
        table.write(2_000, "other", "t", 50, 8),
        IdempotencyAdmission::New
    );
    assert_eq!(table.rows.len(), 1, "a later write evicts expired keys");
}

#[test]
fn window_starts_again_after_the_clock_is_set_back() {
    let mut table = Fixture::default();
    let before_ms = 100 * MAX_CLOCK_SETBACK_MS;
    table.write(before_ms, "k", "t", 50, 7);
    for now_ms in [1_000, 1_049] {
        assert_eq!(table.write(now_ms, "k", "t", 50, 7), duplicate(before_ms));
    }
    assert_eq!(
        table.write(1_050, "k", "t", 50, 7),
        IdempotencyAdmission::New
    );
}

#[test]
fn full_table_rejects_new_keys_until_a_window_ends() {
    let mut table = IdempotencyTable::default();
    let mut rows = WriteBatch::default();
    let mut write = |now_ms: u64, id: usize| {
        let idempotency_key = IdempotencyKey {
            bytes: id.to_string().into(),
            window_ms: WINDOW_MS,
            done_below: 0,
        };
        let admission = table.admit(b"k", &idempotency_key, 0, now_ms, &mut rows);
        if admission == IdempotencyAdmission::New {
            table.record(
                b"k",
                &idempotency_key,
                0,
                now_ms,
                &WriteOutcome::WasAbsent,
                &mut rows,
            );
        }
        assert!(table.records.len() <= MAX_IDEMPOTENCY_KEYS && table.bytes <= MAX_BYTES);
        admission
    };
    for id in 0..MAX_IDEMPOTENCY_KEYS {
        assert_eq!(
            write(1_000 + id as u64 / 1_000, id),
            IdempotencyAdmission::New
        );
    }
    assert_eq!(
        write(999 + WINDOW_MS, MAX_IDEMPOTENCY_KEYS),
        IdempotencyAdmission::Full
    );
    assert_eq!(
        write(999 + WINDOW_MS, 0),
        IdempotencyAdmission::Duplicate(WriteOutcome::WasAbsent)
    );
    assert_eq!(
        write(1_000 + WINDOW_MS, MAX_IDEMPOTENCY_KEYS),
        IdempotencyAdmission::New,
        "the oldest key is evicted"
    );
    assert_eq!(
        write(1_000 + WINDOW_MS, MAX_IDEMPOTENCY_KEYS + 1),
        IdempotencyAdmission::New
    );
}

#[test]
fn memory_usage_is_bounded() {
    let mut table = IdempotencyTable::default();
    let mut rows = WriteBatch::default();
    let key = vec![b'k'; 4_096];
    let mut rejected = 0;
    for id in 0..5_000u32 {
        let idempotency_key = IdempotencyKey {
            bytes: id.to_string().into(),
            window_ms: WINDOW_MS,
            done_below: 0,
        };
        match table.admit(&key, &idempotency_key, 0, 1, &mut rows) {
            IdempotencyAdmission::New => table.record(
                &key,
                &idempotency_key,
                0,
                1,
                &WriteOutcome::WasAbsent,
                &mut rows,
            ),
            other => {
                assert_eq!(other, IdempotencyAdmission::Full);
                rejected += 1;
            }
        }
    }
    assert!(table.bytes <= MAX_BYTES && rejected > 0);
}

/// Sends write `number` of a principal's client. The user key is long, so few writes fill a table.
fn write_as(
    table: &mut IdempotencyTable,
    owner: PrincipalId,
    (number, done_below): (u64, u64),
    now_ms: u64,
) -> IdempotencyAdmission {
    let key = [b'k'; 4_096];
    let mut rows = WriteBatch::default();
    let id = IdempotencyKey {
        bytes: owner.scope(format!("client/{number:05}").as_bytes()),
        window_ms: WINDOW_MS,
        done_below,
    };
    let admission = table.admit(&key, &id, 0, now_ms, &mut rows);
    if admission == IdempotencyAdmission::New {
        let outcome = WriteOutcome::Created(Revision(now_ms));
        table.record(&key, &id, 0, now_ms, &outcome, &mut rows);
    }
    admission
}

#[test]
fn tenants_cannot_block_or_evict_other_principals() {
    use IdempotencyAdmission::{Full, New};
    use PrincipalId::{Admin, Tenant};

    let table = &mut IdempotencyTable::default();
    let fill = |table: &mut _, id| (1..).find(|n| write_as(table, Tenant(id), (*n, 1), 2) == Full);

    // After one write of tenant 99, 50 tenants each write until they are rejected. The first 31 at
    // least must get some room. Then a new tenant is rejected, but not an admin.
    assert_eq!(write_as(table, Tenant(99), (1, 1), 1), New);
    for id in 0..50 {
        let first_rejected = fill(table, id);
        assert!(first_rejected > Some(1) || id > 30, "tenant {id}");
    }
    assert_eq!(write_as(table, Tenant(50), (1, 1), 2), Full);
    assert_eq!(write_as(table, Admin(1), (1, 1), 2), New);
    // A tenant at its limit can release its own keys.
    assert_eq!(write_as(table, Tenant(0), (9_000, 2), 2), New);

    // Just before the first window ends, no key has been evicted to make room.
    let later = WINDOW_MS;
    assert_eq!(write_as(table, Tenant(0), (9_001, 2), later), Full);
    assert_eq!(write_as(table, Tenant(99), (1, 1), later), duplicate(1));
    assert!(table.bytes <= MAX_TABLE_BYTES);
    table.validate(&Span::everything()).unwrap();
}

#[test]
fn idempotency_keys_follow_user_keys_in_split_and_merge() {
    let mut table = Fixture::default();
    for key in ["a", "b", "c", "d"] {
        assert_eq!(table.write(1, key, "t", 100, 7), IdempotencyAdmission::New);
    }
    let original = table.keys.clone();
    let mut rows = WriteBatch::default();
    let right = table.keys.split_off(b"", b"c", &mut rows);
    assert!(rows.rows().is_empty(), "no row moves");
    table.keys.validate(&Span::new("", "c").unwrap()).unwrap();
    right.validate(&Span::new("c", "").unwrap()).unwrap();
    assert_eq!((table.keys.records.len(), right.records.len()), (2, 2));
    table.keys.merge(right);
    assert_eq!(table.keys, original);
    table.keys.validate(&Span::everything()).unwrap();
    assert_eq!(table.write(2, "d", "t", 100, 7), duplicate(1));
}

#[test]
fn finished_keys_are_evicted_and_late_duplicates_rejected() {
    let mut table = Fixture::default();
    for number in 1..=10 {
        assert_eq!(
            table.write_numbered(1, "k", number, 1),
            IdempotencyAdmission::New
        );
    }
    assert_eq!(
        table.write_numbered(2, "k", 4, 1),
        duplicate(1),
        "write 4 is not finished yet"
    );
    assert_eq!(
        table.write_numbered(3, "l", 11, 9),
        IdempotencyAdmission::New
    );
    assert_eq!(
        table.rows.len(),
        3,
        "9, 10 and 11 can still be retried, whatever their user key"
    );
    assert_eq!(
        table.write_numbered(4, "k", 4, 1),
        IdempotencyAdmission::Reused,
        "late duplicate"
    );
    assert_eq!(
        table.write_numbered(4, "k", 8, 8),
        IdempotencyAdmission::Reused
    );
    assert_eq!(table.write_numbered(4, "k", 9, 1), duplicate(1));
    assert_eq!(
        table.write_numbered(5, "k", 12, 10),
        IdempotencyAdmission::New,
        "numbers finish in any order"
    );
    // Other clients and unnumbered keys are unaffected.
    assert_eq!(
        table.write(6, "k", "other/4", 100, 7),
        IdempotencyAdmission::New
    );
    assert_eq!(
        table.write(6, "k", "client", 100, 7),
        IdempotencyAdmission::New
    );
    // A write cannot declare itself finished.
    assert_eq!(
        table.write_numbered(7, "k", 13, 1_000),
        IdempotencyAdmission::New
    );
    assert_eq!(table.write_numbered(7, "k", 13, 1_000), duplicate(7));
    assert_eq!(
        table.write_numbered(8, "k", 14, 14),
        IdempotencyAdmission::New
    );
}

#[test]
fn numbered_keys_never_fill_the_table() {
    let mut table = IdempotencyTable::default();
    let mut rows = WriteBatch::default();
    for number in 1..3 * MAX_IDEMPOTENCY_KEYS as u64 {
        let idempotency_key = IdempotencyKey {
            bytes: format!("client/{number}").into(),
            window_ms: WINDOW_MS,
            done_below: number.saturating_sub(50).max(1),
        };
        assert_eq!(
            table.admit(b"k", &idempotency_key, 0, 1, &mut rows),
            IdempotencyAdmission::New
        );
        table.record(
            b"k",
            &idempotency_key,
            0,
            1,
            &WriteOutcome::WasAbsent,
            &mut rows,
        );
        rows = WriteBatch::default();
    }
    // Only the last write and the 50 unfinished ones before it remain.
    assert_eq!(table.records.len(), 51);
}

#[test]
fn both_halves_of_a_split_keep_client_floors() {
    let mut table = Fixture::default();
    for number in 1..=6 {
        assert_eq!(
            table.write_numbered(1, "a", number, 1),
            IdempotencyAdmission::New
        );
    }
    assert_eq!(
        table.write_numbered(2, "x", 7, 6),
        IdempotencyAdmission::New,
        "this row is right of the split key"
    );
    let mut rows = WriteBatch::default();
    let right = table.keys.split_off(b"", b"m", &mut rows);
    right.validate(&Span::new("m", "").unwrap()).unwrap();
    table
        .rows
        .retain(|key, _| keys::decode_idempotency_key(key).unwrap().0 < "m");
    table.persist(&rows);
    assert_eq!(
        table.write_numbered(3, "a", 3, 1),
        IdempotencyAdmission::Reused,
        "late duplicate"
    );
    assert_eq!(
        table.write_numbered(3, "a", 6, 1),
        duplicate(1),
        "write 6 can still be retried"
    );
    // After the merge, the floor markers are evicted like any other finished key.
    table.keys.merge(right);
    let x = keys::idempotency_key(b"x", b"client/7");
    table.rows.insert(
        x,
        proto::ROW.encode(&table.keys.records[&scoped_key(b"x", b"client/7")]),
    );
    assert_eq!(
        table.write_numbered(4, "x", 8, 8),
        IdempotencyAdmission::New
    );
    assert_eq!(table.keys.records.len(), 1);
    assert_eq!(
        table.write_numbered(5, "b", 5, 1),
        IdempotencyAdmission::Reused
    );
}

/// With many clients, one copy of a 4 KiB split key per floor marker would take about 100 MB.
#[test]
fn floor_markers_share_one_copy_of_the_start_key() {
    let mut table = Fixture::default();
    for client in ["a", "b", "c"] {
        let idempotency_key = IdempotencyKey {
            bytes: format!("{client}/2").into(),
            window_ms: 100,
            done_below: 1,
        };
        assert_eq!(
            table.write_with_key(1, "k", &idempotency_key, 7),
            IdempotencyAdmission::New
        );
    }
    let mut rows = WriteBatch::default();
    let right = table.keys.split_off(b"", b"m", &mut rows);
    let written = rows.rows().iter();
    let written = written.map(|row| {
        (
            bytes::Bytes::copy_from_slice(&row.key),
            row.value.clone().unwrap(),
        )
    });
    let rebuilt = IdempotencyTable::rebuild(written).unwrap();
    assert_eq!(rebuilt, right);
    for part in [right, rebuilt] {
        let copies: BTreeSet<_> = part.records.keys().map(|name| name.key.as_ptr()).collect();
        assert_eq!((part.records.len(), copies.len()), (3, 1));
    }
}

#[test]
fn cached_txn_outcome_matches_its_row() {
    let mut table = Fixture::default();
    let idempotency_key = IdempotencyKey {
        bytes: "t".into(),
        window_ms: 100,
        done_below: 0,
    };
    let outcome = WriteOutcome::Committed(Box::new(CommittedTxn {
        conditions_met: true,
        revision: Revision(5),
        reads: Some(vec![None]),
        finished: None,
    }));
    let mut rows = WriteBatch::default();
    table
        .keys
        .record(b"k", &idempotency_key, 7, 1, &outcome, &mut rows);
    table.persist(&rows);
}

#[test]
fn corrupt_rows_are_rejected() {
    let mut table = Fixture::default();
    table.write(1, "k", "t", 100, 7);
    let (key, row) = table.rows.pop_first().unwrap();
    for len in 0..row.len() {
        assert!(
            IdempotencyTable::rebuild([(key.clone(), row.slice(..len))]).is_err(),
            "{len}"
        );
    }
    assert!(IdempotencyTable::rebuild([(key.slice(1..), row.clone())]).is_err());
    let other_version = [&[3], &row[1..]].concat();
    assert!(IdempotencyTable::rebuild([(key, other_version.into())]).is_err());
}

proptest! {
    /// After every step, the table rebuilt from its rows equals the one in memory.
    #[test]
    fn memory_and_rows_agree(
        steps in prop::collection::vec(
            (0u64..40, 0u8..4, 0u8..4, 1u64..60, 0u128..2, 0u64..9),
            0..60,
        ),
    ) {
        let mut table = Fixture::default();
        let mut now_ms = 0;
        let mut number = 0;
        for (wait, key, id, window_ms, fingerprint, in_flight) in steps {
            now_ms += wait;
            table.write(now_ms, &key.to_string(), &id.to_string(), window_ms, fingerprint);
            number += 1;
            table.write_numbered(
                now_ms,
                &key.to_string(),
                number,
                (number + 1).saturating_sub(in_flight),
            );
        }
    }
}
