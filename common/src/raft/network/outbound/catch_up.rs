//! Followers that lack much take turns.
//!
//! A stream bounds what it has under way; but a store that was away, or whose disk is slow, lacks something of hundreds of groups. If all their
//! streams read and sent what they may, the leader would do nothing else, and most of it in vain: it would be too late, and be sent again. So
//!
//! * after a failure a stream sends a single entry, and more only when that was taken, as etcd's raft does (`StateProbe`);
//! * streams whose followers lack much share a [`Window`] for each store, and read nothing before they have a place in it.
//!
//! Followers that keep up are not touched by either ([ADR 19](../../../../../docs/adr/0019-followers-that-lack-much-take-turns.md)).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::network::RPCOption;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::clock;
use crate::raft::types::LogId;

/// What may be under way to one store's followers that lack much, in bytes. With four times as much they caught up no sooner, and clients had a
/// quarter of the writes in the worst second.
pub(super) const WINDOW: usize = 8 << 20;

/// An entry counts for so many bytes at least: it is their number that keeps both ends busy.
const ENTRY: usize = 16 << 10;

/// The most that one append counts for, and so what is taken before it is known what will be read.
pub(super) const PLACE: usize = WINDOW / 2;

/// A follower that lacks less does not wait behind those that lack more.
const LITTLE: usize = 16 * ENTRY;

/// A stream that waits for a place is woken so often: the log may not be kept for its follower any longer.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// What may be under way to one store, in bytes. Who came first is served first.
pub(super) type Window = Arc<Semaphore>;

/// An append's share of a [`Window`], until it is answered.
pub(super) type Place = OwnedSemaphorePermit;

/// How a follower stands, as far as the streams to it have seen. It outlasts each of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Footing {
    /// It lacks little, or nothing is known.
    #[default]
    Even,
    /// The last append failed.
    Doubtful,
    /// It lacks much of what follows this entry.
    Behind(Option<LogId>),
}

/// An append, as its follower's footing depends on it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Portion {
    pub entries: usize,
    /// Its length on the wire.
    pub bytes: usize,
    /// Where the follower's log ends with it.
    pub last: Option<LogId>,
    /// Committed entries that it lacks even then.
    pub lacking: u64,
}

impl Portion {
    fn weight(&self) -> usize {
        self.bytes.max(self.entries * ENTRY)
    }

    /// By the guess that the entries to come are like these.
    fn leaves(&self) -> Footing {
        let each = self.weight() / self.entries.max(1);
        if self.lacking.saturating_mul(each as u64) < LITTLE as u64 {
            Footing::Even
        } else {
            Footing::Behind(self.last)
        }
    }
}

/// A stream's way to a place.
enum Turn {
    Awaited(BoxFuture<'static, Option<Place>>, Pin<Box<clock::Sleep>>),
    Come(Option<Place>),
}

/// Says when one stream may take its next append from its input.
pub(super) struct CatchUp {
    /// What openraft gave with that input.
    input: RPCOption,
    /// While a probe is under way: how the follower stands if it takes that.
    probed: Option<Footing>,
    turn: Option<Turn>,
}

impl CatchUp {
    pub(super) fn new(footing: Footing, input: RPCOption) -> Self {
        input.probe(footing == Footing::Doubtful);
        Self {
            input,
            probed: None,
            turn: None,
        }
    }

    /// Whether the input may be asked now. If not, the stream is woken by an answer, or for its turn.
    pub(super) fn may_take(
        &mut self,
        footing: Footing,
        window: impl FnOnce() -> Window,
        context: &mut Context<'_>,
    ) -> bool {
        match footing {
            Footing::Even => true,
            Footing::Doubtful => self.probed.is_none(),
            Footing::Behind(_) => self.has_turn(window, context),
        }
    }

    fn has_turn(&mut self, window: impl FnOnce() -> Window, context: &mut Context<'_>) -> bool {
        let turn = self.turn.get_or_insert_with(|| {
            let place = window().acquire_many_owned(PLACE as u32).map(Result::ok);
            Turn::Awaited(place.boxed(), Box::pin(clock::sleep(LOOK_EVERY)))
        });
        if let Turn::Awaited(place, alarm) = turn {
            let Poll::Ready(place) = place.poll_unpin(context) else {
                while alarm.poll_unpin(context).is_ready() {
                    alarm.as_mut().reset(clock::now() + LOOK_EVERY);
                }
                return false;
            };
            *turn = Turn::Come(place);
        }
        true
    }

    /// Whether it waits for a place.
    pub(super) fn waits(&self) -> bool {
        matches!(self.turn, Some(Turn::Awaited(..)))
    }

    /// The input has no entries now. Unless they are being read, the follower got them some other way, and its place is another's.
    pub(super) fn found_none(&mut self, footing: &mut Footing) {
        if self.turn.is_some() && !self.input.is_reading() {
            (self.turn, *footing) = (None, Footing::Even);
        }
    }

    /// The input has ended.
    pub(super) fn ended(&mut self) {
        self.turn = None;
    }

    /// Notes an append that was sent. Returns what it holds of the window.
    pub(super) fn sent(&mut self, footing: &mut Footing, portion: Portion) -> Option<Place> {
        if portion.entries == 0 {
            return None;
        }
        if *footing == Footing::Doubtful {
            self.input.probe(false);
            self.probed = Some(portion.leaves());
            return None;
        }
        *footing = portion.leaves();
        match self.turn.take()? {
            Turn::Come(place) => place?.split(portion.weight().min(PLACE)),
            Turn::Awaited(..) => None,
        }
    }

    /// The follower has taken an append.
    pub(super) fn taken(&mut self, footing: &mut Footing) {
        if let Some(probed) = self.probed.take() {
            *footing = probed;
        }
    }
}

impl Footing {
    /// The follower's log does not have `prev`, behind which an append of `bytes` was to go. A new leader often meets that, and mostly little is lacking.
    pub(super) fn contradicted(&mut self, prev: Option<LogId>, bytes: usize) {
        if *self != Self::Even || bytes >= LITTLE {
            *self = Self::Behind(prev);
        }
    }
}
