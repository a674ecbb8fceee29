//! Transactions over several ranges, carried out by routers that end at any step, while ranges split and merge, time passes, messages
//! come late and twice, others read and write, and whoever meets a lock resolves it. All that anybody is told has to fit a single map to
//! which each transaction is applied whole, at the moment when it commits.

use std::collections::BTreeSet;

use holdfast_common::proto::kv::{Act, Action, Committed, Txn};
use holdfast_common::proto::txn::{LockKeys, Prepared, TxnId, TxnStep};
use proptest::prelude::*;

use super::splits::split_at;
use super::txns::{drop_key, get, key, set};
use super::*;
use crate::fsm::command::Split;
use crate::fsm::sessions::MAX_SESSIONS;
use crate::fsm::transactions::Lock;

const NAMES: [&str; 9] = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
const ROUTERS: usize = 4;
/// How long records live that don't live for ever, milliseconds.
const TTL_MS: u64 = 4;

/// What a transaction does with each of some keys, by the places of those in [`NAMES`].
type Plan = BTreeMap<usize, u8>;

#[derive(Clone, Debug)]
enum Move {
    /// A router goes a step on with its transaction, or begins this one.
    Step(usize, Plan),
    /// A router ends. If it had to commit, it has said so, and the network has kept that back.
    End(usize),
    /// The network delivers what was sent before: again, or at last.
    Deliver(usize),
    /// Whoever finishes a transaction finishes one more key of it, or is done.
    Finish(usize),
    /// Somebody has met a lock for too long.
    Resolve(usize),
    Read(usize),
    /// Somebody else writes, with this time to live.
    Write(usize, u64),
    /// Time passes, milliseconds.
    Wait(u64),
    Split(usize),
    /// A range takes its right neighbour over.
    Merge(usize),
    /// So many others write to a range that it forgets the session of these routers.
    Crowd(usize),
}

/// A transaction on its way, as its router knows it.
struct Attempt {
    id: TxnId,
    txn: Txn,
    /// Its keys that are not locked, in their order; the first is the anchor.
    rest: Vec<Key>,
    /// The smallest that is locked.
    from: Option<Key>,
    held: bool,
}

/// What somebody has yet to finish of a transaction.
struct Finishing {
    id: TxnId,
    anchor: Key,
    left: Vec<Action>,
}

/// A record as everybody should see it.
struct Known {
    value: Bytes,
    expires_ms: u64,
}

struct World {
    /// In the order of their keys.
    ranges: Vec<Range>,
    records: BTreeMap<Key, Known>,
    /// Which way each transaction went that has committed, by when it began.
    committed: BTreeMap<u64, bool>,
    /// What each has read under locks.
    found: BTreeMap<u64, Vec<(Key, Option<Bytes>)>>,
    routers: [Option<Attempt>; ROUTERS],
    finishing: Vec<Finishing>,
    sent: Vec<Write>,
    /// When the last transaction began.
    begun: u64,
    now_ms: u64,
    last_range: u64,
    last_session: u64,
    /// The routers' session was forgotten somewhere.
    is_forgotten: bool,
}

impl Range {
    /// Cuts it in two, rows and all, and returns the right part.
    fn split(&mut self, at: &str, right: RangeId) -> Self {
        let split = Split {
            bounds: self.state.descriptor.epoch.bounds,
            right,
            ..split_at(at)
        };
        let mut applied = self.apply(&Command::Split(split));
        let Some(Effect::Split(child)) = applied.effects.pop() else {
            panic!("{:?}", applied.answer);
        };
        let state = child.state.expect("it has a replica here");
        let span = &state.descriptor.span;
        let intervals = [
            keys::records(span),
            keys::tokens(span),
            keys::locks(span),
            keys::decisions(span),
        ];
        let is_right = |key: &Bytes| intervals.iter().any(|interval| interval.contains(key));
        let rows = self.rows.0.take().into_iter();
        let (theirs, ours) = rows.partition(|(key, _)| is_right(key));
        self.rows = Rows(RefCell::new(ours));
        Self {
            state,
            rows: Rows(RefCell::new(theirs)),
            index: BIRTH_INDEX,
        }
    }

    fn absorb(&mut self, right: Self) {
        self.index += 1;
        self.rows.0.borrow_mut().extend(right.rows.0.into_inner());
        let applied = merge::absorb(&mut self.state, self.index, &right.state);
        self.keep(&applied.expect("they touch"));
    }
}

fn write(key: &Key, condition: Condition, mutation: Mutation) -> Write {
    Write {
        key: key.clone(),
        ..nameless("a", condition, mutation)
    }
}

fn transaction(plan: &Plan, value: &str) -> Txn {
    let mut txn = Txn {
        conditions: Vec::new(),
        then: Vec::new(),
        otherwise: Vec::new(),
    };
    for (place, part) in plan {
        let name = NAMES[*place];
        match part {
            0 => txn.conditions.push((key(name), Condition::Absent)),
            1 => txn.conditions.push((key(name), Condition::Exists)),
            2 => {
                txn.then.push(get(name));
                txn.otherwise.push(get(name));
            }
            3 => txn.then.push(set(name, value)),
            4 => {
                txn.then.push(drop_key(name));
                txn.otherwise.push(set(name, value));
            }
            5 => txn.then.push(Action {
                key: key(name),
                act: Act::Put {
                    value: value.to_owned().into(),
                    ttl_ms: TTL_MS,
                },
            }),
            _ => {
                txn.conditions.push((key(name), Condition::Absent));
                txn.then.push(set(name, value));
                txn.otherwise.push(drop_key(name));
            }
        }
    }
    txn
}

impl Attempt {
    /// Under the name of its beginning: there is but one commit of each.
    fn commit(&self) -> Write {
        let condition = self.from.clone().map_or(Condition::None, |from| {
            Condition::Prepared(Box::new(Prepared {
                txn: self.id,
                from,
                held: self.held,
            }))
        });
        let anchor = self.txn.keys().min().expect("a key");
        let mutation = Mutation::Txn(Box::new(self.txn.clone()));
        named(1, self.id.begun.0, write(anchor, condition, mutation))
    }

    fn finishing(&self, held: bool) -> Option<Finishing> {
        let from = self.from.as_ref()?;
        Some(Finishing {
            id: self.id,
            anchor: self.txn.keys().min().expect("a key").clone(),
            left: self.txn.left(from, held),
        })
    }
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            ranges: vec![Range::new(Span::everything())],
            records: BTreeMap::new(),
            committed: BTreeMap::new(),
            found: BTreeMap::new(),
            routers: Default::default(),
            finishing: Vec::new(),
            sent: Vec::new(),
            begun: 0,
            now_ms: 5,
            last_range: 5,
            last_session: 1,
            is_forgotten: false,
        };
        world.split("d");
        world.split("g");
        world
    }

    fn take(&mut self, next: Move) {
        match next {
            Move::Step(router, plan) => match self.routers[router].take() {
                Some(attempt) => self.routers[router] = self.go_on(attempt),
                None => {
                    let value = format!("{}", self.begun + 1);
                    self.routers[router] = Some(self.begin(transaction(&plan, &value)));
                }
            },
            Move::End(router) => {
                let ended = self.routers[router].take();
                let commits = ended.filter(|attempt| self.to_lock(attempt).is_none());
                self.sent.extend(commits.map(|attempt| attempt.commit()));
            }
            Move::Deliver(which) if !self.sent.is_empty() => {
                let write = self.sent[which % self.sent.len()].clone();
                // Of a transaction within one range nothing but its session knows: a copy that outlives that would be applied again.
                if write.condition != Condition::None || !self.is_forgotten {
                    // Whoever sent it has ended, or has heard of it before.
                    let _ = self.deliver(&write);
                }
            }
            Move::Finish(which) if !self.finishing.is_empty() => self.finish(which % self.finishing.len()),
            Move::Deliver(_) | Move::Finish(_) => {}
            Move::Resolve(place) => self.resolve(NAMES[place]),
            Move::Read(place) => self.read(NAMES[place]),
            Move::Write(place, ttl_ms) => self.overwrite(NAMES[place], ttl_ms),
            Move::Wait(ms) => {
                self.now_ms += ms;
                self.expire();
            }
            Move::Split(place) => self.split(NAMES[place]),
            Move::Merge(which) => self.merge(which),
            Move::Crowd(place) => self.crowd(NAMES[place]),
        }
    }

    fn split(&mut self, name: &str) {
        let at = key(name);
        let is_inside = |range: &Range| range.state.descriptor.span.split_at(&at).is_some();
        if let Some(place) = self.ranges.iter().position(is_inside) {
            self.last_range += 1;
            let right = self.ranges[place].split(name, RangeId(self.last_range));
            self.ranges.insert(place + 1, right);
        }
    }

    fn merge(&mut self, which: usize) {
        let place = which % self.ranges.len();
        if place + 1 < self.ranges.len() {
            let right = self.ranges.remove(place + 1);
            self.ranges[place].absorb(right);
        }
    }

    fn crowd(&mut self, name: &str) {
        let first = self.last_session + 1;
        self.last_session += MAX_SESSIONS as u64;
        let never = Condition::Revision(Revision::ZERO);
        let write = |session| named(session, 1, nameless(name, never.clone(), Mutation::Delete));
        let (now_ms, writes) = (self.now_ms, (first..=self.last_session).map(write).collect());
        self.range_of(&key(name)).writes(now_ms, writes);
        self.is_forgotten = true;
    }

    /// What has expired is gone, unless a transaction holds it: then nobody sees it go.
    fn expire(&mut self) {
        let (now_ms, ranges) = (self.now_ms, &self.ranges);
        let is_held = |key: &Key| {
            let mut locks = ranges.iter().map(|range| range.state.transactions.locks());
            locks.any(|locks| locks.on(key.as_ref()).is_some())
        };
        self.records
            .retain(|key, record| record.expires_ms > now_ms || is_held(key));
    }

    /// When a record expires that is written now.
    fn expiry(&self, ttl_ms: u64) -> u64 {
        match ttl_ms {
            0 => u64::MAX,
            _ => self.now_ms + ttl_ms,
        }
    }

    fn begin(&mut self, txn: Txn) -> Attempt {
        self.begun += 1;
        let keys: BTreeSet<Key> = txn.keys().cloned().collect();
        Attempt {
            id: TxnId {
                begun: Revision(self.begun),
                router: 1,
            },
            txn,
            rest: keys.into_iter().collect(),
            from: None,
            held: true,
        }
    }

    fn range_of(&mut self, key: &Key) -> &mut Range {
        let mut ranges = self.ranges.iter_mut();
        let has_key = |range: &&mut Range| range.state.descriptor.span.contains(key.as_ref());
        ranges.find(has_key).expect("they tile the keys")
    }

    /// The part of the keys that has to be locked next, if any has.
    fn to_lock(&self, attempt: &Attempt) -> Option<Span> {
        let (first, last) = (attempt.rest.first()?, attempt.rest.last()?);
        let spans = self.ranges.iter().map(|range| &range.state.descriptor.span);
        let mut with_last = spans.filter(|span| span.contains(last.as_ref()));
        with_last.find(|span| !span.contains(first.as_ref())).cloned()
    }

    /// The next step of a transaction, which may be the last of its router.
    fn go_on(&mut self, mut attempt: Attempt) -> Option<Attempt> {
        if let Some(span) = self.to_lock(&attempt) {
            self.lock(&mut attempt, &span);
            return Some(attempt);
        }
        let commit = attempt.commit();
        self.sent.push(commit.clone());
        match self.deliver(&commit) {
            Ok(WriteOutcome::Committed(committed)) => {
                self.finishing.extend(attempt.finishing(committed.held));
                None
            }
            Err(kv::Error::Locked(_)) => {
                if attempt.from.is_none() {
                    // Refused, it leaves no copy: one that was carried out could pass for new when its session is forgotten.
                    self.sent.pop();
                }
                Some(attempt)
            }
            // A copy came first. What is left is for whoever meets it.
            Err(kv::Error::ReadsLost) => None,
            Err(kv::Error::GivenUp { .. }) => {
                let mut let_go = attempt.finishing(true);
                for action in let_go.iter_mut().flat_map(|finishing| &mut finishing.left) {
                    action.act = Act::Get;
                }
                self.finishing.extend(let_go);
                Some(self.begin(attempt.txn))
            }
            other => panic!("{other:?}"),
        }
    }

    fn lock(&mut self, attempt: &mut Attempt, span: &Span) {
        // What it has locked before may have come here by a merge.
        let is_free = |key: &Key| attempt.from.as_ref().is_none_or(|from| key < from);
        let is_here = |key: &Key| span.contains(key.as_ref()) && is_free(key);
        let acts = |writes: bool| {
            let actions = attempt
                .txn
                .actions()
                .filter(|action| action.act.writes() == writes);
            let keys: BTreeSet<&Key> = actions.map(|action| &action.key).collect();
            let keys = keys.into_iter().filter(|key| is_here(key));
            keys.cloned().collect::<Vec<_>>()
        };
        let conditions = attempt.txn.conditions.iter().filter(|(key, _)| is_here(key));
        let asked = LockKeys {
            txn: attempt.id,
            anchor: attempt.rest[0].clone(),
            conditions: conditions.cloned().collect(),
            reads: acts(false),
            writes: acts(true),
        };
        let (first, reads) = (
            attempt.rest.partition_point(|key| !is_here(key)),
            asked.reads.clone(),
        );
        let step = Mutation::Step(TxnStep::Lock(Box::new(asked)));
        match self.deliver(&write(&attempt.rest[first], Condition::None, step)) {
            Ok(WriteOutcome::Locked(locked)) => {
                attempt.held &= locked.held;
                let values = locked
                    .reads
                    .into_iter()
                    .map(|read| read.map(|record| record.value));
                let found = self.found.entry(attempt.id.begun.0).or_default();
                found.extend(reads.into_iter().zip(values));
                attempt.from = Some(attempt.rest[first].clone());
                attempt.rest.truncate(first);
            }
            Err(kv::Error::Locked(_)) => {}
            other => panic!("{other:?}"),
        }
    }

    fn deliver(&mut self, write: &Write) -> Result<WriteOutcome, kv::Error> {
        let now_ms = self.now_ms;
        let answer = self.range_of(&write.key).write(now_ms, write.clone());
        match (&write.mutation, &answer) {
            (Mutation::Txn(txn), Ok(WriteOutcome::Committed(committed))) => {
                self.note_commit(write, txn, committed);
            }
            (Mutation::Put { value, ttl_ms }, Ok(WriteOutcome::Created(_) | WriteOutcome::Replaced(_)))
                if write.condition != Condition::None =>
            {
                self.note_finish(&write.key, value, *ttl_ms);
            }
            _ => {}
        }
        self.expire();
        answer
    }

    /// What a transaction has put into another range is there since its commit; only its time begins now.
    fn note_finish(&mut self, key: &Key, value: &Bytes, ttl_ms: u64) {
        let expires_ms = self.expiry(ttl_ms);
        let record = self.records.get_mut(key).expect("it was committed");
        assert_eq!(record.value, *value, "{key}");
        record.expires_ms = expires_ms;
    }

    /// The first time, the transaction happens: all that it has read, here and elsewhere, has to be so at this moment.
    fn note_commit(&mut self, write: &Write, txn: &Txn, committed: &Committed) {
        let held = committed.held;
        if let Some(before) = self.committed.insert(write.sequence, held) {
            assert_eq!(held, before);
            return;
        }
        let holds = |(key, condition): &(Key, Condition)| {
            (*condition == Condition::Exists) == self.records.contains_key(key)
        };
        assert_eq!(txn.conditions.iter().all(holds), held);
        let gets = txn
            .own(&write.condition, held)
            .filter(|action| !action.act.writes());
        let own = gets.zip(&committed.reads).map(|(action, read)| {
            let value = read.as_ref().map(|record| record.value.clone());
            (action.key.clone(), value)
        });
        let elsewhere = self.found.remove(&write.sequence).unwrap_or_default();
        for (key, value) in own.chain(elsewhere) {
            assert_eq!(value.as_ref(), self.value(&key), "{key}");
        }
        for action in txn.branch(held) {
            match &action.act {
                Act::Put { value, ttl_ms } => {
                    let is_finished_later = write.condition.defers(&action.key);
                    let known = Known {
                        value: value.clone(),
                        expires_ms: self.expiry(if is_finished_later { 0 } else { *ttl_ms }),
                    };
                    self.records.insert(action.key.clone(), known);
                }
                Act::Delete => drop(self.records.remove(&action.key)),
                Act::Get => {}
            }
        }
    }

    fn finish(&mut self, which: usize) {
        let finishing = &mut self.finishing[which];
        let id = finishing.id;
        let Some(action) = finishing.left.pop() else {
            let done = self.finishing.swap_remove(which);
            let forget = Mutation::Step(TxnStep::Forget(id));
            self.deliver(&write(&done.anchor, Condition::None, forget))
                .unwrap();
            return;
        };
        let mutation = match action.act {
            Act::Put { value, ttl_ms } => Mutation::Put { value, ttl_ms },
            Act::Delete => Mutation::Delete,
            Act::Get => Mutation::Step(TxnStep::Keep),
        };
        let last = write(&action.key, Condition::Locked(id), mutation);
        self.sent.push(last.clone());
        self.deliver(&last).unwrap();
    }

    fn resolve(&mut self, name: &str) {
        let met = key(name);
        let lock = self
            .range_of(&met)
            .state
            .transactions
            .on(name.as_bytes())
            .cloned();
        let Some(Lock { txn, anchor, .. }) = lock else {
            return;
        };
        let ask = Mutation::Step(TxnStep::Decide(txn));
        let left = match self.deliver(&write(&anchor, Condition::None, ask)) {
            Ok(WriteOutcome::Decided(Some(left))) => left.actions,
            Ok(WriteOutcome::Decided(None)) => vec![get(name)],
            other => panic!("{other:?}"),
        };
        self.finishing.push(Finishing {
            id: txn,
            anchor,
            left,
        });
    }

    fn value(&self, key: &Key) -> Option<&Bytes> {
        self.records.get(key).map(|record| &record.value)
    }

    fn read(&mut self, name: &str) {
        let (key, now_ms) = (key(name), self.now_ms);
        let range = self.range_of(&key);
        let lock = range.state.transactions.on(name.as_bytes());
        if lock.is_none_or(|lock| !lock.hides) {
            let is_live = |record: &kv::Record| record.expires_ms == 0 || record.expires_ms > now_ms;
            let record = range.record(name).filter(is_live);
            let value = record.map(|record| record.value);
            assert_eq!(value.as_ref(), self.value(&key), "{name}");
        }
    }

    fn overwrite(&mut self, name: &str, ttl_ms: u64) {
        let write = nameless(name, Condition::None, put_ttl("plain", ttl_ms));
        if self.deliver(&write).is_ok() {
            let known = Known {
                value: Bytes::from_static(b"plain"),
                expires_ms: self.expiry(ttl_ms),
            };
            self.records.insert(write.key, known);
        }
    }

    /// All routers have ended, and somebody asks for every key.
    fn settle(&mut self) {
        for name in NAMES {
            self.resolve(name);
            while !self.finishing.is_empty() {
                self.finish(0);
            }
        }
        assert!(
            !self
                .ranges
                .iter()
                .any(|range| !range.state.transactions.locks().is_empty())
        );
        for name in NAMES {
            self.read(name);
        }
    }
}

fn any_move() -> impl Strategy<Value = Move> {
    let plan = prop::collection::btree_map(0..NAMES.len(), 0u8..7, 1..6);
    prop_oneof![
        12 => (0..ROUTERS, plan).prop_map(|(router, plan)| Move::Step(router, plan)),
        1 => (0..ROUTERS).prop_map(Move::End),
        2 => any::<usize>().prop_map(Move::Deliver),
        6 => any::<usize>().prop_map(Move::Finish),
        2 => (0..NAMES.len()).prop_map(Move::Resolve),
        4 => (0..NAMES.len()).prop_map(Move::Read),
        2 => (0..NAMES.len(), prop_oneof![Just(0u64), Just(TTL_MS)])
            .prop_map(|(place, ttl_ms)| Move::Write(place, ttl_ms)),
        2 => (1..=TTL_MS).prop_map(Move::Wait),
        1 => (0..NAMES.len()).prop_map(Move::Split),
        1 => any::<usize>().prop_map(Move::Merge),
        1 => (0..NAMES.len()).prop_map(Move::Crowd),
    ]
}

proptest! {
    #[test]
    fn a_transaction_is_seen_whole_or_not_at_all(moves in prop::collection::vec(any_move(), 1..150)) {
        let mut world = World::new();
        for next in moves {
            world.take(next);
        }
        for router in 0..ROUTERS {
            world.take(Move::End(router));
        }
        world.settle();
        // What is late now comes after everything was given up or finished.
        for which in 0..world.sent.len() {
            world.take(Move::Deliver(which));
        }
        world.settle();
    }
}
