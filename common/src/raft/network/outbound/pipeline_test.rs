use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::ready;

use futures::FutureExt;
use futures::channel::mpsc;
use openraft::error::Unreachable;
use openraft::network::RPCOption;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use super::super::catch_up::WINDOW;
use super::super::spares::Spares;
use super::*;
use crate::ids::ReplicaId;
use crate::raft::network::COMMIT_TOLD_WITHIN;
use crate::raft::types::{Command, CommittedLeaderId, Entry, Payload, Vote};

#[path = "catch_up_test.rs"]
mod catching_up;

/// How long word of an ordinary commit may wait here.
const PATIENT: Duration = Duration::from_millis(200);

type Answer = Result<Appended, Failure>;

/// A line whose answers the test gives.
#[derive(Clone)]
struct Script {
    appends: Arc<Mutex<Vec<Sent>>>,
    footing: Footing,
    window: Window,
}

impl Default for Script {
    fn default() -> Self {
        Self {
            appends: Arc::default(),
            footing: Footing::Even,
            window: Arc::new(Semaphore::new(WINDOW)),
        }
    }
}

struct Sent {
    rpc: AppendEntriesRequest<TypeConfig>,
    answer: Option<oneshot::Sender<Result<Outcome, Failure>>>,
    acknowledge: Option<Acknowledge>,
    /// Whether a success wakes the stream, too.
    hears: Arc<AtomicBool>,
    at: Instant,
}

struct Scripted {
    answered: oneshot::Receiver<Result<Outcome, Failure>>,
    hears: Arc<AtomicBool>,
}

impl Future for Scripted {
    type Output = Result<Outcome, Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(ready!(self.answered.poll_unpin(context)).unwrap_or(Err(Failure::Stopped)))
    }
}

impl Line for Script {
    type Call = Scripted;

    fn append(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        acknowledge: Option<Acknowledge>,
    ) -> (Scripted, usize) {
        let (answer, answered) = oneshot::channel();
        let hears = Arc::new(AtomicBool::new(false));
        self.appends.lock().push(Sent {
            rpc,
            answer: Some(answer),
            acknowledge,
            hears: hears.clone(),
            at: clock::now(),
        });
        (Scripted { answered, hears }, 100)
    }

    fn hear(call: &mut Scripted) {
        call.hears.store(true, Ordering::Relaxed);
    }

    fn failed(&self, failure: Failure) -> RPCError<TypeConfig> {
        Unreachable::new(&failure).into()
    }

    fn footing(&mut self) -> &mut Footing {
        &mut self.footing
    }

    fn window(&self) -> Window {
        self.window.clone()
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

    /// Which of those that were sent wake the stream for a success.
    fn heard(&self) -> Vec<bool> {
        let sent = self.appends.lock();
        sent.iter()
            .map(|sent| sent.hears.load(Ordering::Relaxed))
            .collect()
    }

    fn answer(&self, n: usize, answer: Answer) {
        let mut sent = self.appends.lock();
        let Sent {
            rpc,
            answer: sender,
            acknowledge,
            ..
        } = &mut sent[n];
        let last = rpc.entries.last().map_or(0, |entry| entry.log_id.index);
        let outcome = match (answer, acknowledge) {
            (Ok(Appended::Success), Some(acknowledge)) if acknowledge.tell(last) => Ok(Outcome::Told),
            (answer, _) => answer.map(Outcome::Answered),
        };
        let sender = sender.take().expect("not answered yet");
        assert!(sender.send(outcome).is_ok());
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
    /// What the input was told of catching up.
    option: RPCOption,
    input: mpsc::UnboundedSender<AppendEntriesRequest<TypeConfig>>,
    pipeline: Pipeline<'static, Script, mpsc::UnboundedReceiver<AppendEntriesRequest<TypeConfig>>>,
}

fn bench() -> Bench {
    bench_on(Script::default())
}

fn bench_on(script: Script) -> Bench {
    let (input, requests) = mpsc::unbounded();
    // The pipeline borrows its line for as long as openraft's stream lives; here that is for ever.
    let line = Box::leak(Box::new(script.clone()));
    let news = News::new(|command| command.0.is_empty(), PATIENT, RPCOption::new(PATIENT));
    let pace = Pace::new(Spares::default(), ReplicaId(2), Duration::ZERO);
    let option = RPCOption::for_stream(PATIENT);
    let catch_up = CatchUp::new(script.footing, option.clone());
    let pipeline = Pipeline::new(line, requests, news, pace, catch_up, Horizon::default());
    Bench {
        script,
        option,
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
    clock::sleep(COMMIT_TOLD_WITHIN).await;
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
    assert_eq!(after(&mut bench, PATIENT).await, [(1, 0), (1, 1)]);
    bench.script.answer(0, Ok(Appended::Success));
    bench.script.answer(1, Ok(Appended::Success));
    assert_eq!((bench.acknowledged(), bench.acknowledged()), (Some(1), Some(1)));
    bench.script.appends.lock().clear();
    bench
}

#[tokio::test(start_paused = true)]
async fn entries_tell_of_the_commit_now_and_then() {
    let mut bench = settled().await;
    for index in 1..=20 {
        bench.ask(append(index, index + 1, index));
    }
    let commits = |sent: Vec<(u64, u64)>| sent.into_iter().map(|(_, commit)| commit).collect::<Vec<_>>();
    assert_eq!(bench.acknowledged(), None);
    assert_eq!(commits(bench.script.sent())[14..], [1, 1, 17, 17, 17, 17]);
    clock::sleep(COMMIT_TOLD_WITHIN).await;
    bench.ask(append(21, 22, 21));
    bench.ask(append(22, 23, 22));
    assert_eq!(commits(after(&mut bench, Duration::ZERO).await)[20..], [21, 21]);
    // What was left out is told when nothing follows.
    bench.ask(append(23, 23, 23));
    assert_eq!(after(&mut bench, PATIENT).await[22..], [(23, 23)]);
}

/// A follower that lags is sent entries whose commit its leader has long known: no other append follows for that.
#[tokio::test(start_paused = true)]
async fn entries_that_are_committed_tell_so() {
    let mut bench = settled().await;
    bench.ask(append(1, 3, 3));
    assert_eq!(bench.acknowledged(), None);
    assert_eq!(bench.script.sent(), [(3, 3)]);
}

/// openraft's input: it keeps a commit that no entries carry to itself, and wakes nobody for it, until it is asked.
struct Discreet {
    entries: mpsc::UnboundedReceiver<AppendEntriesRequest<TypeConfig>>,
    commits: mpsc::UnboundedReceiver<AppendEntriesRequest<TypeConfig>>,
    option: RPCOption,
}

impl Stream for Discreet {
    type Item = AppendEntriesRequest<TypeConfig>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match self.entries.poll_next_unpin(context) {
            Poll::Pending if self.option.tells_commits() => self.commits.poll_next_unpin(context),
            next => next,
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_may_wait_is_asked_for_in_time() {
    let mut script = Script::default();
    let sent = script.clone();
    let ((entries, entries_there), (commits, commits_there)) = (mpsc::unbounded(), mpsc::unbounded());
    let option = RPCOption::for_stream(PATIENT);
    let input = Discreet {
        entries: entries_there,
        commits: commits_there,
        option: option.clone(),
    };
    let news = News::new(|command| command.0.is_empty(), PATIENT, option.clone());
    let pace = Pace::new(Spares::default(), ReplicaId(2), Duration::ZERO);
    let catch_up = CatchUp::new(Footing::Even, option.clone());
    let mut pipeline = Pipeline::new(&mut script, input, news, pace, catch_up, Horizon::default());

    let begun = clock::now();
    entries.unbounded_send(append(0, 1, 0)).expect("open");
    assert!(pipeline.next().now_or_never().is_none());
    assert!(!option.tells_commits());
    commits.unbounded_send(append(1, 1, 1)).expect("open");
    assert!(clock::timeout(3 * PATIENT, pipeline.next()).await.is_err());
    assert_eq!(sent.sent(), [(1, 0), (1, 1)]);
    assert!(sent.appends.lock()[1].at < begun + PATIENT + BRIEF);

    // One that comes later than that is told at once.
    entries.unbounded_send(append(1, 2, 1)).expect("open");
    assert!(clock::timeout(2 * PATIENT, pipeline.next()).await.is_err());
    let committed = clock::now();
    commits.unbounded_send(append(2, 2, 2)).expect("open");
    assert!(clock::timeout(PATIENT, pipeline.next()).await.is_err());
    assert_eq!(sent.sent()[2..], [(2, 1), (2, 2)]);
    assert!(sent.appends.lock()[3].at < committed + BRIEF);

    // And of one that matters this stream is told as soon as there is one.
    entries.unbounded_send(marked(append(2, 3, 2), 3)).expect("open");
    assert!(pipeline.next().now_or_never().is_none());
    assert!(option.tells_commits());
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_matters_rides_with_the_next_entries() {
    let mut bench = settled().await;
    bench.ask(append(1, 2, 1));
    bench.ask(marked(append(2, 3, 2), 3));
    bench.ask(append(3, 4, 3));
    bench.ask(append(4, 5, 4));
    assert_eq!(bench.acknowledged(), None);
    assert_eq!(bench.script.sent(), [(2, 1), (3, 1), (4, 3), (5, 3)]);
}

#[tokio::test(start_paused = true)]
async fn entries_gather_for_a_spare() {
    let gather = Duration::from_millis(50);
    let mut bench = bench();
    let spares = Spares::default();
    spares.set(vec![ReplicaId(2)]);
    bench.pipeline.pace = Pace::new(spares, ReplicaId(2), gather);
    bench.ask(append(0, 1, 0));
    assert_eq!(after(&mut bench, gather / 2).await, [(1, 0)]);
    bench.ask(append(1, 4, 1));
    assert_eq!(after(&mut bench, gather / 4).await, [(1, 0)]);
    assert_eq!(after(&mut bench, gather / 2).await, [(1, 0), (4, 1)]);
}

/// The streams to a follower that the majority needs, and to a spare that rests.
async fn needed_and_spare() -> (Bench, Bench) {
    let gather = Duration::from_secs(1);
    let spares = Spares::default();
    spares.set(vec![ReplicaId(2)]);
    let (mut needed, mut spare) = (bench(), bench());
    needed.pipeline.pace = Pace::new(spares.clone(), ReplicaId(3), gather);
    spare.pipeline.pace = Pace::new(spares, ReplicaId(2), gather);
    for bench in [&mut needed, &mut spare] {
        bench.ask(append(0, 1, 0));
        assert_eq!(after(bench, BRIEF).await, [(1, 0)]);
        bench.script.answer(0, Ok(Appended::Success));
        assert_eq!(bench.acknowledged(), Some(1));
        bench.ask(append(1, 2, 0));
    }
    assert_eq!(after(&mut spare, BRIEF).await, [(1, 0)]);
    (needed, spare)
}

#[tokio::test(start_paused = true)]
async fn a_spare_stands_in_when_an_answer_is_late() {
    let (mut needed, mut spare) = needed_and_spare().await;
    assert_eq!(after(&mut needed, LATE / 2).await.len(), 2);
    assert_eq!(after(&mut spare, BRIEF).await.len(), 1);
    after(&mut needed, LATE).await;
    assert_eq!(after(&mut spare, BRIEF).await, [(1, 0), (2, 0)]);
    // From now on it is sent everything at once.
    spare.ask(append(2, 3, 0));
    assert_eq!(after(&mut spare, BRIEF).await.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_spare_stands_in_for_a_follower_that_fails() {
    let (mut needed, mut spare) = needed_and_spare().await;
    assert_eq!(needed.acknowledged(), None);
    needed.script.answer(1, Err(Failure::Stopped));
    assert!(matches!(
        needed.pipeline.next().now_or_never(),
        Some(Some(Err(_)))
    ));
    assert_eq!(after(&mut spare, BRIEF).await, [(1, 0), (2, 0)]);
    // Until that one serves again, however long it takes.
    for index in 3..6 {
        clock::sleep(Duration::from_secs(10)).await;
        spare.ask(append(index - 1, index, 0));
        assert_eq!(after(&mut spare, BRIEF).await.len() as u64, index);
    }
    needed.pipeline.pace.serves();
    clock::sleep(Duration::from_secs(10)).await;
    spare.ask(append(5, 6, 0));
    spare.ask(append(6, 7, 0));
    assert_eq!(after(&mut spare, BRIEF).await.len(), 6);
}

/// Its store is back after a while: it takes entries at once, and has most of them yet to get.
#[tokio::test(start_paused = true)]
async fn a_spare_stands_in_for_a_follower_until_that_has_caught_up() {
    let (mut needed, mut spare) = needed_and_spare().await;
    needed.ask(append(2, 3, 9));
    assert_eq!(after(&mut needed, BRIEF).await.len(), 3);
    needed.script.answer(1, Ok(Appended::Success));
    needed.script.answer(2, Ok(Appended::Success));
    assert_eq!((needed.acknowledged(), needed.acknowledged()), (Some(2), Some(3)));
    assert_eq!(after(&mut spare, BRIEF).await, [(1, 0), (2, 0)]);

    needed.ask(append(3, 9, 9));
    assert_eq!(needed.acknowledged(), None);
    needed.script.answer(3, Ok(Appended::Success));
    assert_eq!(needed.acknowledged(), Some(9));
    clock::sleep(Duration::from_secs(10)).await;
    spare.ask(append(2, 3, 0));
    spare.ask(append(3, 4, 0));
    assert_eq!(after(&mut spare, BRIEF).await.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn the_core_is_told_of_answers_that_are_no_news_to_the_stream() {
    let (mut needed, mut spare) = needed_and_spare().await;
    let told = Arc::new(Mutex::new(Vec::new()));
    for bench in [&mut needed, &mut spare] {
        let core = told.clone();
        let acknowledge = Acknowledge::new(move |last| {
            core.lock().push(last);
            true
        });
        bench.pipeline.acknowledge = Some(acknowledge);
    }
    assert_eq!(needed.acknowledged(), None);
    needed.script.answer(1, Ok(Appended::Success));
    needed.ask(append(2, 3, 0));
    assert_eq!(needed.acknowledged(), None);
    assert_eq!(*told.lock(), [2]);
    // Late, it is no success any more.
    after(&mut needed, LATE).await;
    assert_eq!(after(&mut spare, BRIEF).await, [(1, 0), (2, 0)]);
    // How long a spare takes is measured.
    spare.script.answer(1, Ok(Appended::Success));
    assert_eq!(spare.acknowledged(), Some(2));
    assert_eq!(*told.lock(), [2]);

    needed.script.answer(2, Ok(Appended::Conflict));
    let conflict = needed.pipeline.next().now_or_never();
    assert!(matches!(conflict, Some(Some(Ok(Err(_))))), "{conflict:?}");
}

/// Only the oldest is looked at: unless it wakes the stream, nobody hears of those behind it.
#[tokio::test(start_paused = true)]
async fn a_success_is_heard_of_while_others_are_under_way() {
    let (mut needed, _) = needed_and_spare().await;
    needed.pipeline.acknowledge = Some(Acknowledge::new(|_| true));
    assert_eq!(needed.acknowledged(), None);
    assert_eq!(needed.script.heard(), [false, false]);
    needed.ask(append(2, 3, 0));
    assert_eq!(needed.acknowledged(), None);
    assert_eq!(needed.script.heard(), [false, true, false]);
    needed.script.answer(1, Ok(Appended::Success));
    assert_eq!(needed.acknowledged(), None);
    assert_eq!(needed.script.heard(), [false, true, false]);
}

#[tokio::test(start_paused = true)]
async fn answers_that_are_no_news_make_room_for_what_waits() {
    let (mut needed, _) = needed_and_spare().await;
    needed.pipeline.acknowledge = Some(Acknowledge::new(|_| true));
    for index in 2..=MAX_IN_FLIGHT + 1 {
        needed.ask(append(index as u64, index as u64 + 1, 0));
    }
    assert_eq!(needed.acknowledged(), None);
    assert_eq!(needed.script.sent().len(), 1 + MAX_IN_FLIGHT);
    for index in 1..=MAX_IN_FLIGHT {
        needed.script.answer(index, Ok(Appended::Success));
    }
    assert_eq!(needed.acknowledged(), None);
    assert_eq!(needed.script.sent().len(), 2 + MAX_IN_FLIGHT);
}

#[tokio::test(start_paused = true)]
async fn what_matters_ends_a_spares_rest_until_it_is_told() {
    let (mut needed, mut spare) = needed_and_spare().await;
    for bench in [&mut needed, &mut spare] {
        bench.ask(marked(append(2, 3, 0), 3));
    }
    assert_eq!(after(&mut needed, BRIEF).await.len(), 3);
    assert_eq!(after(&mut spare, BRIEF).await, [(1, 0), (2, 0), (3, 0)]);
    spare.ask(append(3, 3, 3));
    assert_eq!(after(&mut spare, 2 * BRIEF).await[3..], [(3, 3)]);
    // It rests again later.
    clock::sleep(PATIENT).await;
    spare.ask(append(3, 4, 3));
    assert_eq!(after(&mut spare, BRIEF).await[4..], [(4, 3)]);
    spare.ask(append(4, 5, 3));
    assert_eq!(after(&mut spare, 2 * BRIEF).await.len(), 5);
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_nothing_follows_goes_by_itself() {
    let mut bench = settled().await;
    bench.ask(append(1, 2, 1));
    bench.ask(append(2, 2, 2));
    assert_eq!(after(&mut bench, PATIENT - 2 * BRIEF).await, [(2, 1)]);
    // A later one does not put it off.
    bench.ask(append(2, 2, 2));
    assert_eq!(after(&mut bench, 2 * BRIEF).await, [(2, 1), (2, 2)]);
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_matters_goes_soon() {
    let mut bench = settled().await;
    bench.ask(marked(append(1, 4, 1), 3));
    bench.ask(append(4, 4, 2));
    assert_eq!(after(&mut bench, PATIENT - 4 * BRIEF).await, [(4, 1)]);
    bench.ask(append(4, 4, 3));
    assert_eq!(after(&mut bench, 2 * BRIEF).await, [(4, 1), (4, 3)]);
    bench.ask(append(4, 4, 4));
    assert_eq!(after(&mut bench, PATIENT - BRIEF).await.len(), 2);
    assert_eq!(after(&mut bench, 2 * BRIEF).await[2], (4, 4));
}

#[tokio::test(start_paused = true)]
async fn what_an_earlier_stream_left_untold_goes_soon() {
    let mut bench = bench();
    bench.ask(append(1, 1, 1));
    assert_eq!(after(&mut bench, BRIEF).await, [(1, 1)]);
}

/// A new leader's first entry goes by a stream of its own, and the next may have a write to send before that entry is committed.
#[tokio::test(start_paused = true)]
async fn the_commit_of_what_an_earlier_stream_sent_goes_soon() {
    let mut bench = bench();
    bench.ask(append(1, 2, 0));
    bench.ask(append(2, 2, 1));
    assert_eq!(after(&mut bench, 2 * BRIEF).await, [(2, 0), (2, 1)]);
}

#[tokio::test(start_paused = true)]
async fn the_last_of_several_that_matter_goes_soon_too() {
    let mut bench = settled().await;
    bench.ask(marked(append(1, 2, 1), 2));
    bench.ask(marked(append(2, 3, 1), 3));
    bench.ask(append(3, 3, 2));
    assert_eq!(after(&mut bench, 2 * BRIEF).await[2..], [(3, 2)]);
    bench.ask(append(3, 3, 3));
    assert_eq!(after(&mut bench, 2 * BRIEF).await[3..], [(3, 3)]);
}

#[tokio::test(start_paused = true)]
async fn the_end_of_the_input_sends_what_is_held() {
    let mut bench = bench();
    bench.ask(append(1, 1, 1));
    bench.input.close_channel();
    assert_eq!(bench.acknowledged(), None);
    assert_eq!(bench.script.sent(), [(1, 1)]);
    bench.script.answer(0, Ok(Appended::Success));
    assert_eq!(bench.acknowledged(), Some(1));
    assert!(matches!(bench.pipeline.next().now_or_never(), Some(None)));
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
    assert_eq!(after(&mut bench, PATIENT).await, [(2, 1), (2, 2)]);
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
    assert_eq!(after(&mut bench, BRIEF).await, [(1, 1)]);
    bench.script.answer(0, Ok(Appended::Success));
    assert_eq!(bench.acknowledged(), Some(1));
}

#[tokio::test(start_paused = true)]
async fn nothing_comes_after_what_is_no_success() {
    let mut bench = bench();
    bench.ask(append(1, 2, 0));
    bench.ask(append(2, 3, 0));
    assert_eq!(bench.acknowledged(), None);
    bench.script.answer(0, Ok(Appended::Conflict));
    bench.script.answer(1, Ok(Appended::Success));
    let first = bench.pipeline.next().now_or_never();
    assert!(matches!(first, Some(Some(Ok(Err(_))))), "{first:?}");
    assert!(matches!(bench.pipeline.next().now_or_never(), Some(None)));
}
