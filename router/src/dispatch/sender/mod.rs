//! Sends an operation to the store that should answer it, again and again until one does or [`decide`](crate::dispatch::retry::decide) gives up.
//!
//! An [`Operation`] says what to ask and where its keys lie. The sender finds the store, makes an attempt, teaches the
//! [`Directory`] what a refusal tells, and does as the decision says. There is no task per request: all of it is one
//! future, polled by the client's connection.

mod backoff;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv;
use holdfast_common::rpc::{Lane, ResponseStream};
use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::{proto, rpc};
use serde::de::DeserializeOwned;

use super::retry::{Code, Failure};
use super::sessions::Sessions;
use super::write_batching::Waves;
use crate::metrics::{Lookup, Metrics};
use crate::routing::directory::{Ask, Choice, Directory, Host, Missing, Place};
use crate::routing::range_cache::Route;
use crate::txn::{self, Transactions};

/// One operation on one range, in a form that can be sent to wherever its range turns out to be.
pub(crate) trait Operation {
    /// What a store answers.
    type Answer: DeserializeOwned;

    /// Whether it changes anything.
    const WRITES: bool;

    /// Whether a request may be made again of which it is not known whether it was carried out.
    const REPEATS: bool = true;

    /// Where its keys lie.
    fn place(&self) -> Place<'_>;

    /// The method of the wire.
    fn method(&self) -> u16;

    /// Which replica may answer.
    fn ask(&self) -> Ask;

    /// By which lane it travels.
    fn lane(&self) -> Lane;

    /// The request, as it is put to the range of `route`.
    fn request(&mut self, route: &Route) -> Bytes;

    /// Makes the next request go out under a new number.
    fn renumber(&mut self) {}

    /// How often the same was asked for before, and not answered in time: the range has so much more time from the start.
    fn unanswered(&self) -> u32 {
        0
    }

    /// Whether anybody waits for it. If not, it ends with the next failure.
    fn is_awaited(&self) -> bool {
        true
    }

    /// Whether it wants to be told of its attempts.
    const TRACED: bool = false;

    /// An attempt ended after so long, well or with a failure. Only called if [`Self::TRACED`].
    fn attempted(&mut self, attempt: Attempt<'_>) {
        let _ = attempt;
    }

    /// Whether an answer is a possible one to the last request.
    fn accepts(&self, answer: &Self::Answer) -> bool {
        let _ = answer;
        true
    }
}

/// What became of one attempt.
pub(crate) struct Attempt<'a> {
    /// Where it went; none if there was nowhere to go.
    pub choice: Option<&'a Choice>,
    /// Why it failed, if it did.
    pub failure: Option<Failure>,
    /// How long it took.
    pub took: Duration,
}

/// An operation failed for good.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) struct Failed {
    /// How.
    pub code: Code,
    /// What became of the last attempt.
    pub failure: Failure,
    /// Which range that was put to, and which store was asked, if any.
    pub asked: Option<(RangeId, StoreId)>,
}

impl Failed {
    /// A failure of no store in particular.
    pub(crate) const fn new(code: Code, failure: Failure) -> Self {
        Self {
            code,
            failure,
            asked: None,
        }
    }
}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.failure)?;
        match (self.code, self.asked) {
            // Where to look: these are matters of whoever runs the cluster.
            (Code::Unavailable | Code::OutcomeUnknown | Code::DiskFull, Some((range, store))) => {
                write!(f, " (range {range}, last asked of store {store})")
            }
            _ => Ok(()),
        }
    }
}

/// See the module.
pub(crate) struct Sender {
    directory: Arc<Directory>,
    /// The number of the worker whose requests it sends.
    worker: usize,
    sessions: Arc<Sessions>,
    transactions: Arc<Transactions>,
    waves: Arc<Waves>,
    metrics: Arc<Metrics>,
    attempt_timeout: Duration,
    /// Spreads reads that any replica may answer.
    turn: AtomicUsize,
}

impl Sender {
    /// The sender of the first worker. It gives the first attempt of a request `attempt_timeout`, and twice as much after each that got no
    /// answer in time. A write waits up to `wave_wait` to [leave with others](crate::dispatch::write_batching).
    pub(crate) fn new(
        directory: Arc<Directory>,
        metrics: Arc<Metrics>,
        attempt_timeout: Duration,
        wave_wait: Duration,
    ) -> Self {
        Self {
            directory,
            worker: 0,
            sessions: Arc::new(Sessions::new()),
            // Who meets a lock that was left behind had better wait less than at a store that is silent.
            transactions: Arc::new(Transactions::new(attempt_timeout / 2)),
            waves: Waves::new(wave_wait, metrics.clone()),
            metrics,
            attempt_timeout,
            turn: AtomicUsize::new(0),
        }
    }

    /// The same for the worker with this number. All share their sessions, of which ranges remember few, and what they know of transactions.
    pub(crate) fn of(&self, worker: usize) -> Self {
        Self {
            worker,
            waves: self.waves.alike(),
            ..self.another()
        }
    }

    /// Another one of the same worker, for what outlasts a request.
    pub(crate) fn another(&self) -> Self {
        Self {
            directory: self.directory.clone(),
            worker: self.worker,
            sessions: self.sessions.clone(),
            transactions: self.transactions.clone(),
            waves: self.waves.clone(),
            metrics: self.metrics.clone(),
            attempt_timeout: self.attempt_timeout,
            turn: AtomicUsize::new(0),
        }
    }

    /// The names of the writes that go through here.
    pub(crate) fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// What is known of transactions over several ranges.
    pub(crate) fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    /// Where they are counted.
    pub(crate) fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// See [`Directory::lie_together`].
    pub(crate) fn lie_together(&self, first: &[u8], last: &[u8]) -> bool {
        self.directory.lie_together(first, last)
    }

    /// See [`Directory::parts`].
    pub(crate) fn parts(&self, span: &Span, reverse: bool, most: usize) -> Vec<Span> {
        self.directory.parts(span, reverse, most)
    }

    /// See [`Directory::hosts`].
    pub(crate) fn hosts(&self) -> Vec<Host> {
        self.directory.hosts(self.worker)
    }

    /// Which replica to ask for a read of this consistency.
    pub(crate) fn ask_for(&self, consistency: kv::Consistency) -> Ask {
        match consistency {
            kv::Consistency::Linearizable => Ask::Leader,
            kv::Consistency::Stale => Ask::Any(self.turn.fetch_add(1, Ordering::Relaxed)),
        }
    }

    /// Gets an answer to `operation` by `deadline`.
    pub(crate) async fn send<O: Operation>(
        &self,
        operation: &mut O,
        deadline: Instant,
    ) -> Result<O::Answer, Failed> {
        let mut course = Course {
            unanswered: operation.unanswered(),
            ..Course::default()
        };
        loop {
            let choice = self.choose(operation, &course);
            let begun = O::TRACED.then(clock::now);
            let ended = match &choice {
                Ok(choice) => self.attempt(operation, choice, &course, deadline).await,
                Err(missing) => Err((*missing).into()),
            };
            if let Some(begun) = begun {
                operation.attempted(Attempt {
                    choice: choice.as_ref().ok(),
                    failure: ended.as_ref().err().copied(),
                    took: begun.elapsed(),
                });
            }
            let failure = match ended {
                Ok(answer) => {
                    if let (Ok(choice), Ask::Leader) = (&choice, operation.ask()) {
                        self.directory.learn_leader(choice);
                    }
                    return Ok(answer);
                }
                Err(failure) => failure,
            };
            let (after, refresh) =
                self.judge(operation, choice.ok().as_ref(), failure, &mut course, deadline)?;
            // Its timers have a place of their own: few requests get here, and all would carry them.
            Box::pin(self.prepare(operation, after, refresh, deadline)).await;
        }
    }

    /// Where the next attempt goes.
    ///
    /// # Errors
    /// Nowhere.
    pub(crate) fn choose<O: Operation>(&self, operation: &O, course: &Course) -> Result<Choice, Missing> {
        let choice = self
            .directory
            .choose(operation.place(), operation.ask(), &course.tried);
        self.metrics
            .looked_up(if choice.is_ok() { Lookup::Hit } else { Lookup::Miss });
        choice
    }

    async fn attempt<O: Operation>(
        &self,
        operation: &mut O,
        choice: &Choice,
        course: &Course,
        deadline: Instant,
    ) -> Result<O::Answer, Failure> {
        // A large write has little to share, and would hold the next wave up.
        let _under_way = match O::WRITES && operation.lane() == Lane::Fast {
            true => Some(self.waves.leave(deadline).await),
            false => None,
        };
        let request = operation.request(&choice.route);
        let now = clock::now();
        let deadline = self.attempt_deadline(course, now, deadline);
        let answered = choice
            .peers
            .of(self.worker, operation.lane())
            .call_at(now, operation.method(), request, deadline)
            .await;
        let answer = answered.map_err(|error| transport_failure(choice, &error))?;
        match proto::decode::<Result<O::Answer, kv::Error>>(&answer) {
            Ok(Ok(answer)) if operation.accepts(&answer) => Ok(answer),
            Ok(Ok(_)) => {
                tracing::error!(store = %choice.store, "a store's answer contradicts the request");
                Err(Failure::Nonsense)
            }
            Ok(Err(error)) => Err(self.refused(choice, &error)),
            Err(error) => {
                tracing::error!(store = %choice.store, %error, "a store's answer can't be read");
                Err(Failure::Nonsense)
            }
        }
    }

    /// By when an attempt that begins now has to be answered.
    fn attempt_deadline(&self, course: &Course, now: Instant, deadline: Instant) -> Instant {
        let patience = self.attempt_timeout * (1 << course.unanswered.min(8));
        deadline.min(now + patience)
    }

    /// Opens the stream by which `operation` is answered, and says by when its first item has to come.
    pub(crate) async fn open<O: Operation>(
        &self,
        operation: &mut O,
        choice: &Choice,
        course: &Course,
        deadline: Instant,
    ) -> Result<(ResponseStream, Instant), Failure> {
        let request = operation.request(&choice.route);
        let deadline = self.attempt_deadline(course, clock::now(), deadline);
        let peer = choice.peers.of(self.worker, operation.lane());
        match peer.stream(operation.method(), request, deadline).await {
            Ok(items) => Ok((items, deadline)),
            Err(error) => Err(transport_failure(choice, &error)),
        }
    }

    /// Learns from what a store says instead of an answer.
    pub(crate) fn refused(&self, choice: &Choice, error: &kv::Error) -> Failure {
        match error {
            kv::Error::Invalid(reason) => {
                tracing::error!(store = %choice.store, range = %choice.route.descriptor.id, reason, "invalid request");
            }
            _ => {
                tracing::debug!(store = %choice.store, range = %choice.route.descriptor.id, %error, "refused")
            }
        }
        self.directory.learn_refusal(choice, error);
        if let kv::Error::Locked(holder) = error {
            txn::meet(self, holder);
        }
        Failure::from(error)
    }
}

/// What a request has been through.
#[derive(Debug, Default)]
pub(crate) struct Course {
    attempts: u32,
    /// Attempts since the last pause.
    in_a_row: u32,
    /// Attempts that got no answer in time.
    unanswered: u32,
    /// Attempts that met a range with too much to do.
    busy: u32,
    may_be_applied: bool,
    /// Stores that did not help in this round.
    tried: Vec<StoreId>,
    is_patient: bool,
}

impl Course {
    /// Of what nobody waits for: it goes on for as long as it takes.
    pub(crate) fn patient() -> Self {
        Self {
            is_patient: true,
            ..Self::default()
        }
    }
}

/// Why a request to a store, or the stream that answers it, has failed.
pub(crate) fn transport_failure(choice: &Choice, error: &rpc::Error) -> Failure {
    let failure = Failure::from(error);
    if matches!(failure, Failure::Invalid | Failure::Unsupported) {
        tracing::error!(store = %choice.store, %error, "a store can't take a request of this router");
    } else {
        tracing::debug!(store = %choice.store, %error, "no answer");
    }
    failure
}
