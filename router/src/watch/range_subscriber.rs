//! Following what changes in the keys that one range has of a watch, wherever they go: a task for each range.
//!
//! A follower asks the range's leader for a stream and passes on what that tells. When the stream ends or falls silent, it goes on from
//! where it was, at whoever leads by then: it finds the way as every other operation does ([`Sender`]), but without a deadline once the
//! watch has begun. Where a range has split, it leaves what it finds missing to another follower.
//!
//! It holds next to nothing for a client who is behind: once there is news, the stream is let go of, and asked for again when it is its
//! [turn](super::backpressure). What has changed meanwhile is the range's to remember. As long as there is none, it is listened to: where others
//! change a lot, the range soon forgets what came behind the revision that was heard last.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::proto::feed::{Refused, Told};
use holdfast_common::rpc::ResponseStream;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::Error;
use super::backpressure::{Turn, Turns};
use super::blocking_locks::Hidden;
use super::subscription::Part;
use crate::dispatch::retry::Failure;
use crate::dispatch::sender::{Course, Operation, Sender, transport_failure};
use crate::routing::directory::{Choice, beyond};
use crate::txn;

/// How long a follower waits for a place. When ranges have merged, those who followed them give theirs back in a moment.
const CHANGE_OVER: Duration = Duration::from_secs(1);

/// The deadline of what has none.
const FAR: Duration = Duration::from_secs(3600);

/// What has changed in a span, while it is the client's turn to hear of it.
pub(super) type Heard = (Span, Told, Turn);

/// A range tells what changes in a span behind a revision.
pub(super) type Begun = (Span, Revision);

/// Why a follower ends.
#[derive(Debug)]
pub(super) enum Ended {
    /// Ranges have merged: there are more followers than ranges.
    Merged,
    /// The watch can't go on.
    Failed(Error),
}

/// Who waits for all ranges to tell what changes. He knows that they do when no follower has this any more.
#[derive(Clone, Debug)]
pub(super) struct Beginning {
    /// Where it is said that one does.
    pub begun: mpsc::Sender<Result<Begun, Ended>>,
    /// By when it has to.
    pub deadline: Instant,
}

/// What the followers of a watch share.
pub(super) struct Shared {
    /// Finds the way.
    pub sender: Arc<Sender>,
    /// All keys of the watch.
    pub watched: Span,
    /// How long a store may say nothing.
    pub silence: Duration,
    /// Where everything goes that they hear. They end when nobody listens there.
    pub heard: mpsc::Sender<Result<Heard, Ended>>,
    /// Who has it go there next.
    pub turns: Turns,
    /// How many more followers there may be of this watch.
    pub others: Arc<Semaphore>,
    /// And of all watches.
    pub feeds: Arc<Semaphore>,
}

/// See the module.
pub(super) struct Follower {
    /// What it shares with the others.
    pub shared: Arc<Shared>,
    /// What it follows of the watched keys.
    pub part: Part,
    /// Who hides some of them.
    pub hidden: Hidden,
    /// Until its range tells what changes.
    pub beginning: Option<Beginning>,
    /// Its own places among those of the watch and of all; none for the first, whose place is the watch's.
    pub _places: Option<[OwnedSemaphorePermit; 2]>,
}

impl Follower {
    /// Has it follow, as a task of the present runtime.
    pub(super) fn start(mut self) {
        let shared = self.shared.clone();
        tokio::spawn(async move {
            let ended = tokio::select! {
                biased;
                () = shared.heard.closed() => return,
                ended = self.follow() => ended,
            };
            // Whoever has left need not know.
            let _ = match &self.beginning {
                Some(beginning) => beginning.begun.send(Err(ended)).await.is_ok(),
                None => shared.heard.send(Err(ended)).await.is_ok(),
            };
        });
    }

    /// Follows for as long as it can, and tells why it can't any more.
    async fn follow(&mut self) -> Ended {
        let (mut course, mut turn) = (self.course(), None);
        loop {
            let choice = self.shared.sender.choose(&self.part, &course);
            let ended = match &choice {
                Ok(choice) => {
                    if let Err(ended) = self.fit(&choice.route.span).await {
                        return ended;
                    }
                    self.listen(choice, turn.take(), &mut course).await
                }
                Err(missing) => Err((*missing).into()),
            };
            let failure = match ended {
                Ok(next) => {
                    turn = next;
                    continue;
                }
                Err(failure) => {
                    // Others need the turn while this one is on its way.
                    turn = None;
                    failure
                }
            };
            let (sender, deadline, asked) = (&self.shared.sender, self.deadline(), choice.ok());
            let next = sender.judge(&self.part, asked.as_ref(), failure, &mut course, deadline);
            match next {
                Ok((after, refresh)) => sender.prepare(&mut self.part, after, refresh, deadline).await,
                Err(failed) => return Ended::Failed(failed.into()),
            }
        }
    }

    /// Takes on exactly what the range has of the watched keys. Others take the rest; if it should take on more, or there is nobody else,
    /// it ends.
    async fn fit(&mut self, range: &Span) -> Result<(), Ended> {
        let Some(here) = self.shared.watched.intersection(range) else {
            return Ok(());
        };
        if !self.part.span().covers(&here) {
            return Err(Ended::Merged);
        }
        if let Some(rest) = beyond(self.part.span(), &here, false) {
            let places = self.shared.places().await.map_err(Ended::Failed)?;
            let other = Self {
                shared: self.shared.clone(),
                part: self.part.split(here, rest),
                hidden: Hidden::default(),
                beginning: self.beginning.clone(),
                _places: Some(places),
            };
            other.start();
        }
        Ok(())
    }

    /// Passes on what the range tells. Ends without a failure when another stream is to be opened: because what lagged behind was told,
    /// or the client was behind and is not any more.
    async fn listen(
        &mut self,
        choice: &Choice,
        mut turn: Option<Turn>,
        course: &mut Course,
    ) -> Result<Option<Turn>, Failure> {
        let (shared, deadline) = (self.shared.clone(), self.deadline());
        let opened = shared.sender.open(&mut self.part, choice, course, deadline);
        let (mut items, mut by) = opened.await?;
        // Whether the last item's turn did not come soon.
        let mut is_behind = false;
        loop {
            let (told, bytes) = self.next_item(&mut items, choice, by).await?;
            for holder in self.hidden.take(&told.held, clock::now()) {
                txn::see_to(&shared.sender, holder);
            }
            self.say_begun(told.through).await;
            *course = self.course();
            if self.part.is_new() {
                // What came before is no news, and how far the range had come was just said.
                self.part.take(told);
                by = clock::now() + shared.silence;
                continue;
            }
            let has_news = !told.changes.is_empty();
            let kept = turn.take().and_then(|turn| shared.turns.enlarged(turn, bytes));
            let turn = match kept {
                Some(turn) => Some(turn),
                None if is_behind && !has_news => shared.turns.now(),
                None => shared.turns.soon(bytes).await,
            };
            is_behind = turn.is_none();
            if is_behind && has_news {
                drop((items, told));
                return Ok(shared.turns.wait(bytes).await);
            }
            let (span, told, goes_on) = self.part.take(told);
            // Without a turn there is no news, and a later item says as well how far the range has come.
            if let Some(turn) = turn {
                // Whoever has left need not know.
                let _ = shared.heard.send(Ok((span, told, turn))).await;
            }
            if !goes_on {
                return Ok(None);
            }
            by = clock::now() + shared.silence;
        }
    }

    /// The next item of the stream, if it comes in time and makes sense, and how many bytes it had.
    async fn next_item(
        &self,
        items: &mut ResponseStream,
        choice: &Choice,
        by: Instant,
    ) -> Result<(Told, usize), Failure> {
        let item = match clock::timeout_at(by, items.next()).await {
            Ok(Some(Ok(item))) => item,
            Ok(Some(Err(error))) => return Err(transport_failure(choice, &error)),
            // A store says why it ends a stream.
            Ok(None) => return Err(Failure::Lost),
            Err(_) => return Err(Failure::NoAnswerInTime),
        };
        match proto::decode::<Result<Told, Refused>>(&item) {
            Ok(Ok(told)) if self.part.accepts(&told) => Ok((told, item.len())),
            Ok(Err(Refused::Range(error))) => Err(self.shared.sender.refused(choice, &error)),
            Ok(Err(Refused::Forgotten)) => Err(Failure::Forgotten),
            Ok(Ok(_)) | Err(_) => {
                tracing::error!(store = %choice.store, "what a store tells of changes makes no sense");
                Err(Failure::Nonsense)
            }
        }
    }

    /// Says that its range tells what changes behind this revision, unless it has.
    async fn say_begun(&mut self, through: Revision) {
        if let Some(beginning) = self.beginning.take() {
            let span = self.part.span().clone();
            // Nobody waits any more where another range has failed.
            let _ = beginning.begun.send(Ok((span, through))).await;
        }
    }

    fn deadline(&self) -> Instant {
        let beginning = self.beginning.as_ref();
        beginning.map_or_else(|| clock::now() + FAR, |beginning| beginning.deadline)
    }

    /// What it has been through since it last heard something: nothing.
    fn course(&self) -> Course {
        match self.beginning {
            Some(_) => Course::default(),
            None => Course::patient(),
        }
    }
}

impl Shared {
    /// Places for one more follower.
    async fn places(&self) -> Result<[OwnedSemaphorePermit; 2], Error> {
        let others = self.others.clone().try_acquire_owned();
        let place = others.map_err(|_| Error::TooManyRanges)?;
        match clock::timeout(CHANGE_OVER, self.feeds.clone().acquire_owned()).await {
            Ok(Ok(feed)) => Ok([place, feed]),
            _ => Err(Error::NoPlace),
        }
    }
}
