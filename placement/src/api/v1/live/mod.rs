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

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Extension;
use axum::extract::RawQuery;
use axum::http::{HeaderValue, header};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use futures::stream::{self, Stream, StreamExt};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::placement::MapVersion;
use holdfast_common::security::acl::Principal;
use holdfast_common::security::budget::{Budget, Reservation};
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::sync::watch;

use self::diff::{SnapshotDiff, SnapshotDiffer};
pub(crate) use self::state_cache::LiveStateCache;
use self::state_cache::{Entities, LiveSnapshot, to_raw_json};
use super::cluster;
use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{AdminState, LeaderContext};

/// Maximum number of concurrent connections.
pub(crate) const MAX_WATCHERS: usize = 64;

/// Maximum time between refreshes. Heartbeat ages and statistics change without a notification.
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Idle time after which a keepalive is sent.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(4);

/// Counts a connection against [`MAX_WATCHERS`] until dropped.
struct WatcherSlot {
    ctx: LeaderContext,
    _reservation: Reservation,
}

impl WatcherSlot {
    fn acquire(ctx: &LeaderContext, share: &Budget) -> Result<Self, Problem> {
        let reservation = share.reserve(1).ok_or_else(|| {
            Problem::unavailable(format!(
                "too many live streams: all clients share a limit of {MAX_WATCHERS}"
            ))
        })?;
        ctx.leader_state.watchers.fetch_add(1, Ordering::AcqRel);
        Ok(Self {
            ctx: ctx.clone(),
            _reservation: reservation,
        })
    }
}

impl Drop for WatcherSlot {
    fn drop(&mut self) {
        let watchers: &AtomicUsize = &self.ctx.leader_state.watchers;
        watchers.fetch_sub(1, Ordering::AcqRel);
    }
}

/// `GET /v1/live`
pub(crate) async fn stream(
    Extension(ctx): Extension<LeaderContext>,
    Extension(admin): Extension<AdminState>,
    Extension(principal): Extension<Principal>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let share = admin.live_streams.share(principal.id());
    let watcher = LiveWatcher::new(WatcherSlot::acquire(&ctx, &share)?, &admin);
    let leader = ctx.leader_state.clone();
    let leadership_ended = async move { leader.ended().await };
    let mut response =
        Sse::new(watcher.events().take_until(Box::pin(leadership_ended))).into_response();
    response
        .headers_mut()
        .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

/// State of one connection.
struct LiveWatcher {
    slot: WatcherSlot,
    about: Value,
    differ: SnapshotDiffer,
    /// A snapshot whose changes have been only partly sent.
    unfinished: Option<Arc<LiveSnapshot>>,
    /// Sequence number of the next statistics sample to send.
    next_sample: u64,
    map: watch::Receiver<MapVersion>,
    scheduling: watch::Receiver<u64>,
    samples: watch::Receiver<u64>,
    queue: VecDeque<Event>,
    last_sent: Instant,
}

impl LiveWatcher {
    fn new(slot: WatcherSlot, admin: &AdminState) -> Self {
        let about = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "has_launcher": admin.upstreams.control.is_some(),
        });
        let hub = slot.ctx.member.group.shared().hub();
        let (map, scheduling, samples) = (
            hub.subscribe_map(),
            hub.subscribe_scheduling(),
            slot.ctx.leader_state.subscribe_stats(),
        );
        Self {
            map,
            scheduling,
            samples,
            slot,
            about,
            differ: SnapshotDiffer::default(),
            unfinished: None,
            next_sample: 0,
            queue: VecDeque::new(),
            last_sent: clock::now(),
        }
    }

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
        let diff = self.differ.diff(&snapshot);
        let state_event = self.state_event(&diff, &snapshot);
        self.queue.extend(state_event);
        if diff.has_more {
            self.unfinished = Some(snapshot);
            return;
        }
        let (samples, next) = self
            .slot
            .ctx
            .leader_state
            .stats_history()
            .since(self.next_sample);
        self.next_sample = next;
        self.queue
            .extend(samples.iter().filter_map(|sample| event("stats", sample)));
        if self.queue.is_empty()
            && clock::now().duration_since(self.last_sent) >= KEEPALIVE_INTERVAL
        {
            self.queue
                .extend(event("beat", &json!({"at_ms": clock::wall_ms()})));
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
        let ctx = &self.slot.ctx;
        let cache = &ctx.leader_state.state_cache;
        cache.next(|previous| take_snapshot(ctx, &previous)).await
    }

    /// Builds a `state` event, or returns `None` if nothing changed.
    fn state_event(&self, diff: &SnapshotDiff, snapshot: &LiveSnapshot) -> Option<Event> {
        if *diff == SnapshotDiff::default() {
            return None;
        }
        let mut fields = EventFields::from([
            ("first", to_raw_json(&diff.is_first)),
            ("more", to_raw_json(&diff.has_more)),
            ("at_ms", to_raw_json(&clock::wall_ms())),
        ]);
        if diff.is_first {
            fields.insert("about", to_raw_json(&self.about));
        }
        for name in &diff.singletons {
            let entity = snapshot.singletons.get(name);
            fields.extend(entity.map(|entity| (*name, to_raw_json(&*entity.json))));
        }
        insert_nonempty(
            &mut fields,
            "stores",
            &select(&snapshot.stores, &diff.stores),
        );
        insert_nonempty(
            &mut fields,
            "ranges",
            &select(&snapshot.ranges, &diff.ranges),
        );
        insert_nonempty(
            &mut fields,
            "operators",
            &select(&snapshot.operators, &diff.operators),
        );
        insert_nonempty(
            &mut fields,
            "decisions",
            &select(&snapshot.decisions, &diff.decisions),
        );
        insert_nonempty(&mut fields, "removed_stores", &diff.removed_stores);
        insert_nonempty(&mut fields, "removed_ranges", &diff.removed_ranges);
        insert_nonempty(&mut fields, "removed_operators", &diff.removed_operators);
        insert_nonempty(&mut fields, "removed_decisions", &diff.removed_decisions);
        event("state", &fields)
    }
}

/// Takes a snapshot of the current cluster state.
fn take_snapshot(ctx: &LeaderContext, previous: &LiveSnapshot) -> LiveSnapshot {
    let (members, problems) = (cluster::members_json(ctx), ctx.member.member_problems());
    ctx.member.with_view(&ctx.leader_state, |view| {
        let cluster = cluster::cluster_json(ctx, members, problems, view);
        LiveSnapshot::build(view, &ctx.leader_state.scheduling(), cluster, previous)
    })
}

/// Fields of a `state` event.
type EventFields = BTreeMap<&'static str, Box<RawValue>>;

fn insert_nonempty<T: Serialize>(fields: &mut EventFields, name: &'static str, items: &[T]) {
    if !items.is_empty() {
        fields.insert(name, to_raw_json(items));
    }
}

fn select<'a, K: Ord>(entities: &'a Entities<K>, ids: &[K]) -> Vec<&'a RawValue> {
    let entities = ids.iter().filter_map(|id| entities.get(id));
    entities.map(|entity| &*entity.json).collect()
}

fn event(name: &str, data: &impl Serialize) -> Option<Event> {
    // Serialization cannot fail, because every value sent is valid JSON.
    Event::default().event(name).json_data(data).ok()
}
