//! How the cluster is, in one word, and why. Pure.

use std::collections::BTreeMap;

use serde_json::Value;

use super::consistency_check;
use crate::cluster::view::{Health, View};
use crate::fsm::state::Store;
use crate::metrics::store_state;

/// Stores that a reason names; of more, only the number.
const MAX_NAMED: usize = 8;

/// How the cluster is.
pub(crate) struct Condition {
    /// `ok`; `degraded`: everything is served, with less to spare than there should be; `critical`: something can't be read or written, or is
    /// not what was written; `unknown`.
    pub(crate) health: &'static str,
    /// Why it is not `ok`, the worst first.
    pub(crate) reasons: Vec<String>,
    /// How many ranges there are of each health.
    pub(crate) ranges: BTreeMap<&'static str, usize>,
    /// Ranges with fewer replicas that are there than they were asked to have.
    pub(crate) under: usize,
    /// Ranges whose replicas hold different data.
    pub(crate) differ: Vec<Value>,
}

impl Condition {
    /// Judges the cluster as the leading member sees it.
    pub(crate) fn of(view: &View<'_>) -> Self {
        let mut ranges: BTreeMap<&'static str, usize> = BTreeMap::new();
        for range in view.state.map.iter() {
            *ranges.entry(view.range_health(range).name()).or_default() += 1;
        }
        let all = view.state.map.iter();
        let mut condition = Self {
            health: "unknown",
            reasons: Vec::new(),
            ranges,
            under: all.filter(|range| view.is_under_replicated(range)).count(),
            differ: consistency_check::differing(view),
        };
        // A new leading member has not heard of everything yet.
        if !view.is_settled() {
            condition.reasons = vec!["the leading member has not heard of every store yet".to_owned()];
            return condition;
        }
        let (failing, lacking) = (condition.failing(view), condition.lacking(view));
        condition.health = match (failing.is_empty(), lacking.is_empty()) {
            (false, _) => "critical",
            (true, false) => "degraded",
            (true, true) => "ok",
        };
        condition.reasons = failing.into_iter().chain(lacking).collect();
        condition
    }

    /// What clients feel.
    fn failing(&self, view: &View<'_>) -> Vec<String> {
        let mut reasons = Vec::new();
        let strangers = view.reports.strangers.there(view.now);
        let strangers = listed(strangers.map(|(id, name)| format!("store {id} ({name})")));
        if !strangers.is_empty() {
            reasons.push(format!(
                "the placement driver has lost its state, and does not know {strangers}: see HoldfastPlacementForgot in docs/operations/runbook.md"
            ));
        } else if view.state.is_taking_over() {
            reasons.push(
                "nobody is known to hold some keys: not every store has joined this driver yet".to_owned(),
            );
        } else if view.state.map.is_empty() {
            reasons.push("there is no range yet: the first store that joins gets it".to_owned());
        }
        let ranges = view.state.map.iter();
        let count = ranges.filter(|range| view.is_unserved(range)).count();
        if count > 0 {
            reasons.push(format!(
                "ranges without a leader or a majority, in which nothing can be read or written: {count}"
            ));
        }
        if !self.differ.is_empty() {
            let count = self.differ.len();
            reasons.push(format!("ranges whose replicas hold different data: {count}"));
        }
        let (leading, _) = full_stores(view);
        if !leading.is_empty() {
            let stores = listed(leading.into_iter().map(named));
            reasons.push(format!("puts are refused for want of room by {stores}"));
        }
        reasons
    }

    /// What may come to be felt.
    fn lacking(&self, view: &View<'_>) -> Vec<String> {
        let mut reasons = Vec::new();
        if self.under > 0 {
            reasons.push(under_replicated(self.under, view));
        }
        let (_, idle) = full_stores(view);
        if !idle.is_empty() {
            let stores = listed(idle.into_iter().map(named));
            reasons.push(format!("no room is left on {stores}"));
        }
        let slow = view.state.living_stores().filter(|store| view.is_slow(store.id));
        let slow = listed(slow.map(named));
        if !slow.is_empty() {
            reasons.push(format!("the disk does not keep up with the log on {slow}"));
        }
        let state = |store: &Store| store_state(store.intent, view.health(store.id));
        let absent = view.state.present_stores().filter(|store| state(store) != "up");
        let absent = absent.map(|store| format!("{} is {}", named(store), state(store)));
        let absent = listed(absent);
        if !absent.is_empty() {
            reasons.push(absent);
        }
        reasons
    }
}

fn under_replicated(count: usize, view: &View<'_>) -> String {
    let (asked, possible) = (view.state.asked_voters(), view.state.wanted_voters());
    let mut reason = format!("ranges with fewer replicas than the {asked} of replication_factor: {count}");
    if possible < asked {
        reason += &format!(
            "; there are stores for {possible}: add some, or lower replication_factor if so few are meant"
        );
    }
    reason
}

/// Stores that have filled all that they may, and so refuse puts: those that lead ranges, and those that don't.
fn full_stores<'a>(view: &View<'a>) -> (Vec<&'a Store>, Vec<&'a Store>) {
    let leaders = view.reports.leaders_by_store();
    let stores = view.state.living_stores();
    stores
        .filter(|store| view.health(store.id) != Health::Down && view.is_full(store.id))
        .partition(|store| leaders.contains_key(&store.id))
}

fn named(store: &Store) -> String {
    format!("store {} ({})", store.id, store.name)
}

fn listed(what: impl Iterator<Item = String>) -> String {
    let mut all: Vec<String> = what.collect();
    let untold = all.len().saturating_sub(MAX_NAMED);
    if untold > 0 {
        all.truncate(MAX_NAMED);
        all.push(format!("and {untold} more"));
    }
    all.join(", ")
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::disk::DiskPace;
    use holdfast_common::types::ids::StoreId;

    use super::*;
    use crate::tests::mock_cluster::World;

    fn told(world: &World) -> (&'static str, Vec<String>) {
        let condition = Condition::of(&world.view());
        (condition.health, condition.reasons)
    }

    #[test]
    fn nothing_is_told_of_a_cluster_that_is_as_it_was_asked_to_be() {
        let mut world = World::new(&["a", "b", "c"]);
        world.replicate(&[2, 3]);
        assert_eq!(told(&world), ("ok", Vec::new()));
    }

    #[test]
    fn a_leadership_that_changes_hands_is_nothing_critical_unless_nobody_takes_it() {
        for (is_full, at_first) in [(false, "ok"), (true, "critical")] {
            let mut world = World::new(&["a", "b", "c"]);
            world.replicate(&[2, 3]);
            let store = StoreId(1);
            let last = world.reports.store(store).unwrap();
            let mut abdication = world.stores.heartbeat(store, last.incarnation, last.sequence + 1);
            (abdication.full, abdication.replicas[0].leading) = (is_full, None);
            world.reports.accept(&abdication, world.now);
            assert_eq!(told(&world).0, at_first);

            // To hear it again begins no new wait.
            world.now += 2_000;
            abdication.sequence += 1;
            world.reports.accept(&abdication, world.now);
            assert_eq!(told(&world).0, "critical");
        }
    }

    #[test]
    fn a_store_alone_is_not_called_three_replicas() {
        let mut world = World::new(&["a"]);
        let (health, reasons) = told(&world);
        assert_eq!((health, reasons.len()), ("degraded", 1), "{reasons:?}");
        assert!(reasons[0].contains("there are stores for 1"), "{reasons:?}");
        world.state.settings.replication_factor = 1;
        assert_eq!(told(&world), ("ok", Vec::new()), "it is meant so");
    }

    #[test]
    fn a_store_without_room_is_told_and_counts_for_more_where_it_leads() {
        let mut world = World::new(&["a", "b", "c"]);
        world.replicate(&[2, 3]);
        world.stores.room.insert(StoreId(2), 0);
        world.heartbeats();
        let follower = "no room is left on store 2 (store-2)".to_owned();
        assert_eq!(told(&world), ("degraded", vec![follower.clone()]));
        // It leads the only range.
        world.stores.room.insert(StoreId(1), 0);
        world.heartbeats();
        let leader = "puts are refused for want of room by store 1 (store-1)".to_owned();
        assert_eq!(told(&world), ("critical", vec![leader, follower]));
    }

    #[test]
    fn a_slow_disk_is_told_until_its_store_says_no_more_of_it() {
        let mut world = World::new(&["a", "b", "c"]);
        world.replicate(&[2, 3]);
        let pace = DiskPace {
            store: StoreId(2),
            is_slow: true,
        };
        world.reports.note_disk_pace(pace, world.now);
        let reason = "the disk does not keep up with the log on store 2 (store-2)".to_owned();
        assert_eq!(told(&world), ("degraded", vec![reason]));
        world.now += 30_000;
        world.heartbeats();
        assert_eq!(told(&world), ("ok", Vec::new()));
    }

    #[test]
    fn a_driver_that_has_lost_its_state_does_not_ask_for_a_first_store() {
        let mut world = World::new(&[]);
        let (health, reasons) = told(&world);
        assert!(
            health == "critical" && reasons[0].contains("first store"),
            "{reasons:?}"
        );
        world.reports.strangers.note(StoreId(3), "store-3", world.now);
        let (health, reasons) = told(&world);
        assert_eq!((health, reasons.len()), ("critical", 1), "{reasons:?}");
        assert!(
            reasons[0].contains("does not know store 3 (store-3)"),
            "{reasons:?}"
        );
    }

    #[test]
    fn of_many_names_some_are_told() {
        let names = |count: u64| listed((1..=count).map(|number| number.to_string()));
        assert_eq!(names(0), "");
        assert_eq!(names(2), "1, 2");
        assert_eq!(names(10), "1, 2, 3, 4, 5, 6, 7, 8, and 2 more");
    }
}
