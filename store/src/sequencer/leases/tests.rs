//! Tests of the lease table and its batches, with simulated time and elections.
//!
//! Most tests start with lease 1, and `send` takes a lease ID. TTLs are in seconds and other times
//! in milliseconds. The terms are from `docs/internals/leases.md`:
//!
//! * A lease accepts keys only in the spans that are *registered* with it.
//! * Keep-alives are not logged, so a new leader restarts each TTL. A *checkpoint* is a logged
//!   deadline, which later leaders keep.
//! * A *paused* lease was loaded by a restore, and its TTL starts when that ends.
//! * An ended lease is *offered* to the routers. One of them *claims* it, deletes its keys and
//!   removes it.

use std::collections::BTreeMap;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::lease::LeaseState::{self, Expired, Open, Revoked};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Key;
use holdfast_common::types::principal::PrincipalId::{self, Tenant};
use proptest::prelude::*;

use super::usage::{MAX_LEASES, Usage};
use super::*;
use crate::fsm::leases::LeaseRow;

/// The replicated rows and their current leader.
struct Model {
    rows: BTreeMap<LeaseId, LeaseRow>,
    table: LeaseTable,
    now: Instant,
    entries: usize,
    caller: PrincipalId,
    is_disk_full: bool,
}

impl Model {
    /// Returns a model with lease 1, owned by tenant 1.
    fn with_lease(ttl_seconds: u64) -> Self {
        let mut model = Self {
            rows: BTreeMap::new(),
            table: LeaseTable::default(),
            now: clock::now(),
            entries: 0,
            caller: Tenant(1),
            is_disk_full: false,
        };
        model.elect();
        model.send(1, grant(ttl_seconds)).unwrap();
        model
    }

    /// Starts a new leader, which knows only the replicated state.
    fn elect(&mut self) {
        let old = std::mem::take(&mut self.table);
        self.table = LeaseTable::new(old.committed);
        self.table.is_restoring = old.is_restoring;
        for (id, row) in &self.rows {
            self.table.load(*id, row.clone());
        }
        assert_eq!(self.table.usage, old.usage);
        self.pause(0);
    }

    /// Evaluates the due timers and `requests` as one batch, and commits its entry, if any.
    fn commit(&mut self, requests: &[Request]) -> Vec<Result<Lease, Error>> {
        let batch = batch::evaluate(&mut self.table, requests, self.is_disk_full);
        if let Some(command) = batch.command {
            self.entries += 1;
            self.table.commit(&command);
            for (id, row) in command.leases {
                self.rows.remove(&id);
                self.rows.extend(row.map(|row| (id, row)));
            }
        }
        batch.results
    }

    fn request(&self, id: u64, mut op: Op) -> Request {
        if let Op::Grant { known_version, .. } = &mut op {
            *known_version = Some(self.table.committed.version);
        }
        let caller = Some(self.caller);
        let id = LeaseId(id);
        Request { caller, id, op }
    }

    fn send(&mut self, id: u64, op: Op) -> Result<LeaseState, Error> {
        let request = self.request(id, op);
        let served = self.table.try_serve(&request).transpose();
        Ok(served
            .unwrap_or_else(|| self.commit(&[request]).remove(0))?
            .state)
    }

    /// Lets time pass without running timers.
    fn pause(&mut self, ms: u64) {
        self.now += Duration::from_millis(ms);
        self.table.advance(self.now);
    }

    /// Lets time pass, and runs the timers every 50 ms, as a leader does.
    fn run(&mut self, ms: u64) {
        for _ in 0..ms / 50 {
            self.pause(50);
            self.commit(&[]);
        }
    }

    fn claim(&mut self, limit: u32) -> Vec<u64> {
        self.table
            .claim(limit)
            .iter()
            .map(|lease| lease.id.0)
            .collect()
    }
}

const NONCE: u64 = 7;

fn grant(ttl_seconds: u64) -> Op {
    Op::Grant {
        nonce: NONCE,
        ttl_seconds,
        known_version: None,
    }
}

fn register(prefix: &'static str) -> Op {
    Op::Register(Span::prefix(prefix))
}

#[test]
fn late_grant_does_not_bring_back_a_removed_lease() {
    // A leader recognizes a late grant by its list of recent removals. The grant must also be
    // rejected if an election has lost that list, or if the list has overflowed.
    let overflow = |model: &mut Model| {
        let version = model.table.committed.version;
        for nonce in 0..removals::MAX_REMOVALS as u64 {
            model.table.removals.push(100 + nonce, version);
        }
    };
    let events: [fn(&mut Model); 3] = [|_| {}, Model::elect, overflow];
    for event in events {
        let mut model = Model::with_lease(10);
        let request = [model.request(2, grant(10))];
        let granted = model.commit(&request);
        event(&mut model);
        assert_eq!(model.commit(&request), granted);

        model.send(2, Op::Revoke(NONCE, None)).unwrap();
        event(&mut model);
        let stale = Error::StaleGrant(model.table.committed.version);
        assert_eq!(model.commit(&request), [Err(stale)]);
        assert_eq!(model.send(2, Op::Get), Err(Error::NotFound));
        assert_eq!(model.send(2, grant(10)), Ok(Open));
    }
}

const RESTORE: Op = Op::Restore {
    nonce: NONCE,
    ttl_seconds: 3,
};

#[test]
fn ttl_of_a_restored_lease_starts_when_the_restore_ends() {
    for has_election in [false, true] {
        // Lease 1 exists already, and lease 2 does not.
        let mut model = Model::with_lease(1);
        model.table.is_restoring = true;
        for id in [1, 2] {
            for op in [RESTORE, register("a"), RESTORE, Op::KeepAlive] {
                assert_eq!(model.send(id, op), Ok(Open));
            }
        }
        model.run(10_000);
        if has_election {
            model.elect();
            model.run(10_000);
        }

        model.table.is_restoring = false;
        if has_election {
            model.elect();
        }
        for (ms, state) in [(3_000, Open), (150, Expired)] {
            model.run(ms);
            assert_eq!(
                [1, 2].map(|id| model.send(id, Op::Get).unwrap()),
                [state; 2]
            );
        }
    }
}

#[test]
fn restore_replaces_the_owner_but_does_not_reopen_a_lease() {
    let mut model = Model::with_lease(1);
    (model.caller, model.table.is_restoring) = (Tenant(2), true);
    for op in [RESTORE, register("a"), Op::Revoke(NONCE, None)] {
        model.send(1, op).unwrap();
    }
    assert_eq!(model.rows[&LeaseId(1)].owner, Tenant(2));
    assert_eq!(model.send(1, RESTORE), Ok(Revoked));
}

#[test]
fn many_restored_leases_start_without_delay() {
    let mut model = Model::with_lease(1);
    model.table.is_restoring = true;
    model.commit(&Vec::from_iter(
        (1..2_000).map(|id| model.request(id, RESTORE)),
    ));
    assert_eq!(
        model.rows.values().filter(|row| row.is_paused()).count(),
        1_999
    );
    assert!(!model.table.needs_batch());

    model.table.is_restoring = false;
    while model.table.needs_batch() {
        model.commit(&[]);
    }
    assert!(!model.rows.values().any(LeaseRow::is_paused));
}

#[test]
fn restore_request_has_no_effect_outside_a_restore() {
    let mut model = Model::with_lease(1);
    let rows = model.rows.clone();
    for id in [1, 2] {
        assert_eq!(model.send(id, RESTORE), Err(Error::NotFound));
    }
    assert_eq!(model.rows, rows);
}

#[test]
fn regular_keep_alives_are_not_logged() {
    for ttl in [1, 10, 60] {
        let mut model = Model::with_lease(ttl);
        for _ in 0..2 {
            let entries = model.entries;
            for _ in 0..10 {
                model.run(ttl * 500);
                assert_eq!(model.send(1, Op::KeepAlive), Ok(Open));
            }
            assert_eq!(model.entries, entries);
            model.elect();
            model.run(100);
            model.send(1, Op::KeepAlive).unwrap();
        }
        model.run(ttl * 1_000);
        assert_eq!(model.rows.len(), 1);
        model.run(50);
        assert!(model.rows.is_empty() && model.claim(1).is_empty());
    }
}

#[test]
fn frequent_elections_do_not_keep_a_lease_alive() {
    for (ttl, term_ms) in [(1, 50), (1, 900), (10, 300), (10, 3_000), (600, 100_000)] {
        let mut model = Model::with_lease(ttl);

        // The lease may outlive its TTL by the unlogged end of each term (15% in all), the election
        // grace of 2 s, and two terms.
        for _ in 0..(ttl * 1_150 + 2_000) / term_ms + 2 {
            model.run(term_ms);
            model.elect();
        }
        assert!(model.rows.is_empty(), "{ttl} {term_ms}");
    }
}

#[test]
fn overdue_lease_keeps_its_deadline_across_an_election() {
    // A lease is overdue, and gets a checkpoint, after at most 300 s without a keep-alive. At the
    // election it has 600 s left, and the lease clock is set back by at most 60 s.
    let mut model = Model::with_lease(3_600);
    model.run(3_000_000);
    model.elect();
    model.run(661_000);
    assert!(model.rows.is_empty());
}

#[test]
fn clients_have_time_to_renew_after_an_outage() {
    let mut model = Model::with_lease(2);

    // A gap between two leadership checks counts for at most 500 ms.
    model.pause(60_000);
    assert_eq!(model.send(1, Op::KeepAlive), Ok(Open));
    model.elect();
    model.run(1_950);
    model.elect();
    model.run(1_900);
    assert_eq!(model.send(1, Op::KeepAlive), Ok(Open));
}

#[test]
fn keep_alive_is_logged_while_a_checkpoint_is_in_flight() {
    let mut model = Model::with_lease(10);
    model.elect();
    let request = model.request(1, Op::KeepAlive);

    // Evaluate the new leader's checkpoint, but do not commit it. `None` means that the keep-alive
    // needs a log entry.
    batch::evaluate(&mut model.table, [], false);
    assert_eq!(model.table.try_serve(&request), Ok(None));
}

#[test]
fn request_after_the_deadline_logs_the_expiry() {
    for op in [
        Op::KeepAlive,
        Op::Get,
        register("x"),
        Op::Revoke(NONCE, None),
    ] {
        let mut model = Model::with_lease(1);
        model.send(1, register("a")).unwrap();
        model.run(1_000);
        model.pause(1);
        assert_eq!(model.send(1, op), Ok(Expired));
        let row = model.rows[&LeaseId(1)].clone();
        assert_eq!((row.state, row.spans.len()), (Expired, 1));
    }
}

#[test]
fn unfinished_leases_are_offered_again_behind_new_ones() {
    let mut model = Model::with_lease(1);
    for (id, ttl) in [(1, 1), (2, 1), (3, 5)] {
        model.send(id, grant(ttl)).unwrap();
        model.send(id, register("a")).unwrap();
    }

    // Leases 1 and 2 expire, and a router claims 1 but never removes it. When 3 has expired too, 1
    // is offered again, after those that were never claimed.
    model.run(1_100);
    assert_eq!(model.claim(1), [1]);
    model.run(4_000);
    assert_eq!(model.claim(9), [3, 2, 1]);
    assert!(model.claim(9).is_empty());
    model.send(2, Op::Remove(NONCE)).unwrap();
    model.elect();
    model.run(50);
    assert_eq!(model.claim(9), [1, 3]);
}

#[test]
fn only_an_open_lease_accepts_keys_in_registered_spans() {
    let check = |model: &mut Model, key| {
        let id = LeaseId(1);
        let key = Key::new(key).unwrap();
        model.table.check(&LeaseUse { id, key }, None).err()
    };
    let model = &mut Model::with_lease(60);
    model.send(1, register("a")).unwrap();
    model.elect();
    assert_eq!(check(model, "a1"), None);
    assert_eq!(check(model, "b"), Some(LeaseRefusal::Unregistered));

    model.send(1, Op::Revoke(NONCE, None)).unwrap();
    assert_eq!(check(model, "a1"), Some(LeaseRefusal::Ended));
    model.send(1, Op::Remove(NONCE)).unwrap();
    assert_eq!(check(model, "a1"), Some(LeaseRefusal::NotFound));
}

#[test]
fn put_for_another_grant_finds_no_lease() {
    let model = &mut Model::with_lease(60);
    model.send(1, register("a")).unwrap();
    let put = LeaseUse {
        id: LeaseId(1),
        key: Key::new("a").unwrap(),
    };
    assert_eq!(model.table.check(&put, Some(NONCE)), Ok(()));
    let verdict = model.table.check(&put, Some(NONCE + 1));
    assert_eq!(verdict, Err(LeaseRefusal::NotFound));
}

#[test]
fn paused_revocation_covers_no_later_key() {
    let model = &mut Model::with_lease(60);
    let id = LeaseId(1);
    let attach = |model: &mut Model| {
        let key = Key::new("a").unwrap();
        model.table.check(&LeaseUse { id, key }, None).is_ok()
    };
    let revoke = |pause| Op::Revoke(NONCE, Some(pause));
    model.send(1, register("a")).unwrap();

    // A put is refused for a second, and a later one removes the pause. A revocation that names a
    // removed pause leaves the lease open. An election removes the pause too.
    model.table.pause_puts(id, 1);
    assert!(!attach(model));
    model.run(1_000);
    assert!(attach(model));
    model.table.pause_puts(id, 2);
    assert_eq!(model.send(1, revoke(1)), Ok(Open));

    model.elect();
    assert_eq!(model.send(1, revoke(2)), Ok(Open));

    // Without a put, a pause stays valid. It also holds while the revocation is in flight.
    model.table.pause_puts(id, 3);
    model.run(2_000);
    let request = model.request(1, revoke(3));
    let mut batch = batch::evaluate(&mut model.table, [&request], false);
    assert_eq!(batch.results.remove(0).unwrap().state, Revoked);
    assert_eq!(model.table.pause_puts(id, 4), Some(3));
    (0..4).for_each(|_| model.pause(500));
    assert!(!attach(model));
}

#[test]
fn requests_of_a_batch_see_each_other() {
    let mut model = Model::with_lease(60);
    let steps = [
        (register("a"), Ok(Open)),
        (Op::Remove(NONCE), Ok(Open)),
        (Op::Revoke(NONCE + 1, None), Err(Error::NotFound)),
        (Op::Revoke(NONCE, None), Ok(Revoked)),
        (grant(5), Ok(Revoked)),
        (Op::Remove(NONCE), Ok(Revoked)),
        (Op::KeepAlive, Err(Error::NotFound)),
    ];
    let results = model.commit(&steps.clone().map(|(op, _)| model.request(1, op)));
    for (result, (op, expected)) in results.into_iter().zip(steps) {
        assert_eq!(result.map(|lease| lease.state), expected, "{op:?}");
    }
    assert_eq!(model.table.usage, Usage::default());
}

#[test]
fn tenant_cannot_take_all_leases() {
    let mut model = Model::with_lease(60);
    let row = model.rows[&LeaseId(1)].clone();
    (1..MAX_LEASES / 2).for_each(|_| model.table.usage.replace(None, Some(&row)));
    assert_eq!(model.send(2, grant(5)), Err(Error::TooManyLeases));
    model.caller = Tenant(2);
    assert_eq!(model.send(2, grant(5)), Ok(Open));
    let listed = |after| model.table.list(LeaseId(after), 9).len();
    assert_eq!([0, 1, u64::MAX].map(listed), [2, 1, 0]);
}

#[test]
fn full_disk_rejects_only_growth() {
    let mut model = Model::with_lease(60);
    model.is_disk_full = true;
    assert_eq!(model.send(2, grant(5)), Err(Error::DiskFull));
    assert_eq!(model.send(1, Op::Revoke(NONCE, None)), Ok(Revoked));
    model.run(2_000);
    assert!(model.rows.is_empty());
}

proptest! {
    #[test]
    fn lease_never_ends_early(
        ttl in 1..12_u64,
        steps in prop::collection::vec((0..4, 0..3_000_u64), 0..40),
    ) {
        let mut model = Model::with_lease(ttl);
        let mut renewed = model.now;
        for (step, ms) in steps {
            match step {
                0 => model.run(ms),
                1 => model.pause(ms),
                2 => model.elect(),
                _ if model.send(1, Op::KeepAlive).is_ok() => renewed = model.now,
                _ => {}
            }
            prop_assert!(!model.rows.is_empty() || (model.now - renewed).as_secs() >= ttl);
        }
    }
}

/// After an unsafe recovery, stores report their leased keys with `Reattach`. Lease 1 lacks the
/// span of key `z`, and lease 2 is unknown.
#[test]
fn reported_key_brings_back_a_lost_span_or_expires_a_lost_lease() {
    let mut model = Model::with_lease(600);
    let report = |key: &str| Op::Reattach(9, Key::new(key.as_bytes().to_vec()).unwrap());
    model.send(1, register("a")).unwrap();
    assert_eq!(model.send(1, report("a1")), Ok(Open));
    assert!(!model.rows[&LeaseId(1)].spans.contains(b"z"));

    for (id, state) in [(1, Open), (2, Expired)] {
        assert_eq!(model.send(id, report("z")), Ok(state));
        assert!(model.rows[&LeaseId(id)].spans.contains(b"z"));
    }
    model.run(50);
    assert_eq!(model.claim(9), [2]);
}
