//! Model-based test of cross-range transactions (2PC).
//!
//! Routers crash at any step, ranges split and merge, time advances, messages are delayed and
//! duplicated, other clients read and write, and blocked requests resolve locks. Every response
//! must be consistent with a single map to which each transaction is applied atomically at its
//! commit point. Some transactions lock and read a whole span instead of their keys.
//!
//! The ranges run the real state machine, and the test acts as routers. A router locks its keys
//! one range at a time, from the last range to the first. It commits in the range of the anchor,
//! which records the *decision*. It then *finishes* the transaction: it writes and unlocks the keys
//! in the other ranges, and finally removes the decision. To *resolve* a lock, a request asks the
//! anchor's range for the decision, which aborts a transaction that has not committed. See
//! `docs/internals/transactions.md`.

use holdfast_common::proto::kv::{Action, ActionKind, CommittedTxn, Txn};
use holdfast_common::proto::txn::{LockKeys, PreparedTxn, TxnId, TxnStep, TxnTimestamp};
use proptest::prelude::*;

use super::span_locks::lock_spans;
use super::splits::split_at;
use super::txn_steps::finish_span;
use super::txns::{delete_key, get, key, set};
use super::*;
use crate::fsm::command::Split;
use crate::fsm::sessions::MAX_SESSIONS;
use crate::fsm::transactions::Lock;

const KEY_NAMES: [&str; 9] = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
const ROUTERS: usize = 4;
/// TTL of the records that have one, in milliseconds.
const TTL_MS: u64 = 4;

/// A transaction's operation on each of its keys, by index into [`KEY_NAMES`]. `transaction`
/// defines the operation codes.
type Plan = BTreeMap<usize, u8>;

#[derive(Clone, Debug)]
enum Event {
    /// A router advances its transaction by one step, or starts this one if it is idle.
    Step(usize, Plan),
    /// An idle router starts a transaction that locks the span from the first key to the last.
    BeginSpan(usize, Plan),
    /// A router crashes. If it was ready to commit, the commit was sent and is delayed in the
    /// network.
    Crash(usize),
    /// The network delivers an earlier message, either late or as a duplicate.
    Deliver(usize),
    /// Finishes one more span of a transaction, or removes its decision if none are left.
    Finish(usize),
    /// A request that was blocked for too long resolves the lock.
    Resolve(usize),
    Read(usize),
    /// Another client writes with this TTL.
    Write(usize, u64),
    /// Time advances by this many milliseconds.
    Wait(u64),
    Split(usize),
    /// A range merges with its right neighbor.
    Merge(usize),
    /// Enough other sessions write to a range to evict the routers' session.
    EvictSessions(usize),
}

/// A router's state for an in-flight transaction.
struct Attempt {
    id: TxnId,
    known_revision: Revision,
    txn: Txn,
    /// Keys not yet locked, in ascending order. The first is the anchor.
    unlocked: Vec<Key>,
    /// The smallest locked key.
    locked_from: Option<Key>,
    conditions_met: bool,
    /// The span to lock instead of the keys.
    span: Option<Span>,
}

/// The actions that remain to finish a transaction.
struct PendingFinish {
    id: TxnId,
    anchor: Key,
    revision: Revision,
    remaining: Vec<(u32, Action)>,
    /// Finished from last to first.
    spans: Vec<Span>,
}

/// A record as every reader should see it.
struct ExpectedRecord {
    revision: Revision,
    value: Bytes,
    expires_ms: u64,
}

struct Simulation {
    /// Sorted by key.
    ranges: Vec<TestRange>,
    records: BTreeMap<Key, ExpectedRecord>,
    /// The branch and revision of each committed transaction, by start timestamp.
    committed: BTreeMap<u64, (bool, Revision)>,
    /// The values that each transaction read while locking.
    locked_reads: BTreeMap<u64, Vec<(Key, Option<Bytes>)>>,
    routers: [Option<Attempt>; ROUTERS],
    pending: Vec<PendingFinish>,
    sent: Vec<Write>,
    /// Start timestamp of the latest transaction.
    last_started_at: u64,
    now_ms: u64,
    last_revision: Revision,
    last_range: u64,
    last_session: u64,
}

impl TestRange {
    /// Splits the range and its rows, and returns the right half.
    fn split(&mut self, at: &str, right: RangeId) -> Self {
        let split = Split {
            bounds: self.state.descriptor.epoch.bounds,
            right,
            ..split_at(at)
        };
        let mut applied = self.apply(&Command::Split(split));
        let Some(ApplyEffect::Split(child)) = applied.effects.pop() else {
            panic!("{:?}", applied.result);
        };
        let state = child.state.expect("child has a replica on this store");
        let span = &state.descriptor.span;
        let intervals = keys::SPAN_INTERVALS.map(|interval| interval(span));
        let is_right = |key: &Bytes| match EXPIRY_INDEX.decode_key(key) {
            Some((_, user_key)) => span.contains(user_key),
            None => intervals.iter().any(|interval| interval.contains(key)),
        };
        let rows = self.rows.0.take().into_iter();
        let (right_rows, left_rows) = rows.partition(|(key, _)| is_right(key));
        self.rows = MemoryRows(RefCell::new(left_rows));
        Self {
            state,
            rows: MemoryRows(RefCell::new(right_rows)),
            index: INITIAL_LOG_INDEX,
        }
    }

    fn commit_merge(&mut self, right: Self) {
        self.index += 1;
        self.rows.0.borrow_mut().extend(right.rows.0.into_inner());
        let applied = merge::commit_merge(&mut self.state, self.index, &right.state);
        self.persist(&applied.expect("ranges are adjacent"));
    }
}

fn write(key: &Key, condition: Condition, mutation: Mutation) -> Write {
    Write {
        key: key.clone(),
        ..sessionless("a", condition, mutation)
    }
}

/// Builds the transaction of `plan`, whose puts write `value`. Codes 0 and 1 are conditions, 2 is a
/// read, 3 to 5 are writes, and 6 is a condition with a write in each branch.
fn transaction(plan: &Plan, value: &str) -> Txn {
    let mut txn = Txn {
        conditions: Vec::new(),
        then: Vec::new(),
        otherwise: Vec::new(),
    };
    for (index, op) in plan {
        let name = KEY_NAMES[*index];
        match op {
            0 => txn.conditions.push((key(name), Condition::Absent)),
            1 => txn.conditions.push((key(name), Condition::Exists)),
            2 => {
                txn.then.push(get(name));
                txn.otherwise.push(get(name));
            }
            3 => txn.then.push(set(name, value)),
            4 => {
                txn.then.push(delete_key(name));
                txn.otherwise.push(set(name, value));
            }
            5 => txn.then.push(Action {
                key: key(name),
                kind: ActionKind::Put {
                    value: value.to_owned().into(),
                    ttl_ms: TTL_MS,
                    lease: LeaseId::NONE,
                },
            }),
            _ => {
                txn.conditions.push((key(name), Condition::Absent));
                txn.then.push(set(name, value));
                txn.otherwise.push(delete_key(name));
            }
        }
    }
    txn
}

fn names_in(span: &Span) -> impl Iterator<Item = &'static str> {
    KEY_NAMES
        .into_iter()
        .filter(|name| span.contains(name.as_bytes()))
}

impl Attempt {
    /// Builds the commit request. A transaction has one commit, so its start timestamp serves as
    /// the sequence number.
    fn commit(&self) -> Write {
        let condition = self.locked_from.clone().map_or(Condition::None, |from| {
            Condition::Prepared(Box::new(PreparedTxn {
                txn: self.id,
                first_locked_key: from,
                conditions_met: self.conditions_met,
            }))
        });
        let anchor = self.txn.keys().min().expect("at least one key");
        let mutation = Mutation::Txn(Box::new(self.txn.clone()));
        Write {
            known_revision: Some(self.known_revision),
            ..with_session(1, self.id.started_at.0, write(anchor, condition, mutation))
        }
    }

    fn pending_finish(&self, conditions_met: bool, revision: Revision) -> Option<PendingFinish> {
        let from = self.locked_from.as_ref()?;
        Some(PendingFinish {
            id: self.id,
            anchor: self.txn.keys().min().expect("at least one key").clone(),
            revision,
            remaining: self.txn.secondary_actions(from, conditions_met),
            spans: vec![Span::everything()],
        })
    }
}

impl Simulation {
    fn new() -> Self {
        let mut sim = Self {
            ranges: vec![TestRange::new(Span::everything())],
            records: BTreeMap::new(),
            committed: BTreeMap::new(),
            locked_reads: BTreeMap::new(),
            routers: Default::default(),
            pending: Vec::new(),
            sent: Vec::new(),
            last_started_at: 0,
            now_ms: 5,
            last_revision: Revision::ZERO,
            last_range: 5,
            last_session: 1,
        };
        sim.split("d");
        sim.split("g");
        sim
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Step(router, plan) => match self.routers[router].take() {
                Some(attempt) => self.routers[router] = self.advance(attempt),
                None => {
                    let value = format!("{}", self.last_started_at + 1);
                    self.routers[router] = Some(self.begin(transaction(&plan, &value)));
                }
            },
            Event::BeginSpan(router, plan) if self.routers[router].is_none() => {
                self.routers[router] = Some(self.begin_span(&plan));
            }
            Event::Crash(router) => {
                let crashed = self.routers[router].take();
                let commits = crashed.filter(|attempt| self.next_span_to_lock(attempt).is_none());
                self.sent.extend(commits.map(|attempt| attempt.commit()));
            }
            Event::Deliver(index) if !self.sent.is_empty() => {
                let write = self.sent[index % self.sent.len()].clone();
                // The sender has crashed or already has a response.
                let _ = self.deliver(&write);
            }
            Event::Finish(index) if !self.pending.is_empty() => {
                self.finish(index % self.pending.len())
            }
            Event::Deliver(_) | Event::Finish(_) | Event::BeginSpan(..) => {}
            Event::Resolve(index) => self.resolve(KEY_NAMES[index]),
            Event::Read(index) => self.read(KEY_NAMES[index]),
            Event::Write(index, ttl_ms) => self.overwrite(KEY_NAMES[index], ttl_ms),
            Event::Wait(ms) => {
                self.now_ms += ms;
                self.expire();
            }
            Event::Split(index) => self.split(KEY_NAMES[index]),
            Event::Merge(index) => self.merge(index),
            Event::EvictSessions(index) => self.evict_sessions(KEY_NAMES[index]),
        }
    }

    fn split(&mut self, name: &str) {
        let at = key(name);
        let is_inside = |range: &TestRange| range.state.descriptor.span.split_at(&at).is_some();
        if let Some(index) = self.ranges.iter().position(is_inside) {
            self.last_range += 1;
            let right = self.ranges[index].split(name, RangeId(self.last_range));
            self.ranges.insert(index + 1, right);
        }
    }

    fn merge(&mut self, index: usize) {
        let index = index % self.ranges.len();
        if index + 1 < self.ranges.len() {
            let right = self.ranges.remove(index + 1);
            self.ranges[index].commit_merge(right);
        }
    }

    /// Fills the session table of the range of `name` with new sessions. Their writes have a
    /// condition that always fails, so no record changes.
    fn evict_sessions(&mut self, name: &str) {
        let first = self.last_session + 1;
        self.last_session += MAX_SESSIONS as u64;
        let never = Condition::Revision(Revision::ZERO);
        let write = |session| {
            with_session(
                session,
                1,
                sessionless(name, never.clone(), Mutation::Delete),
            )
        };
        let _ = self.propose((first..=self.last_session).map(write).collect());
    }

    /// Removes expired records from the model. Locked records stay, since no reader can see them
    /// expire.
    fn expire(&mut self) {
        let now_ms = self.now_ms;
        let ranges = &self.ranges;
        let is_locked = |key: &Key| {
            let mut locks = ranges.iter().map(|range| range.state.transactions.locks());
            locks.any(|locks| locks.get(key.as_ref()).is_some())
        };
        self.records
            .retain(|key, record| record.expires_ms > now_ms || is_locked(key));
    }

    /// Returns the expiry time of a record written now.
    fn expiry(&self, ttl_ms: u64) -> u64 {
        match ttl_ms {
            0 => u64::MAX,
            _ => self.now_ms + ttl_ms,
        }
    }

    fn begin(&mut self, txn: Txn) -> Attempt {
        self.last_started_at += 1;
        let keys: BTreeSet<Key> = txn.keys().cloned().collect();
        Attempt {
            id: TxnId {
                started_at: TxnTimestamp(self.last_started_at),
                router: 1,
            },
            txn,
            known_revision: self.last_revision,
            unlocked: keys.into_iter().collect(),
            locked_from: None,
            conditions_met: true,
            span: None,
        }
    }

    /// Starts a transaction that locks the span from its first key to its last. It only writes, so
    /// the codes of `plan` are mapped to 3 to 5.
    fn begin_span(&mut self, plan: &Plan) -> Attempt {
        let value = format!("{}", self.last_started_at + 1);
        let writes = plan.iter().map(|(index, op)| (*index, 3 + op % 3));
        let mut txn = transaction(&writes.collect(), &value);
        txn.otherwise.clear();
        let mut attempt = self.begin(txn);
        let last = Span::prefix(attempt.unlocked.last().unwrap().clone());
        let span = Span::new(attempt.unlocked[0].clone(), last.end().clone()).unwrap();
        attempt.unlocked = names_in(&span).map(key).collect();
        attempt.span = Some(span);
        attempt
    }

    /// Locks and reads the part of the transaction's span that is in `range` and not yet locked.
    fn lock_span(&mut self, attempt: &mut Attempt, range: &Span) {
        let last = Span::prefix(attempt.unlocked.last().unwrap().clone());
        let anchor = attempt.unlocked[0].clone();
        let part = Span::new(anchor.clone(), last.end().clone()).unwrap();
        let part = part.intersection(range).unwrap();
        // A span lock would keep records that are past their expiry time, but the model has already
        // removed them. So read each key first, which deletes such a record.
        for name in names_in(&part) {
            self.read(name);
        }
        match self.deliver(&lock_spans(attempt.id, anchor, vec![part.clone()])) {
            Ok(WriteOutcome::Locked(_)) => attempt.locked_from = part.first_key(),
            Err(kv::Error::Locked(_)) => return,
            other => panic!("{other:?}"),
        }
        for name in names_in(&part) {
            let record = self.range_of(&key(name)).record(name);
            let reads = self
                .locked_reads
                .entry(attempt.id.started_at.0)
                .or_default();
            reads.push((key(name), record.map(|record| record.value)));
            attempt.unlocked.pop();
        }
    }

    fn range_of(&mut self, key: &Key) -> &mut TestRange {
        let mut ranges = self.ranges.iter_mut();
        let has_key = |range: &&mut TestRange| range.state.descriptor.span.contains(key.as_ref());
        ranges.find(has_key).expect("ranges cover the key space")
    }

    /// Returns the span in which keys must be locked next, or `None` if the transaction can commit.
    fn next_span_to_lock(&self, attempt: &Attempt) -> Option<Span> {
        let (first, last) = (attempt.unlocked.first()?, attempt.unlocked.last()?);
        let spans = self.ranges.iter().map(|range| &range.state.descriptor.span);
        let mut with_last = spans.filter(|span| span.contains(last.as_ref()));
        with_last
            .find(|span| attempt.span.is_some() || !span.contains(first.as_ref()))
            .cloned()
    }

    /// Runs the next step of a transaction. Returns `None` once its router is done with it.
    fn advance(&mut self, mut attempt: Attempt) -> Option<Attempt> {
        if let Some(span) = self.next_span_to_lock(&attempt) {
            match attempt.span {
                Some(_) => self.lock_span(&mut attempt, &span),
                None => self.lock(&mut attempt, &span),
            }
            return Some(attempt);
        }
        let commit = attempt.commit();
        self.sent.push(commit.clone());
        match self.deliver(&commit) {
            Ok(WriteOutcome::Committed(committed)) => {
                self.pending
                    .extend(attempt.pending_finish(committed.conditions_met, committed.revision));
                None
            }
            Err(kv::Error::Locked(_)) => {
                if attempt.locked_from.is_none() {
                    // Nothing is locked, so all keys are in this range. After a split, the attempt
                    // would lock some and send a different commit with the same sequence number. So
                    // this one must not be delivered again.
                    self.sent.pop();
                }
                Some(attempt)
            }
            // The range no longer knows whether a duplicate of this commit was applied. So the
            // router gives up, and leaves its locks to lock resolution.
            Err(kv::Error::SessionEvicted(_)) => None,
            Err(kv::Error::TxnAborted { .. }) => {
                // Lock resolution has aborted the transaction. Finish it with reads in place of its
                // writes, which only releases the locks, and start it again.
                let mut rollback = attempt.pending_finish(true, Revision::ZERO);
                for (_, action) in rollback
                    .iter_mut()
                    .flat_map(|finishing| &mut finishing.remaining)
                {
                    action.kind = ActionKind::Get;
                }
                self.pending.extend(rollback);
                Some(self.begin(attempt.txn))
            }
            other => panic!("{other:?}"),
        }
    }

    /// Locks the remaining keys in `span`. If another transaction has one of them, the next step
    /// tries again.
    fn lock(&mut self, attempt: &mut Attempt, span: &Span) {
        // A merge may have brought keys that are already locked into this range.
        let is_unlocked = |key: &Key| attempt.locked_from.as_ref().is_none_or(|from| key < from);
        let in_span = |key: &Key| span.contains(key.as_ref()) && is_unlocked(key);
        let keys_of_actions = |writes: bool| {
            let actions = attempt
                .txn
                .actions()
                .filter(|action| action.kind.is_write() == writes);
            let keys: BTreeSet<&Key> = actions.map(|action| &action.key).collect();
            let keys = keys.into_iter().filter(|key| in_span(key));
            keys.cloned().collect::<Vec<_>>()
        };
        let conditions = attempt
            .txn
            .conditions
            .iter()
            .filter(|(key, _)| in_span(key));
        let request = LockKeys {
            txn: attempt.id,
            anchor: attempt.unlocked[0].clone(),
            conditions: conditions.cloned().collect(),
            reads: keys_of_actions(false),
            writes: keys_of_actions(true),
            spans: Vec::new(),
            grace_ms: 0,
            wait: false,
            leases: Default::default(),
        };
        let first = attempt.unlocked.partition_point(|key| !in_span(key));
        let reads = request.reads.clone();
        let step = Mutation::Step(TxnStep::Lock(Box::new(request)));
        match self.deliver(&write(&attempt.unlocked[first], Condition::None, step)) {
            Ok(WriteOutcome::Locked(locked)) => {
                attempt.conditions_met &= locked.conditions_met;
                let values = locked
                    .reads
                    .into_iter()
                    .map(|read| read.map(|record| record.value));
                let locked_reads = self
                    .locked_reads
                    .entry(attempt.id.started_at.0)
                    .or_default();
                locked_reads.extend(reads.into_iter().zip(values));
                attempt.locked_from = Some(attempt.unlocked[first].clone());
                attempt.unlocked.truncate(first);
            }
            Err(kv::Error::Locked(_)) => {}
            other => panic!("{other:?}"),
        }
    }

    /// Applies one entry at the next cluster-wide revisions. Returns the result of its last write.
    fn propose(&mut self, writes: Vec<Write>) -> Result<WriteOutcome, kv::Error> {
        let now_ms = self.now_ms;
        let first_revision = self.last_revision.next();
        self.last_revision.0 += writes.len() as u64;
        let range = self.range_of(&writes[0].key);
        let header = BatchHeader {
            first_revision,
            ..range.header(now_ms)
        };
        range.batch(header, writes).pop().unwrap()
    }

    /// Applies `write` in its range, and updates the model with the result.
    fn deliver(&mut self, write: &Write) -> Result<WriteOutcome, kv::Error> {
        let mut unfinished = Vec::new();
        if let Mutation::Step(TxnStep::Finish(finish)) = &write.mutation {
            let table = &self.range_of(&write.key).state.transactions;
            let actions = finish.writes.actions.iter().map(|(_, action)| action);
            unfinished.extend(actions.filter(|action| table.is_locked_by(finish.txn, &action.key)));
        }

        let mut result = self.propose(vec![write.clone()]);
        // The write has found expired records. Like a leader, delete them and propose it again.
        if let Err(kv::Error::Deferred(keys)) = result {
            let expiries = keys.into_iter().map(Write::expire);
            result = self.propose(expiries.chain([write.clone()]).collect());
            assert!(!matches!(result, Err(kv::Error::Deferred(_))));
        }
        match (&write.mutation, &result) {
            (Mutation::Txn(txn), Ok(WriteOutcome::Committed(committed))) => {
                self.record_commit(write, txn, committed);
            }
            (Mutation::Step(TxnStep::Finish(_)), Ok(_)) => {
                for Action { key, kind } in unfinished {
                    if let ActionKind::Put { value, ttl_ms, .. } = kind {
                        self.record_finish(key, value, *ttl_ms);
                    }
                }
            }
            _ => {}
        }
        self.expire();
        result
    }

    /// Records that a put outside the anchor's range has been written. It is logically visible from
    /// the commit, but its TTL starts only now.
    fn record_finish(&mut self, key: &Key, value: &Bytes, ttl_ms: u64) {
        let expires_ms = self.expiry(ttl_ms);
        let record = self.records.get_mut(key).expect("the put was committed");
        assert_eq!(record.value, *value, "{key}");
        record.expires_ms = expires_ms;
    }

    /// Applies a transaction to the model at its first commit. All its reads, in every range, must
    /// match the model at this point.
    fn record_commit(&mut self, write: &Write, txn: &Txn, committed: &CommittedTxn) {
        let conditions_met = committed.conditions_met;
        let outcome = (conditions_met, committed.revision);
        if let Some(before) = self.committed.insert(write.sequence, outcome) {
            assert_eq!(outcome, before);
            return;
        }
        let holds = |(key, condition): &(Key, Condition)| {
            (*condition == Condition::Exists) == self.records.contains_key(key)
        };
        assert_eq!(txn.conditions.iter().all(holds), conditions_met);
        let gets = txn
            .local_actions(&write.condition, conditions_met)
            .filter(|action| !action.kind.is_write());
        let own = gets
            .zip(committed.reads.as_ref().unwrap())
            .map(|(action, read)| {
                let value = read.as_ref().map(|record| record.value.clone());
                (action.key.clone(), value)
            });
        let remote_reads = self
            .locked_reads
            .remove(&write.sequence)
            .unwrap_or_default();
        for (key, value) in own.chain(remote_reads) {
            assert_eq!(value.as_ref(), self.value(&key), "{key}");
        }
        for action in txn.branch(conditions_met) {
            match &action.kind {
                ActionKind::Put { value, ttl_ms, .. } => {
                    let is_finished_later = !self
                        .range_of(&write.key)
                        .state
                        .descriptor
                        .span
                        .contains(action.key.as_ref());
                    let expected = ExpectedRecord {
                        revision: committed.revision,
                        value: value.clone(),
                        expires_ms: self.expiry(if is_finished_later { 0 } else { *ttl_ms }),
                    };
                    self.records.insert(action.key.clone(), expected);
                }
                ActionKind::Delete | ActionKind::Expire => drop(self.records.remove(&action.key)),
                ActionKind::Get | ActionKind::DeleteSpan { .. } => {}
            }
        }
    }

    fn finish(&mut self, index: usize) {
        let pending = &mut self.pending[index];
        let id = pending.id;
        let Some(span) = pending.spans.pop() else {
            let done = self.pending.swap_remove(index);
            let forget = Mutation::Step(TxnStep::Forget(id));
            self.deliver(&write(&done.anchor, Condition::None, forget))
                .unwrap();
            return;
        };
        let mut actions = pending.remaining.clone();
        actions.retain(|(_, action)| span.contains(action.key.as_ref()));
        let last = finish_span(id, span.clone(), pending.revision, actions);
        self.sent.push(last.clone());

        // A span that crosses ranges is rejected, and the router halves it until it is within one.
        // The bounds of the halves can then fall inside a span lock.
        if let Err(error) = self.deliver(&last) {
            assert!(matches!(error, kv::Error::StaleEpoch { .. }), "{error}");
            let names = Vec::from_iter(names_in(&span));
            let halves = span.split_at(&key(names[names.len() / 2])).unwrap();
            return self.pending[index].spans.extend(<[_; 2]>::from(halves));
        }
        let before = self.range_of(&last.key).rows.0.borrow().clone();
        self.deliver(&last).unwrap();
        assert_eq!(
            *self.range_of(&last.key).rows.0.borrow(),
            before,
            "a duplicate changes nothing"
        );
    }

    fn resolve(&mut self, name: &str) {
        let locked_key = key(name);
        let lock = self
            .range_of(&locked_key)
            .state
            .transactions
            .lock_on(name.as_bytes())
            .cloned();
        let Some(Lock { txn, anchor, .. }) = lock else {
            return;
        };
        let decide = Mutation::Step(TxnStep::Decide(txn));
        let (revision, remaining) = match self.deliver(&write(&anchor, Condition::None, decide)) {
            Ok(WriteOutcome::Decided(Some(remaining))) => (remaining.revision, remaining.actions),
            Ok(WriteOutcome::Decided(None)) => (Revision::ZERO, Vec::new()),
            other => panic!("{other:?}"),
        };
        self.pending.push(PendingFinish {
            id: txn,
            anchor,
            revision,
            remaining,
            spans: vec![Span::everything()],
        });
    }

    fn value(&self, key: &Key) -> Option<&Bytes> {
        self.records.get(key).map(|record| &record.value)
    }

    fn read(&mut self, name: &str) {
        let key = key(name);
        // Delete the record if it has expired. That does nothing while it is locked, and the model
        // keeps it then too.
        let _ = self.deliver(&expire(name));
        let range = self.range_of(&key);
        let lock = range.state.transactions.lock_on(name.as_bytes());
        if lock.is_none_or(|lock| !lock.blocks_reads) {
            let found = range
                .record(name)
                .map(|record| (record.value, record.revision));
            let expected = self
                .records
                .get(&key)
                .map(|record| (record.value.clone(), record.revision));
            assert_eq!(found, expected, "{name}");
        }
    }

    fn overwrite(&mut self, name: &str, ttl_ms: u64) {
        let write = sessionless(name, Condition::None, put_ttl("plain", ttl_ms));
        if self.deliver(&write).is_ok() {
            let expected = ExpectedRecord {
                revision: self.last_revision,
                value: Bytes::from_static(b"plain"),
                expires_ms: self.expiry(ttl_ms),
            };
            self.records.insert(write.key, expected);
        }
    }

    /// Resolves and reads every key, after all routers have crashed.
    fn resolve_all(&mut self) {
        for name in KEY_NAMES {
            self.resolve(name);
            while !self.pending.is_empty() {
                self.finish(0);
            }
        }
        assert!(
            !self
                .ranges
                .iter()
                .any(|range| !range.state.transactions.locks().is_empty())
        );
        for name in KEY_NAMES {
            self.read(name);
        }
    }
}

fn any_event() -> impl Strategy<Value = Event> {
    let plan = prop::collection::btree_map(0..KEY_NAMES.len(), 0u8..7, 1..6);
    prop_oneof![
        3 => (0..ROUTERS, plan.clone()).prop_map(|(router, plan)| Event::BeginSpan(router, plan)),
        12 => (0..ROUTERS, plan).prop_map(|(router, plan)| Event::Step(router, plan)),
        1 => (0..ROUTERS).prop_map(Event::Crash),
        2 => any::<usize>().prop_map(Event::Deliver),
        12 => any::<usize>().prop_map(Event::Finish),
        2 => (0..KEY_NAMES.len()).prop_map(Event::Resolve),
        4 => (0..KEY_NAMES.len()).prop_map(Event::Read),
        2 => (0..KEY_NAMES.len(), prop_oneof![Just(0u64), Just(TTL_MS)])
            .prop_map(|(index, ttl_ms)| Event::Write(index, ttl_ms)),
        2 => (1..=TTL_MS).prop_map(Event::Wait),
        1 => (0..KEY_NAMES.len()).prop_map(Event::Split),
        1 => any::<usize>().prop_map(Event::Merge),
        1 => (0..KEY_NAMES.len()).prop_map(Event::EvictSessions),
    ]
}

proptest! {
    #[test]
    fn cross_range_transactions_are_atomic(events in prop::collection::vec(any_event(), 1..150)) {
        let mut sim = Simulation::new();
        for event in events {
            sim.handle(event);
        }
        for router in 0..ROUTERS {
            sim.handle(Event::Crash(router));
        }
        sim.resolve_all();
        // Deliver all messages again, now that every transaction is aborted or finished.
        for index in 0..sim.sent.len() {
            sim.handle(Event::Deliver(index));
        }
        sim.resolve_all();
    }
}
