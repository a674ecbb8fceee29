//! A stream of appends with several under way, of which a commit is told in passing.
//!
//! With nothing else to send, openraft tells each follower of every commit in an append without entries. Under load that
//! nearly doubles the messages. So openraft is [asked](News::ask) for one only when a commit has waited for long, unless it
//! matters: then such an append is held back here, and is dropped when one with entries comes, which carries the same news or
//! newer. (etcd's raft tells of every commit at once; TiKV has its own wait for the next entry or heartbeat,
//! `skip_bcast_commit`, but for those of entries that change a region.)

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt};
use openraft::error::RPCError;
use openraft::network::Acknowledge;
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};

use super::catch_up::{CatchUp, Footing, Place, Portion, Window};
use super::failure::Failure;
use super::horizon::Horizon;
use super::news::{BRIEF, News};
use super::pace::{Load, Pace};
use crate::clock::{self, Instant};
use crate::proto::raft::Appended;
use crate::raft::network::convert;
use crate::raft::types::{LogId, TypeConfig};

/// Most appends of one stream without an answer. One in flight costs 5–9 % of throughput, more than this gains nothing.
const MAX_IN_FLIGHT: usize = 32;

/// Bytes without an answer from which on the stream waits; a single append may exceed it. Bounds what a follower that
/// catches up has waiting, here and there.
const MAX_BYTES_IN_FLIGHT: usize = 4 * 1024 * 1024;

/// An answer that a majority waits for is late after so long, many times what followers take under load: a spare stands in.
pub(super) const LATE: Duration = Duration::from_millis(100);

/// Sends the appends of `input` and yields what those that were sent achieved, in order. Ends with the input, or after the
/// first result that is no success: what follows then belongs to a log that the follower does not have.
pub(super) struct Pipeline<'s, L: Line, S> {
    line: &'s mut L,
    input: S,
    input_ended: bool,
    news: News,
    pace: Pace,
    catch_up: CatchUp,
    horizon: Horizon,
    /// While it is there, entries gather until it rings, or until something ends the rest.
    rest: Option<Pin<Box<clock::Sleep>>>,
    /// Rings when the oldest append in flight is late, or before.
    doubt: Pin<Box<clock::Sleep>>,
    /// An append without entries that is held back, and until when.
    held: Option<(AppendEntriesRequest<TypeConfig>, Instant)>,
    /// Rings then, or when the input has to be asked for a commit, or before: entries mostly come first, and setting an alarm anew for
    /// each costs more than one that rings in vain now and then.
    alarm: Pin<Box<clock::Sleep>>,
    in_flight: VecDeque<Flight<L::Call>>,
    bytes_in_flight: usize,
    /// Tells the group's core of successes past this stream.
    acknowledge: Option<Acknowledge>,
    over: bool,
}

/// Where appends go.
pub(super) trait Line {
    /// An append under way.
    type Call: Future<Output = Result<Outcome, Failure>> + Unpin;

    /// Sends an append, now: what is sent first arrives first. Tells its length on the wire, too. With `acknowledge`, the core is told of a
    /// success, and whoever has polled the call is woken for anything else, and when the answer is [late](LATE).
    fn append(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        acknowledge: Option<Acknowledge>,
    ) -> (Self::Call, usize);

    /// Has whoever polls such a call next woken for a success, too.
    fn hear(call: &mut Self::Call);

    /// Notes a failed append and puts it into openraft's words.
    fn failed(&self, failure: Failure) -> RPCError<TypeConfig>;

    /// How the follower stands, for this stream and the next.
    fn footing(&mut self) -> &mut Footing;

    /// The window to the follower's store.
    fn window(&self) -> Window;
}

/// What a follower's answer is to the stream.
#[derive(Debug)]
pub(super) enum Outcome {
    /// Full success, of which the core has been told.
    Told,
    /// To be handed on.
    Answered(Appended),
}

/// One append without an answer.
struct Flight<C> {
    call: C,
    /// Whether the core is told of a success, and this stream when the answer is late.
    is_told: bool,
    sent: Instant,
    bytes: usize,
    prev: Option<LogId>,
    last: Option<LogId>,
    /// Whether the follower lacks some of what was committed without it, even with this.
    lags: bool,
    _place: Option<Place>,
}

impl<'s, L, S> Pipeline<'s, L, S>
where
    L: Line,
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    pub(super) fn new(
        line: &'s mut L,
        input: S,
        news: News,
        pace: Pace,
        catch_up: CatchUp,
        horizon: Horizon,
    ) -> Self {
        let in_flight = VecDeque::new();
        Self {
            line,
            input,
            input_ended: false,
            news,
            pace,
            catch_up,
            horizon,
            rest: None,
            doubt: Box::pin(clock::sleep(LATE)),
            held: None,
            alarm: Box::pin(clock::sleep(BRIEF)),
            in_flight,
            bytes_in_flight: 0,
            acknowledge: None,
            over: false,
        }
    }

    /// Has the core told of successes past this stream, where they say nothing to it.
    pub(super) fn acknowledging(self, acknowledge: Option<Acknowledge>) -> Self {
        Self { acknowledge, ..self }
    }

    /// Sends what is to be sent now.
    fn send_ready(&mut self, context: &mut Context<'_>) {
        self.take_input(context);
        while self.is_due(context) {
            if let Some((rpc, _)) = self.held.take() {
                self.send(rpc);
            } else {
                self.news.ask();
                self.take_input(context);
            }
        }
    }

    /// Sends what the input has, as far as the bounds allow.
    fn take_input(&mut self, context: &mut Context<'_>) {
        while !self.input_ended && !self.rests(context) && self.has_room() && self.has_turn(context) {
            match self.input.poll_next_unpin(context) {
                Poll::Ready(Some(rpc)) if rpc.entries.is_empty() => self.hold_back(rpc),
                Poll::Ready(Some(rpc)) => {
                    self.held = None;
                    self.send(rpc);
                }
                Poll::Ready(None) => {
                    self.input_ended = true;
                    self.catch_up.ended();
                }
                Poll::Pending => return self.catch_up.found_none(self.line.footing()),
            }
        }
    }

    /// Whether the follower's footing allows another append.
    fn has_turn(&mut self, context: &mut Context<'_>) -> bool {
        let footing = *self.line.footing();
        self.catch_up.may_take(footing, || self.line.window(), context)
    }

    /// Whether the stream waits for its turn to send what the log is not kept for any longer.
    fn waits_in_vain(&mut self) -> bool {
        self.catch_up.waits()
            && matches!(*self.line.footing(), Footing::Behind(has) if self.horizon.is_past(has))
    }

    /// Whether the bounds allow another append.
    fn has_room(&self) -> bool {
        self.in_flight.len() < MAX_IN_FLIGHT
            && (self.in_flight.is_empty() || self.bytes_in_flight < MAX_BYTES_IN_FLIGHT)
    }

    /// Whether something waits for the answer to the oldest append, whatever that is: room, an answer behind it, which nobody looks at
    /// before, or the end.
    fn awaits_success(&self) -> bool {
        self.in_flight.len() > 1 || !self.has_room() || self.input_ended
    }

    /// Whether entries gather. The input is not even looked at then: it would wake this stream for each of them.
    fn rests(&mut self, context: &mut Context<'_>) -> bool {
        let Some(rest) = &mut self.rest else {
            return false;
        };
        let rests = rest.as_mut().poll(context).is_pending() && self.pace.rests(context);
        if !rests {
            self.rest = None;
            self.pace.rested();
            self.news.put_off(clock::now());
        }
        rests
    }

    /// Has a spare stand in when the oldest append in flight is late, and sees to it that this is looked at again then.
    fn mind_lateness(&mut self, context: &mut Context<'_>) {
        if !self.pace.is_covered() {
            return;
        }
        if let Some(oldest) = self.in_flight.front().filter(|oldest| oldest.is_told) {
            let now = clock::now();
            if oldest.sent + LATE <= now {
                self.pace.fails(now);
            }
            return;
        }
        while let Some(oldest) = self.in_flight.front()
            && self.doubt.as_mut().poll(context).is_ready()
        {
            let now = clock::now();
            let late = oldest.sent + LATE;
            if late <= now {
                self.pace.fails(now);
            }
            self.doubt.as_mut().reset(late.max(now + LATE / 2));
        }
    }

    /// Ends the stream: what the follower lacks is not kept for it any longer.
    fn leave_behind(&mut self) -> RPCError<TypeConfig> {
        self.over = true;
        self.pace.fails(clock::now());
        self.failed(Failure::LeftBehind)
    }

    fn failed(&mut self, failure: Failure) -> RPCError<TypeConfig> {
        *self.line.footing() = Footing::Doubtful;
        self.line.failed(failure)
    }

    /// A later one replaces it, and does not wait longer for that.
    fn hold_back(&mut self, rpc: AppendEntriesRequest<TypeConfig>) {
        let mut until = self.news.hold(&rpc);
        if let Some((_, earlier)) = &self.held {
            until = until.min(*earlier);
        }
        self.held = Some((rpc, until));
    }

    /// Whether something is held back that has to go now, or the input has to be asked for a commit. If not yet, this stream is woken then.
    fn is_due(&mut self, context: &mut Context<'_>) -> bool {
        if self.input_ended {
            return self.held.is_some();
        }
        let until = match &self.held {
            Some((_, until)) => Some(*until),
            // While it rests, the input is not even looked at.
            None => self.news.ask_at().filter(|_| self.rest.is_none()),
        };
        let Some(until) = until else {
            return false;
        };
        if until < self.alarm.deadline() {
            self.alarm.as_mut().reset(until);
        }
        while self.alarm.is_elapsed() || self.alarm.as_mut().poll(context).is_ready() {
            if until <= clock::now() {
                return true;
            }
            self.alarm.as_mut().reset(until);
        }
        false
    }

    fn send(&mut self, mut rpc: AppendEntriesRequest<TypeConfig>) {
        let sent = clock::now();
        let prev = rpc.prev_log_id;
        let last = rpc.entries.last().map(|entry| entry.log_id);
        let lags = last.or(prev) < rpc.leader_commit;
        let load = last.map(|last| Load {
            entries: rpc.entries.len(),
            last: last.index,
            commit: rpc.leader_commit.map_or(0, |commit| commit.index),
        });
        self.news.ride(&mut rpc, sent);
        if self.news.is_awaited() {
            self.pace.hurry(sent);
        }
        // Others wait for the answer to a probe, or for a place that it frees.
        let is_even = !lags && *self.line.footing() == Footing::Even;
        let acknowledge = self.acknowledge.as_ref();
        let acknowledge = acknowledge.filter(|_| load.is_some() && is_even && self.pace.is_settled());
        let is_told = acknowledge.is_some();
        let (call, bytes) = self.line.append(rpc, acknowledge.cloned());
        let portion = Portion {
            entries: load.map_or(0, |load| load.entries),
            bytes,
            last: last.or(prev),
            lacking: load.map_or(0, |load| load.commit.saturating_sub(load.last)),
        };
        if let Some(wait) = load.and_then(|load| self.pace.sent(load, bytes, sent)) {
            self.rest = Some(Box::pin(clock::sleep_until(sent + wait)));
        }
        self.bytes_in_flight += bytes;
        self.in_flight.push_back(Flight {
            call,
            is_told,
            sent,
            bytes,
            prev,
            last: last.or(prev),
            lags,
            _place: self.catch_up.sent(self.line.footing(), portion),
        });
    }
}

impl<L, S> Stream for Pipeline<'_, L, S>
where
    L: Line,
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    type Item = Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        if this.over {
            return Poll::Ready(None);
        }
        this.send_ready(context);
        let mut awaits_success = this.awaits_success();
        while let Some(oldest) = this.in_flight.front_mut() {
            if awaits_success && oldest.is_told {
                L::hear(&mut oldest.call);
            }
            let Poll::Ready(outcome) = oldest.call.poll_unpin(context) else {
                // Without entries it is sent to a follower that gets a snapshot, too.
                if oldest.last != oldest.prev && this.horizon.is_past(oldest.prev) {
                    return Poll::Ready(Some(Err(this.leave_behind())));
                }
                this.mind_lateness(context);
                return Poll::Pending;
            };
            let (prev, last, lags) = (oldest.prev, oldest.last, oldest.lags);
            let bytes = oldest.bytes;
            this.pace.answered(oldest.sent);
            let had_room = this.has_room();
            this.bytes_in_flight -= bytes;
            this.in_flight.pop_front();
            let item = match outcome {
                Ok(Outcome::Told) => {
                    // Without room, the input was not asked for more, and nothing else wakes this stream for it.
                    if !had_room {
                        this.send_ready(context);
                    }
                    awaits_success = this.awaits_success();
                    continue;
                }
                Ok(Outcome::Answered(appended)) => {
                    convert::stream_result(appended, prev, last).map_err(Failure::from)
                }
                Err(failure) => Err(failure),
            };
            let item = item.map_err(|failure| this.failed(failure));
            this.over = !matches!(&item, Ok(Ok(matching)) if *matching == last);
            if !this.over {
                this.catch_up.taken(this.line.footing());
            } else if item.is_ok() {
                this.line.footing().contradicted(prev, bytes);
            }
            // One that has yet to catch up commits nothing, whatever it takes.
            if this.over || lags {
                this.pace.fails(clock::now());
            } else {
                this.pace.serves();
            }
            return Poll::Ready(Some(item));
        }
        if this.input_ended {
            Poll::Ready(None)
        } else if this.waits_in_vain() {
            Poll::Ready(Some(Err(this.leave_behind())))
        } else {
            Poll::Pending
        }
    }
}

#[cfg(test)]
#[path = "pipeline_test.rs"]
mod tests;
