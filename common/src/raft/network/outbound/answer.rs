//! The answer to an append that the group's core is told of past the stream.
//!
//! While all goes well, an answer says one thing: the follower has the entries. The stream's task would wake up to hand that on, and for nothing
//! else. So who reads the connection tells the core itself, and the stream takes note when it is next polled. Any other answer goes through
//! the stream, and wakes it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use openraft::network::Acknowledge;
use parking_lot::Mutex;

use super::failure::Failure;
use super::peer::read_appended;
use super::pipeline::Outcome;
use crate::net;
use crate::proto::raft::Appended;

/// An answer that is yet to come, or to be taken.
pub(super) struct Answer {
    /// Index of the append's last entry.
    last: u64,
    acknowledge: Acknowledge,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    outcome: Option<Result<Outcome, Failure>>,
    /// The stream, since it last looked.
    waker: Option<Waker>,
    /// Whether that waits for a success, too.
    hears: bool,
}

impl Answer {
    /// To an append whose last entry has index `last`.
    pub(super) fn new(last: u64, acknowledge: Acknowledge) -> Arc<Self> {
        Arc::new(Self {
            last,
            acknowledge,
            state: Mutex::default(),
        })
    }
}

impl net::Caller for Answer {
    fn answered(&self, outcome: Result<Bytes, net::Error>) {
        let outcome = match outcome.map_err(Failure::from).and_then(read_appended) {
            Ok(Appended::Success) if self.acknowledge.tell(self.last) => Ok(Outcome::Told),
            other => other.map(Outcome::Answered),
        };
        let is_told = matches!(outcome, Ok(Outcome::Told));
        let waker = {
            let mut state = self.state.lock();
            state.outcome = Some(outcome);
            let wakes = state.hears || !is_told;
            state.waker.take().filter(|_| wakes)
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn late(&self) {
        let waker = self.state.lock().waker.take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// Waits for an answer.
pub(super) struct Awaited(pub(super) Arc<Answer>);

impl Awaited {
    /// Has the stream woken for a success, too.
    pub(super) fn hear(&self) {
        self.0.state.lock().hears = true;
    }
}

impl Future for Awaited {
    type Output = Result<Outcome, Failure>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = self.0.state.lock();
        if let Some(outcome) = state.outcome.take() {
            return Poll::Ready(outcome);
        }
        let waker = context.waker();
        if !state.waker.as_ref().is_some_and(|known| known.will_wake(waker)) {
            state.waker = Some(waker.clone());
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures::FutureExt;
    use futures::task::{ArcWake, waker};

    use super::*;
    use crate::net::Caller;
    use crate::proto;
    use crate::proto::raft::Refusal;

    #[derive(Default)]
    struct Wakes(AtomicU64);

    impl ArcWake for Wakes {
        fn wake_by_ref(wakes: &Arc<Self>) {
            wakes.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn appended(appended: Appended) -> Result<Bytes, net::Error> {
        Ok(proto::encode(&Ok::<_, Refusal>(appended)))
    }

    fn is_pending(awaited: &mut Awaited, stream: &Waker) -> bool {
        awaited.poll_unpin(&mut Context::from_waker(stream)).is_pending()
    }

    /// What became of an answer, how often the stream was woken for it, and what the core was told.
    fn after(answer: Result<Bytes, net::Error>, is_room: bool) -> (Result<Outcome, Failure>, u64, u64) {
        let (told, wakes) = (Arc::new(AtomicU64::new(0)), Arc::new(Wakes::default()));
        let core = told.clone();
        let acknowledge = Acknowledge::new(move |last| {
            core.store(last, Ordering::Relaxed);
            is_room
        });
        let append = Answer::new(7, acknowledge);
        let mut awaited = Awaited(append.clone());
        let stream = waker(wakes.clone());
        assert!(is_pending(&mut awaited, &stream));
        append.answered(answer);
        let outcome = awaited.now_or_never().expect("answered");
        let (wakes, told) = (wakes.0.load(Ordering::Relaxed), told.load(Ordering::Relaxed));
        (outcome, wakes, told)
    }

    #[test]
    fn the_core_is_told_of_a_success_and_the_stream_sleeps_on() {
        let (outcome, wakes, told) = after(appended(Appended::Success), true);
        assert!(matches!(outcome, Ok(Outcome::Told)));
        assert_eq!((wakes, told), (0, 7));
    }

    #[test]
    fn whatever_else_there_is_to_say_wakes_the_stream() {
        let (outcome, wakes, told) = after(appended(Appended::Conflict), true);
        assert!(matches!(outcome, Ok(Outcome::Answered(Appended::Conflict))));
        assert_eq!((wakes, told), (1, 0));

        // The core has no room for the message.
        let (outcome, wakes, _) = after(appended(Appended::Success), false);
        assert!(matches!(outcome, Ok(Outcome::Answered(Appended::Success))));
        assert_eq!(wakes, 1);
    }

    #[test]
    fn the_stream_wakes_when_an_answer_is_late_and_for_a_success_if_it_waits_for_that() {
        let wakes = Arc::new(Wakes::default());
        let append = Answer::new(7, Acknowledge::new(|_| true));
        let stream = waker(wakes.clone());
        let mut awaited = Awaited(append.clone());
        assert!(is_pending(&mut awaited, &stream));
        append.late();
        assert_eq!(wakes.0.load(Ordering::Relaxed), 1);

        awaited.hear();
        assert!(is_pending(&mut awaited, &stream));
        append.answered(appended(Appended::Success));
        assert_eq!(wakes.0.load(Ordering::Relaxed), 2);
        assert!(matches!(awaited.now_or_never(), Some(Ok(Outcome::Told))));
    }
}
