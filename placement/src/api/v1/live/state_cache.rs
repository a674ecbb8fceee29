//! The cluster as it is told, made once for all who watch.
//!
//! Whoever makes a picture goes through every range, and meanwhile no heartbeat is taken and no entry applied. So however many
//! watch, or come back at the same moment, they share one; and what looks as it did in the one before is not written anew. Figures
//! count as changed when a person would see it: their prints are coarse.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::types::ids::{OperatorId, RangeId, StoreId};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::api::json as shown;
use crate::cluster::view::View;
use crate::coordinator::leader_state::Plans;
use crate::fsm::state::{Store, StoreIntent};
use crate::operator::Operator;
use crate::schedule::decision::{Decision, Verdict};

/// Least time between two pictures: what changes faster is told as one.
const AT_MOST_EVERY: Duration = Duration::from_millis(300);

/// One part in how many of the time pictures may take: the more ranges there are, the rarer they are...
const LOOK_SHARE: u32 = 10;

/// ...but no rarer than this.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// The last picture, for all who watch.
#[derive(Default)]
pub(crate) struct Pictures(Mutex<Option<Taken>>);

struct Taken {
    picture: Arc<Picture>,
    began: Instant,
    took: Duration,
}

impl Pictures {
    /// A picture that was begun after the call. `take` makes one from the one before, unless somebody else does.
    pub(super) async fn next(&self, take: impl FnOnce(Arc<Picture>) -> Picture) -> Arc<Picture> {
        let asked = clock::now();
        let mut last = self.0.lock().await;
        let before = match &*last {
            Some(taken) if taken.began > asked => return taken.picture.clone(),
            Some(taken) => {
                let pause = (taken.took * LOOK_SHARE).clamp(AT_MOST_EVERY, LONGEST_PAUSE);
                clock::sleep(pause.saturating_sub(taken.began.elapsed())).await;
                taken.picture.clone()
            }
            None => Arc::default(),
        };
        let began = clock::now();
        let picture = Arc::new(take(before));
        *last = Some(Taken {
            picture: picture.clone(),
            began,
            took: began.elapsed(),
        });
        picture
    }
}

/// The cluster at one moment.
#[derive(Debug, Default)]
pub(super) struct Picture {
    /// The things that there is one of, by name.
    pub(super) single: Things<&'static str>,
    pub(super) stores: Things<StoreId>,
    pub(super) ranges: Things<RangeId>,
    pub(super) operators: Things<OperatorId>,
    pub(super) decisions: Things<u64>,
}

/// Things by id.
pub(super) type Things<K> = BTreeMap<K, Thing>;

/// A thing as it is told.
#[derive(Clone, Debug)]
pub(super) struct Thing {
    /// Another one when a person would see a difference.
    pub(super) print: u64,
    pub(super) json: Arc<RawValue>,
}

impl Picture {
    /// The cluster as it is now. `before` is the last picture.
    pub(super) fn of(view: &View<'_>, plans: &Plans, cluster: Value, before: &Self) -> Self {
        let mut picture = Self::default();
        for (name, value) in [("cluster", cluster), ("config", json!(view.state.settings))] {
            let json = written(&value);
            let print = print(json.get());
            let json = json.into();
            picture.single.insert(name, Thing { print, json });
        }
        let leaders = view.reports.leaders_by_store();
        for store in view.state.stores.values() {
            let led = leaders.get(&store.id).copied().unwrap_or(0);
            let show = || shown::store(store, led, plans.paces.estimate(store.id), view);
            let thing = draw(before.stores.get(&store.id), store_print(store, led, view), show);
            picture.stores.insert(store.id, thing);
        }
        for range in view.state.map.iter() {
            let known = before.ranges.get(&range.id);
            let thing = draw(known, range_print(range.id, view), || shown::range(range, view));
            picture.ranges.insert(range.id, thing);
        }
        for operator in view.state.operators.running().chain(view.state.operators.ended()) {
            let known = before.operators.get(&operator.id);
            let thing = draw(known, operator_print(operator), || shown::operator(operator));
            picture.operators.insert(operator.id, thing);
        }
        for decision in plans.decisions.iter() {
            let known = before.decisions.get(&decision.id);
            let thing = draw(known, decision_print(decision), || shown::decision(decision));
            picture.decisions.insert(decision.id, thing);
        }
        picture
    }
}

/// A thing as it was told before, if it looks the same.
fn draw(before: Option<&Thing>, print: u64, show: impl FnOnce() -> Value) -> Thing {
    let same = before.filter(|before| before.print == print).cloned();
    same.unwrap_or_else(|| Thing {
        print,
        json: written(&show()).into(),
    })
}

/// JSON that need not be looked through again to be part of more.
pub(super) fn written<T: ?Sized + Serialize>(value: &T) -> Box<RawValue> {
    // What fails is a value that is not JSON, which nothing is that is told.
    to_raw_value(value).unwrap_or_default()
}

fn print(of: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    of.hash(&mut hasher);
    hasher.finish()
}

fn store_print(store: &Store, led: usize, view: &View<'_>) -> u64 {
    let report = view.reports.store(store.id);
    let (silence, interval) = (view.silence(store.id), view.state.settings.heartbeat_interval_ms);
    let is_unusual = silence >= interval * 5 / 2;
    let leaves = matches!(store.intent, StoreIntent::Draining | StoreIntent::Decommissioning);
    print((
        (
            &store.name,
            &store.rpc_address,
            &store.http_address,
            &store.labels,
        ),
        (store.intent as u8, view.health(store.id) as u8, led),
        (
            view.moving_on(store.id),
            report.map(|report| report.replicas.len()),
        ),
        report.map(|report| {
            (
                report.capacity.total,
                coarse(report.capacity.used),
                coarse(report.capacity.available),
            )
        }),
        // How long a silent store has been so is told by the second.
        is_unusual.then_some(silence / 1_000),
        // What keeps it from leaving, and for how long, changes while nothing moves, too.
        leaves.then_some(view.now / 5_000),
    ))
}

fn range_print(id: RangeId, view: &View<'_>) -> u64 {
    let Some(range) = view.state.map.get(id) else {
        return 0;
    };
    let span = view.state.map.effective_span(range);
    let mut hasher = DefaultHasher::new();
    (
        span.start(),
        span.end(),
        range.epoch.bounds,
        range.epoch.membership,
    )
        .hash(&mut hasher);
    for replica in &range.replicas {
        (replica.id, replica.store, replica.role as u8).hash(&mut hasher);
    }
    let operator = view.state.operators.on_range(id).map(|operator| operator.id);
    (
        view.leader(id).map(|leader| leader.store),
        view.range_health(range) as u8,
        operator,
    )
        .hash(&mut hasher);
    if let Some(leading) = view.reports.leading(id) {
        (coarse(leading.size_bytes), coarse(leading.keys)).hash(&mut hasher);
        let load = leading.load();
        let rates = [load.reads, load.writes, load.read_bytes, load.written_bytes].map(rate);
        rates.hash(&mut hasher);
        let hot = leading.hot.as_deref();
        let hot_key = hot.and_then(|hot| hot.key.as_ref());
        let cut = hot.and_then(|hot| hot.cut.as_ref());
        (
            hot_key.map(|hot| (&hot.key, hot.percent / 10)),
            cut.map(|cut| &cut.at),
        )
            .hash(&mut hasher);
        for peer in &leading.peers {
            (peer.replica, peer.live, peer.lag_entries.map(coarse)).hash(&mut hasher);
        }
    }
    hasher.finish()
}

fn operator_print(operator: &Operator) -> u64 {
    print((operator.current, operator.status.name(), operator.ended_ms))
}

fn decision_print(decision: &Decision) -> u64 {
    let is_taken = matches!(decision.verdict, Verdict::Taken(_));
    // What can't be done is found again every moment.
    print((coarse(decision.times), decision.at_ms / 5_000, is_taken))
}

/// A number without what is below one part in 64 of it.
fn coarse(number: u64) -> u64 {
    let kept = 64 - number.leading_zeros().min(64);
    let dropped = kept.saturating_sub(6);
    (number >> dropped) << dropped
}

/// A rate in steps of about a tenth.
fn rate(per_second: f64) -> i64 {
    if per_second < 0.05 {
        return i64::MIN;
    }
    #[allow(
        clippy::cast_possible_truncation,
        reason = "a logarithm of a finite number is small"
    )]
    let step = (per_second.ln() * 10.0).round() as i64;
    step
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::future::join_all;

    use super::*;
    use crate::fsm::command::Command;
    use crate::tests::mock_cluster::World;

    #[tokio::test(start_paused = true)]
    async fn all_who_ask_meanwhile_share_one_picture() {
        let (pictures, taken) = (Pictures::default(), AtomicUsize::new(0));
        let ask = || {
            pictures.next(|_| {
                taken.fetch_add(1, Ordering::Relaxed);
                Picture::default()
            })
        };
        let first = ask().await;
        let given = join_all((0..64).map(|_| ask())).await;
        assert!(given.iter().all(|picture| Arc::ptr_eq(picture, &given[0])));
        assert!(!Arc::ptr_eq(&first, &given[0]), "they asked later");
        assert_eq!(taken.load(Ordering::Relaxed), 2);
    }

    fn take(world: &World, before: &Picture) -> Picture {
        Picture::of(&world.view(), &Plans::default(), Value::Null, before)
    }

    #[test]
    fn only_what_looks_otherwise_is_written_anew() {
        let mut world = World::new(&["a", "b"]);
        let first = take(&world, &Picture::default());
        world.now += 5_000;
        let second = take(&world, &first);
        let is_kept = |one: &Thing, other: &Thing| Arc::ptr_eq(&one.json, &other.json);
        assert!(first.ranges.len() == 1 && first.stores.len() == 2);
        let mut ranges = first.ranges.values().zip(second.ranges.values());
        assert!(ranges.all(|(one, other)| is_kept(one, other)));
        let mut stores = first.stores.values().zip(second.stores.values());
        assert!(stores.all(|(one, other)| !is_kept(one, other)), "they are silent");
    }

    #[test]
    fn larger_values_at_the_same_rate_are_told() {
        let mut world = World::new(&["a"]);
        let first = take(&world, &Picture::default());
        let mut beat = world.stores.heartbeat(StoreId(1), 1, 1_000);
        let mut reports = beat.replicas.iter_mut();
        let leading = reports.find_map(|report| report.leading.as_mut());
        leading.expect("it leads").written_bytes_per_second = 1e6;
        world.reports.accept(&beat, world.now);
        let second = take(&world, &first);
        assert_ne!(first.ranges[&RangeId(1)].print, second.ranges[&RangeId(1)].print);
    }

    #[test]
    fn what_kept_a_store_from_leaving_is_not_told_for_ever() {
        let mut world = World::new(&["a", "b", "c"]);
        let (store, intent) = (StoreId(3), StoreIntent::Decommissioning);
        world.apply(Command::Retire { store, intent });
        let first = take(&world, &Picture::default());
        world.state.settings.replication_factor = 2;
        (0..5).for_each(|_| world.heartbeats());
        let second = take(&world, &first);
        let is_kept = |picture: &Picture| picture.stores[&store].json.get().contains("add a store first");
        assert!(is_kept(&first) && !is_kept(&second), "two replicas will do now");
    }

    #[test]
    fn figures_change_when_a_person_would_see_it() {
        assert_eq!(coarse(1_000_000), coarse(1_000_100));
        assert_ne!(coarse(1_000_000), coarse(1_100_000));
        assert_eq!((coarse(0), coarse(63)), (0, 63));
        assert_eq!(rate(100.0), rate(101.0));
        assert_ne!(rate(100.0), rate(150.0));
        assert_eq!(rate(0.0), rate(0.01));
    }
}
