//! Finishing locked keys, each by a write of its own. That unlocks the key in the same moment, and does nothing if somebody else was first.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Act, Action, Condition, Mutation, WriteOutcome};
use holdfast_common::proto::txn::{TxnId, TxnStep};
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::Step;
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;
use tokio::sync::{Semaphore, mpsc};

use super::requests::{AskAnchor, insist};
use crate::dispatch::sender::{Failed, Sender};
use crate::kv::point::Write;

/// How long ranges are asked to free what is locked, in one go.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);

/// Keys of a transaction that are finished at a time.
const AT_A_TIME: usize = 64;

/// How long a key takes one of those places at first. If its range can't serve, it has to leave it to keys of others.
const FIRST_TURN: Duration = Duration::from_secs(1);

/// Who is told which revision a key was given; zero if there was nothing to remove.
pub(super) type Tell = mpsc::Sender<(Key, Revision)>;

/// Does what a transaction that has committed has left to do, and has its anchor's range forget it. Whoever is told knows all that will be known
/// when `tell` is dropped. False if a key stays locked.
pub(super) async fn settle(
    sender: Sender,
    id: TxnId,
    anchor: Key,
    left: Vec<Action>,
    tell: Option<Tell>,
) -> bool {
    let deadline = clock::now() + PATIENCE;
    let has_writes = left.iter().any(|action| action.act.writes());
    if !finish_all(&sender, id, left, deadline, tell).await {
        return false;
    }
    failpoint::reached(Step::TxnFinished);
    // Only for the sake of writes is it remembered.
    if has_writes && let Err(error) = insist(&sender, &mut AskAnchor::forget(anchor, id), deadline).await {
        tracing::debug!(%error, "a transaction that is done is still remembered");
    }
    true
}

/// Lets keys go of a transaction that never commits. False if one stays locked.
pub(super) async fn release(sender: Sender, id: TxnId, keys: Vec<Key>) -> bool {
    let kept = keys.into_iter().map(|key| Action { key, act: Act::Get });
    finish_all(&sender, id, kept.collect(), clock::now() + PATIENCE, None).await
}

/// Whether ranges have answered for all of them.
async fn finish_all(
    sender: &Sender,
    id: TxnId,
    mut left: Vec<Action>,
    deadline: Instant,
    tell: Option<Tell>,
) -> bool {
    // A client waits for what is written, not for what is only let go.
    left.sort_by_key(|action| !action.act.writes());
    let places = Semaphore::new(AT_A_TIME);
    let finishing = left.into_iter().map(|action| {
        let tell = tell.clone().filter(|_| action.act.writes());
        finish(sender, id, action, deadline, &places, tell)
    });
    let mut under_way: FuturesUnordered<_> = finishing.collect();
    drop(tell);
    let mut are_finished = true;
    while let Some(is_finished) = under_way.next().await {
        are_finished &= is_finished;
    }
    are_finished
}

/// Whether its range has answered. Whoever is told learns which revision the key was given, unless somebody else has finished it.
async fn finish(
    sender: &Sender,
    id: TxnId,
    action: Action,
    deadline: Instant,
    places: &Semaphore,
    tell: Option<Tell>,
) -> bool {
    let Action { key, act } = action;
    let mutation = match act {
        Act::Put { value, ttl_ms } => Mutation::Put { value, ttl_ms },
        Act::Delete => Mutation::Delete,
        Act::Get => Mutation::Step(TxnStep::Keep),
    };
    let mut write = Write::new(sender, key.clone(), Condition::Locked(id), mutation);
    let mut outcome = in_turn(sender, &mut write, places, FIRST_TURN, deadline).await;
    if outcome.is_err() {
        outcome = in_turn(sender, &mut write, places, PATIENCE, deadline).await;
    }
    let outcome = match outcome {
        Ok(outcome) => outcome,
        Err(error) => {
            tracing::debug!(%key, %error, "a key stays locked for now");
            return false;
        }
    };
    let given = match outcome {
        WriteOutcome::Created(revision)
        | WriteOutcome::Replaced(revision)
        | WriteOutcome::Deleted(revision) => Some(revision),
        WriteOutcome::WasAbsent => Some(Revision::ZERO),
        _ => None,
    };
    if let (Some(tell), Some(given)) = (tell, given) {
        // There is room for all. Who was to be told may have left.
        let _ = tell.try_send((key, given));
    }
    true
}

/// Sends it once it has a place, which it may take for so long. Places are given in the order in which they are asked for, so nobody has a second
/// one before all others had their first.
async fn in_turn(
    sender: &Sender,
    write: &mut Write<'_>,
    places: &Semaphore,
    longest: Duration,
    deadline: Instant,
) -> Result<WriteOutcome, Failed> {
    // They are never closed.
    let _place = places.acquire().await;
    insist(sender, write, deadline.min(clock::now() + longest)).await
}
