//! Tests of the session table, which applies each write at most once.
//!
//! A write has a session, a sequence number, and the session's *floor*: the number below which all
//! its writes are finished. `write_id` takes them in this order. A write below the floor is
//! *retired*: its outcome is evicted, and it is never applied. The outcomes of one log entry are
//! stored in one *outcome row*, which is *released* for deletion once all of them are evicted.

use super::*;

fn write_id(session: u64, sequence: u64, finished_below: u64) -> WriteId {
    WriteId {
        session: SessionId(session),
        sequence,
        finished_below,
        known_revision: None,
        revision: Revision::ZERO,
    }
}

/// A session table and its on-disk outcome rows, for checking recovery after each entry.
#[derive(Default)]
struct Fixture {
    sessions: SessionTable,
    rows: BTreeMap<u64, Bytes>,
}

impl Fixture {
    /// Applies one entry, recording an outcome for each new write. Returns each write's admission.
    fn apply_entry(
        &mut self,
        index: u64,
        now_ms: u64,
        write_ids: &[WriteId],
    ) -> Vec<SessionAdmission> {
        let mut released = Vec::new();
        let mut admissions = Vec::new();
        for write_id in write_ids {
            let admission = self.sessions.admit(*write_id, index, now_ms, &mut released);
            if admission == SessionAdmission::New {
                self.sessions.record(
                    *write_id,
                    index,
                    created(index, write_id.sequence),
                    &mut released,
                );
            }
            admissions.push(admission);
        }
        for index in released {
            self.rows.remove(&index);
        }
        if let Some(row) = self.sessions.row(index) {
            self.rows.insert(index, row);
        }
        self.sessions.validate().unwrap();
        assert_eq!(self.reloaded(), self.sessions, "state survives a restart");
        admissions
    }

    fn reloaded(&self) -> SessionTable {
        let floors: Vec<_> = self.sessions.metas().collect();
        let reloaded =
            SessionTable::rebuild(floors, self.sessions.evicted_revision(), self.rows.clone())
                .unwrap();
        reloaded.validate().unwrap();
        reloaded
    }
}

/// Returns an outcome that identifies the log entry and the write, so that a test can tell which
/// attempt was applied.
fn created(index: u64, sequence: u64) -> WriteOutcome {
    WriteOutcome::Created(Revision(index << 32 | sequence))
}

#[test]
fn duplicate_write_returns_the_cached_outcome() {
    let mut fixture = Fixture::default();
    assert_eq!(
        fixture.apply_entry(1, 0, &[write_id(7, 1, 0), write_id(7, 2, 0)]),
        [SessionAdmission::New, SessionAdmission::New]
    );
    assert_eq!(
        fixture.apply_entry(2, 0, &[write_id(7, 1, 0)]),
        [SessionAdmission::Duplicate(created(1, 1))]
    );
    assert_eq!(
        fixture.apply_entry(3, 0, &[write_id(8, 1, 0)]),
        [SessionAdmission::New],
        "sessions are independent"
    );
    assert_eq!(
        fixture.apply_entry(4, 0, &[write_id(7, 5, 0), write_id(7, 5, 0)]),
        [
            SessionAdmission::New,
            SessionAdmission::Duplicate(created(4, 5))
        ]
    );
}

#[test]
fn finished_writes_are_evicted_and_rejected() {
    let mut fixture = Fixture::default();
    fixture.apply_entry(1, 0, &[write_id(7, 1, 0), write_id(7, 2, 0)]);
    fixture.apply_entry(2, 0, &[write_id(7, 3, 0)]);
    assert_eq!(fixture.rows.len(), 2);
    fixture.apply_entry(3, 0, &[write_id(7, 4, 3)]);
    assert_eq!(
        fixture.rows.keys().collect::<Vec<_>>(),
        [&2, &3],
        "a row is deleted with its last outcome"
    );
    assert_eq!(
        fixture.apply_entry(4, 0, &[write_id(7, 1, 0)]),
        [SessionAdmission::Retired]
    );
    assert_eq!(
        fixture.apply_entry(5, 0, &[write_id(7, 3, 0)]),
        [SessionAdmission::Duplicate(created(2, 3))]
    );
    // Below the floor and never seen: a late copy of a write that the session abandoned.
    assert_eq!(
        fixture.apply_entry(6, 0, &[write_id(7, 0, 0)]),
        [SessionAdmission::Retired]
    );
}

#[test]
fn write_cannot_retire_itself() {
    let mut fixture = Fixture::default();
    assert_eq!(
        fixture.apply_entry(1, 0, &[write_id(7, 5, 100)]),
        [SessionAdmission::New]
    );
    assert_eq!(
        fixture.apply_entry(2, 0, &[write_id(7, 5, 100)]),
        [SessionAdmission::Duplicate(created(1, 5))]
    );
    assert_eq!(
        fixture.apply_entry(3, 0, &[write_id(7, u64::MAX, u64::MAX)]),
        [SessionAdmission::Retired]
    );
}

#[test]
fn row_is_deleted_when_all_its_outcomes_are_evicted() {
    let mut fixture = Fixture::default();
    fixture.apply_entry(1, 0, &[write_id(7, 1, 0), write_id(7, 2, 2)]);
    assert_eq!(fixture.rows.len(), 1);
    fixture.apply_entry(
        2,
        0,
        &[write_id(7, 3, 3), write_id(8, 1, 0), write_id(8, 2, 2)],
    );
    fixture.apply_entry(3, 0, &[write_id(7, 4, 4), write_id(8, 3, 3)]);
    assert_eq!(fixture.rows.keys().collect::<Vec<_>>(), [&3]);
}

#[test]
fn writes_without_a_session_are_not_recorded() {
    let mut fixture = Fixture::default();
    assert_eq!(
        fixture.apply_entry(1, 0, &[write_id(0, 1, 0), write_id(0, 1, 0)]),
        [SessionAdmission::New, SessionAdmission::New]
    );
    assert!(fixture.rows.is_empty());
    assert_eq!(fixture.sessions.metas().len(), 0);
}

#[test]
fn outcome_limit_evicts_and_retires_the_oldest_writes() {
    let mut fixture = Fixture::default();
    let per_entry = 1_024;
    for entry in 0..(MAX_OUTCOMES as u64 / per_entry) {
        let write_ids: Vec<_> = (0..per_entry)
            .map(|at| write_id(7, entry * per_entry + at, 0))
            .collect();
        fixture.apply_entry(entry + 1, 0, &write_ids);
    }
    assert_eq!(fixture.sessions.entries.live(), MAX_OUTCOMES);
    assert_eq!(
        fixture.apply_entry(100, 0, &[write_id(8, 1, 0)]),
        [SessionAdmission::New]
    );
    assert_eq!(
        fixture.sessions.entries.live(),
        MAX_OUTCOMES + 1 - per_entry as usize
    );
    assert_eq!(
        fixture.apply_entry(101, 0, &[write_id(7, per_entry - 1, 0)]),
        [SessionAdmission::Retired]
    );
    assert_eq!(
        fixture.apply_entry(102, 0, &[write_id(7, per_entry, 0)]),
        [SessionAdmission::Duplicate(created(2, per_entry))]
    );
}

#[test]
fn sessions_last_used_under_a_wrong_clock_do_not_displace_active_ones() {
    let now_ms = 10 * SESSION_IDLE_MS;
    for wrong_ms in [0, now_ms + 60_000, 2 * now_ms] {
        let mut fixture = Fixture::default();
        let old: Vec<_> = (1..=MAX_SESSIONS as u64)
            .map(|id| write_id(id, 1, 0))
            .collect();
        fixture.apply_entry(1, wrong_ms, &old);
        let active = [1, 1_000, 1_001].map(|id| write_id(id, 2, 0));
        fixture.apply_entry(2, now_ms, &active);
        assert_eq!(
            fixture.apply_entry(3, now_ms, &active),
            vec![SessionAdmission::Duplicate(created(2, 2)); 3]
        );
    }
}

#[test]
fn session_limit_evicts_the_least_recently_used() {
    let mut fixture = Fixture::default();
    for session in 1..=MAX_SESSIONS as u64 {
        fixture.apply_entry(session, 1_000 + session, &[write_id(session, 1, 0)]);
    }
    fixture.apply_entry(900, 2_000, &[write_id(1, 2, 0)]);
    fixture.apply_entry(901, 2_001, &[write_id(9_999, 1, 0)]);
    let sessions: Vec<_> = fixture
        .sessions
        .metas()
        .map(|floor| floor.session.0)
        .collect();
    assert!(sessions.contains(&1) && sessions.contains(&9_999) && !sessions.contains(&2));
    // Session 2 returns as a new session; its earlier outcomes must not be reloaded from disk
    // either.
    assert_eq!(
        fixture.apply_entry(902, 2_002, &[write_id(2, 1, 0)]),
        [SessionAdmission::New]
    );
}

/// Returns writes from enough sessions to evict the first, followed by a duplicate of the first
/// write.
fn writes_overflowing_session_limit() -> Vec<WriteId> {
    let sessions = (1..=MAX_SESSIONS as u64 + 1).chain([1]);
    sessions.map(|session| write_id(session, 1, 0)).collect()
}

/// The outcome row then lists the write twice on every replica, which must not prevent a restart.
#[test]
fn write_evicted_and_repeated_in_one_entry_reloads_once() {
    let mut fixture = Fixture::default();
    let write_ids = writes_overflowing_session_limit();
    let admissions = fixture.apply_entry(1, 0, &write_ids);
    assert!(
        admissions
            .iter()
            .all(|admission| *admission == SessionAdmission::New)
    );
    let row = decode_row(fixture.rows[&1].clone()).unwrap();
    let matching = row.iter().filter(|(session, ..)| *session == SessionId(1));
    assert_eq!(matching.count(), 2);
    assert_eq!(
        fixture
            .reloaded()
            .admit(write_id(1, 1, 0), 2, 0, &mut Vec::new()),
        SessionAdmission::Duplicate(created(1, 1))
    );
}

#[test]
fn idle_sessions_are_evicted_when_the_table_is_full() {
    let mut fixture = Fixture::default();
    for session in 1..=MAX_SESSIONS as u64 {
        fixture.apply_entry(session, 1_000, &[write_id(session, 1, 0)]);
    }
    fixture.apply_entry(900, 1_000 + SESSION_IDLE_MS - 1, &[write_id(1, 2, 0)]);
    fixture.apply_entry(901, 1_000 + SESSION_IDLE_MS, &[write_id(9_999, 1, 0)]);
    assert_eq!(
        fixture.sessions.metas().len(),
        2,
        "only the recently used session and the new one remain"
    );
}

#[test]
fn split_child_inherits_all_sessions() {
    let mut fixture = Fixture::default();
    fixture.apply_entry(11, 5, &[write_id(7, 1, 0), write_id(8, 4, 3)]);
    fixture.apply_entry(12, 6, &[write_id(7, 2, 0)]);
    let mut child = fixture.sessions.clone_for_split(5);
    child.validate().unwrap();
    let floors: Vec<_> = child.metas().collect();
    let reloaded = SessionTable::rebuild(
        floors,
        Revision::ZERO,
        [(5, fixture.sessions.combined_row().unwrap())],
    )
    .unwrap();
    assert_eq!(reloaded, child);
    let mut released = Vec::new();
    assert_eq!(
        child.admit(write_id(7, 1, 0), 6, 9, &mut released),
        SessionAdmission::Duplicate(created(11, 1))
    );
    assert_eq!(
        child.admit(write_id(8, 2, 0), 6, 9, &mut released),
        SessionAdmission::Retired
    );
    assert_eq!(
        child.admit(write_id(7, 9, 9), 6, 9, &mut released),
        SessionAdmission::New
    );
    assert_eq!(
        child.admit(write_id(8, 9, 9), 6, 9, &mut released),
        SessionAdmission::New
    );
    assert_eq!(
        released,
        [5],
        "the initial row is deleted with its last outcome"
    );
}

/// The size matters because a range caches up to 16,384 outcomes.
#[test]
fn outcome_is_two_words() {
    assert_eq!(size_of::<WriteOutcome>(), size_of::<[u64; 2]>());
}

#[test]
fn corrupt_rows_are_rejected() {
    let row = encode_row(1, [(SessionId(1), 2, created(3, 4))].into_iter());
    for len in 0..row.len() {
        assert_eq!(
            decode_row(row.slice(..len)).is_ok(),
            len == 1,
            "truncated to {len} bytes"
        );
    }
    assert!(decode_row(Bytes::from_static(&[2])).is_err());
}

mod random {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// For any input, memory and disk agree and no write is admitted twice.
        #[test]
        fn no_write_is_applied_twice(entries in prop::collection::vec(
            prop::collection::vec((1u64..4, 0u64..30, 0u64..30), 1..6), 1..60,
        )) {
            let mut fixture = Fixture::default();
            let mut admitted = std::collections::BTreeSet::new();
            for (index, entry) in entries.iter().enumerate() {
                let write_ids: Vec<_> = entry
                    .iter()
                    .map(|(session, sequence, below)| write_id(*session, *sequence, *below))
                    .collect();
                for (admission, write) in fixture
                    .apply_entry(index as u64 + 1, index as u64, &write_ids)
                    .into_iter()
                    .zip(&write_ids)
                {
                    if admission == SessionAdmission::New {
                        prop_assert!(
                            admitted.insert((write.session, write.sequence)),
                            "{:?} admitted twice",
                            write
                        );
                    }
                }
            }
        }
    }
}

/// Merges `right` into `left` at log index `index`.
fn merge_tables(mut left: Fixture, right: &Fixture, index: u64) -> Fixture {
    let mut released = Vec::new();
    left.sessions.merge(&right.sessions, index, &mut released);
    for index in released {
        left.rows.remove(&index);
    }
    if let Some(row) = left.sessions.row(index) {
        left.rows.insert(index, row);
    }
    left.sessions.validate().unwrap();
    assert_eq!(left.reloaded(), left.sessions, "state survives a restart");
    left
}

#[test]
fn merge_inherits_outcomes_and_floors() {
    let (mut left, mut right) = (Fixture::default(), Fixture::default());
    left.apply_entry(1, 10, &[write_id(7, 1, 0), write_id(7, 4, 0)]);
    right.apply_entry(
        90,
        20,
        &[write_id(7, 2, 0), write_id(7, 3, 0), write_id(8, 1, 0)],
    );
    right.apply_entry(91, 30, &[write_id(7, 5, 3)]);
    let mut merged = merge_tables(left, &right, 12);
    // The right range has seen that all writes below 3 are finished.
    let admissions = merged.apply_entry(13, 40, &[write_id(7, 1, 0), write_id(7, 2, 0)]);
    assert_eq!(
        admissions,
        [SessionAdmission::Retired, SessionAdmission::Retired]
    );
    let expected = [(7, 3, 90), (7, 4, 1), (7, 5, 91), (8, 1, 90)];
    for (session, sequence, index) in expected {
        let repeated = SessionAdmission::Duplicate(created(index, sequence));
        assert_eq!(
            merged.apply_entry(14, 40, &[write_id(session, sequence, 0)]),
            [repeated]
        );
    }
}

#[test]
fn merge_counts_shared_outcomes_once() {
    let mut left = Fixture::default();
    left.apply_entry(1, 10, &[write_id(7, 1, 0)]);
    let right = Fixture {
        sessions: left.sessions.clone_for_split(5),
        ..Fixture::default()
    };
    let mut merged = merge_tables(left, &right, 9);
    let repeated = SessionAdmission::Duplicate(created(1, 1));
    assert_eq!(merged.apply_entry(10, 10, &[write_id(7, 1, 0)]), [repeated]);
}

#[test]
fn merging_full_tables_respects_the_limits() {
    let full = |first: u64| {
        let mut fixture = Fixture::default();
        for n in 0..MAX_SESSIONS as u64 {
            fixture.apply_entry(
                1 + n,
                n,
                &[write_id(first + n, 1, 0), write_id(first + n, 2, 0)],
            );
        }
        fixture
    };
    let (left, right) = (full(1), full(10_000));
    let merged = merge_tables(left, &right, 1_000);
    assert_eq!(merged.sessions.sessions.len(), MAX_SESSIONS);
    let last_used = merged.sessions.metas().map(|floor| floor.last_used_ms);
    assert!(
        last_used.min() >= Some(MAX_SESSIONS as u64 / 2 - 1),
        "the least recently used sessions are evicted"
    );
}

/// If both were counted, one could never be released, and eviction would loop forever on a full
/// table.
#[test]
fn two_outcomes_for_one_write_are_corruption() {
    let mut fixture = Fixture::default();
    fixture.apply_entry(1, 0, &[write_id(7, 1, 0)]);
    let floors: Vec<_> = fixture.sessions.metas().collect();
    let row = fixture.rows[&1].clone();
    let other = encode_row(1, [(SessionId(7), 1, created(1, 2))].into_iter());
    let merged = [row.clone(), other.slice(1..)].concat().into();
    assert!(SessionTable::rebuild(floors.clone(), Revision::ZERO, [(1, merged)]).is_err());
    assert!(
        SessionTable::rebuild(
            floors.clone(),
            Revision::ZERO,
            [(1, row.clone()), (2, row.clone())]
        )
        .is_err()
    );

    // The sequence number follows the version byte and the session ID. `u64::MAX` is invalid.
    let mut bad_sequence = row.to_vec();
    bad_sequence[9..17].fill(0xff);
    assert!(SessionTable::rebuild(floors, Revision::ZERO, [(1, bad_sequence.into())]).is_err());
}

#[test]
fn session_with_a_future_timestamp_is_not_idle() {
    let floors = (1..=MAX_SESSIONS as u64).map(|session| SessionMeta {
        session: SessionId(session),
        floor: 0,
        first_index: 1,
        last_used_ms: u64::MAX,
        last_revision: Revision::ZERO,
    });
    let mut sessions = SessionTable::rebuild(floors, Revision::ZERO, []).unwrap();
    let admitted = sessions.admit(write_id(1_000, 1, 0), 2, 5, &mut Vec::new());
    assert_eq!(admitted, SessionAdmission::New);
    assert_eq!(sessions.metas().len(), MAX_SESSIONS);
}

/// Returns an attempt at `revision` of a write that was first sent after revision `known`.
fn attempt(session: u64, sequence: u64, known: u64, revision: u64) -> WriteId {
    WriteId {
        known_revision: Some(Revision(known)),
        revision: Revision(revision),
        ..write_id(session, sequence, 0)
    }
}

/// Session 1 writes at revision 10, and is then evicted. Its retry would look like a new write. The
/// table must reject it, because the retry was first sent after revision 9, and an evicted session
/// has written since.
#[test]
fn retry_is_rejected_wherever_its_session_was_evicted() {
    use SessionAdmission::{Duplicate, Evicted, New};

    let others = Vec::from_iter((0..MAX_SESSIONS as u64).map(|n| attempt(100 + n, 1, 10, 20 + n)));
    let written = |now_ms, writes: &[WriteId]| {
        let mut fixture = Fixture::default();
        fixture.apply_entry(1, now_ms, writes);
        fixture
    };
    let original = || written(0, &[attempt(1, 1, 9, 10)]);
    let overflowed = |now_ms| {
        let mut fixture = original();
        fixture.apply_entry(2, now_ms, &others);
        fixture
    };
    let mut idle = original();
    let mut released = Vec::new();
    idle.sessions.evict_idle(SESSION_IDLE_MS - 1, &mut released);
    assert_eq!(idle.sessions, original().sessions);
    idle.sessions.evict_idle(SESSION_IDLE_MS, &mut released);
    assert_eq!((idle.sessions.metas().len(), released), (0, vec![1]));
    idle.rows.clear();

    let parent = overflowed(1).sessions;
    let child = Fixture {
        sessions: parent.clone_for_split(5),
        rows: [(5, parent.combined_row().unwrap())].into(),
    };

    // The session is evicted by a full table, for being idle, or by a merge. The last two tables
    // inherit the eviction through a merge and a split.
    for mut fixture in [
        overflowed(1),
        overflowed(SESSION_IDLE_MS),
        idle,
        merge_tables(original(), &written(1, &others), 3),
        merge_tables(written(1, &others), &original(), 3),
        merge_tables(Fixture::default(), &overflowed(1), 3),
        child,
    ] {
        // A new write adds the session again. Its own retry still gets its outcome.
        let (retry, new) = (attempt(1, 1, 9, 900), attempt(1, 2, 10, 901));
        assert_eq!(
            fixture.apply_entry(6, 2, &[retry, new, retry, new]),
            [Evicted, New, Evicted, Duplicate(created(6, 2))]
        );
    }
}

mod model;
