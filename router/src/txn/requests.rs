//! The requests that a transaction over several ranges takes.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Committed, Condition, Mutation, Txn, WriteOutcome, WriteRequest};
use holdfast_common::proto::txn::{LockKeys, LockedKeys, TxnId, TxnStep};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::SessionId;
use holdfast_common::types::key::Key;

use super::Job;
use crate::dispatch::retry::{Code, Failure, pause_before_anew};
use crate::dispatch::sender::{Failed, Operation, Sender};
use crate::kv::point::{Write, lane_of};
use crate::routing::directory::{Ask, Place};
use crate::routing::range_cache::Route;

/// Has the anchor's range carry out what `condition` leaves to it.
///
/// # Errors
/// [`Code::CrossRange`]: it does not have all the keys that this is.
pub(super) async fn commit(sender: &Sender, job: &Job, condition: Condition) -> Result<Committed, Failed> {
    let mutation = Mutation::Txn(Box::new(job.txn.clone()));
    let write = Write::new(sender, job.anchor.clone(), condition, mutation);
    let mut write = write.under(job.once.clone());
    match sender.send(&mut write, job.deadline).await? {
        WriteOutcome::Committed(committed) => Ok(*committed),
        _ => Err(NONSENSE),
    }
}

/// Sends what lets locked keys go, or leads to that. Unlike others it comes again for as long as its range has too much to do: there is less to
/// do once the keys are free.
pub(super) async fn insist<O: Operation>(
    sender: &Sender,
    operation: &mut O,
    deadline: Instant,
) -> Result<O::Answer, Failed> {
    let mut failures = 0;
    loop {
        let ended = sender.send(operation, deadline).await;
        let is_turned_away = matches!(&ended, Err(failed) if failed.code == Code::Overloaded);
        if !is_turned_away || clock::now() >= deadline {
            return ended;
        }
        failures += 1;
        pause(failures, deadline).await;
    }
}

/// Returns when it is time to begin anew after so many failures, at the latest at the deadline.
pub(super) async fn pause(failures: u32, deadline: Instant) {
    let pause = clock::jittered(pause_before_anew(failures));
    clock::sleep_until(deadline.min(clock::now() + pause)).await;
}

/// What an answer comes to that the sender does not let through.
pub(super) const NONSENSE: Failed = Failed::new(Code::OutcomeUnknown, Failure::Nonsense);

/// Locks the largest of some keys, with all others of them that lie in its range.
///
/// It is sent once: a copy that comes late could lock keys for a transaction that is long over.
pub(super) struct Lock<'a> {
    job: &'a Job,
    id: TxnId,
    /// Ascending.
    keys: &'a [Key],
    last: &'a Key,
    /// Whether it waits for whoever holds one of them, and for a range that can't serve.
    waits: bool,
    /// From which of them on they were asked for.
    asked: usize,
    /// Which of those are read.
    reads: Vec<Key>,
    lane: Lane,
    /// See [`Operation::unanswered`].
    unanswered: u32,
}

impl<'a> Lock<'a> {
    /// For the transaction with this id, the last of these keys of it, after so many locks that were not answered in time.
    pub(super) fn new(job: &'a Job, id: TxnId, keys: &'a [Key], unanswered: u32) -> Self {
        Self {
            job,
            id,
            keys,
            // There is one.
            last: keys.last().unwrap_or(&job.anchor),
            waits: true,
            asked: keys.len(),
            reads: Vec::new(),
            lane: Lane::Fast,
            unanswered,
        }
    }

    /// The same for all of these keys or none, and at once or not at all: other ranges are asked for others at the same time.
    pub(super) fn side_by_side(job: &'a Job, id: TxnId, keys: &'a [Key], unanswered: u32) -> Self {
        Self {
            waits: false,
            ..Self::new(job, id, keys, unanswered)
        }
    }

    /// From which key on they are locked, or may be, once it was sent.
    pub(super) fn asked(&self) -> usize {
        self.asked
    }

    /// The keys that are read, in the order of [`LockedKeys::reads`].
    pub(super) fn into_reads(self) -> Vec<Key> {
        self.reads
    }

    /// Locks them by `deadline`.
    pub(super) async fn send(&mut self, sender: &Sender, deadline: Instant) -> Result<LockedKeys, Failed> {
        match sender.send(self, deadline).await? {
            WriteOutcome::Locked(locked) => Ok(*locked),
            _ => Err(NONSENSE),
        }
    }
}

impl Operation for Lock<'_> {
    type Answer = WriteOutcome;
    const WRITES: bool = true;
    const REPEATS: bool = false;

    fn place(&self) -> Place<'_> {
        Place::At(self.last.as_bytes())
    }

    fn method(&self) -> u16 {
        method::KV_WRITE
    }

    fn ask(&self) -> Ask {
        Ask::Leader
    }

    fn lane(&self) -> Lane {
        self.lane
    }

    fn request(&mut self, route: &Route) -> Bytes {
        let start = route.span.start();
        self.asked = match self.waits {
            true => self.keys.partition_point(|key| key.as_bytes() < start),
            // A range that has split refuses.
            false => 0,
        };
        let keys = &self.keys[self.asked..];
        let lock = lock_keys(&self.job.txn, self.id, &self.job.anchor, keys);
        self.reads = lock.reads.clone();
        let request = unnamed(route, self.last, TxnStep::Lock(Box::new(lock)));
        let request = proto::encode(&request);
        self.lane = lane_of(request.len());
        request
    }

    fn unanswered(&self) -> u32 {
        self.unanswered
    }

    fn is_awaited(&self) -> bool {
        // Who holds other keys already frees them soonest by going on.
        let holds_others = self.keys.len() < self.job.keys.len();
        self.waits && (holds_others || !self.job.client_gone.is_cancelled())
    }

    fn accepts(&self, outcome: &WriteOutcome) -> bool {
        matches!(outcome, WriteOutcome::Locked(locked) if locked.reads.len() == self.reads.len())
    }
}

/// What a transaction has to do with some of its keys, which are ascending.
fn lock_keys(txn: &Txn, id: TxnId, anchor: &Key, keys: &[Key]) -> LockKeys {
    let is_asked = |key: &Key| keys.binary_search(key).is_ok();
    let conditions = txn.conditions.iter().filter(|(key, _)| is_asked(key));
    let acted_on = |writes: bool| -> Vec<Key> {
        let actions = txn.actions().filter(|action| action.act.writes() == writes);
        let keys = actions.map(|action| &action.key).filter(|key| is_asked(key));
        let keys: BTreeSet<&Key> = keys.collect();
        keys.into_iter().cloned().collect()
    };
    LockKeys {
        txn: id,
        anchor: anchor.clone(),
        conditions: conditions.cloned().collect(),
        reads: acted_on(false),
        writes: acted_on(true),
    }
}

/// Asks the range of a transaction's anchor to decide it, or to forget it.
pub(super) struct AskAnchor {
    anchor: Key,
    step: TxnStep,
}

impl AskAnchor {
    /// What became of it? If it has not committed, it never will.
    pub(super) fn decide(anchor: Key, id: TxnId) -> Self {
        let step = TxnStep::Decide(id);
        Self { anchor, step }
    }

    /// All of it is done.
    pub(super) fn forget(anchor: Key, id: TxnId) -> Self {
        let step = TxnStep::Forget(id);
        Self { anchor, step }
    }
}

impl Operation for AskAnchor {
    type Answer = WriteOutcome;
    const WRITES: bool = true;

    fn place(&self) -> Place<'_> {
        Place::At(self.anchor.as_bytes())
    }

    fn method(&self) -> u16 {
        method::KV_WRITE
    }

    fn ask(&self) -> Ask {
        Ask::Leader
    }

    fn lane(&self) -> Lane {
        // The answer may have all that the transaction writes.
        Lane::Bulk
    }

    fn request(&mut self, route: &Route) -> Bytes {
        proto::encode(&unnamed(route, &self.anchor, self.step.clone()))
    }

    fn accepts(&self, outcome: &WriteOutcome) -> bool {
        match outcome {
            WriteOutcome::Decided(_) => matches!(self.step, TxnStep::Decide(_)),
            WriteOutcome::WasAbsent => matches!(self.step, TxnStep::Forget(_)),
            _ => false,
        }
    }
}

/// A step of which its range need not remember that it was taken.
fn unnamed(route: &Route, key: &Key, step: TxnStep) -> WriteRequest {
    WriteRequest {
        target: route.target(),
        session: SessionId::NONE,
        sequence: 0,
        finished_below: 0,
        key: key.clone(),
        condition: Condition::None,
        mutation: Mutation::Step(step),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use holdfast_common::proto::kv::{Act, Action};
    use holdfast_common::types::ids::RangeId;
    use holdfast_common::types::key::Span;
    use holdfast_common::types::range::{Descriptor, Epoch};
    use holdfast_common::types::revision::Revision;

    use super::*;

    fn key(name: &'static str) -> Key {
        Key::new(name).expect("a key")
    }

    fn action(name: &'static str, act: Act) -> Action {
        Action { key: key(name), act }
    }

    fn job() -> Job {
        let txn = Txn {
            conditions: vec![(key("a"), Condition::Exists), (key("p"), Condition::Absent)],
            then: vec![
                action("z", Act::Delete),
                action("n", Act::Get),
                action("c", Act::Get),
            ],
            otherwise: vec![action("n", Act::Delete), action("z", Act::Delete)],
        };
        Job::new(txn, None, clock::now()).expect("keys")
    }

    fn route(start: &'static str) -> Route {
        let span = Span::new(start, "").expect("a span");
        let epoch = Epoch {
            bounds: 1,
            membership: 1,
        };
        let descriptor = Descriptor {
            id: RangeId(1),
            span: span.clone(),
            epoch,
            replicas: Vec::new(),
        };
        Route::new(span, Arc::new(descriptor), None)
    }

    const ID: TxnId = TxnId {
        begun: Revision(1),
        router: 1,
    };

    /// What a range is asked to lock of all keys, and the key by which it is found.
    fn asked(job: &Job, start: &'static str) -> (LockKeys, Key) {
        asked_by(Lock::new(job, ID, &job.keys, 0), start)
    }

    fn asked_by(mut lock: Lock<'_>, start: &'static str) -> (LockKeys, Key) {
        let request: WriteRequest = proto::decode(&lock.request(&route(start))).expect("a request");
        match request.mutation {
            Mutation::Step(TxnStep::Lock(lock)) => (*lock, request.key),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_range_is_asked_for_all_keys_that_it_has() {
        let job = job();
        let (lock, by) = asked(&job, "m");
        assert_eq!(lock.conditions, [(key("p"), Condition::Absent)]);
        assert_eq!(
            (lock.reads, lock.writes),
            (vec![key("n")], vec![key("n"), key("z")])
        );
        assert_eq!((lock.anchor, by), (key("a"), key("z")));
        // It has split since.
        let (lock, _) = asked(&job, "x");
        assert_eq!(
            (lock.conditions, lock.reads, lock.writes),
            (vec![], vec![], vec![key("z")])
        );
        // Or merged.
        let (lock, _) = asked(&job, "");
        assert_eq!((lock.conditions.len(), lock.reads), (2, vec![key("c"), key("n")]));
    }

    /// Of what it lacked, its router would not know.
    #[test]
    fn a_range_beside_others_is_asked_for_all_of_its_part() {
        let job = job();
        let part = &job.keys[2..];
        assert_eq!(part, [key("n"), key("p"), key("z")]);
        for start in ["m", "x", ""] {
            let (lock, by) = asked_by(Lock::side_by_side(&job, ID, part, 0), start);
            assert_eq!(
                (lock.conditions.len(), lock.reads, lock.writes.len(), by),
                (1, vec![key("n")], 2, key("z")),
                "{start}"
            );
        }
    }
}
