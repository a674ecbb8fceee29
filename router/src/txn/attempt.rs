//! One attempt to carry a transaction out over several ranges, under one id: locks, the commit, and what is left to do then.
//!
//! An id whose commit was sent, and may have arrived, is only let go of by asking the anchor's range ([`Next::Resolve`]). Everything else about
//! such a transaction can be repeated or come late.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Committed, Condition, Record};
use holdfast_common::proto::txn::{LockedKeys, Prepared, TxnId};
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::Step;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::MAX_TXN_BYTES;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::lock_order::Order;
use super::lock_resolver::{come_back_to, resolve};
use super::requests::Lock;
use super::secondaries::{PATIENCE, release, settle};
use super::{Done, Elsewhere, HasRoom, Job, lock_order, requests};
use crate::dispatch::retry::{Code, Failure};
use crate::dispatch::sender::{Failed, Sender};

/// How long a hurried attempt waits for a lock.
const PROMPTLY: Duration = Duration::from_secs(2);

/// What follows when a request of an attempt has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// The anchor's range has fewer keys than was thought: more are locked.
    LockMore,
    /// It has not committed and never will. Another attempt may succeed.
    BeginAnew,
    /// The same: it holds smaller keys than the one that somebody has to be waited for. Another attempt asks [in turn](Order::InTurn).
    TakeTurns,
    /// The same, and another one would fail as well.
    GiveUp,
    /// It may have committed, or may yet: the anchor's range has to say.
    Resolve,
}

/// After requests to lock keys. Without locks nothing commits. Keys are `astray` if smaller ones than those that were refused are locked.
fn after_lock(failed: &Failed, are_astray: bool) -> Next {
    match failed.code {
        Code::OutcomeUnknown => Next::BeginAnew,
        _ if are_astray => Next::TakeTurns,
        _ => Next::GiveUp,
    }
}

/// After a commit. The code comes first: whatever the last failure was, a copy of the request that was sent before it may be carried out.
fn after_commit(failed: &Failed) -> Next {
    match (failed.code, failed.failure) {
        (Code::OutcomeUnknown, _) => Next::Resolve,
        (Code::CrossRange, _) => Next::LockMore,
        (_, Failure::GivenUp { .. }) => Next::BeginAnew,
        _ => Next::GiveUp,
    }
}

/// See the module.
pub(super) struct Attempt<'a> {
    sender: &'a Sender,
    job: &'a Job,
    /// Its name.
    pub(super) id: TxnId,
    /// How many locks were not answered in time by attempts before this.
    unanswered: u32,
    /// See [`Self::new`].
    is_hurried: bool,
    /// How the next ranges are asked.
    order: Order,
    /// How many keys are not locked: the smallest ones.
    free: usize,
    /// Others that are locked, or may be, though larger ones are not. With any there is no commit.
    astray: Vec<Key>,
    /// Whether the conditions on the others hold.
    held: bool,
    /// What was read of the others.
    reads: BTreeMap<Key, Option<Record>>,
    read_bytes: usize,
    has_room: &'a mut HasRoom,
}

impl<'a> Attempt<'a> {
    /// An attempt under a new id, after others that had to wait in vain for so many locks.
    /// If it `is_hurried`, it ends with one that is not granted promptly, while there is time for something else.
    pub(super) fn new(
        sender: &'a Sender,
        job: &'a Job,
        unanswered: u32,
        is_hurried: bool,
        order: Order,
        has_room: &'a mut HasRoom,
    ) -> Self {
        Self {
            sender,
            job,
            id: sender.transactions().begin(),
            unanswered,
            is_hurried,
            order,
            free: job.keys.len(),
            astray: Vec::new(),
            held: true,
            reads: BTreeMap::new(),
            read_bytes: 0,
            has_room,
        }
    }

    /// Carries the transaction out, and has `rest` do what nobody need wait for.
    ///
    /// # Errors
    /// What has failed, and what follows: anything but [`Next::LockMore`].
    pub(super) async fn run(mut self, rest: &mut JoinSet<()>) -> Result<Done, (Next, Failed)> {
        loop {
            let (next, failed) = match self.lock_others().await {
                Ok(()) => match requests::commit(self.sender, self.job, self.condition()).await {
                    Ok(committed) => return Ok(self.settle(committed, rest).await),
                    Err(failed) => (after_commit(&failed), failed),
                },
                Err(failed) => (after_lock(&failed, !self.astray.is_empty()), failed),
            };
            if next != Next::LockMore {
                self.leave(next, rest);
                return Err((next, failed));
            }
        }
    }

    /// Locks what the anchor's range does not have: side by side as long as nobody is in the way, else from the largest key down. So nobody who
    /// waits for a lock here holds one that somebody else waits for in turn.
    async fn lock_others(&mut self) -> Result<(), Failed> {
        let job = self.job;
        while self.order == Order::SideBySide {
            self.order = self.lock_side_by_side().await?;
        }
        while let Some(last) = job.keys[..self.free].last()
            && !self.sender.lie_together(job.anchor.as_bytes(), last.as_bytes())
        {
            self.lock().await?;
        }
        failpoint::reached(Step::KeysLocked);
        Ok(())
    }

    /// Has many ranges lock their keys, none of which waits for anybody: so it does no harm what is held meanwhile. Tells how the others are asked.
    async fn lock_side_by_side(&mut self) -> Result<Order, Failed> {
        let (sender, job, by) = (self.sender, self.job, self.lock_by());
        let lie_together = |first: &Key, last: &Key| sender.lie_together(first.as_bytes(), last.as_bytes());
        let parts = lock_order::parts(&job.keys[..self.free], lie_together);
        if parts.len() < 2 || !sender.transactions().crowd().lets_pass() {
            return Ok(Order::InTurn);
        }
        let (id, unanswered) = (self.id, self.unanswered);
        let lock = |part: &Range<usize>| Lock::side_by_side(job, id, &job.keys[part.clone()], unanswered);
        let mut locks: Vec<Lock<'_>> = parts.iter().map(lock).collect();
        let told = join_all(locks.iter_mut().map(|lock| lock.send(sender, by))).await;
        let locked = lock_order::locked(&told).inspect_err(|_| {
            sender.transactions().crowd().noticed();
            for (part, told) in parts.iter().zip(&told) {
                if lock_order::may_be_locked(told) {
                    self.astray.extend_from_slice(&job.keys[part.clone()]);
                }
            }
        })?;
        if let Some(smallest) = parts[..locked].last() {
            self.free = smallest.start;
        }
        for (lock, told) in locks.into_iter().zip(told).take(locked) {
            self.learn(lock, told?)?;
        }
        let are_locked = locked == parts.len();
        Ok(if are_locked {
            Order::SideBySide
        } else {
            Order::InTurn
        })
    }

    /// Locks the last key that is not locked, and what else its range has.
    async fn lock(&mut self) -> Result<(), Failed> {
        let job = self.job;
        let mut lock = Lock::new(job, self.id, &job.keys[..self.free], self.unanswered);
        let told = lock.send(self.sender, self.lock_by()).await;
        // If nobody knows whether they are locked, they have to be let go.
        if lock_order::may_be_locked(&told) {
            self.free = lock.asked();
        }
        self.learn(lock, told?)
    }

    /// Takes in what a range has told with its locks.
    fn learn(&mut self, lock: Lock<'_>, told: LockedKeys) -> Result<(), Failed> {
        let LockedKeys { held, reads } = told;
        self.held &= held;
        self.read_bytes += bytes_of(&reads);
        if self.read_bytes > MAX_TXN_BYTES {
            return Err(Failed::new(Code::AnswerTooLarge, Failure::AnswerTooLarge));
        }
        if !(self.has_room)(self.read_bytes) {
            return Err(Failed::new(Code::Overloaded, Failure::NoRoom));
        }
        self.reads.extend(lock.into_reads().into_iter().zip(reads));
        Ok(())
    }

    /// By when a lock has to be granted that is asked for now.
    fn lock_by(&self) -> Instant {
        let (now, deadline) = (clock::now(), self.job.deadline);
        match self.is_hurried {
            true => now + PROMPTLY.min(deadline.saturating_duration_since(now) / 2),
            false => deadline,
        }
    }

    /// Under which the transaction commits.
    fn condition(&self) -> Condition {
        match self.job.keys.get(self.free) {
            Some(from) => Condition::Prepared(Box::new(Prepared {
                txn: self.id,
                from: from.clone(),
                held: self.held,
            })),
            // Ranges have merged.
            None => Condition::None,
        }
    }

    /// Has the locked keys finished, and waits until all are written that are to be, or the time is over: committed it is.
    async fn settle(self, committed: Committed, rest: &mut JoinSet<()>) -> Done {
        failpoint::reached(Step::TxnDecided);
        // Room or not: it is done, and its client has to be told.
        let _ = (self.has_room)(self.read_bytes + bytes_of(&committed.reads));
        let (job, condition) = (self.job, self.condition());
        let mut elsewhere = Elsewhere {
            reads: self.reads,
            given: BTreeMap::new(),
        };
        if let Some(from) = job.keys.get(self.free) {
            let left = job.txn.left(from, committed.held);
            let (tell, mut told) = mpsc::channel(left.len().max(1));
            let (sender, id, anchor) = (self.sender.another(), self.id, job.anchor.clone());
            let locked = job.keys[self.free..].to_vec();
            rest.spawn(async move {
                if !settle(sender.another(), id, anchor.clone(), left, Some(tell)).await {
                    come_back_to(&sender, id, anchor, locked);
                }
            });
            while let Ok(Some((key, revision))) = clock::timeout_at(job.deadline, told.recv()).await {
                elsewhere.given.insert(key, revision);
            }
        }
        Done::new(&job.txn, &condition, committed, elsewhere)
    }

    /// Has the keys let go that are locked, or may be.
    fn leave(self, next: Next, rest: &mut JoinSet<()>) {
        let mut locked = self.astray;
        locked.extend_from_slice(&self.job.keys[self.free..]);
        if locked.is_empty() {
            return;
        }
        let (sender, id, anchor) = (self.sender.another(), self.id, self.job.anchor.clone());
        rest.spawn(async move {
            let are_free = match next {
                Next::Resolve => {
                    resolve(sender.another(), id, anchor.clone(), locked.clone(), PATIENCE).await
                }
                _ => release(sender.another(), id, locked.clone()).await,
            };
            if !are_free {
                come_back_to(&sender, id, anchor, locked);
            }
        });
    }
}

/// Of the values.
fn bytes_of(records: &[Option<Record>]) -> usize {
    let records = records.iter().flatten();
    records.map(|record| record.value.len()).sum()
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::revision::Revision;

    use super::*;

    #[test]
    fn a_commit_in_doubt_is_never_let_go_of() {
        let given_up = Failure::GivenUp { floor: Revision(7) };
        let table = [
            (Code::CrossRange, Failure::CrossRange, Next::LockMore),
            (Code::Unavailable, given_up, Next::BeginAnew),
            (Code::Unavailable, Failure::Locked, Next::GiveUp),
            (Code::TokenReused, Failure::TokenReused, Next::GiveUp),
            (Code::DiskFull, Failure::DiskFull, Next::GiveUp),
        ];
        for (code, failure, next) in table {
            assert_eq!(after_commit(&Failed::new(code, failure)), next, "{failure:?}");
            let code = Code::OutcomeUnknown;
            assert_eq!(
                after_commit(&Failed::new(code, failure)),
                Next::Resolve,
                "{failure:?}"
            );
        }
        let (code, failure) = (Code::OutcomeUnknown, Failure::ReadsLost);
        assert_eq!(after_commit(&Failed::new(code, failure)), Next::Resolve);
    }

    #[test]
    fn a_lock_in_doubt_is_not_asked_for_again() {
        let (code, failure) = (Code::OutcomeUnknown, Failure::Lost);
        for are_astray in [false, true] {
            let next = after_lock(&Failed::new(code, failure), are_astray);
            assert_eq!(next, Next::BeginAnew);
        }
        let (code, failure) = (Code::Unsupported, Failure::Unsupported);
        for (are_astray, next) in [(false, Next::GiveUp), (true, Next::TakeTurns)] {
            assert_eq!(after_lock(&Failed::new(code, failure), are_astray), next);
        }
    }
}
