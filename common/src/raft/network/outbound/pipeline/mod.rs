//! Pipelined log replication to one follower.
//!
//! The pipeline takes appends from openraft, keeps a bounded number of them in flight and yields
//! the responses in request order. It [delays](super::commit_delay) appends that carry only a new
//! commit index, and it applies [flow control](super::catch_up) to followers that are far behind.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::{FutureExt, Stream, StreamExt};
use openraft::LogIdOptionExt;
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendResult};

use super::catch_up::{CatchUp, Lag, Permit, SentAppend};
use super::commit_delay::CommitDelay;
use super::failure::SendFailure;
use super::purge_watermark::PurgeWatermark;
use crate::env::clock;
use crate::env::clock::Instant;
use crate::proto::raft::AppendResponse;
use crate::raft::network::convert;
use crate::raft::types::{LogId, TypeConfig};

/// Maximum appends in flight. A limit of one costs 5 to 9 % of throughput; more gain nothing.
const MAX_IN_FLIGHT: usize = 32;

/// The stream sends no more while this many bytes are in flight. A single append may exceed it.
const MAX_BYTES_IN_FLIGHT: usize = 4 * 1024 * 1024;

type Request = AppendEntriesRequest<TypeConfig>;

/// The response stream for openraft's request stream `input`. It ends with the input, or after the
/// first error or rejection, because the appends behind that one cannot match the follower's log.
pub(super) struct Pipeline<'s, T: Transport, S> {
    transport: &'s mut T,
    input: S,
    input_ended: bool,
    commit_delay: CommitDelay,
    catch_up: CatchUp,
    purge_watermark: PurgeWatermark,
    /// A delayed empty append and its deadline.
    delayed: Option<(Request, Instant)>,
    /// Fires at or before that deadline. Entries usually replace the delayed append, so letting the
    /// timer fire early is cheaper than resetting it for each commit.
    timer: Pin<Box<clock::Sleep>>,
    in_flight: VecDeque<InFlight<T::Call>>,
    bytes_in_flight: usize,
    failed: bool,
}

/// The connection to a follower, as the pipeline uses it.
pub(super) trait Transport {
    /// A pending response.
    type Call: Future<Output = Result<AppendResponse, SendFailure>> + Unpin;

    /// Sends an append immediately, so that appends arrive in call order. Also returns its encoded
    /// length in bytes.
    fn append(&mut self, rpc: Request) -> (Self::Call, usize);

    /// Counts a failed append and converts the failure for openraft.
    fn record_failure(&self, failure: SendFailure) -> RPCError<TypeConfig>;

    /// The follower's lag, which outlives this stream.
    fn lag(&mut self) -> &mut Lag;
}

struct InFlight<C> {
    call: C,
    bytes: usize,
    prev: Option<LogId>,
    last: Option<LogId>,
    _permit: Option<Permit>,
}

impl<'s, T, S> Pipeline<'s, T, S>
where
    T: Transport,
    S: Stream<Item = Request> + Unpin,
{
    pub(super) fn new(
        transport: &'s mut T,
        input: S,
        commit_delay: CommitDelay,
        catch_up: CatchUp,
        purge_watermark: PurgeWatermark,
    ) -> Self {
        Self {
            transport,
            input,
            input_ended: false,
            commit_delay,
            catch_up,
            purge_watermark,
            delayed: None,
            timer: Box::pin(clock::sleep_until(clock::now())),
            in_flight: VecDeque::new(),
            bytes_in_flight: 0,
            failed: false,
        }
    }

    /// Sends what the input has ready, as far as the limits allow, and the delayed append if due.
    fn send_ready(&mut self, context: &mut Context<'_>) {
        while !self.input_ended
            && self.has_capacity()
            && self.catch_up.poll_admit(*self.transport.lag(), context)
        {
            match self.input.poll_next_unpin(context) {
                Poll::Ready(Some(rpc)) => self.send_or_delay(rpc),
                Poll::Ready(None) => {
                    self.input_ended = true;
                    self.catch_up.input_ended();
                }
                Poll::Pending => {
                    self.catch_up.input_pending(self.transport.lag());
                    break;
                }
            }
        }
        if self.delay_expired(context)
            && let Some((rpc, _)) = self.delayed.take()
        {
            self.send(rpc);
        }
    }

    fn has_capacity(&self) -> bool {
        self.in_flight.len() < MAX_IN_FLIGHT && self.bytes_in_flight < MAX_BYTES_IN_FLIGHT
    }

    /// Any append supersedes the delayed one, because it carries the same commit index or a later
    /// one.
    fn send_or_delay(&mut self, rpc: Request) {
        let superseded = self.delayed.take();
        match self.commit_delay.allowed() {
            Some(delay) if rpc.entries.is_empty() => {
                let deadline =
                    superseded.map_or_else(|| clock::now() + delay, |(_, deadline)| deadline);
                self.delayed = Some((rpc, deadline));
            }
            _ => self.send(rpc),
        }
    }

    /// Returns true if the delayed append must be sent now. Otherwise the task is woken when it
    /// must.
    fn delay_expired(&mut self, context: &mut Context<'_>) -> bool {
        let Some((_, deadline)) = self.delayed else {
            return false;
        };
        while self.timer.poll_unpin(context).is_ready() {
            if deadline <= clock::now() {
                return true;
            }
            self.timer.as_mut().reset(deadline);
        }
        self.input_ended
    }

    fn send(&mut self, rpc: Request) {
        self.commit_delay.record(&rpc);
        let (prev, entries) = (rpc.prev_log_id, rpc.entries.len());
        let last = rpc.entries.last().map(|entry| entry.log_id).or(prev);
        let remaining = rpc
            .leader_commit
            .next_index()
            .saturating_sub(last.next_index());
        let (call, bytes) = self.transport.append(rpc);
        let sent = SentAppend {
            entries,
            bytes,
            last,
            remaining,
        };
        self.bytes_in_flight += bytes;
        self.in_flight.push_back(InFlight {
            call,
            bytes,
            prev,
            last,
            _permit: self.catch_up.sent(self.transport.lag(), sent),
        });
    }

    /// Returns true if the stream is waiting to replicate entries that the leader wants to purge.
    fn blocks_purge(&mut self) -> bool {
        match (self.in_flight.front(), *self.transport.lag()) {
            // A follower that is receiving a snapshot is still sent empty appends.
            (Some(oldest), _) => {
                oldest.last != oldest.prev && self.purge_watermark.is_past(oldest.prev)
            }
            (None, Lag::Large(matched)) => {
                self.catch_up.is_waiting() && self.purge_watermark.is_past(matched)
            }
            (None, Lag::Small | Lag::Unknown) => false,
        }
    }

    fn fail(&mut self, failure: SendFailure) -> RPCError<TypeConfig> {
        self.failed = true;
        *self.transport.lag() = Lag::Unknown;
        self.transport.record_failure(failure)
    }
}

impl<T, S> Stream for Pipeline<'_, T, S>
where
    T: Transport,
    S: Stream<Item = Request> + Unpin,
{
    type Item = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        if this.failed {
            return Poll::Ready(None);
        }
        this.send_ready(context);
        if let Some(oldest) = this.in_flight.front_mut()
            && let Poll::Ready(response) = oldest.call.poll_unpin(context)
        {
            let (prev, last, bytes) = (oldest.prev, oldest.last, oldest.bytes);
            this.in_flight.pop_front();
            this.bytes_in_flight -= bytes;
            let result =
                response.and_then(|response| Ok(convert::append_result(response, prev, last)?));
            if let Ok(Err(_)) = result {
                this.failed = true;
                this.transport.lag().record_conflict(prev, bytes);
            }
            return Poll::Ready(Some(result.map_err(|failure| this.fail(failure))));
        }
        if this.input_ended && this.in_flight.is_empty() {
            Poll::Ready(None)
        } else if this.blocks_purge() {
            Poll::Ready(Some(Err(this.fail(SendFailure::BehindPurgeWatermark))))
        } else {
            Poll::Pending
        }
    }
}

#[cfg(test)]
mod tests;
