//! Valid and invalid histories for the checker. An event of revision N arrives after N seconds.
//!
//! The value of each put describes its request (see `check.rs`). For example, "1" under `LEASED` is
//! a lease ID, "m7/a 1" under `GUARDED` is the key and the lease of the lock's holder, and "true 3"
//! under `COMPARISON` claims that all keys of `SET` were written before revision 3.

use super::check::{CoordinationHistory, Grant};
use super::{COMPARISON, GUARDED, LEASED, SET, all_keys};
use crate::history::{Change, ChangeKind, Micros, Record, Snapshot, Watch, WatchEvent};

const SECOND: Micros = 1_000_000;

/// A history in which lease 1 may expire from second 20, and lease 2 is revoked at second 30.
fn base() -> CoordinationHistory {
    let grant = |id, ttl, revoked| Grant {
        id,
        ttl,
        revoked,
        ..Grant::default()
    };
    let history = CoordinationHistory {
        grants: vec![
            grant(1, 20 * SECOND, None),
            grant(2, 99 * SECOND, Some(30 * SECOND)),
        ],
        ..CoordinationHistory::default()
    };
    history.connect(Some(0))
}

impl CoordinationHistory {
    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    /// Starts a new connection of the watcher after revision `after`. With `None`, it skips an
    /// unknown number of revisions.
    fn connect(mut self, after: Option<u64>) -> Self {
        self.recording.history.watches.push(Watch {
            start: 0,
            span: all_keys(),
            after,
            events: Vec::new(),
        });
        self
    }

    fn change(mut self, revision: u64, keys: &[&str], kind: &ChangeKind) -> Self {
        let watch = self.recording.history.watches.last_mut().unwrap();
        watch.events.extend(keys.iter().map(|key| WatchEvent {
            at: revision * SECOND,
            id: (Some(key) == keys.last()).then_some(revision),
            change: Some(Change {
                key: (*key).to_owned(),
                revision,
                kind: kind.clone(),
                previous: None,
            }),
        }));
        self
    }

    fn put(self, revision: u64, key: &str, value: &str) -> Self {
        let record = Record {
            revision,
            create_revision: revision,
            version: 1,
            value: value.to_owned(),
        };
        self.change(revision, &[key], &ChangeKind::Put(record))
    }

    fn delete(self, revision: u64, keys: &[&str]) -> Self {
        self.change(revision, keys, &ChangeKind::Delete)
    }

    fn expire(self, revision: u64, keys: &[&str]) -> Self {
        self.change(revision, keys, &ChangeKind::Expire)
    }

    #[track_caller]
    fn passes(&self) {
        assert_eq!(self.violations(), Vec::<String>::new());
    }

    #[track_caller]
    fn fails(&self, reason: &str) {
        let violations = self.violations();
        assert!(violations.concat().contains(reason), "{violations:#?}");
    }
}

/// Returns a history in which two keys are attached to lease 1.
fn attached() -> CoordinationHistory {
    base().put(1, LEASED[0], "1").put(2, LEASED[1], "1")
}

#[test]
fn lease_removes_exactly_its_keys_at_one_revision() {
    attached().expire(20, &LEASED).passes();
    let half = attached().expire(20, &LEASED[..1]);
    half.expire(21, &LEASED[1..]).fails("outlived");
    for (lease, reason) in [("0", "without a lease"), ("2", "removed early")] {
        let moved = || attached().put(3, LEASED[1], lease);
        moved().expire(20, &LEASED[..1]).passes();
        moved().expire(20, &LEASED).fails(reason);
    }
}

#[test]
fn no_key_outlives_its_grant() {
    let ended = || attached().with(|history| history.grants[0].end_revision = Some(25));
    ended().expire(26, &LEASED).fails("outlived");
    let late = |revision| ended().expire(20, &LEASED).put(revision, LEASED[0], "1");
    late(26).fails("ended lease");
    // If the ID is granted again, a put after revision 25 belongs to the second grant.
    let again = |history: &mut CoordinationHistory| history.grants[1].id = 1;
    late(26).with(again).passes();
    late(24).with(again).fails("outlived");
    late(26).with(again).expire(27, &LEASED[..1]).fails("early");
}

#[test]
fn lease_lasts_for_its_ttl_unless_revoked() {
    let renewed = || attached().with(|history| history.grants[0].renewed = SECOND);
    renewed().expire(21, &LEASED).passes();
    renewed().expire(20, &LEASED).fails("removed early");
    renewed().delete(21, &LEASED).fails("removed early");
    for (index, due) in [(0, 20 * SECOND), (1, 30 * SECOND)] {
        let ended = |at| base().with(|history| history.grants[index].ended = Some(at));
        ended(due).passes();
        ended(due - SECOND).fails("ended early");
    }
}

#[test]
fn lock_has_one_holder_and_growing_tokens() {
    let queued = || base().put(1, "m7/a", "").put(2, "m7/b", "");
    let held = || queued().put(3, GUARDED, "m7/a 1");
    let lost = |revision| held().expire(revision, &["m7/a"]);
    lost(20).put(21, GUARDED, "m7/b 2").passes();
    lost(19).fails("removed early");
    lost(20)
        .put(21, GUARDED, "m7/a 1")
        .fails("without the lock");
    held().put(21, GUARDED, "m7/b 2").fails("two holders");
    let overtaken = queued().put(3, GUARDED, "m7/b 2").delete(30, &["m7/b"]);
    overtaken.put(31, GUARDED, "m7/a 1").fails("fencing token");
}

#[test]
fn range_operations_see_every_key() {
    let set = || base().put(1, SET[0], "0").put(2, SET[1], "0");
    let deleted = || set().delete(5, &SET);
    let reported = |result| deleted().with(|history| history.range_deletes.push(result));
    reported((5, 2)).passes();
    reported((5, 1)).fails("wrong count");
    reported((4, 0)).fails("survived");
    set().delete(5, &SET[..1]).fails("survived");
    deleted().put(5, COMPARISON, "true 3").passes();
    deleted().put(5, COMPARISON, "true 2").fails("comparison");
    set().put(5, COMPARISON, "true 3").fails("survived");
    set().put(5, COMPARISON, "false 2").passes();
    set().put(5, COMPARISON, "false 3").fails("comparison");
}

#[test]
fn events_are_complete_until_the_watcher_skips_revisions() {
    let resumed = |after| attached().connect(after).put(9, SET[0], "0");
    let put = |history: &mut CoordinationHistory| history.puts.push((SET[1].to_owned(), 5));
    let scan = |history: &mut CoordinationHistory| {
        history.recording.history.snapshots.push(Snapshot {
            time: 0..1,
            revision: 5,
            is_current: true,
            span: all_keys(),
            rows: Vec::new(),
        });
    };
    resumed(Some(2)).with(put).fails("no event");
    resumed(Some(2)).with(scan).fails("scan differs");
    let skipped = resumed(None).with(put).with(scan).expire(20, &LEASED[..1]);
    skipped.passes();
    skipped.put(21, COMPARISON, "true 10").fails("survived");
}
