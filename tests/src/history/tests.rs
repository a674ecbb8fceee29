//! Each test starts from a valid history and shows which changes to it the checkers reject.
//!
//! An operation's first argument is the interval from its request to its response, in microseconds.
//! For example, `put(2..3, "b", 20, Applied(20))` writes the value 20 and is acknowledged at
//! revision 20. `only_if` and `and` turn the last write into a transaction. A condition names the
//! key's revision, or `None` for an absent key.

use Outcome::{Applied, ConditionFailed, ElseBranch, Rejected, Unknown, WasAbsent};

use super::*;

const SECOND: Micros = 1_000_000;

/// The first record of a key. In these tests, a value is the revision that it should get.
fn record(revision: u64) -> Record {
    Record {
        revision,
        create_revision: revision,
        version: 1,
        value: revision.to_string(),
    }
}

/// The record that replaces `record(10)`.
fn second_record(revision: u64) -> Record {
    Record {
        create_revision: 10,
        version: 2,
        ..record(revision)
    }
}

/// A progress event. Its ID promises that every change up to that revision has been sent.
fn progress(id: u64) -> WatchEvent {
    WatchEvent {
        at: 9 * SECOND,
        id: Some(id),
        change: None,
    }
}

fn event(key: &str, revision: u64, kind: ChangeKind) -> WatchEvent {
    let change = Change {
        key: key.to_owned(),
        revision,
        kind,
        previous: None,
    };
    WatchEvent {
        change: Some(change),
        ..progress(revision)
    }
}

fn put_event(key: &str, revision: u64) -> WatchEvent {
    event(key, revision, ChangeKind::Put(record(revision)))
}

/// A history in which `a` was created at revision 10.
fn base() -> History {
    History::default().put(0..1, "a", 10, Applied(10))
}

impl History {
    fn write(mut self, time: Interval, key: &str, mutation: Mutation, outcome: Outcome) -> Self {
        let mutations = vec![(key.to_owned(), mutation)];
        self.writes.push(Write {
            time,
            conditions: Vec::new(),
            mutations,
            outcome,
        });
        self
    }

    fn put(self, time: Interval, key: &str, value: u64, outcome: Outcome) -> Self {
        self.write(time, key, Mutation::Put(value.to_string(), None), outcome)
    }

    fn delete(self, time: Interval, key: &str, outcome: Outcome) -> Self {
        self.write(time, key, Mutation::Delete, outcome)
    }

    /// Adds a condition to the last write.
    fn only_if(mut self, key: &str, state: KeyState) -> Self {
        self.writes
            .last_mut()
            .unwrap()
            .conditions
            .push((key.to_owned(), state));
        self
    }

    /// Adds a mutation to the last write.
    fn and(mut self, key: &str, mutation: Mutation) -> Self {
        self.writes
            .last_mut()
            .unwrap()
            .mutations
            .push((key.to_owned(), mutation));
        self
    }

    fn get(mut self, time: Interval, key: &str, record: impl Into<Option<Record>>) -> Self {
        self.reads.push(Read {
            time,
            key: key.to_owned(),
            record: record.into(),
        });
        self
    }

    /// Adds a scan of the keys from `a` to `n` at the current `revision`. Each row is a key and the
    /// revision of its put.
    fn scan(mut self, time: Interval, revision: u64, rows: &[(&str, u64)]) -> Self {
        let rows = rows
            .iter()
            .map(|(key, put)| ((*key).to_owned(), record(*put)))
            .collect();
        let span = KeySpan::new("a", "n");
        self.snapshots.push(Snapshot {
            time,
            revision,
            is_current: true,
            span,
            rows,
        });
        self
    }

    /// Adds a watch of all keys that starts at time 2, after the given revision or else the current
    /// one.
    fn watch(mut self, after: impl Into<Option<u64>>, events: &[WatchEvent]) -> Self {
        let span = KeySpan::default();
        let events = events.to_vec();
        self.watches.push(Watch {
            start: 2,
            span,
            after: after.into(),
            events,
        });
        self
    }

    #[track_caller]
    fn passes(&self) {
        assert_eq!(check(self), Vec::<String>::new());
    }

    #[track_caller]
    fn fails(&self, reason: &str) {
        let violations = check(self);
        assert!(
            violations.iter().any(|text| text.contains(reason)),
            "{violations:#?}"
        );
    }
}

#[test]
fn revisions_are_unique_and_follow_real_time_across_keys() {
    base().put(0..3, "b", 9, Applied(9)).passes();
    base()
        .put(2..3, "b", 9, Applied(9))
        .fails("write out of order");
    base()
        .put(0..3, "b", 10, Applied(10))
        .fails("share revision");
    let after_scan = base().scan(2..3, 30, &[("a", 10)]);
    after_scan
        .put(4..5, "x", 20, Applied(20))
        .fails("write out of order");
}

#[test]
fn get_sees_completed_writes_and_no_future_ones() {
    base()
        .get(0..3, "a", None)
        .get(2..3, "a", record(10))
        .passes();
    base().get(2..3, "a", None).fails("stale read");
    base().delete(2..3, "a", WasAbsent).fails("stale read");
    base()
        .delete(2..3, "a", Applied(20))
        .get(4..5, "a", record(10))
        .fails("stale read");
    for outcome in [Applied(20), Unknown] {
        let early = base().get(2..3, "b", record(20));
        early
            .put(4..5, "b", 20, outcome)
            .fails("write out of order");
    }
    base()
        .get(2..3, "a", None)
        .delete(4..5, "a", Applied(20))
        .fails("write out of order");
}

#[test]
fn gets_of_different_keys_agree_with_revision_order() {
    let slow = || {
        base()
            .put(2..99, "b", 20, Applied(20))
            .put(2..99, "c", 30, Applied(30))
    };
    slow()
        .get(3..4, "b", record(20))
        .get(5..6, "c", None)
        .passes();
    slow()
        .get(3..4, "c", record(30))
        .get(5..6, "b", None)
        .fails("stale read");
    let failed = slow()
        .put(3..4, "c", 0, ConditionFailed(Some(30)))
        .only_if("c", None);
    failed.get(5..6, "b", None).fails("stale read");
    let deleted = slow().delete(2..99, "a", Applied(40)).get(3..4, "a", None);
    deleted.get(5..6, "b", None).fails("stale read");
}

#[test]
fn unknown_put_takes_effect_at_most_once() {
    let unknown = || base().put(2..3, "b", 20, Unknown).get(4..5, "b", None);
    unknown().passes();
    let seen = || unknown().get(6..7, "b", record(20));
    seen().passes();
    seen().get(8..9, "b", None).fails("stale read");
    seen()
        .get(
            8..9,
            "b",
            Record {
                revision: 30,
                ..record(20)
            },
        )
        .fails("unexplained Put");
}

#[test]
fn unknown_delete_takes_effect_at_most_once() {
    let deleted = |revision| event("a", revision, ChangeKind::Delete);
    let unknown = || base().delete(2..3, "a", Unknown);
    unknown()
        .get(4..5, "a", record(10))
        .get(6..7, "a", None)
        .passes();
    let events = [deleted(20), put_event("a", 30), deleted(40)];
    let twice = || unknown().put(4..5, "a", 30, Applied(30)).watch(10, &events);
    twice().fails("unexplained Delete at revision 40");
    twice()
        .delete(2..3, "a", Unknown)
        .only_if("a", Some(10))
        .passes();
    twice()
        .delete(6..7, "a", Unknown)
        .only_if("a", Some(10))
        .fails("unexplained Delete");
}

#[test]
fn unseen_writes_explain_results_only_where_no_watch_ran() {
    // No watch has delivered the delete. It can have happened only if the watches leave a gap, here
    // at revision 20.
    let deleted = base().delete(2..3, "a", Unknown).scan(4..5, 30, &[]);
    deleted
        .clone()
        .watch(10, &[progress(19)])
        .watch(20, &[progress(30)])
        .passes();
    deleted
        .watch(10, &[progress(20)])
        .watch(20, &[progress(30)])
        .fails("wrong snapshot");
    let failed = base()
        .put(4..5, "a", 0, ConditionFailed(Some(20)))
        .only_if("a", Some(10));
    failed.fails("stale read");
    let explained = failed.put(2..3, "a", 20, Unknown);
    explained.passes();
    explained.watch(10, &[progress(30)]).fails("stale read");
}

#[test]
fn every_change_needs_a_cause() {
    let read = || base().get(4..5, "b", record(20));
    read().fails("unexplained Put");
    for outcome in [Rejected, ConditionFailed(None), ElseBranch(15), Applied(15)] {
        read().put(2..3, "b", 20, outcome).fails("unexplained Put");
    }
    read().put(2..3, "b", 21, Applied(20)).fails("is both");
    base()
        .delete(2..3, "b", Applied(20))
        .fails("unexplained Delete");
    base()
        .watch(10, &[event("a", 20, ChangeKind::Expire)])
        .fails("unexplained Expire");
}

#[test]
fn conditions_are_evaluated_at_the_revision_of_the_write() {
    let txn = |outcome, state| base().put(2..9, "b", 30, outcome).only_if("a", state);
    txn(Applied(30), Some(10)).passes();
    txn(Applied(30), None).fails("false condition");
    txn(Applied(30), Some(10))
        .put(2..9, "a", 20, Applied(20))
        .fails("false condition");
    txn(ElseBranch(30), None).passes();
    txn(ElseBranch(9), Some(10)).fails("stale transaction");
    txn(ElseBranch(30), Some(10)).fails("conditions held");
    txn(ElseBranch(30), Some(10))
        .put(2..3, "a", 20, Unknown)
        .passes();
    let failed = base().put(2..3, "a", 0, ConditionFailed(Some(10)));
    failed.only_if("a", Some(10)).fails("conditions held");
}

#[test]
fn transaction_has_one_revision() {
    for outcome in [Applied(20), Unknown] {
        let put = || {
            base()
                .put(2..9, "b", 20, outcome)
                .get(3..4, "b", record(20))
        };
        let txn = || put().and("c", Mutation::Put("20".to_owned(), None));
        txn().get(5..6, "c", record(20)).passes();
        txn().get(5..6, "c", None).fails("stale read");
        txn()
            .get(
                5..6,
                "c",
                Record {
                    revision: 21,
                    ..record(20)
                },
            )
            .fails("unexplained Put");
        txn()
            .scan(3..4, 20, &[("a", 10), ("b", 20)])
            .fails("wrong snapshot");
        put()
            .and("c", Mutation::Delete)
            .watch(10, &[put_event("b", 20)])
            .passes();
        put()
            .and("a", Mutation::Delete)
            .watch(10, &[put_event("b", 20)])
            .fails("lost delete");
    }
}

#[test]
fn versions_count_puts_since_the_key_was_absent() {
    let replaced = || base().put(4..5, "a", 20, Applied(20));
    let read = |record: Record| replaced().get(6..7, "a", record);
    read(second_record(20)).passes();
    read(record(20)).fails("create revision and version");
    read(record(20)).delete(2..3, "a", Applied(15)).passes();
    read(second_record(20))
        .delete(2..3, "a", Applied(15))
        .fails("create revision and version");
    read(record(20))
        .get(8..9, "a", second_record(20))
        .fails("read as both");
    let third = read(Record {
        version: 3,
        ..second_record(20)
    });
    third.fails("create revision and version");
    third.put(2..3, "a", 15, Unknown).passes();
}

#[test]
fn key_expires_once_and_on_time() {
    // The put has a TTL of one second.
    let mutation = Mutation::Put("10".to_owned(), Some(1));
    let put = || History::default().write(0..1, "a", mutation.clone(), Applied(10));
    let expired = || put().watch(10, &[event("a", 20, ChangeKind::Expire)]);
    let late = || 2 * SECOND..3 * SECOND;
    expired()
        .get(2..3, "a", record(10))
        .get(late(), "a", None)
        .passes();
    expired().scan(late(), 15, &[("a", 10)]).passes();
    let early = expired().get(2..3, "a", None);
    early.fails("unexplained Expire");
    let skewed = History {
        ttl_tolerance: SECOND,
        ..early
    };
    skewed.passes();
    skewed.get(4..5, "a", record(10)).fails("stale read");
    expired()
        .get(late(), "a", record(10))
        .fails("after its deadline");
    let renewed = |time| put().put(time, "a", 20, Applied(20)).only_if("a", Some(10));
    renewed(late()).fails("after its deadline");
    // A read reports the key as expired while its renewal is in flight.
    let events = [
        event("a", 20, ChangeKind::Put(second_record(20))),
        put_event("b", 30),
    ];
    let race = renewed(2..2 * SECOND)
        .put(late(), "b", 30, Applied(30))
        .watch(10, &events);
    race.passes();
    race.get(SECOND..SECOND + 1, "a", None)
        .fails("write out of order");
}

#[test]
fn snapshot_holds_exactly_the_changes_up_to_its_revision() {
    let two = || {
        base()
            .put(2..9, "b", 20, Applied(20))
            .put(0..1, "x", 5, Applied(5))
    };
    let (a, b) = (("a", 10), ("b", 20));
    two().scan(3..4, 19, &[a]).scan(3..4, 20, &[a, b]).passes();
    two().scan(3..4, 20, &[a]).fails("wrong snapshot");
    two().scan(3..4, 19, &[a, b]).fails("wrong snapshot");
    for rows in [[b, a], [a, a], [a, ("x", 5)]] {
        two().scan(3..4, 20, &rows).fails("out of order or outside");
    }
    let mut old = two().scan(10..11, 19, &[a]);
    old.fails("stale snapshot");
    old.snapshots[0].is_current = false;
    old.passes();
}

#[test]
fn local_reads_follow_their_clients_write_and_each_other() {
    let reads = |time: Interval, headers: &[u64]| History {
        reads_after_writes: vec![ReadsAfterWrite {
            time,
            written: 10,
            headers: headers.to_vec(),
        }],
        ..base()
    };
    reads(0..5, &[10, 10, 12]).passes();
    reads(0..5, &[9, 10]).fails("misses its client's write");
    reads(0..5, &[12, 11]).fails("header revisions decrease");
    // The router may have given up waiting for a quorum.
    reads(0..SECOND, &[9, 8]).passes();
}

#[test]
fn watch_delivers_whole_revisions_in_order() {
    let watch = |after: Option<u64>, events: &[WatchEvent]| {
        let txn = base().put(3..4, "b", 20, Applied(20));
        txn.and("c", Mutation::Put("20".to_owned(), None))
            .watch(after, events)
    };
    let a = || put_event("a", 10);
    let b = || WatchEvent {
        id: None,
        ..put_event("b", 20)
    };
    let c = || put_event("c", 20);
    watch(Some(1), &[a(), progress(15), b(), c(), progress(20)]).passes();
    watch(None, &[progress(10), b()]).passes();
    watch(None, &[progress(9), a()]).fails("stale watch");
    for events in [&[b(), c()][..], &[a(), c()], &[a(), progress(20)]] {
        watch(Some(1), events).fails("not delivered");
    }
    for events in [
        &[b(), c(), a()][..],
        &[b(), a(), c()],
        &[progress(10), a()],
        &[a(), progress(9)],
        &[a(), put_event("b", 20), c()],
    ] {
        watch(Some(1), events).fails("event out of order");
    }
    watch(Some(10), &[a()]).fails("event out of order");
    watch(Some(10), &[b(), b(), c()]).fails("repeated");
    let mut reversed = watch(Some(10), &[b(), c()]);
    reversed.writes[1].mutations.reverse();
    reversed.fails("positions out of order");
}

#[test]
fn watch_event_has_the_previous_record_and_is_readable() {
    let watch = |previous| {
        let mut event = WatchEvent {
            at: 3,
            ..event("a", 20, ChangeKind::Delete)
        };
        event.change.as_mut().unwrap().previous = Some(previous);
        base().delete(2..9, "a", Applied(20)).watch(10, &[event])
    };
    watch(Some(record(10))).passes();
    watch(None).fails("wrong previous record");
    watch(Some(record(10)))
        .get(4..5, "a", record(10))
        .fails("stale read");
}

#[test]
fn removal_without_a_cause_must_match_the_timeline() {
    let with_removal = |after: u64, revision| {
        let removal = event("a", revision, ChangeKind::DeleteOrExpire);
        let history = base().delete(2..3, "a", Applied(20));
        history.watch(after, &[removal])
    };
    with_removal(10, 20).passes();
    with_removal(10, 19).fails("was not removed");
    with_removal(20, 21).fails("was not removed");
}
