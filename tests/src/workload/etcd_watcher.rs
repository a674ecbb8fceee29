//! A client that records the events of several watches on one stream of etcd's gRPC API. It
//! requests progress and drops its connection at random times. It then resumes each watch on the
//! next router, after the revision in the watch's last response.

use std::error::Error;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::{Stream, StreamExt, stream};
use holdfast_grpc::etcdserverpb::watch_client::WatchClient;
use holdfast_grpc::etcdserverpb::watch_request::RequestUnion;
use holdfast_grpc::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use holdfast_grpc::mvccpb::event::EventType;
use holdfast_grpc::mvccpb::{Event, KeyValue};
use rand::Rng;
use rand::rngs::StdRng;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Status};

use super::Recorder;
use super::recorder::CLIENT_TIMEOUT;
use super::watcher::{CONNECTED_MS, DISCONNECTED_MS};
use crate::history::{Change, ChangeKind, KeySpan, Micros, Record, Watch, WatchEvent};
use crate::transport::connect_grpc;

/// The spans of the watches, by watch ID. The workload ends with a write under `k`, and waits until
/// the first watch has reached it. The workload writes no key in the last span, so that watch is
/// always idle and gets progress notifications under any load.
const SPANS: [(&str, &str); 3] = [("f", "t"), ("p", "p-m"), ("q", "r")];

/// The watch ID in the response to a progress request, which applies to all watches.
const ALL_WATCHES: i64 = -1;

/// Interval between progress requests, in milliseconds.
const PROGRESS_REQUEST_MS: Range<u64> = 100..1_000;

/// The history must include a progress notification, which by default takes 5 s. So until the first
/// one arrives, a connection stays open for this long instead of for a random time.
const NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(12);

/// Counts of what the watcher has received.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EtcdWatchCounts {
    changes: usize,
    resumptions: usize,
    notifications: usize,
    progress_responses: usize,
}

impl EtcdWatchCounts {
    /// Returns true if the history contains every kind of response.
    pub(super) fn is_complete(self) -> bool {
        self.changes > 0
            && self.resumptions > 0
            && self.notifications > 0
            && self.progress_responses > 0
    }
}

#[derive(Default)]
struct WatchState {
    /// The revision after which to resume. `None` starts at the current revision.
    position: watch::Sender<Option<u64>>,
    /// The watch's index in the history, while it exists on the current connection.
    index: Option<usize>,
}

pub(super) struct EtcdWatcher {
    recorder: Recorder,
    rng: StdRng,
    watches: [WatchState; SPANS.len()],
    counts: watch::Sender<EtcdWatchCounts>,
    /// True if the current connection requests previous records.
    with_previous: bool,
}

impl EtcdWatcher {
    pub(super) fn new(recorder: Recorder, rng: StdRng) -> Self {
        Self {
            recorder,
            rng,
            watches: Default::default(),
            counts: watch::Sender::default(),
            with_previous: false,
        }
    }

    /// Subscribes to the position of the first watch.
    pub(super) fn position(&self) -> watch::Receiver<Option<u64>> {
        self.watches[0].position.subscribe()
    }

    pub(super) fn counts(&self) -> watch::Receiver<EtcdWatchCounts> {
        self.counts.subscribe()
    }

    /// Connects and receives events until the task is aborted.
    pub(super) async fn run(mut self) {
        loop {
            self.with_previous = self.rng.random_bool(0.5);
            if let Err(error) = self.connect().await
                && !error.downcast_ref().is_some_and(is_resumable)
            {
                self.recorder
                    .report(format!("etcd watch failed: {error:#}"));
            }

            for watch in &mut self.watches {
                watch.index = None;
            }
            sleep(self.random_duration(DISCONNECTED_MS)).await;
        }
    }

    fn random_duration(&mut self, millis: Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(millis))
    }

    /// Runs one connection.
    async fn connect(&mut self) -> anyhow::Result<()> {
        let start = self.recorder.shared.now();
        let connecting = connect_grpc(self.recorder.next_router().url());
        let Ok(Ok((channel, _connection))) = timeout(CLIENT_TIMEOUT, connecting).await else {
            return Ok(());
        };
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let Ok(opened) = timeout(CLIENT_TIMEOUT, client.watch(self.requests())).await else {
            return Ok(());
        };
        let mut responses = opened?.into_inner();

        let opened_at = Instant::now();
        let lifetime = self.random_duration(CONNECTED_MS);
        let mut events = Vec::new();
        loop {
            let deadline = match self.counts.borrow().notifications {
                0 => opened_at + NOTIFICATION_TIMEOUT,
                _ => opened_at + lifetime,
            };
            let Ok(received) = timeout_at(deadline, responses.message()).await else {
                return Ok(());
            };
            let Some(mut response) = received? else {
                return Ok(());
            };

            // Join fragments, as etcd's Go client does.
            events.append(&mut response.events);
            if !response.fragment {
                response.events = std::mem::take(&mut events);
                let result = self.receive(&response, start).await;
                result.with_context(|| format!("{response:?}"))?;
            }
        }
    }

    /// Returns the requests that create the watches, followed by periodic progress requests.
    fn requests(&mut self) -> impl Stream<Item = WatchRequest> + use<> {
        let interval = self.random_duration(PROGRESS_REQUEST_MS);
        let creations = SPANS.iter().zip(&self.watches).map(|(&(from, to), watch)| {
            let start_revision = watch.position.borrow().map_or(0, |after| after + 1);
            RequestUnion::CreateRequest(WatchCreateRequest {
                key: from.into(),
                range_end: to.into(),
                start_revision: start_revision.cast_signed(),
                progress_notify: true,
                prev_kv: self.with_previous,
                ..WatchCreateRequest::default()
            })
        });
        let progress = stream::repeat(interval).then(|interval| async move {
            sleep(interval).await;
            RequestUnion::ProgressRequest(WatchProgressRequest {})
        });
        let requests = stream::iter(Vec::from_iter(creations)).chain(progress);
        requests.map(|request| WatchRequest {
            request_union: Some(request),
        })
    }

    /// Records a response on the connection that began at `start`.
    async fn receive(&mut self, response: &WatchResponse, start: Micros) -> anyhow::Result<()> {
        let revision = u64::try_from(response.header.context("no header")?.revision)?;
        if response.watch_id == ALL_WATCHES {
            ensure!(!response.canceled, "the watch was rejected");
            self.counts.send_modify(|it| it.progress_responses += 1);
            let mut open = self.watches.iter().filter(|watch| watch.index.is_some());
            return open.try_for_each(|watch| self.record(watch, &[], revision));
        }

        let id = usize::try_from(response.watch_id)?;
        let watch = self.watches.get_mut(id).context("unknown watch ID")?;
        let after = *watch.position.borrow();
        // Compaction is the only valid reason to cancel a watch. The next connection then creates
        // it again at the current revision.
        if response.canceled {
            ensure!(response.compact_revision > 0, "the watch was canceled");
            watch.index = None;
            watch.position.send_replace(None);
            let after = after.context("the watch does not exist")?;
            self.recorder.confirm_compacted(after + 1).await;
            return Ok(());
        }

        if response.created {
            let (from, to) = SPANS[id];
            let watches = &mut self.recorder.shared.lock().history.watches;
            watch.index = Some(watches.len());
            watches.push(Watch {
                start,
                span: KeySpan::new(from, to),
                after,
                events: Vec::new(),
            });
            // The header has the current revision, which a resumed watch has not reached yet.
            if after.is_some() {
                self.counts.send_modify(|it| it.resumptions += 1);
                return Ok(());
            }
        } else if response.events.is_empty() {
            self.counts.send_modify(|it| it.notifications += 1);
        }
        self.record(&self.watches[id], &response.events, revision)
    }

    /// Records `events`, and the promise that the watch has sent every change up to `revision`.
    fn record(&self, watch: &WatchState, events: &[Event], revision: u64) -> anyhow::Result<()> {
        let shared = &self.recorder.shared;
        let changes = events.iter().map(|it| parse_event(it, self.with_previous));
        let mut changes = changes.collect::<anyhow::Result<Vec<_>>>()?;
        changes.retain(|change| shared.includes(&change.key));
        self.counts.send_modify(|it| it.changes += changes.len());

        // The history has the form of the HTTP API's watches, in which an event's ID promises that
        // every change up to that revision has been sent. So only the last event of each revision
        // gets one.
        let at = shared.now();
        let index = watch.index.context("the watch does not exist")?;
        let recorded = &mut shared.lock().history.watches[index].events;
        let mut changes = changes.into_iter().peekable();
        while let Some(change) = changes.next() {
            let is_last = changes
                .peek()
                .is_none_or(|it| it.revision != change.revision);
            recorded.push(WatchEvent {
                at,
                id: is_last.then_some(change.revision),
                change: Some(change),
            });
        }
        recorded.push(WatchEvent {
            at,
            id: Some(revision),
            change: None,
        });
        watch.position.send_replace(Some(revision));
        Ok(())
    }
}

/// Returns true for a broken connection, and for the codes after which etcd's Go client resumes.
fn is_resumable(status: &Status) -> bool {
    status.source().is_some() || matches!(status.code(), Code::Unavailable | Code::Internal)
}

fn parse_event(event: &Event, with_previous: bool) -> anyhow::Result<Change> {
    let kv = event.kv.as_ref().context("an event has no key")?;
    Ok(Change {
        key: String::from_utf8_lossy(&kv.key).into_owned(),
        revision: kv.mod_revision.cast_unsigned(),
        kind: match event.r#type() {
            EventType::Put => ChangeKind::Put(parse_record(kv)),
            EventType::Delete => ChangeKind::DeleteOrExpire,
        },
        previous: with_previous.then(|| event.prev_kv.as_ref().map(parse_record)),
    })
}

fn parse_record(kv: &KeyValue) -> Record {
    Record {
        revision: kv.mod_revision.cast_unsigned(),
        create_revision: kv.create_revision.cast_unsigned(),
        version: kv.version.cast_unsigned(),
        value: String::from_utf8_lossy(&kv.value).into_owned(),
    }
}
