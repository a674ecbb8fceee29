use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc;
use futures::future::BoxFuture;
use openraft::errors::Unreachable;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio_util::task::TaskTracker;

use super::super::catch_up::{WINDOW_BYTES, Window};
use super::*;
use crate::raft::types::{Command, CommittedLeaderId, Entry, Payload, Vote};
use crate::types::ids::ReplicaId;

mod catching_up;

/// Maximum delay of a commit notification in these tests.
const MAX_DELAY: Duration = Duration::from_millis(200);

type CallResult = Result<AppendResponse, SendFailure>;

/// A transport whose responses the test provides.
#[derive(Clone, Default)]
struct MockTransport {
    appends: Arc<Mutex<Vec<RecordedAppend>>>,
    lag: Lag,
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

    fn lag(&mut self) -> &mut Lag {
        &mut self.lag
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
    pipeline:
        Pipeline<'static, MockTransport, mpsc::UnboundedReceiver<AppendEntriesRequest<TypeConfig>>>,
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
    let commit_delay = CommitDelay::new(|command| command.0.is_empty(), MAX_DELAY);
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
}

#[tokio::test(start_paused = true)]
async fn commit_is_piggybacked_on_the_next_entries() {
    let mut fixture = new_fixture();
    fixture.submit(append(0, 1, 0));
    fixture.submit(append(1, 1, 1));
    assert_eq!(fixture.acknowledged(), None);
    assert_eq!(fixture.transport.sent(), [(1, 0)]);
    fixture.submit(append(1, 2, 1));
    assert_eq!(fixture.acknowledged(), None);
    assert_eq!(fixture.transport.sent(), [(1, 0), (2, 1)]);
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

/// A new leader's first entry is sent by a probe, and the next stream may send a write before that
/// entry is committed.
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
