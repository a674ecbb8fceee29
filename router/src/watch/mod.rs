//! Watching keys: what changes in them, told as it changes, wherever their ranges go (`docs/internals/watches.md`).
//!
//! * `cursor` says how far a client was told, and is what it comes back with. Pure.
//! * `follow` has a task for each range, which asks its leader, and finds the next one. What it asks for is said by `part`. Pure.
//! * `turn` bounds what waits for a client.
//! * `telling` makes of what ranges tell what a client is told. Pure.
//! * `hidden` says which transactions have hidden watched keys for too long. Pure.

mod backpressure;
mod blocking_locks;
mod cursor;
mod emitter;
mod range_subscriber;
mod subscription;

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use self::backpressure::{Turn, Turns};
use self::blocking_locks::Hidden;
pub(crate) use self::cursor::Cursor;
use self::emitter::Telling;
use self::range_subscriber::{Beginning, Begun, Ended, Follower, Heard, Shared};
use self::subscription::Part;
use crate::dispatch::retry::{Code, Failure};
use crate::dispatch::sender::{Failed, Sender};
use crate::http::memory_budget::Budget;

/// Most ranges of a watch when it begins.
const MAX_RANGES: usize = 256;

/// Most ranges of one that goes on: they may have split since it began.
const MAX_RANGES_LATER: usize = 1_024;

/// What is watched.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// The keys.
    pub span: Span,
    /// Leave the values out.
    pub keys_only: bool,
    /// How far the client was told; none if what changes from now on is all that it wants.
    pub from: Option<Cursor>,
    /// How long a store may say nothing before another one is asked.
    pub silence: Duration,
    /// Where large values take room.
    pub budget: Budget,
    /// How many more ranges may be followed, over all watches.
    pub feeds: Arc<Semaphore>,
}

/// Why a watch does not begin, or ends.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    /// As other operations fail.
    #[error(transparent)]
    Failed(#[from] Failed),
    /// There would be too many streams.
    #[error("the keys lie in more ranges than one watch can follow: watch parts of them, each by itself")]
    TooManyRanges,
    /// There are too many streams for other watches.
    #[error("the watches of this router follow as many ranges as it can")]
    NoPlace,
}

/// A watch that has begun. Dropped, it leaves nothing behind.
pub(crate) struct Watch {
    sender: Arc<Sender>,
    plan: Plan,
    /// What the client is to be told.
    pub telling: Telling,
    /// Of the item that this comes from.
    turn: Option<Turn>,
    heard: mpsc::Receiver<Result<Heard, Ended>>,
    /// The first follower's place.
    _place: OwnedSemaphorePermit,
}

impl Watch {
    /// Begins: returns when every range tells what changes in it from then on.
    ///
    /// # Errors
    /// Some range does not until the deadline, or can't tell what has changed since the client was told; or there are too many.
    pub(crate) async fn begin(sender: Sender, plan: Plan, deadline: Instant) -> Result<Self, Error> {
        let most = match plan.from {
            Some(_) => MAX_RANGES_LATER,
            None => MAX_RANGES,
        };
        let ranges = sender.parts(&plan.span, false, most + 1).len();
        if ranges > most {
            return Err(Error::TooManyRanges);
        }
        if ranges > plan.feeds.available_permits() {
            return Err(Error::NoPlace);
        }
        let place = plan.feeds.clone().try_acquire_owned();
        let place = place.map_err(|_| Error::NoPlace)?;
        let sender = Arc::new(sender);
        loop {
            let (says, begun) = mpsc::channel(1);
            let beginning = Beginning {
                begun: says,
                deadline,
            };
            let heard = follow(&sender, &plan, plan.from.clone(), Some(beginning));
            if let Some(begun) = gather(begun).await? {
                return Ok(Self {
                    telling: Telling::new(first_cursor(&plan, &begun)),
                    sender,
                    plan,
                    turn: None,
                    heard,
                    _place: place,
                });
            }
        }
    }

    /// Waits until something is heard, be it news or not. To be called when nothing is on hand; it may be dropped before it returns.
    ///
    /// # Errors
    /// The watch can't go on.
    pub(crate) async fn listen(&mut self) -> Result<(), Error> {
        // All of the last item was told.
        self.turn = None;
        match self.heard.recv().await {
            Some(Ok((span, told, turn))) => {
                self.telling.take(span, told);
                self.turn = Some(turn);
            }
            Some(Err(Ended::Merged)) => {
                let told = self.telling.cursor().clone();
                self.heard = follow(&self.sender, &self.plan, Some(told), None);
            }
            Some(Err(Ended::Failed(error))) => return Err(error),
            None => {
                let (code, failure) = (Code::Unavailable, Failure::Closed);
                return Err(Failed::new(code, failure).into());
            }
        }
        Ok(())
    }
}

/// Has all the keys followed from where they were told. It begins with one follower, who finds the others; they end when what they say is
/// not received any more.
fn follow(
    sender: &Arc<Sender>,
    plan: &Plan,
    told: Option<Cursor>,
    beginning: Option<Beginning>,
) -> mpsc::Receiver<Result<Heard, Ended>> {
    let (says, heard) = mpsc::channel(1);
    let shared = Shared {
        sender: sender.clone(),
        watched: plan.span.clone(),
        silence: plan.silence,
        heard: says,
        turns: Turns::new(plan.budget.clone()),
        others: Arc::new(Semaphore::new(MAX_RANGES_LATER - 1)),
        feeds: plan.feeds.clone(),
    };
    let first = Follower {
        shared: Arc::new(shared),
        part: Part::new(plan.span.clone(), told, plan.keys_only),
        hidden: Hidden::default(),
        beginning,
        _places: None,
    };
    first.start();
    heard
}

/// Waits until every range has begun; none if ranges have merged meanwhile.
async fn gather(mut begun: mpsc::Receiver<Result<Begun, Ended>>) -> Result<Option<Vec<Begun>>, Error> {
    let mut ranges = Vec::new();
    while let Some(begun) = begun.recv().await {
        match begun {
            Ok(range) => ranges.push(range),
            Err(Ended::Merged) => return Ok(None),
            Err(Ended::Failed(error)) => return Err(error),
        }
    }
    Ok(Some(ranges))
}

/// How far the client was told when all ranges have begun: as it says, or up to there. What changed before it knows of that is no news.
fn first_cursor(plan: &Plan, begun: &[Begun]) -> Cursor {
    plan.from.clone().unwrap_or_else(|| {
        let mut cursor = Cursor::new(plan.span.clone(), Revision::ZERO);
        for (span, through) in begun {
            cursor.raise(span, *through);
        }
        cursor
    })
}
