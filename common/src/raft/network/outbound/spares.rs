//! The followers that a majority does without: who they are, and what ends their rest.
//!
//! While one rests, entries gather for it. Its stream sleeps then and sees nothing of them, so what can't wait until it wakes is told to it by
//! the streams to the others, which send every entry at once.
//!
//! One whose store runs out of room is not even sent what has gathered: it is *left alone* until there is room again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Waker};
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::Instant;
use crate::ids::ReplicaId;
use crate::prefetch;

/// For how long after all rests were ended no other begins: there may be more to send than one append holds.
const HURRY: Duration = Duration::from_millis(50);

/// The followers of a group that a majority does without, while its leader is here. Clones are the same.
#[derive(Clone, Debug, Default)]
pub struct Spares {
    reserve: Arc<Mutex<Reserve>>,
    left_alone: Arc<LeftAlone>,
}

#[derive(Debug, Default)]
struct LeftAlone {
    /// Whether there are any, which is asked for each entry.
    any: AtomicBool,
    who: Mutex<Vec<ReplicaId>>,
}

#[derive(Debug, Default)]
struct Reserve {
    who: Vec<ReplicaId>,
    /// Whoever rests at this moment, and what wakes its stream.
    resting: Vec<(ReplicaId, Option<Waker>)>,
    /// When all rests were last ended, and when a majority was last to be helped.
    ended: Option<Instant>,
    called: Option<Instant>,
    /// Needed followers that have failed and not served since: nobody rests while there are any.
    failing: Vec<ReplicaId>,
}

/// How a follower counts for its leader's majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Duty {
    /// The majority needs it, or might.
    Needed,
    /// The majority needs it, and a spare could take its place.
    Covered,
    /// The majority does without it.
    Spare,
}

impl Spares {
    /// Says who they are. The others are sent every entry at once, and have to be a majority together with the leader.
    pub fn set(&self, spares: Vec<ReplicaId>) {
        let mut reserve = self.reserve.lock();
        if reserve.who != spares {
            reserve.who = spares;
            // Some may be gone for good. Who still fails will say so again.
            reserve.failing.clear();
            reserve.wake();
        }
    }

    /// Says who is sent neither entries nor snapshots, as if it could not be reached; heartbeats and votes go on. The others have to be a
    /// majority together with the leader. Returns who was left alone and is no more.
    pub fn leave_alone(&self, followers: Vec<ReplicaId>) -> Vec<ReplicaId> {
        let mut who = self.left_alone.who.lock();
        self.left_alone
            .any
            .store(!followers.is_empty(), Ordering::Relaxed);
        let mut before = std::mem::replace(&mut *who, followers);
        before.retain(|follower| !who.contains(follower));
        before
    }

    /// Whether `follower` is left alone.
    pub fn leaves_alone(&self, follower: ReplicaId) -> bool {
        prefetch::uses(&self.left_alone.any);
        self.left_alone.any.load(Ordering::Relaxed) && self.left_alone.who.lock().contains(&follower)
    }

    /// What `follower` is to its leader now.
    pub(super) fn duty(&self, follower: ReplicaId) -> Duty {
        let reserve = self.reserve.lock();
        prefetch::uses(&*self.reserve);
        prefetch::uses(&reserve.who[..]);
        match &reserve.who {
            who if who.contains(&follower) => Duty::Spare,
            who if who.is_empty() => Duty::Needed,
            _ => Duty::Covered,
        }
    }

    /// Ends every rest: something was sent that each follower should have soon.
    pub(super) fn hurry(&self, now: Instant) {
        self.reserve.lock().end_rests(now);
    }

    /// `follower`, which the majority needs, fails or is late: nobody rests until it [serves](Self::serves) again.
    pub(super) fn stand_in(&self, follower: ReplicaId, now: Instant) {
        let mut reserve = self.reserve.lock();
        reserve.called = Some(now);
        if !reserve.failing.contains(&follower) {
            reserve.failing.push(follower);
        }
        reserve.end_rests(now);
    }

    /// `follower` has taken entries.
    pub(super) fn serves(&self, follower: ReplicaId) {
        self.reserve.lock().failing.retain(|failing| *failing != follower);
    }

    /// Whether they were called at `since` or later.
    pub(super) fn were_called(&self, since: Instant) -> bool {
        self.reserve.lock().called.is_some_and(|called| called >= since)
    }

    /// `follower` rests from now on, until [`awaken`](Self::awaken) or until something ends all rests. Not if it is no spare (any more), or
    /// stands in for another, or if something did that shortly before it was sent its last entries, at `sent`, or since.
    pub(super) fn rest(&self, follower: ReplicaId, sent: Instant) -> bool {
        let mut reserve = self.reserve.lock();
        reserve.awaken(follower);
        let may = reserve.who.contains(&follower)
            && reserve.failing.is_empty()
            && reserve.ended.is_none_or(|ended| ended + HURRY <= sent);
        if may {
            reserve.resting.push((follower, None));
        }
        may
    }

    /// Ends the rest of one.
    pub(super) fn awaken(&self, follower: ReplicaId) {
        self.reserve.lock().awaken(follower);
    }

    /// Whether `follower` still rests. If so, the task of `context` is woken when something ends all rests.
    pub(super) fn rests(&self, follower: ReplicaId, context: &Context<'_>) -> bool {
        let mut reserve = self.reserve.lock();
        let resting = reserve
            .resting
            .iter_mut()
            .find(|(resting, _)| *resting == follower);
        let Some((_, waker)) = resting else {
            return false;
        };
        if !waker
            .as_ref()
            .is_some_and(|waker| waker.will_wake(context.waker()))
        {
            *waker = Some(context.waker().clone());
        }
        true
    }
}

impl Reserve {
    fn end_rests(&mut self, now: Instant) {
        self.ended = Some(now);
        self.wake();
    }

    fn wake(&mut self) {
        for (_, waker) in self.resting.drain(..) {
            waker.into_iter().for_each(Waker::wake);
        }
    }

    fn awaken(&mut self, follower: ReplicaId) {
        self.resting.retain(|(resting, _)| *resting != follower);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_left_alone_no_more_is_told_once() {
        let (spares, [one, other]) = (Spares::default(), [ReplicaId(2), ReplicaId(3)]);
        assert!(spares.leave_alone(vec![one, other]).is_empty());
        assert!(spares.leaves_alone(one) && spares.leaves_alone(other));
        assert_eq!(spares.leave_alone(vec![other]), [one]);
        assert!(!spares.leaves_alone(one) && spares.leaves_alone(other));
        assert_eq!(spares.leave_alone(Vec::new()), [other]);
        assert!(!spares.leaves_alone(other));
    }
}
