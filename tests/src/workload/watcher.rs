//! A client that watches the other clients' writes, and records every event in the history for the
//! checkers. Its *position* is the last event ID, the revision up to which it has received all
//! changes. It drops its connection at random times and resumes from its position on the next
//! router. If that has been compacted, it starts again at the current revision.

use std::ops::Range;
use std::time::Duration;

use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::recorder::{CLIENT_TIMEOUT, ROUTER_TIMEOUT_MS};
use super::{Recorder, parse};
use crate::history::{KeySpan, Watch, WatchEvent};
use crate::watch::{SseBlock, WatchStream};

/// Lifetime of a connection in milliseconds, unless it breaks earlier.
pub(super) const CONNECTED_MS: Range<u64> = 50..6_000;

/// Delay before reconnecting, in milliseconds.
pub(super) const DISCONNECTED_MS: Range<u64> = 0..500;

pub(crate) struct Watcher {
    pub(crate) recorder: Recorder,
    pub(crate) rng: StdRng,
    pub(crate) span: KeySpan,
    /// The probability of resuming from an earlier position instead of the last one.
    pub(crate) rewind: f64,
    /// The last event ID. `None` if there is no position to resume from.
    pub(crate) position: watch::Sender<Option<u64>>,
}

impl Watcher {
    /// Connects and receives events until the task is aborted.
    pub(crate) async fn run(mut self) {
        let mut positions = Vec::new();
        loop {
            if let Some(problem) = self.connect().await {
                self.handle_problem(&problem).await;
            }
            sleep(Duration::from_millis(
                self.rng.random_range(DISCONNECTED_MS),
            ))
            .await;
            positions.extend(*self.position.borrow());
            if self.rng.random_bool(self.rewind) {
                self.position
                    .send_replace(positions.choose(&mut self.rng).copied());
            }
        }
    }

    /// Runs one connection. Returns the problem document that rejected or ended the watch, if any.
    async fn connect(&mut self) -> Option<String> {
        let after = *self.position.borrow();
        let with_previous = self.rng.random_bool(0.5);
        let KeySpan { from, to } = &self.span;
        let mut query =
            format!("start={from}&end={to}&prev={with_previous}&timeout_ms={ROUTER_TIMEOUT_MS}");

        // Use both ways to resume: the `Last-Event-ID` header and the `from_revision` parameter.
        let mut last_event_id = None;
        if self.rng.random_bool(0.5) {
            last_event_id = after.map(|after| after.to_string());
        } else {
            query.extend(after.map(|after| format!("&from_revision={}", after + 1)));
        }
        let start = self.recorder.shared.now();
        let request = self
            .recorder
            .next_router()
            .watch(&query, last_event_id.as_deref());
        let stream = match timeout(CLIENT_TIMEOUT, request).await.ok()?.ok()? {
            Ok(stream) => stream,
            Err(rejection) => return Some(String::from_utf8_lossy(&rejection.body).into_owned()),
        };
        let index = {
            let watches = &mut self.recorder.shared.lock().history.watches;
            watches.push(Watch {
                start,
                span: self.span.clone(),
                after,
                events: Vec::new(),
            });
            watches.len() - 1
        };
        let lifetime = Duration::from_millis(self.rng.random_range(CONNECTED_MS));
        timeout(lifetime, self.receive(stream, index, with_previous))
            .await
            .ok()?
    }

    /// Adds the stream's events to the watch with this index in the history.
    async fn receive(
        &self,
        mut stream: WatchStream,
        index: usize,
        with_previous: bool,
    ) -> Option<String> {
        loop {
            let block = stream.next().await.ok()??;
            if block.event == "end" {
                return Some(block.data);
            }
            let Some(event) = self.parse_event(&block, with_previous) else {
                self.recorder
                    .report(format!("malformed watch event: {block:?}"));
                return None;
            };
            let id = event.id;
            self.recorder
                .shared
                .lock()
                .history
                .watches
                .get_mut(index)?
                .events
                .push(event);
            if id.is_some() {
                self.position.send_replace(id);
            }
        }
    }

    fn parse_event(&self, block: &SseBlock, with_previous: bool) -> Option<WatchEvent> {
        let data: Value = serde_json::from_str(&block.data).ok()?;
        let id = block.id.as_deref().map(str::parse).transpose().ok()?;
        let change = match &*block.event {
            "progress" if id == parse::revision(&data["revision"]) => None,
            kind => Some(parse::change(kind, &data, with_previous)?),
        };
        let shared = &self.recorder.shared;
        // Ignore keys that this history does not cover, such as those of an earlier round of the
        // test.
        let change = change.filter(|change| shared.includes(&change.key));
        Some(WatchEvent {
            at: shared.now(),
            id,
            change,
        })
    }

    /// Handles the error that rejected or ended a watch. Overload and unavailability are expected
    /// during faults. A 410 is correct only if the position has really been compacted.
    async fn handle_problem(&mut self, problem: &str) {
        let document: Value = serde_json::from_str(problem).unwrap_or_default();
        let position = *self.position.borrow();
        match (document["status"].as_u64(), position) {
            (Some(410), Some(after)) => {
                *self.recorder.shared.lock().statuses.entry(410).or_default() += 1;
                self.recorder.confirm_compacted(after + 1).await;
                self.position.send_replace(None);
            }
            (Some(429 | 503 | 504), _) => {}
            _ => self
                .recorder
                .report(format!("watch after {position:?} failed: {problem}")),
        }
    }
}
