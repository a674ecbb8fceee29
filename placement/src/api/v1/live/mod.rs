//! `GET /v1/live`: the cluster as it changes, as server-sent events.
//!
//! A connection is first told everything and then what is new; one that broke begins anew, so that there is nothing to
//! resume. `state` events carry what [`diff`] finds, in parts where it is much; `figures` events are samples of the
//! cluster's metrics, the kept ones first; a `beat` says that nothing has changed, so that silence means a broken line.
//! All watchers look at the same [`Pictures`].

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
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::sync::watch;

use self::diff::{Differ, News};
pub(crate) use self::state_cache::Pictures;
use self::state_cache::{Picture, Things, written};
use super::cluster;
use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{Admin, Leading};

/// Most connections at a time.
const MAX_WATCHERS: usize = 64;

/// How often it is looked when no change calls for it: silence and figures change by themselves.
const AT_LEAST_EVERY: Duration = Duration::from_secs(1);

/// How long a watcher hears nothing when there is nothing to say.
const BEAT_EVERY: Duration = Duration::from_secs(4);

/// A connection that is counted for as long as it lasts.
struct Seat(Leading);

impl Seat {
    fn take(leading: &Leading) -> Result<Self, Problem> {
        let watchers = &leading.lead.watchers;
        let free = |taken: usize| (taken < MAX_WATCHERS).then_some(taken + 1);
        let taken = watchers.fetch_update(Ordering::AcqRel, Ordering::Acquire, free);
        taken
            .map(|_| Self(leading.clone()))
            .map_err(|_| Problem::unavailable(format!("{MAX_WATCHERS} watch already")))
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let watchers: &AtomicUsize = &self.0.lead.watchers;
        watchers.fetch_sub(1, Ordering::AcqRel);
    }
}

/// `GET /v1/live`
pub(crate) async fn follow(
    Extension(leading): Extension<Leading>,
    Extension(admin): Extension<Admin>,
    RawQuery(raw): RawQuery,
) -> Result<Response, Problem> {
    Query::parse(raw.as_deref(), &[])?;
    let watcher = Watcher::new(Seat::take(&leading)?, &admin);
    let lead = leading.lead.clone();
    let until = async move { lead.ended().await };
    let mut response = Sse::new(watcher.events().take_until(Box::pin(until))).into_response();
    response
        .headers_mut()
        .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

/// One connection.
struct Watcher {
    seat: Seat,
    about: Value,
    differ: Differ,
    /// Of which there is more to tell.
    unfinished: Option<Arc<Picture>>,
    /// The number of the next sample.
    figures: u64,
    map: watch::Receiver<MapVersion>,
    plans: watch::Receiver<u64>,
    samples: watch::Receiver<u64>,
    waiting: VecDeque<Event>,
    told: Instant,
}

impl Watcher {
    fn new(seat: Seat, admin: &Admin) -> Self {
        let about = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "has_launcher": admin.upstreams.control.is_some(),
            "routers": admin.upstreams.routers,
        });
        let hub = seat.0.member.group.shared().hub();
        let (map, plans, samples) = (hub.position(), hub.plans(), seat.0.lead.sampled());
        Self {
            map,
            plans,
            samples,
            seat,
            about,
            differ: Differ::default(),
            unfinished: None,
            figures: 0,
            waiting: VecDeque::new(),
            told: clock::now(),
        }
    }

    /// The events, made when they are asked for.
    fn events(self) -> impl Stream<Item = Result<Event, Infallible>> {
        stream::unfold(self, |mut watcher| async {
            loop {
                if let Some(event) = watcher.waiting.pop_front() {
                    watcher.told = clock::now();
                    return Some((Ok(event), watcher));
                }
                watcher.news().await;
            }
        })
    }

    /// Waits until it is time for a look, and looks.
    async fn news(&mut self) {
        let picture = match self.unfinished.take() {
            Some(picture) => picture,
            None => self.next_picture().await,
        };
        let news = self.differ.news(&picture);
        let told = self.tell(&news, &picture);
        self.waiting.extend(told);
        if news.has_more {
            self.unfinished = Some(picture);
            return;
        }
        let (samples, next) = self.seat.0.lead.figures().since(self.figures);
        self.figures = next;
        self.waiting
            .extend(samples.iter().filter_map(|sample| event("figures", sample)));
        if self.waiting.is_empty() && clock::now().duration_since(self.told) >= BEAT_EVERY {
            self.waiting
                .extend(event("beat", &json!({"at_ms": clock::wall_ms()})));
        }
    }

    /// The cluster once it may have changed.
    async fn next_picture(&mut self) -> Arc<Picture> {
        if self.differ.has_begun() {
            tokio::select! {
                _ = self.map.changed() => {}
                _ = self.plans.changed() => {}
                _ = self.samples.changed() => {}
                () = clock::sleep(AT_LEAST_EVERY) => {}
            }
        }
        // What changes from here on is looked at again.
        self.map.mark_unchanged();
        self.plans.mark_unchanged();
        self.samples.mark_unchanged();
        let leading = &self.seat.0;
        let pictures = &leading.lead.pictures;
        pictures.next(|before| look(leading, &before)).await
    }

    /// An event of the news, if there are any.
    fn tell(&self, news: &News, picture: &Picture) -> Option<Event> {
        if *news == News::default() {
            return None;
        }
        let mut told = Told::from([
            ("first", written(&news.is_first)),
            ("more", written(&news.has_more)),
            ("at_ms", written(&clock::wall_ms())),
        ]);
        if news.is_first {
            told.insert("about", written(&self.about));
        }
        for name in &news.single {
            let thing = picture.single.get(name);
            told.extend(thing.map(|thing| (*name, written(&*thing.json))));
        }
        put(&mut told, "stores", &chosen(&picture.stores, &news.stores));
        put(&mut told, "ranges", &chosen(&picture.ranges, &news.ranges));
        put(
            &mut told,
            "operators",
            &chosen(&picture.operators, &news.operators),
        );
        put(
            &mut told,
            "decisions",
            &chosen(&picture.decisions, &news.decisions),
        );
        put(&mut told, "stores_gone", &news.stores_gone);
        put(&mut told, "ranges_gone", &news.ranges_gone);
        put(&mut told, "operators_gone", &news.operators_gone);
        put(&mut told, "decisions_gone", &news.decisions_gone);
        event("state", &told)
    }
}

/// The cluster as it is now.
fn look(leading: &Leading, before: &Picture) -> Picture {
    let members = cluster::members(leading);
    leading.member.look(&leading.lead, |view| {
        let cluster = cluster::describe(leading, members, view);
        Picture::of(view, &leading.lead.plans(), cluster, before)
    })
}

/// What a `state` event says, by name.
type Told = BTreeMap<&'static str, Box<RawValue>>;

fn put<T: Serialize>(told: &mut Told, name: &'static str, items: &[T]) {
    if !items.is_empty() {
        told.insert(name, written(items));
    }
}

fn chosen<'a, K: Ord>(things: &'a Things<K>, ids: &[K]) -> Vec<&'a RawValue> {
    let things = ids.iter().filter_map(|id| things.get(id));
    things.map(|thing| &*thing.json).collect()
}

fn event(name: &str, data: &impl Serialize) -> Option<Event> {
    // What fails is a value that is not JSON, which nothing is that is told.
    Event::default().event(name).json_data(data).ok()
}
