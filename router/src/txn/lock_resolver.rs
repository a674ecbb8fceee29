//! Locks that somebody has left behind. Whoever waits for a key tries again, and each time is told who holds it; whoever watches it is told,
//! too. A transaction that this router has been meeting for a while is dealt with: the range of its anchor decides it, and it is finished, or its
//! keys let go.
//!
//! Only so many are dealt with at a time. Those that can't be done with, because a range has no leader, say, have to leave places to others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::WriteOutcome;
use holdfast_common::proto::txn::{Holder, TxnId};
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::clock::Clock;
use super::lock_order::Crowd;
use super::requests::{AskAnchor, insist};
use super::secondaries::{PATIENCE, release, settle};
use crate::dispatch::sender::Sender;
use crate::metrics::Resolved;

/// Transactions that are known to hold others up, at most.
const MAX_MET: usize = 1_024;

/// Transactions that are dealt with at a time.
const MAX_RESOLVING: usize = 16;

/// While so many are, none is dealt with again that could not be done with.
const MAX_RESOLVING_AGAIN: usize = MAX_RESOLVING / 2;

/// How often the pause before it is dealt with again doubles. It begins with a quarter of the patience, and ends with twice as much: once the
/// range can serve, its transactions should not be in anybody's way for much longer.
const MAX_DOUBLINGS: u32 = 3;

/// Keys that are remembered of a transaction that was met, at most.
const MAX_KEYS: usize = 16;

/// Transactions of its own to which a router comes back, at most, and how often it does. The pause before is as long as ranges were asked, and
/// doubles.
const MAX_LEFT_OVER: usize = 64;
const MAX_RETURNS: u32 = 6;

/// Transactions over several ranges that are under way at a time: those of clients who have left are, too.
const MAX_UNDER_WAY: u32 = 4_096;

/// What a router knows of transactions over several ranges: its own and those of others.
#[derive(Debug)]
pub(crate) struct Transactions {
    clock: Clock,
    places: Arc<Semaphore>,
    left_over: Arc<Semaphore>,
    met: Mutex<Met>,
    crowd: Crowd,
    /// How long a transaction may hold others up.
    patience: Duration,
}

impl Transactions {
    /// Knows of none yet.
    pub(crate) fn new(patience: Duration) -> Self {
        Self {
            clock: Clock::new(clock::random_id()),
            places: Arc::new(Semaphore::new(MAX_UNDER_WAY as usize)),
            left_over: Arc::new(Semaphore::new(MAX_LEFT_OVER)),
            met: Mutex::default(),
            crowd: Crowd::default(),
            patience,
        }
    }

    /// Names an attempt that begins now.
    pub(super) fn begin(&self) -> TxnId {
        self.clock.begin(clock::wall_ms())
    }

    /// Attempts that began by `floor` don't commit any more.
    pub(super) fn learn(&self, floor: Revision) {
        self.clock.learn(floor);
    }

    /// Whether those of this router are in each other's way, or in that of others.
    pub(super) fn crowd(&self) -> &Crowd {
        &self.crowd
    }

    /// A place among those that are under way, if there is one.
    pub(super) fn place(&self) -> Option<OwnedSemaphorePermit> {
        self.places.clone().try_acquire_owned().ok()
    }

    /// Waits until none is under way, and nothing is left to do of any.
    pub(crate) async fn are_over(&self) {
        // The places are never closed.
        let _ = self.places.acquire_many(MAX_UNDER_WAY).await;
    }
}

/// Takes note of a lock that was met, and has its transaction dealt with when it is time.
pub(crate) fn meet(sender: &Sender, holder: &Holder) {
    meet_for(sender, holder, sender.transactions().patience);
}

/// As [`meet`], by somebody who has waited long enough.
pub(crate) fn see_to(sender: &Sender, holder: &Holder) {
    meet_for(sender, holder, Duration::ZERO);
}

/// Has a transaction dealt with that is met for the first time only when it has gone on for so long.
fn meet_for(sender: &Sender, holder: &Holder, at_first: Duration) {
    let Transactions { met, patience, .. } = sender.transactions();
    let patience = *patience;
    let Some(keys) = met.lock().meet(holder, clock::now(), at_first) else {
        return;
    };
    let (sender, Holder { key, txn, anchor }) = (sender.another(), holder.clone());
    tracing::info!(%key, %anchor, begun = ?txn.begun, "a transaction holds a key for too long");
    tokio::spawn(async move {
        // As long as a store has for a first attempt: if that was too short, it is not the last.
        let is_done = resolve(sender.another(), txn, anchor, keys, 2 * patience).await;
        let mut met = sender.transactions().met.lock();
        met.dealt_with(txn, is_done, clock::now(), patience);
    });
}

/// Has a transaction of this router done with later, once a range can serve again that could not in time. Nobody else may ever ask for its keys.
pub(super) fn come_back_to(sender: &Sender, id: TxnId, anchor: Key, keys: Vec<Key>) {
    // Without a place it is left to whoever meets its locks.
    let Ok(place) = sender.transactions().left_over.clone().try_acquire_owned() else {
        return;
    };
    let sender = sender.another();
    tokio::spawn(async move {
        let _place = place;
        for doublings in 0..MAX_RETURNS {
            clock::sleep(clock::jittered(PATIENCE * (1 << doublings))).await;
            if resolve(sender.another(), id, anchor.clone(), keys.clone(), PATIENCE).await {
                return;
            }
        }
    });
}

/// Finishes what a transaction has left to do; or sees to it that it never commits, and lets these keys of it go. False if the range of its
/// anchor has not decided it within `patience`, or a key stays locked.
///
/// The type has a name, since this sends, and sending can lead to this.
pub(super) fn resolve(
    sender: Sender,
    id: TxnId,
    anchor: Key,
    keys: Vec<Key>,
    patience: Duration,
) -> BoxFuture<'static, bool> {
    Box::pin(async move {
        let mut decide = AskAnchor::decide(anchor.clone(), id);
        let (is_done, outcome) = match insist(&sender, &mut decide, clock::now() + patience).await {
            Ok(WriteOutcome::Decided(Some(left))) => {
                let is_done = settle(sender.another(), id, anchor, left.actions, None).await;
                (is_done, Resolved::Finished)
            }
            Ok(WriteOutcome::Decided(None)) => {
                let is_done = release(sender.another(), id, keys).await;
                (is_done, Resolved::Released)
            }
            // Whoever meets it next tries again.
            Ok(_) => return false,
            Err(error) => {
                tracing::debug!(%anchor, %error, "a transaction can't be decided now");
                return false;
            }
        };
        if is_done {
            sender.metrics().lock_resolved(outcome);
        }
        is_done
    })
}

/// Transactions whose locks were met. Pure.
#[derive(Debug, Default)]
struct Met {
    known: BTreeMap<TxnId, Meetings>,
    /// How many meetings there were.
    count: u64,
    /// Those that are being dealt with.
    resolving: BTreeSet<TxnId>,
}

#[derive(Debug)]
struct Meetings {
    /// From when on it is dealt with if it is met.
    due: Instant,
    /// How often it could not be done with.
    failures: u32,
    /// Whether it had to be dealt with, and was.
    is_over: bool,
    /// Its keys that were met since it was dealt with.
    keys: BTreeSet<Key>,
    /// The number of the last meeting.
    last: u64,
}

impl Met {
    /// If it is time to deal with the transaction that holds a key: which of its keys were met.
    fn meet(&mut self, holder: &Holder, now: Instant, patience: Duration) -> Option<Vec<Key>> {
        let txn = holder.txn;
        if !self.known.contains_key(&txn) && self.known.len() >= MAX_MET {
            // Not the one met first: that is the one that was abandoned.
            let longest_ago = self.known.iter().min_by_key(|(_, meetings)| meetings.last);
            if let Some(txn) = longest_ago.map(|(txn, _)| *txn) {
                self.known.remove(&txn);
            }
        }
        let is_suspect = self.is_suspect(txn);
        self.count += 1;
        let meetings = self.known.entry(txn).or_insert(Meetings {
            due: now + patience,
            failures: 0,
            is_over: false,
            keys: BTreeSet::new(),
            last: 0,
        });
        meetings.last = self.count;
        if meetings.keys.len() < MAX_KEYS {
            meetings.keys.insert(holder.key.clone());
        }
        let (is_due, places) = match meetings.failures {
            0 => (is_suspect || now >= meetings.due, MAX_RESOLVING),
            _ => (now >= meetings.due, MAX_RESOLVING_AGAIN),
        };
        let is_its_turn = is_due && self.resolving.len() < places && self.resolving.insert(txn);
        is_its_turn.then(|| std::mem::take(&mut meetings.keys).into_iter().collect())
    }

    /// Whether its router has left one behind that it began no sooner: it has died, probably. If it has not, its transaction begins anew.
    fn is_suspect(&self, txn: TxnId) -> bool {
        let mut later = self.known.range(txn..);
        later.any(|(other, meetings)| other.router == txn.router && meetings.is_over)
    }

    /// It is not being dealt with any more. If it could not be done with, that has time.
    fn dealt_with(&mut self, txn: TxnId, is_done: bool, now: Instant, patience: Duration) {
        self.resolving.remove(&txn);
        let Some(meetings) = self.known.get_mut(&txn) else {
            return;
        };
        if is_done {
            meetings.is_over = true;
        } else {
            meetings.due = now + patience / 4 * (1 << meetings.failures.min(MAX_DOUBLINGS));
            meetings.failures += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const PATIENT: Duration = Duration::from_secs(1);

    fn id(begun: u64) -> TxnId {
        TxnId {
            begun: Revision(begun),
            router: 1,
        }
    }

    /// Holds this key.
    fn holder(txn: TxnId, key: &'static str) -> Holder {
        let [key, anchor] = [key, "a"].map(|key| Key::new(key).expect("a key"));
        Holder { key, txn, anchor }
    }

    impl Met {
        /// Whether a transaction is to be dealt with that holds a key.
        fn meets(&mut self, txn: TxnId, now: Instant, patience: Duration) -> bool {
            self.meet(&holder(txn, "k"), now, patience).is_some()
        }
    }

    #[test]
    fn a_transaction_is_dealt_with_once_it_was_met_for_a_while() {
        let (mut met, start) = (Met::default(), clock::now());
        let later = start + PATIENT;
        assert!(!met.meets(id(1), start, PATIENT));
        assert!(!met.meets(id(2), later, PATIENT), "somebody else by now");
        assert!(met.meets(id(1), later, PATIENT));
        assert!(!met.meets(id(1), later, PATIENT), "it is being dealt with");
        met.dealt_with(id(1), true, later, PATIENT);
        assert!(met.meets(id(1), later, PATIENT), "it holds another key");
    }

    #[test]
    fn those_that_a_router_began_before_one_that_had_to_be_dealt_with_are_next() {
        let (mut met, start) = (Met::default(), clock::now());
        let later = start + PATIENT;
        met.meets(id(5), start, PATIENT);
        assert!(met.meets(id(5), later, PATIENT) && !met.meets(id(3), later, PATIENT));
        met.dealt_with(id(5), true, later, PATIENT);
        assert!(met.meets(id(3), later, PATIENT) && met.meets(id(4), later, PATIENT));
        let of_another = TxnId { router: 2, ..id(4) };
        assert!(!met.meets(id(6), later, PATIENT) && !met.meets(of_another, later, PATIENT));
        met.dealt_with(id(4), false, later, PATIENT);
        assert!(!met.meets(id(4), later, PATIENT), "it has time like others");
    }

    #[test]
    fn all_keys_that_were_met_are_let_go_together() {
        let (mut met, now) = (Met::default(), clock::now());
        let later = now + PATIENT;
        for key in ["x", "y", "x"] {
            assert_eq!(met.meet(&holder(id(1), key), now, PATIENT), None);
        }
        let keys = ["x", "y", "z"].map(|key| holder(id(1), key).key);
        assert_eq!(met.meet(&holder(id(1), "z"), later, PATIENT), Some(keys.to_vec()));
    }

    #[test]
    fn one_that_can_not_be_decided_is_dealt_with_ever_less_often() {
        let (mut met, mut now) = (Met::default(), clock::now());
        met.meets(id(1), now, PATIENT);
        now += PATIENT;
        for pause in [250, 500, 1_000, 2_000, 2_000].map(Duration::from_millis) {
            assert!(met.meets(id(1), now, PATIENT), "before {pause:?}");
            met.dealt_with(id(1), false, now, PATIENT);
            let just_before = now + pause - Duration::from_millis(1);
            assert!(!met.meets(id(1), just_before, PATIENT), "{pause:?}");
            now += pause;
        }
    }

    #[test]
    fn those_that_can_not_be_decided_leave_places_to_others() {
        let (mut met, now) = (Met::default(), clock::now());
        for begun in 0..100 {
            assert!(met.meets(id(begun), now, Duration::ZERO));
            met.dealt_with(id(begun), false, now, Duration::ZERO);
        }
        let mut places = |begun: Range<u64>| {
            let due = begun.filter(|begun| met.meets(id(*begun), now, Duration::ZERO));
            due.count()
        };
        assert_eq!(places(0..100), MAX_RESOLVING_AGAIN);
        assert_eq!(places(100..200), MAX_RESOLVING - MAX_RESOLVING_AGAIN);
    }

    #[test]
    fn many_others_do_not_hide_one_that_is_met_again_and_again() {
        let (mut met, start) = (Met::default(), clock::now());
        met.meets(id(1), start, PATIENT);
        for begun in 2..10_000 {
            met.meets(id(begun), start, PATIENT);
            if begun % 1_000 == 0 {
                met.meets(id(1), start, PATIENT);
            }
        }
        assert_eq!(met.known.len(), MAX_MET);
        assert!(met.meets(id(1), start + PATIENT, PATIENT));
    }
}
