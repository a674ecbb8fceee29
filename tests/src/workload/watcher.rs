//! A client that watches the other clients' writes and records every event. It deliberately drops
//! its connection at random times and resumes from the last event ID, possibly on another router.
//! If its position has been compacted, it starts a new watch.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::keys::is_from_other_round;
use super::recorder::{CLIENT_TIMEOUT, ROUTER_TIMEOUT_MS};
use super::{Recording, WorkloadShared};
use crate::Client;
use crate::history::Micros;
use crate::history::watches::{
    WatchChecker, WatchConnection, WatchEvent, WatchEventKind, WatchHistory,
};
use crate::watch::{SseBlock, WatchStream};

/// Lifetime of a connection in milliseconds, unless it breaks earlier.
const CONNECTED_MS: Range<u64> = 50..6_000;

/// Delay before reconnecting, in milliseconds.
const DISCONNECTED_MS: Range<u64> = 0..500;

/// A handle to a running watcher.
pub(super) struct Watcher {
    record: Arc<Mutex<WatcherRecord>>,
    span: WatchSpan,
    _task: AbortOnDropHandle<()>,
}

/// Start key (inclusive) and end key (exclusive).
type WatchSpan = (&'static str, &'static str);

/// Everything a watcher has received so far.
#[derive(Default)]
struct WatcherRecord {
    /// Watches that can no longer be resumed.
    finished: Vec<WatchHistory>,
    /// The active watch.
    current: Option<WatchHistory>,
    /// Responses that no injected fault can explain.
    unexpected: Vec<String>,
}

impl Watcher {
    /// Starts a watcher on `span`.
    pub(super) fn start(shared: Arc<WorkloadShared>, span: WatchSpan, seed: u64) -> Self {
        let record = Arc::<Mutex<WatcherRecord>>::default();
        let (from, to) = span;
        let task = WatcherTask {
            routers: shared.routers.iter().cloned().map(Client::new).collect(),
            shared,
            span,
            query: format!("start={from}&end={to}&timeout_ms={ROUTER_TIMEOUT_MS}"),
            rng: StdRng::seed_from_u64(seed),
            last_event_id: None,
            record: record.clone(),
        };
        Self {
            record,
            span,
            _task: AbortOnDropHandle::new(tokio::spawn(task.run())),
        }
    }

    /// Returns true if the active watch has received every change that the other clients observed.
    pub(super) fn is_caught_up(&self, checker: &WatchChecker) -> bool {
        let record = self.record.lock();
        let current = record.current.as_ref();
        current.is_some_and(|watch| checker.check(watch, true).is_empty())
    }

    /// Stops the watcher and marks its last watch as complete.
    pub(super) fn finish(self) -> Recording {
        let record = std::mem::take(&mut *self.record.lock());
        let mut last = record.current.unwrap_or_else(|| new_watch(self.span, 0));
        last.is_complete = true;
        let mut recording = Recording {
            unexpected: record.unexpected,
            ..Recording::default()
        };
        recording.history.watches = record.finished;
        recording.history.watches.push(last);
        recording
    }
}

fn new_watch((from, to): WatchSpan, started: Micros) -> WatchHistory {
    WatchHistory {
        from: from.to_owned(),
        to: to.to_owned(),
        started,
        ..WatchHistory::default()
    }
}

/// The state of a watcher's background task.
struct WatcherTask {
    shared: Arc<WorkloadShared>,
    routers: Vec<Client>,
    span: WatchSpan,
    query: String,
    rng: StdRng,
    /// `None` if there is no position to resume from.
    last_event_id: Option<String>,
    record: Arc<Mutex<WatcherRecord>>,
}

impl WatcherTask {
    /// Connects and receives events until the task is aborted.
    async fn run(mut self) {
        loop {
            if let Some(stream) = self.connect().await {
                let duration = Duration::from_millis(self.rng.random_range(CONNECTED_MS));
                // Receive until the stream ends or it is time to drop the connection.
                let _ = timeout_at(Instant::now() + duration, self.receive(stream)).await;
            }
            sleep(Duration::from_millis(
                self.rng.random_range(DISCONNECTED_MS),
            ))
            .await;
        }
    }

    /// Starts or resumes the watch.
    async fn connect(&mut self) -> Option<WatchStream> {
        let router = self.routers.choose(&mut self.rng)?;
        let response = timeout(
            CLIENT_TIMEOUT,
            router.watch(&self.query, self.last_event_id.as_deref()),
        )
        .await;
        match response.ok()?.ok()? {
            Ok(stream) => {
                let mut record = self.record.lock();
                if self.last_event_id.is_none() {
                    record.finish_current();
                }
                let start_watch = || new_watch(self.span, self.shared.now());
                let current = record.current.get_or_insert_with(start_watch);
                current.connections.push(WatchConnection::default());
                Some(stream)
            }
            Err(rejection) => {
                self.handle_rejection(rejection.status, &String::from_utf8_lossy(&rejection.body));
                None
            }
        }
    }

    /// Records the events of one connection.
    async fn receive(&mut self, mut stream: WatchStream) {
        while let Ok(Some(block)) = stream.next().await {
            if let Err(error) = self.handle_block(&block) {
                let description = format!("watching {}: {error:#}: {block:?}", self.query);
                return self.record.lock().unexpected.push(description);
            }
        }
    }

    fn handle_block(&mut self, block: &SseBlock) -> anyhow::Result<()> {
        if block.event == "end" {
            let problem: Value = serde_json::from_str(&block.data)?;
            let status = problem["status"]
                .as_u64()
                .context("problem document has no `status`")?;
            self.handle_rejection(u16::try_from(status)?, &block.data);
            return Ok(());
        }
        let change = parse_event(block, self.shared.now())?;
        let round = self.shared.round;
        let change = change.filter(|change| !is_from_other_round(&change.key, round));
        let mut record = self.record.lock();
        let current = record.current.as_mut();
        let connection = current.and_then(|watch| watch.connections.last_mut());
        let connection = connection.context("received a block without an active connection")?;
        connection.changes.extend(change);
        if block.id.is_some() {
            connection.checkpointed = connection.changes.len();
            self.last_event_id.clone_from(&block.id);
        }
        Ok(())
    }

    /// Handles an error that rejects or ends the watch.
    fn handle_rejection(&mut self, status: u16, problem: &str) {
        let mut record = self.record.lock();
        match status {
            410 if self.last_event_id.is_some() => {
                self.last_event_id = None;
                record.finish_current();
            }
            429 | 503 | 504 => {}
            _ => record
                .unexpected
                .push(format!("watching {}: {problem}", self.query)),
        }
    }
}

impl WatcherRecord {
    /// Moves the active watch to the finished ones.
    fn finish_current(&mut self) {
        self.finished.extend(self.current.take());
    }
}

/// Parses the event in a block, if it has one.
fn parse_event(block: &SseBlock, at: Micros) -> anyhow::Result<Option<WatchEvent>> {
    if block.event.is_empty() {
        return Ok(None);
    }
    let row: Value = serde_json::from_str(&block.data)?;
    let text = |name: &str| {
        let text = row[name].as_str().map(str::to_owned);
        text.with_context(|| format!("event has no `{name}`"))
    };
    let kind = match &*block.event {
        "put" => WatchEventKind::Put(text("value")?),
        "delete" => WatchEventKind::Deleted,
        "expire" => WatchEventKind::Expired,
        _ => bail!("unknown event type"),
    };
    Ok(Some(WatchEvent {
        at,
        key: text("key")?,
        revision: text("revision")?.parse()?,
        kind,
    }))
}
