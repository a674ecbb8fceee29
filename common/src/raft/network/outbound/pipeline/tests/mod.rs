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

type Answer = Result<Appended, Failure>;

/// A transport whose responses the test provides.
#[derive(Clone, Default)]
struct Script {
    appends: Arc<Mutex<Vec<Sent>>>,
    lag: Lag,
}

struct Sent {
    rpc: AppendEntriesRequest<TypeConfig>,
    answer: Option<oneshot::Sender<Answer>>,
}

impl Transport for Script {
    type Call = BoxFuture<'static, Answer>;

    fn append(&mut self, rpc: AppendEntriesRequest<TypeConfig>) -> (Self::Call, usize) {
        let (answer, answered) = oneshot::channel();
        let answer = Some(answer);
        self.appends.lock().push(Sent { rpc, answer });
        let call = answered.map(|answer| answer.unwrap_or(Err(Failure::Stopped)));
        (call.boxed(), 100)
    }

    fn failed(&self, failure: Failure) -> RPCError<TypeConfig> {
        Unreachable::new(&failure).into()
    }

    fn lag(&mut self) -> &mut Lag {
        &mut self.lag
    }
}

impl Script {
    /// What was sent: last index, and index of the commit.
    fn sent(&self) -> Vec<(u64, u64)> {
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        let sent = self.appends.lock();
        let told = sent.iter().map(|sent| {
            let last = sent
                .rpc
                .entries
                .last()
                .map(|entry| entry.log_id)
                .or(sent.rpc.prev_log_id);
            (index(last), index(sent.rpc.leader_commit))
        });
        told.collect()
    }

    fn answer(&self, n: usize, answer: Answer) {
        let sender = self.appends.lock()[n].answer.take().expect("not answered yet");
        assert!(sender.send(answer).is_ok());
    }
}

fn id(index: u64) -> Option<LogId> {
    (index > 0).then(|| LogId::new(CommittedLeaderId::new(1), index))
}

/// Entries `prev + 1 ..= last`, with this commit.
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

/// The same, whose entry at `index` is one whose commit matters.
fn marked(mut rpc: AppendEntriesRequest<TypeConfig>, index: u64) -> AppendEntriesRequest<TypeConfig> {
    for entry in rpc.entries.iter_mut().filter(|entry| entry.log_id.index == index) {
        entry.payload = Payload::Normal(Command(bytes::Bytes::from_static(b"split")));
    }
    rpc
}

struct Bench {
    script: Script,
    disk_reads: TaskTracker,
    input: mpsc::UnboundedSender<AppendEntriesRequest<TypeConfig>>,
    pipeline: Pipeline<'static, Script, mpsc::UnboundedReceiver<AppendEntriesRequest<TypeConfig>>>,
}

fn bench() -> Bench {
    bench_on(Script::default(), &window())
}

fn window() -> Window {
    Arc::new(Semaphore::new(WINDOW_BYTES))
}

fn bench_on(script: Script, window: &Window) -> Bench {
    let (input, requests) = mpsc::unbounded();
    // The pipeline borrows its line for as long as openraft's stream lives; here that is for ever.
    let line = Box::leak(Box::new(script.clone()));
    let commit_delay = CommitDelay::new(|command| command.0.is_empty(), MAX_DELAY);
    let disk_reads = TaskTracker::new();
    let catch_up = CatchUp::new(window.clone(), disk_reads.clone());
    let pipeline = Pipeline::new(line, requests, commit_delay, catch_up, Horizon::default());
    Bench {
        script,
        disk_reads,
        input,
        pipeline,
    }
}

impl Bench {
    fn ask(&self, rpc: AppendEntriesRequest<TypeConfig>) {
        self.input.unbounded_send(rpc).expect("open");
    }

    /// The position that the next result acknowledges, if there is one now.
    fn acknowledged(&mut self) -> Option<u64> {
        let item = self.pipeline.next().now_or_never()?;
        let matching = item.expect("not over").expect("delivered").expect("accepted");
        Some(matching.map_or(0, |matching| matching.index))
    }
}

#[tokio::test(start_paused = true)]
async fn a_commit_rides_with_the_next_entries() {
    let mut bench = bench();
    bench.ask(append(0, 1, 0));
    bench.ask(append(1, 1, 1));
    assert_eq!(bench.acknowledged(), None);
    assert_eq!(bench.script.sent(), [(1, 0)]);
    bench.ask(append(1, 2, 1));
    assert_eq!(bench.acknowledged(), None);
    assert_eq!(bench.script.sent(), [(1, 0), (2, 1)]);
}

/// What was sent when nothing more came for `waited`.
async fn after(bench: &mut Bench, waited: Duration) -> Vec<(u64, u64)> {
    assert_eq!(bench.acknowledged(), None);
    clock::sleep(waited).await;
    assert_eq!(bench.acknowledged(), None);
    bench.script.sent()
}

/// A stream whose first entry's commit was told.
async fn settled() -> Bench {
    let mut bench = bench();
    bench.ask(append(0, 1, 0));
    bench.ask(append(1, 1, 1));
    assert_eq!(after(&mut bench, MAX_DELAY).await, [(1, 0), (1, 1)]);
    bench.script.answer(0, Ok(Appended::Success));
    bench.script.answer(1, Ok(Appended::Success));
    assert_eq!((bench.acknowledged(), bench.acknowledged()), (Some(1), Some(1)));
    bench.script.appends.lock().clear();
    bench
}

#[tokio::test(start_paused = true)]
async fn every_append_that_was_sent_has_a_result_of_its_own() {
    let mut bench = settled().await;
    bench.ask(append(1, 2, 1));
    bench.ask(append(2, 2, 2));
    assert_eq!(bench.acknowledged(), None);
    // What is held back keeps nobody waiting.
    bench.script.answer(0, Ok(Appended::Success));
    assert_eq!(bench.acknowledged(), Some(2));
    assert_eq!(after(&mut bench, MAX_DELAY).await, [(2, 1), (2, 2)]);
    bench.ask(append(2, 3, 2));
    bench.script.answer(1, Ok(Appended::Success));
    assert_eq!((bench.acknowledged(), bench.acknowledged()), (Some(2), None));
    bench.script.answer(2, Ok(Appended::Success));
    assert_eq!(bench.acknowledged(), Some(3));
}

#[tokio::test(start_paused = true)]
async fn appends_overlap_and_are_acknowledged_in_order() {
    let mut bench = bench();
    for index in 1..=3 {
        bench.ask(append(index - 1, index, 0));
    }
    assert_eq!(bench.acknowledged(), None);
    assert_eq!(bench.script.sent().len(), 3);
    bench.script.answer(1, Ok(Appended::Success));
    assert_eq!(bench.acknowledged(), None);
    bench.script.answer(0, Ok(Appended::Success));
    assert_eq!((bench.acknowledged(), bench.acknowledged()), (Some(1), Some(2)));
}

#[tokio::test(start_paused = true)]
async fn a_follower_is_left_behind_that_lacks_what_nobody_is_sent_any_more() {
    let mut bench = bench();
    bench.ask(append(0, 10, 0));
    bench.ask(append(10, 20, 0));
    assert_eq!(bench.acknowledged(), None);
    bench.script.answer(0, Ok(Appended::Success));
    bench.pipeline.horizon.set(10);
    assert_eq!((bench.acknowledged(), bench.acknowledged()), (Some(10), None));
    bench.pipeline.horizon.set(11);
    let left = bench.pipeline.next().now_or_never();
    assert!(
        matches!(left, Some(Some(Err(RPCError::Unreachable(_))))),
        "{left:?}"
    );
    assert!(matches!(bench.pipeline.next().now_or_never(), Some(None)));
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_gets_a_snapshot_is_told_of_commits() {
    let mut bench = bench();
    bench.pipeline.horizon.set(11);
    bench.ask(append(1, 1, 1));
    assert_eq!(after(&mut bench, Duration::ZERO).await, [(1, 1)]);
    bench.script.answer(0, Ok(Appended::Success));
    assert_eq!(bench.acknowledged(), Some(1));
}

#[tokio::test(start_paused = true)]
async fn nothing_comes_after_what_is_no_success() {
    let mut bench = bench();
    bench.ask(append(1, 2, 0));
    bench.ask(append(2, 3, 0));
    assert_eq!(bench.acknowledged(), None);
    bench.script.answer(0, Ok(Appended::Conflict(None)));
    bench.script.answer(1, Ok(Appended::Success));
    let first = bench.pipeline.next().now_or_never();
    assert!(matches!(first, Some(Some(Ok(Err(_))))), "{first:?}");
    assert!(matches!(bench.pipeline.next().now_or_never(), Some(None)));
}

#[tokio::test(start_paused = true)]
async fn a_delayed_commit_is_sent_at_its_first_deadline() {
    let mut bench = settled().await;
    bench.ask(append(1, 3, 1));
    bench.ask(append(3, 3, 2));
    assert_eq!(after(&mut bench, MAX_DELAY * 3 / 4).await, [(3, 1)]);
    bench.ask(append(3, 3, 3));
    assert_eq!(after(&mut bench, MAX_DELAY / 2).await, [(3, 1), (3, 3)]);
}

#[tokio::test(start_paused = true)]
async fn commits_are_not_delayed_until_the_last_urgent_entry_is_committed() {
    let mut bench = settled().await;
    bench.ask(marked(marked(append(1, 4, 1), 2), 3));
    (2..=4).for_each(|commit| bench.ask(append(4, 4, commit)));
    assert_eq!(after(&mut bench, MAX_DELAY / 2).await, [(4, 1), (4, 2), (4, 3)]);
    assert_eq!(after(&mut bench, MAX_DELAY).await[3..], [(4, 4)]);
}

/// A new leader's first entry is sent by a probe, and the next stream may send a write before that
/// entry is committed.
#[tokio::test(start_paused = true)]
async fn the_commit_of_entries_from_an_earlier_stream_is_not_delayed() {
    let mut bench = bench();
    bench.ask(append(1, 2, 0));
    bench.ask(append(2, 2, 1));
    assert_eq!(after(&mut bench, Duration::ZERO).await, [(2, 0), (2, 1)]);
}

#[tokio::test(start_paused = true)]
async fn the_end_of_the_input_flushes_the_delayed_commit() {
    let mut bench = settled().await;
    bench.ask(append(1, 2, 1));
    bench.ask(append(2, 2, 2));
    bench.input.close_channel();
    assert_eq!(after(&mut bench, Duration::ZERO).await, [(2, 1), (2, 2)]);
    for n in 0..2 {
        bench.script.answer(n, Ok(Appended::Success));
        assert_eq!(bench.acknowledged(), Some(2));
    }
    assert!(matches!(bench.pipeline.next().now_or_never(), Some(None)));
}
