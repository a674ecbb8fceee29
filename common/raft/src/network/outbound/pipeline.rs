//! Pipelined log replication to one follower.
//!
//! The pipeline takes appends from openraft, keeps a bounded number of them in flight and yields
//! the responses in request order. It [delays](super::commit_delay) appends that carry only a new
//! commit index, and it applies [flow control](super::catch_up) to followers that are far behind.
//!
//! # Example
//! The follower's log ends at entry 10, which is committed. The new entries are ordinary writes.
//!
//! ```text
//! event                           in flight          delayed     yielded
//! input: entries 11-12            [11-12]
//! input: entry 13                 [11-12] [13]
//! response for 13                 [11-12] [13]                   nothing: 11-12 is older
//! response for 11-12                                             matched 12, matched 13
//! input: no entries, commit 13                       commit 13
//! input: entry 14, commit 13      [14]
//! input: entry 15                 [14] [15]
//! failure for 14                                                 the error, then the end
//! ```
//!
//! Entry 14 supersedes the delayed append, which is never sent. After the error, openraft opens a
//! new stream from the last matched entry.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::raft::AppendResponse;
use openraft::LogIdOptionExt;
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendResult};

use super::catch_up::{CatchUp, Lag, Permit, RECHECK_INTERVAL, SentAppend};
use super::commit_delay::CommitDelay;
use super::failure::SendFailure;
use super::purge_watermark::PurgeWatermark;
use crate::network::convert;
use crate::types::{LogId, TypeConfig};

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
    /// Makes the stream wait for a permit while its follower is far behind.
    catch_up: CatchUp,
    /// The index up to which the leader wants to purge its log. openraft purges no entry that a
    /// stream may still read, so a stream that needs one of them ends. Its follower then gets a
    /// snapshot.
    purge_watermark: PurgeWatermark,
    /// A delayed empty append and its deadline.
    delayed: Option<(Request, Instant)>,
    /// Fires at or before that deadline. Entries usually replace the delayed append, so letting the
    /// timer fire early is cheaper than resetting it for each commit.
    timer: Pin<Box<clock::Sleep>>,
    /// Wakes the stream periodically while its follower does not respond. The leader may meanwhile
    /// want to purge the entries in flight, and the stream must then end.
    recheck: Pin<Box<clock::Sleep>>,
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

    /// Records that the follower acknowledged entries `elapsed` after they were sent.
    fn record_ack(&self, elapsed: Duration);

    /// The follower's lag, which outlives this stream.
    fn lag(&mut self) -> &mut Lag;

    /// The last entry that the follower acknowledged to this leader, on any stream.
    fn acknowledged(&mut self) -> &mut Option<LogId>;
}

struct InFlight<C> {
    call: C,
    sent_at: Instant,
    bytes: usize,
    /// The entry before the append, and its last entry. They are equal if the append is empty.
    prev: Option<LogId>,
    last: Option<LogId>,
    /// True if the follower had acknowledged `prev` before this append was sent.
    must_match: bool,
    /// The append's share of the flow control window, which is released with the response.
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
            recheck: Box::pin(clock::sleep(RECHECK_INTERVAL)),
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

    /// Sends an append, or delays it if it is empty and its commit index can wait.
    ///
    /// Any append supersedes the delayed one, because either it or the commit of its entries brings
    /// the same commit index or a later one. A new delayed append keeps the old deadline, so that a
    /// series of commits cannot postpone it forever.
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

    fn send(&mut self, mut rpc: Request) {
        let sent_at = clock::now();
        self.commit_delay.prepare(&mut rpc, sent_at);
        let prev = rpc.prev_log_id;
        let entries = rpc.entries.len();
        let last = rpc.entries.last().map(|entry| entry.log_id).or(prev);

        // The number of committed entries that the follower still lacks after this append.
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
            sent_at,
            bytes,
            prev,
            last,
            must_match: prev.is_some() && prev <= *self.transport.acknowledged(),
            _permit: self.catch_up.sent(self.transport.lag(), sent),
        });
    }

    /// Returns true if the stream is waiting to replicate entries that the leader wants to purge.
    fn blocks_purge(&mut self) -> bool {
        match (self.in_flight.front(), *self.transport.lag()) {
            // An empty append needs no entries, so it does not count. A follower that is receiving
            // a snapshot is still sent those.
            (Some(oldest), _) => {
                oldest.last != oldest.prev && self.purge_watermark.is_past(oldest.prev)
            }

            // Nothing is in flight, but the stream may be waiting for a permit to continue.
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

        // Only the oldest call is polled, because openraft expects responses in request order.
        if let Some(oldest) = this.in_flight.front_mut()
            && let Poll::Ready(response) = oldest.call.poll_unpin(context)
        {
            let prev = oldest.prev;
            let last = oldest.last;
            let bytes = oldest.bytes;
            let response = match response {
                // The follower lacks an entry that it has acknowledged, so its disk was rolled
                // back. After a conflict, openraft would resend the append at once, forever. An
                // error makes it back off, and its next heartbeat lets the follower detect the
                // rollback.
                Ok(AppendResponse::Conflict(_)) if oldest.must_match => {
                    Err(SendFailure::LogReverted)
                }
                Ok(AppendResponse::Success) => {
                    let acknowledged = this.transport.acknowledged();
                    *acknowledged = last.max(*acknowledged);
                    response
                }
                _ => response,
            };

            let sent_at = oldest.sent_at;
            this.in_flight.pop_front();
            this.bytes_in_flight -= bytes;

            let result =
                response.and_then(|response| Ok(convert::append_result(response, prev, last)?));
            if last != prev && matches!(result, Ok(Ok(_))) {
                this.transport.record_ack(clock::now() - sent_at);
            }

            // The appends behind a rejected one cannot succeed, so the stream ends here.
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
            while !this.in_flight.is_empty() && this.recheck.poll_unpin(context).is_ready() {
                this.recheck.as_mut().reset(clock::now() + RECHECK_INTERVAL);
            }
            Poll::Pending
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::channel::mpsc;
    use futures::future::BoxFuture;
    use holdfast_common::types::ids::ReplicaId;
    use openraft::errors::Unreachable;
    use parking_lot::Mutex;
    use tokio::sync::{Semaphore, oneshot};
    use tokio_util::task::TaskTracker;

    use super::super::catch_up::{MAX_APPEND_WEIGHT, WINDOW_BYTES, Window};
    use super::*;
    use crate::types::{Command, CommittedLeaderId, Entry, Payload, Vote};

    /// Maximum delay of a commit notification in these tests.
    const MAX_DELAY: Duration = Duration::from_millis(200);

    /// Number of entries in an append of the maximum weight.
    const FULL_APPEND_ENTRIES: u64 = 256;

    type CallResult = Result<AppendResponse, SendFailure>;

    /// A transport whose responses the test provides.
    #[derive(Clone, Default)]
    struct MockTransport {
        appends: Arc<Mutex<Vec<RecordedAppend>>>,
        acks: Arc<Mutex<Vec<Duration>>>,
        lag: Lag,
        acknowledged: Option<LogId>,
    }

    struct RecordedAppend {
        rpc: AppendEntriesRequest<TypeConfig>,
        response_tx: Option<oneshot::Sender<CallResult>>,
    }

    impl Transport for MockTransport {
        type Call = BoxFuture<'static, CallResult>;

        fn append(&mut self, rpc: AppendEntriesRequest<TypeConfig>) -> (Self::Call, usize) {
            let (response, response_rx) = oneshot::channel();
            let response = Some(response);
            self.appends.lock().push(RecordedAppend {
                rpc,
                response_tx: response,
            });
            let call = response_rx.map(|response| response.unwrap_or(Err(SendFailure::Stopped)));
            (call.boxed(), 100)
        }

        fn record_failure(&self, failure: SendFailure) -> RPCError<TypeConfig> {
            Unreachable::new(&failure).into()
        }

        fn record_ack(&self, elapsed: Duration) {
            self.acks.lock().push(elapsed);
        }

        fn lag(&mut self) -> &mut Lag {
            &mut self.lag
        }

        fn acknowledged(&mut self) -> &mut Option<LogId> {
            &mut self.acknowledged
        }
    }

    impl MockTransport {
        /// Returns the last index and the commit index of each append sent.
        fn sent(&self) -> Vec<(u64, u64)> {
            let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
            let sent = self.appends.lock();
            let positions = sent.iter().map(|sent| {
                let last = sent
                    .rpc
                    .entries
                    .last()
                    .map(|entry| entry.log_id)
                    .or(sent.rpc.prev_log_id);
                (index(last), index(sent.rpc.leader_commit))
            });
            positions.collect()
        }

        fn respond(&self, n: usize, response: CallResult) {
            let sender = self.appends.lock()[n]
                .response_tx
                .take()
                .expect("append is still pending");
            assert!(sender.send(response).is_ok());
        }
    }

    fn id(index: u64) -> Option<LogId> {
        (index > 0).then(|| LogId::new(CommittedLeaderId::new(1), index))
    }

    /// Builds an append of the entries `prev + 1 ..= last` with the given commit index.
    fn append(prev: u64, last: u64, commit: u64) -> AppendEntriesRequest<TypeConfig> {
        let entry = |index| Entry {
            log_id: LogId::new(CommittedLeaderId::new(1), index),
            payload: Payload::Normal(Command(bytes::Bytes::new())),
        };
        AppendEntriesRequest {
            vote: Vote::new_committed(1, ReplicaId(1)),
            prev_log_id: id(prev),
            entries: (prev + 1..=last).map(entry).collect(),
            leader_commit: id(commit),
        }
    }

    /// Replaces the entry at `index` with one whose commit notification must not be delayed.
    fn with_urgent_entry(
        mut rpc: AppendEntriesRequest<TypeConfig>,
        index: u64,
    ) -> AppendEntriesRequest<TypeConfig> {
        for entry in rpc
            .entries
            .iter_mut()
            .filter(|entry| entry.log_id.index == index)
        {
            entry.payload = Payload::Normal(Command(bytes::Bytes::from_static(b"split")));
        }
        rpc
    }

    struct Fixture {
        transport: MockTransport,
        disk_reads: TaskTracker,
        input: mpsc::UnboundedSender<AppendEntriesRequest<TypeConfig>>,
        pipeline: Pipeline<
            'static,
            MockTransport,
            mpsc::UnboundedReceiver<AppendEntriesRequest<TypeConfig>>,
        >,
    }

    fn new_fixture() -> Fixture {
        fixture_with(MockTransport::default(), &window())
    }

    fn window() -> Window {
        Arc::new(Semaphore::new(WINDOW_BYTES))
    }

    fn fixture_with(transport: MockTransport, window: &Window) -> Fixture {
        let (input, requests) = mpsc::unbounded();
        // The pipeline borrows its transport for the lifetime of openraft's stream, so leak it.
        let leaked_transport = Box::leak(Box::new(transport.clone()));
        let commit_delay = CommitDelay::new(
            std::sync::Arc::new(|command| command.0 != "split"),
            MAX_DELAY,
        );
        let disk_reads = TaskTracker::new();
        let catch_up = CatchUp::new(window.clone(), disk_reads.clone());
        let pipeline = Pipeline::new(
            leaked_transport,
            requests,
            commit_delay,
            catch_up,
            PurgeWatermark::default(),
        );
        Fixture {
            transport,
            disk_reads,
            input,
            pipeline,
        }
    }

    impl Fixture {
        fn submit(&self, rpc: AppendEntriesRequest<TypeConfig>) {
            self.input.unbounded_send(rpc).expect("input is open");
        }

        /// Returns the index acknowledged by the next result, if one is ready.
        fn acknowledged(&mut self) -> Option<u64> {
            let item = self.pipeline.next().now_or_never()?;
            let matching = item
                .expect("stream has not ended")
                .expect("delivered")
                .expect("accepted");
            Some(matching.map_or(0, |matching| matching.index))
        }

        fn lag(&mut self) -> Lag {
            *self.pipeline.transport.lag()
        }

        fn sent_count(&self) -> usize {
            self.transport.sent().len()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_appends_with_entries_are_timed() {
        let mut fixture = new_fixture();
        fixture.submit(append(0, 1, 0));
        fixture.submit(append(1, 1, 1));
        assert_eq!(fixture.acknowledged(), None);
        tokio::time::advance(2 * MAX_DELAY).await;
        for n in 0..2 {
            fixture.transport.respond(n, Ok(AppendResponse::Success));
            assert_eq!(fixture.acknowledged(), Some(1));
        }
        assert_eq!(*fixture.transport.acks.lock(), [2 * MAX_DELAY]);
    }

    #[tokio::test(start_paused = true)]
    async fn commit_is_piggybacked_on_the_next_entries() {
        let mut fixture = new_fixture();
        fixture.submit(append(0, 1, 0));
        fixture.submit(append(1, 1, 1));
        assert_eq!(fixture.acknowledged(), None);
        assert_eq!(fixture.transport.sent(), [(1, 0)]);

        // A small append repeats the old commit index, until the delay has passed.
        fixture.submit(append(1, 2, 1));
        assert_eq!(sent_after(&mut fixture, MAX_DELAY).await, [(1, 0), (2, 0)]);
        fixture.submit(append(2, 3, 2));
        fixture.submit(append(3, 4, 3));

        // No notification follows entries that are already committed.
        fixture.submit(append(4, 5, 5));
        fixture.submit(append(5, 6, 5));
        fixture.submit(append(6, 7, 6));

        // A large append is worth applying.
        let mut large = append(7, 8, 7);
        large.entries[0].payload = Payload::Normal(Command(vec![0; 4096].into()));
        fixture.submit(large);
        assert_eq!(
            sent_after(&mut fixture, Duration::ZERO).await[2..],
            [(3, 2), (4, 2), (5, 5), (6, 5), (7, 5), (8, 7)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn conflict_at_an_acknowledged_entry_makes_the_leader_back_off() {
        let mut fixture = new_fixture();
        fixture.submit(append(0, 2, 0));
        assert_eq!(fixture.acknowledged(), None);
        fixture.transport.respond(0, Ok(AppendResponse::Success));
        assert_eq!(fixture.acknowledged(), Some(2));
        fixture.submit(append(2, 3, 2));
        assert_eq!(fixture.acknowledged(), None);
        fixture
            .transport
            .respond(1, Ok(AppendResponse::Conflict(None)));
        let result = fixture.pipeline.next().await;
        assert!(
            matches!(result, Some(Err(RPCError::Unreachable(_)))),
            "{result:?}"
        );
    }

    /// Waits for `delay` without new input, and returns everything sent so far.
    async fn sent_after(fixture: &mut Fixture, delay: Duration) -> Vec<(u64, u64)> {
        assert_eq!(fixture.acknowledged(), None);
        clock::sleep(delay).await;
        assert_eq!(fixture.acknowledged(), None);
        fixture.transport.sent()
    }

    /// Creates a stream that has replicated its first entry and that entry's commit.
    async fn settled_fixture() -> Fixture {
        let mut fixture = new_fixture();
        fixture.submit(append(0, 1, 0));
        fixture.submit(append(1, 1, 1));
        assert_eq!(sent_after(&mut fixture, MAX_DELAY).await, [(1, 0), (1, 1)]);
        fixture.transport.respond(0, Ok(AppendResponse::Success));
        fixture.transport.respond(1, Ok(AppendResponse::Success));
        assert_eq!(
            (fixture.acknowledged(), fixture.acknowledged()),
            (Some(1), Some(1))
        );
        fixture.transport.appends.lock().clear();
        fixture
    }

    #[tokio::test(start_paused = true)]
    async fn each_sent_append_gets_its_own_result() {
        let mut fixture = settled_fixture().await;
        fixture.submit(append(1, 2, 1));
        fixture.submit(append(2, 2, 2));
        assert_eq!(fixture.acknowledged(), None);
        // The delayed append does not block earlier results.
        fixture.transport.respond(0, Ok(AppendResponse::Success));
        assert_eq!(fixture.acknowledged(), Some(2));
        assert_eq!(sent_after(&mut fixture, MAX_DELAY).await, [(2, 1), (2, 2)]);
        fixture.submit(append(2, 3, 2));
        fixture.transport.respond(1, Ok(AppendResponse::Success));
        assert_eq!(
            (fixture.acknowledged(), fixture.acknowledged()),
            (Some(2), None)
        );
        fixture.transport.respond(2, Ok(AppendResponse::Success));
        assert_eq!(fixture.acknowledged(), Some(3));
    }

    #[tokio::test(start_paused = true)]
    async fn appends_are_pipelined_and_acknowledged_in_order() {
        let mut fixture = new_fixture();
        for index in 1..=3 {
            fixture.submit(append(index - 1, index, 0));
        }
        assert_eq!(fixture.acknowledged(), None);
        assert_eq!(fixture.transport.sent().len(), 3);
        fixture.transport.respond(1, Ok(AppendResponse::Success));
        assert_eq!(fixture.acknowledged(), None);
        fixture.transport.respond(0, Ok(AppendResponse::Success));
        assert_eq!(
            (fixture.acknowledged(), fixture.acknowledged()),
            (Some(1), Some(2))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn stream_behind_the_purge_watermark_fails() {
        let mut fixture = new_fixture();
        fixture.submit(append(0, 10, 0));
        fixture.submit(append(10, 20, 0));
        assert_eq!(fixture.acknowledged(), None);
        fixture.transport.respond(0, Ok(AppendResponse::Success));
        fixture.pipeline.purge_watermark.set(10);
        assert_eq!(
            (fixture.acknowledged(), fixture.acknowledged()),
            (Some(10), None)
        );
        fixture.pipeline.purge_watermark.set(11);
        let result = fixture.pipeline.next().now_or_never();
        assert!(
            matches!(result, Some(Some(Err(RPCError::Unreachable(_))))),
            "{result:?}"
        );
        assert!(matches!(fixture.pipeline.next().now_or_never(), Some(None)));
    }

    #[tokio::test(start_paused = true)]
    async fn follower_receiving_a_snapshot_still_gets_commits() {
        let mut fixture = new_fixture();
        fixture.pipeline.purge_watermark.set(11);
        fixture.submit(append(1, 1, 1));
        assert_eq!(sent_after(&mut fixture, Duration::ZERO).await, [(1, 1)]);
        fixture.transport.respond(0, Ok(AppendResponse::Success));
        assert_eq!(fixture.acknowledged(), Some(1));
    }

    #[tokio::test(start_paused = true)]
    async fn stream_ends_after_a_conflict() {
        let mut fixture = new_fixture();
        fixture.submit(append(1, 2, 0));
        fixture.submit(append(2, 3, 0));
        assert_eq!(fixture.acknowledged(), None);
        fixture
            .transport
            .respond(0, Ok(AppendResponse::Conflict(None)));
        fixture.transport.respond(1, Ok(AppendResponse::Success));
        let first = fixture.pipeline.next().now_or_never();
        assert!(matches!(first, Some(Some(Ok(Err(_))))), "{first:?}");
        assert!(matches!(fixture.pipeline.next().now_or_never(), Some(None)));
    }

    #[tokio::test(start_paused = true)]
    async fn delayed_commit_is_sent_at_its_first_deadline() {
        let mut fixture = settled_fixture().await;
        fixture.submit(append(1, 3, 1));
        fixture.submit(append(3, 3, 2));
        assert_eq!(sent_after(&mut fixture, MAX_DELAY * 3 / 4).await, [(3, 1)]);
        fixture.submit(append(3, 3, 3));
        assert_eq!(
            sent_after(&mut fixture, MAX_DELAY / 2).await,
            [(3, 1), (3, 3)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn commits_are_immediate_until_urgent_entries_commit() {
        let mut fixture = settled_fixture().await;
        fixture.submit(with_urgent_entry(with_urgent_entry(append(1, 4, 1), 2), 3));
        (2..=4).for_each(|commit| fixture.submit(append(4, 4, commit)));
        assert_eq!(
            sent_after(&mut fixture, MAX_DELAY / 2).await,
            [(4, 1), (4, 2), (4, 3)]
        );
        assert_eq!(sent_after(&mut fixture, MAX_DELAY).await[3..], [(4, 4)]);
    }

    /// A new leader's first entry is sent by a probe, and the next stream may send a write before
    /// that entry is committed.
    #[tokio::test(start_paused = true)]
    async fn commit_of_an_earlier_streams_entries_is_not_delayed() {
        let mut fixture = new_fixture();
        fixture.submit(append(1, 2, 0));
        fixture.submit(append(2, 2, 1));
        assert_eq!(
            sent_after(&mut fixture, Duration::ZERO).await,
            [(2, 0), (2, 1)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn end_of_input_flushes_the_delayed_commit() {
        let mut fixture = settled_fixture().await;
        fixture.submit(append(1, 2, 1));
        fixture.submit(append(2, 2, 2));
        fixture.input.close_channel();
        assert_eq!(
            sent_after(&mut fixture, Duration::ZERO).await,
            [(2, 1), (2, 2)]
        );
        for n in 0..2 {
            fixture.transport.respond(n, Ok(AppendResponse::Success));
            assert_eq!(fixture.acknowledged(), Some(2));
        }
        assert!(matches!(fixture.pipeline.next().now_or_never(), Some(None)));
    }

    /// Creates a stream to a follower with the given lag, on a store that uses `window`.
    fn fixture_with_lag(lag: Lag, window: &Window) -> Fixture {
        fixture_with(
            MockTransport {
                lag,
                ..MockTransport::default()
            },
            window,
        )
    }

    /// Creates a stream that has sent as many of three full appends as it may. The follower is
    /// still far behind after them.
    fn far_behind(window: &Window) -> Fixture {
        let mut fixture = fixture_with_lag(Lag::Large(None), window);
        (0..3).for_each(|n| {
            fixture.submit(append(
                n * FULL_APPEND_ENTRIES,
                (n + 1) * FULL_APPEND_ENTRIES,
                9 * FULL_APPEND_ENTRIES,
            ))
        });
        assert_eq!(fixture.acknowledged(), None);
        fixture
    }

    /// Occupies the window, leaving capacity for `free_appends` full appends.
    fn occupy_window(window: &Window, free_appends: usize) -> Permit {
        let bytes = (WINDOW_BYTES - free_appends * MAX_APPEND_WEIGHT) as u32;
        window
            .clone()
            .try_acquire_many_owned(bytes)
            .expect("window has capacity")
    }

    #[tokio::test(start_paused = true)]
    async fn stream_after_a_failure_waits_for_a_permit() {
        let mut failed = new_fixture();
        failed.submit(append(0, 1, 0));
        assert_eq!(failed.acknowledged(), None);
        failed.transport.respond(0, Err(SendFailure::Stopped));
        assert!(matches!(failed.pipeline.next().await, Some(Err(_))));

        let window = window();
        let others = occupy_window(&window, 0);
        let mut fixture = fixture_with_lag(failed.lag(), &window);
        (0..3).for_each(|n| fixture.submit(append(n, n + 1, 3)));
        assert_eq!((fixture.acknowledged(), fixture.sent_count()), (None, 0));
        drop(others);
        assert_eq!((fixture.acknowledged(), fixture.sent_count()), (None, 3));
    }

    #[tokio::test(start_paused = true)]
    async fn lagging_followers_share_the_window_and_others_bypass_it() {
        let window = window();
        let _others = occupy_window(&window, 1);
        let (mut first, mut second) = (far_behind(&window), far_behind(&window));
        assert_eq!((first.sent_count(), second.sent_count()), (1, 0));
        let mut caught_up = fixture_with_lag(Lag::Small, &window);
        caught_up.submit(append(0, FULL_APPEND_ENTRIES, 0));
        assert_eq!(
            (caught_up.acknowledged(), caught_up.sent_count()),
            (None, 1)
        );

        // The first stream requested its next permit before the second stream started.
        for (index, appends) in [(0, (2, 0)), (1, (2, 1))] {
            first.transport.respond(index, Ok(AppendResponse::Success));
            assert!(first.acknowledged().is_some());
            assert_eq!((first.acknowledged(), second.acknowledged()), (None, None));
            assert_eq!((first.sent_count(), second.sent_count()), appends);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stream_enters_the_window_only_when_lag_is_large() {
        for (commit, appends) in [(9 * FULL_APPEND_ENTRIES, 1), (FULL_APPEND_ENTRIES + 8, 2)] {
            let window = window();
            let _others = occupy_window(&window, 0);
            let mut fixture = fixture_with_lag(Lag::Small, &window);
            fixture.submit(append(0, FULL_APPEND_ENTRIES, commit));
            fixture.submit(append(FULL_APPEND_ENTRIES, FULL_APPEND_ENTRIES + 8, commit));
            assert_eq!(
                (fixture.acknowledged(), fixture.sent_count()),
                (None, appends)
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn permit_covers_only_the_bytes_in_flight() {
        let window = window();
        let mut small = fixture_with_lag(Lag::Large(None), &window);
        small.submit(append(0, FULL_APPEND_ENTRIES / 4, FULL_APPEND_ENTRIES / 4));
        assert_eq!(small.acknowledged(), None);
        assert_eq!(
            window.available_permits(),
            WINDOW_BYTES - MAX_APPEND_WEIGHT / 4
        );
        small.transport.respond(0, Ok(AppendResponse::Success));
        assert_eq!(small.acknowledged(), Some(FULL_APPEND_ENTRIES / 4));
        assert_eq!(
            (small.lag(), window.available_permits()),
            (Lag::Small, WINDOW_BYTES)
        );

        drop(far_behind(&window));
        assert_eq!(window.available_permits(), WINDOW_BYTES);
    }

    #[tokio::test(start_paused = true)]
    async fn permit_is_held_during_disk_reads_and_released_when_idle() {
        let window = window();
        let mut fixture = fixture_with_lag(Lag::Large(None), &window);
        let disk_read = fixture.disk_reads.token();
        assert_eq!(
            (fixture.acknowledged(), window.available_permits()),
            (None, WINDOW_BYTES - MAX_APPEND_WEIGHT)
        );
        drop(disk_read);
        assert_eq!(
            (fixture.acknowledged(), window.available_permits()),
            (None, WINDOW_BYTES)
        );
        assert_eq!(fixture.lag(), Lag::Small);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_stream_ends_when_the_purge_watermark_passes() {
        let window = window();
        let _others = occupy_window(&window, 0);
        let mut fixture = far_behind(&window);
        let watermark = fixture.pipeline.purge_watermark.clone();
        let task = tokio::spawn(async move { fixture.pipeline.next().await });
        clock::sleep(10 * MAX_DELAY).await;
        assert!(!task.is_finished());
        watermark.set(1);
        let task = clock::timeout(100 * MAX_DELAY, task).await;
        assert!(matches!(task, Ok(Ok(Some(Err(_))))));
    }

    #[tokio::test(start_paused = true)]
    async fn conflict_enters_the_window_only_when_lag_is_large() {
        for (commit, expected_lag) in [
            (9 * FULL_APPEND_ENTRIES, Lag::Large(id(7))),
            (7, Lag::Small),
        ] {
            let mut fixture = new_fixture();
            fixture.submit(append(7, 8, commit));
            fixture.input.close_channel();
            assert_eq!(fixture.acknowledged(), None);
            fixture
                .transport
                .respond(0, Ok(AppendResponse::Conflict(None)));
            assert!(matches!(fixture.pipeline.next().await, Some(Ok(Err(_)))));
            assert_eq!(fixture.lag(), expected_lag);
        }
    }
}
