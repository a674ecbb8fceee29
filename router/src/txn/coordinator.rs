//! Carrying a transaction out over several ranges: one attempt after the other, until one has committed, one more would not help, or nobody
//! waits for it any more.

use holdfast_common::env::clock;
use holdfast_common::proto::txn::TxnId;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::attempt::{Attempt, Next};
use super::lock_order::Order;
use super::requests::{AskAnchor, insist, pause};
use super::{Done, HasRoom, Job, at_once};
use crate::dispatch::retry::{Code, Failure};
use crate::dispatch::sender::{Failed, Sender};
use crate::metrics::Across;

/// Does so in a task of its own, which comes to its end even if whoever waits leaves: nobody else would free what it has locked so soon.
pub(super) async fn carry_out(
    sender: &Sender,
    job: Job,
    room: impl Send + 'static,
    has_room: HasRoom,
) -> Result<Done, Failed> {
    let _waiting = job.client_gone.clone().drop_guard();
    let told = begin(sender, job, room, has_room)?;
    told.await
        .unwrap_or(Err(Failed::new(Code::OutcomeUnknown, Failure::Closed)))
}

/// Out of line: the task passes over the stack on its way, and would take 7 kB of it below every request.
#[inline(never)]
fn begin(
    sender: &Sender,
    job: Job,
    room: impl Send + 'static,
    has_room: HasRoom,
) -> Result<oneshot::Receiver<Result<Done, Failed>>, Failed> {
    let Some(place) = sender.transactions().place() else {
        return Err(Failed::new(Code::Overloaded, Failure::NoRoom));
    };
    let (tell, told) = oneshot::channel();
    let sender = sender.another();
    tokio::spawn(async move {
        let _kept = (room, place);
        let mut rest = JoinSet::new();
        let ended = attempts(&sender, &job, has_room, &mut rest).await;
        sender.metrics().went_across(match ended {
            Ok(_) => Across::Committed,
            Err(_) => Across::Failed,
        });
        let _ = tell.send(ended);
        while rest.join_next().await.is_some() {}
    });
    Ok(told)
}

async fn attempts(
    sender: &Sender,
    job: &Job,
    mut has_room: HasRoom,
    rest: &mut JoinSet<()>,
) -> Result<Done, Failed> {
    let (mut failures, mut unanswered) = (0, 0);
    let is_named = job.once.is_some();
    // Those behind the first wait for whoever is in the way, so that no transaction lets others go first for ever.
    let mut order = Order::SideBySide;
    loop {
        // It may be a repetition, and need not wait for every range then: what became of the first, the anchor's alone knows.
        let is_hurried = is_named && failures == 0;
        let attempt = Attempt::new(sender, job, unanswered, is_hurried, order, &mut has_room);
        let id = attempt.id;
        order = Order::InTurn;
        let (next, failed) = match attempt.run(rest).await {
            Ok(done) => return Ok(done),
            Err(ended) => ended,
        };
        if let Failure::GivenUp { floor } = failed.failure {
            sender.transactions().learn(floor);
        }
        if job.client_gone.is_cancelled() {
            return Err(failed);
        }
        unanswered += u32::from(failed.failure == Failure::NoAnswerInTime);
        let found = match next {
            Next::Resolve if is_named => find_out(sender, job, id, &failed).await?,
            _ if is_named && may_be_done(next, &failed, is_hurried) => match at_once(sender, job).await {
                // The range has looked for the name before it says so, whatever became of an earlier answer.
                Err(failed) if failed.failure == Failure::CrossRange => None,
                asked => asked?,
            },
            _ => None,
        };
        if let Some(done) = found {
            return Ok(done);
        }
        let goes_on = match next {
            Next::BeginAnew | Next::TakeTurns => true,
            // A commit in doubt without a name stays so: a range that has forgotten its router refuses it in the same way, carried out or
            // not.
            Next::Resolve => is_named,
            // It was not given all the time that there is.
            Next::GiveUp => is_hurried && failed.code == Code::Unavailable,
            Next::LockMore => false,
        };
        if !goes_on {
            return Err(failed);
        }
        // The next attempt would meet what this one has locked.
        let unlocked = async { while rest.join_next().await.is_some() {} };
        let _ = clock::timeout_at(job.deadline, unlocked).await;
        // One that takes turns waits where somebody is in its way, and not before.
        if next != Next::TakeTurns {
            failures += 1;
            pause(failures, job.deadline).await;
        }
        if job.client_gone.is_cancelled() || clock::now() >= job.deadline {
            // Nothing is in doubt but locks.
            return Err(Failed {
                code: Code::Unavailable,
                ..failed
            });
        }
        sender.metrics().went_across(Across::GivenUp);
    }
}

/// Whether a transaction with a client's name may have been carried out before: then its range gives up whatever else comes under the name. And
/// no other failure may be told as "not applied" before that is known; after the first attempt nobody has asked yet.
fn may_be_done(next: Next, failed: &Failed, is_first: bool) -> bool {
    match next {
        Next::BeginAnew => is_first || matches!(failed.failure, Failure::GivenUp { .. }),
        Next::GiveUp => failed.code != Code::TokenReused,
        Next::LockMore | Next::TakeTurns | Next::Resolve => false,
    }
}

/// What became of a commit in doubt under a client's name. None if it has not happened and never will.
///
/// # Errors
/// Nobody can tell.
async fn find_out(sender: &Sender, job: &Job, id: TxnId, failed: &Failed) -> Result<Option<Done>, Failed> {
    // From then on a copy of the commit that is still on its way comes too late.
    let mut decide = AskAnchor::decide(job.anchor.clone(), id);
    if insist(sender, &mut decide, job.deadline).await.is_err() {
        return Err(failed.clone());
    }
    // The range has looked for the commit's number before it refused it like this. A name alone is forgotten early where a clock is wrong.
    let is_unheard_of = matches!(failed.failure, Failure::GivenUp { .. } | Failure::CrossRange);
    match at_once(sender, job).await {
        Ok(Some(done)) => Ok(Some(done)),
        Ok(None) if is_unheard_of => Ok(None),
        // Whatever this failure says, it is not about the commit.
        _ => Err(failed.clone()),
    }
}
