//! `GET /v1/live`: streams cluster changes to the console as server-sent events.
//!
//! A connection receives the full state first and then only changes. There is no resumption: a
//! client that reconnects starts over.
//!
//! - `state` events carry the changes found by [`diff`], split into parts if there are many.
//! - `stats` events are samples of the cluster's metrics, starting with the retained history.
//! - `beat` events are keepalives, so that silence indicates a broken connection.
//!
//! All watchers share one [`LiveStateCache`].

mod diff;
mod state_cache;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::header;
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use futures::stream::{self, Stream, StreamExt};
use holdfast_api::live::{Beat, ServerInfo, StateUpdate};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::security::acl::Principal;
use holdfast_common::security::budget::{Budget, Reservation};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::watch;

use self::diff::SnapshotDiffer;
use self::state_cache::{LiveSnapshot, LiveStateCache};
use super::cluster;
use crate::api::extract::NoQuery;
use crate::api::problem::Problem;
use crate::api::state::{AdminState, LeaderContext};
use crate::coordinator::leader_state::LeaderState;

/// Maximum number of concurrent connections.
const MAX_WATCHERS: usize = 64;

/// Maximum time between refreshes. Heartbeat ages and statistics change without a notification.
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Idle time after which a keepalive is sent.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(4);

/// State shared by the connections to this member.
pub(crate) struct LiveStreams {
    budget: Budget,
    /// The cache, and the period of leadership that it belongs to.
    cache: Mutex<(Weak<LeaderState>, Arc<LiveStateCache>)>,
}

impl LiveStreams {
    pub(super) fn new() -> Self {
        Self {
            budget: Budget::new(MAX_WATCHERS),
            cache: Mutex::default(),
        }
    }

    /// Returns the cache for a period of leadership. Reports and decisions start over in each
    /// period, so entities that were cached in another must not be reused.
    fn cache(&self, leader: &Arc<LeaderState>) -> Arc<LiveStateCache> {
        let leader = Arc::downgrade(leader);
        let (owner, cache) = &mut *self.cache.lock();
        if !owner.ptr_eq(&leader) {
            (*owner, *cache) = (leader, Arc::default());
        }
        cache.clone()
    }
}

/// `GET /v1/live`
pub(crate) async fn stream(
    ctx: LeaderContext,
    State(admin): State<AdminState>,
    Extension(streams): Extension<Arc<LiveStreams>>,
    Extension(principal): Extension<Principal>,
    _: NoQuery,
) -> Result<Response, Problem> {
    let share = streams.budget.share(principal.id());
    let reservation = share.reserve(1).ok_or_else(|| {
        Problem::unavailable(format!(
            "too many live streams: all clients share a limit of {MAX_WATCHERS}"
        ))
    })?;

    let hub = ctx.member.hub();
    let leader = ctx.leader_state.clone();
    leader.watchers.fetch_add(1, Ordering::AcqRel);
    let watcher = LiveWatcher {
        ctx: ctx.clone(),
        _reservation: reservation,
        cache: streams.cache(&leader),
        about: Some(ServerInfo {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            has_launcher: admin.config.control.is_some(),
        }),
        differ: SnapshotDiffer::default(),
        unfinished: None,
        next_sample: 0,
        map: hub.map.subscribe(),
        scheduling: hub.scheduling.subscribe(),
        samples: leader.stats_samples.subscribe(),
        queue: VecDeque::new(),
        last_sent: clock::now(),
    };

    let leadership_ended = leader.ended.clone().cancelled_owned();
    let events = Sse::new(watcher.events().take_until(leadership_ended));
    Ok(([(header::CACHE_CONTROL, "no-store")], events).into_response())
}

/// State of one connection.
struct LiveWatcher {
    ctx: LeaderContext,
    /// Counts the connection against [`MAX_WATCHERS`].
    _reservation: Reservation,
    cache: Arc<LiveStateCache>,
    /// Taken by the first event.
    about: Option<ServerInfo>,
    differ: SnapshotDiffer,
    /// A snapshot whose changes have been only partly sent.
    unfinished: Option<Arc<LiveSnapshot>>,
    /// Sequence number of the next statistics sample to send.
    next_sample: u64,
    map: watch::Receiver<()>,
    scheduling: watch::Receiver<()>,
    samples: watch::Receiver<()>,
    queue: VecDeque<Event>,
    last_sent: Instant,
}

impl Drop for LiveWatcher {
    fn drop(&mut self) {
        let watchers = &self.ctx.leader_state.watchers;
        watchers.fetch_sub(1, Ordering::AcqRel);
    }
}

impl LiveWatcher {
    /// Returns the event stream. Events are built on demand.
    fn events(self) -> impl Stream<Item = Result<Event, Infallible>> {
        stream::unfold(self, |mut watcher| async {
            loop {
                if let Some(event) = watcher.queue.pop_front() {
                    watcher.last_sent = clock::now();
                    return Some((Ok(event), watcher));
                }
                watcher.fill_queue().await;
            }
        })
    }

    /// Waits for the next snapshot and queues the resulting events.
    async fn fill_queue(&mut self) {
        let snapshot = match self.unfinished.take() {
            Some(snapshot) => snapshot,
            None => self.next_snapshot().await,
        };

        let mut update = self.differ.diff(&snapshot);
        if update != StateUpdate::default() {
            update.at_ms = clock::wall_ms();
            update.about = self.about.take();
            self.queue.extend(event("state", &update));
        }
        // The parts of an update come from one snapshot, so that together they are consistent.
        if update.more {
            self.unfinished = Some(snapshot);
            return;
        }

        let history = &self.ctx.leader_state.stats_history;
        let (samples, next) = history.lock().since(self.next_sample);
        self.next_sample = next;
        self.queue
            .extend(samples.iter().filter_map(|sample| event("stats", sample)));

        if self.queue.is_empty()
            && clock::now().duration_since(self.last_sent) >= KEEPALIVE_INTERVAL
        {
            let at_ms = clock::wall_ms();
            self.queue.extend(event("beat", &Beat { at_ms }));
        }
    }

    /// Waits until the cluster may have changed and returns a snapshot of it.
    async fn next_snapshot(&mut self) -> Arc<LiveSnapshot> {
        if self.differ.has_started() {
            tokio::select! {
                _ = self.map.changed() => {}
                _ = self.scheduling.changed() => {}
                _ = self.samples.changed() => {}
                () = clock::sleep(MAX_REFRESH_INTERVAL) => {}
            }
        }

        // Any later change triggers another refresh.
        self.map.mark_unchanged();
        self.scheduling.mark_unchanged();
        self.samples.mark_unchanged();
        let ctx = &self.ctx;
        let cache = &self.cache;
        cache.next(|previous| take_snapshot(ctx, &previous)).await
    }
}

/// Takes a snapshot of the current cluster state.
fn take_snapshot(ctx: &LeaderContext, previous: &LiveSnapshot) -> LiveSnapshot {
    let members = cluster::members(ctx);
    let problems = ctx.member.member_problems();
    ctx.with_view(|view| {
        let cluster = cluster::status(ctx, members, problems, view);
        LiveSnapshot::build(view, &ctx.leader_state.scheduling.lock(), cluster, previous)
    })
}

fn event(name: &str, data: &impl Serialize) -> Option<Event> {
    // Serialization cannot fail, because every value sent is valid JSON.
    Event::default().event(name).json_data(data).ok()
}
