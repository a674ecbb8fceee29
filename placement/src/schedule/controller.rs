//! Holds what the schedulers want against the limits.

use std::collections::{BTreeMap, HashMap, HashSet};

use holdfast_common::types::ids::{RangeId, StoreId};

use super::{Idea, Scheduler, all};
use crate::cluster::view::{Health, Millis, View};
use crate::operator::{Action, Intent, Kind, Operator, Status};

/// How long a scheduler leaves a range alone after an operator of its own there went wrong.
const BACK_OFF_MS: Millis = 60_000;

/// How long a store is given what is missing only where no other can take it, after a replica there was waited for in vain. Its data may reach
/// nobody, although the driver hears it: it would be the emptiest store again and again.
const DOUBT_MS: Millis = 3_600_000;

/// An idea, and whether it may be carried out.
#[derive(Debug)]
pub struct Weighed {
    /// Whose.
    pub scheduler: &'static str,
    /// The idea.
    pub idea: Idea,
    /// The operator to start, or why none is.
    pub verdict: Result<Intent, String>,
}

/// Runs the schedulers.
pub struct Driver {
    schedulers: Vec<Box<dyn Scheduler>>,
    /// Until when a scheduler leaves a range alone.
    back_off: HashMap<(String, RangeId), Millis>,
    /// Until when a store is in doubt.
    doubted: HashMap<StoreId, Millis>,
}

impl Default for Driver {
    fn default() -> Self {
        Self {
            schedulers: all(),
            back_off: HashMap::new(),
            doubted: HashMap::new(),
        }
    }
}

impl Driver {
    /// What the schedulers want now, weighed. Nothing before every store has said what it has.
    pub fn weigh(&mut self, view: &View<'_>) -> Vec<Weighed> {
        self.back_off.retain(|_, until| *until > view.now);
        self.doubted.retain(|_, until| *until > view.now);
        if !view.is_settled() {
            return Vec::new();
        }
        let doubted: HashSet<StoreId> = self.doubted.keys().copied().collect();
        let wary = (!doubted.is_empty()).then(|| view.with_doubts(doubted));
        let view = wary.as_ref().unwrap_or(view);
        let mut limits = Limits::of(view);
        let mut weighed = Vec::new();
        for scheduler in self
            .schedulers
            .iter()
            .filter(|scheduler| scheduler.is_enabled(&view.state.settings))
        {
            let resting = self.resting(scheduler.name());
            let own = (!resting.is_empty()).then(|| view.with_resting(resting));
            let seen = own.as_ref().unwrap_or(view);
            for idea in scheduler.propose(seen) {
                let verdict = match &idea.change {
                    None => Err("nothing can be done".to_owned()),
                    Some(_) if seen.rests(idea.range) => {
                        Err("the last attempt went wrong; waiting before another".to_owned())
                    }
                    Some(kind) => {
                        let intent = Intent {
                            range: idea.range,
                            kind: kind.clone(),
                            source: scheduler.name().to_owned(),
                            why: idea.why.clone(),
                        };
                        limits.admit(&intent, view).map(|()| intent)
                    }
                };
                weighed.push(Weighed {
                    scheduler: scheduler.name(),
                    idea,
                    verdict,
                });
            }
        }
        weighed
    }

    /// The ranges that a scheduler leaves alone now.
    fn resting(&self, scheduler: &str) -> HashSet<RangeId> {
        let own = self.back_off.keys().filter(|(name, _)| name == scheduler);
        own.map(|(_, range)| *range).collect()
    }

    /// Learns how an operator ended.
    pub fn ended(&mut self, operator: &Operator, status: &Status, now: Millis) {
        if matches!(status, Status::Failed(_) | Status::TimedOut(_)) {
            self.back_off.insert(
                (operator.intent.source.clone(), operator.range()),
                now + BACK_OFF_MS,
            );
        }
        if let (Status::TimedOut(_), Some(taker)) = (status, operator.action().and_then(Action::taker)) {
            self.doubted.insert(taker, now + DOUBT_MS);
        }
    }
}

/// What is left of the limits while ideas are weighed.
struct Limits {
    operators: usize,
    taken: HashSet<RangeId>,
    moving: BTreeMap<StoreId, usize>,
}

impl Limits {
    fn of(view: &View<'_>) -> Self {
        let most = view.state.settings.max_operators as usize;
        let operators = most.saturating_sub(view.state.operators.limited_len());
        Self {
            operators,
            taken: HashSet::new(),
            moving: BTreeMap::new(),
        }
    }

    fn admit(&mut self, intent: &Intent, view: &View<'_>) -> Result<(), String> {
        if self.operators == 0 {
            return Err(format!(
                "{} operators are under way",
                view.state.operators.limited_len()
            ));
        }
        for range in intent.ranges() {
            if self.taken.contains(&range) || view.is_busy(range) {
                return Err(format!("another operator is under way for range {range}"));
            }
            if view.leader(range).is_none() {
                return Err(format!("range {range} has no leader"));
            }
        }
        let mut stores = moved(intent, view);
        // Nothing comes from a store that is down: others send what it had, and each of them has its own limit.
        stores.retain(|store| view.health(*store) != Health::Down);
        let most = view.state.settings.max_operators_per_store as usize;
        for store in &stores {
            let moving = view.moving_on(*store) + self.moving.get(store).copied().unwrap_or(0);
            if moving >= most {
                return Err(format!("{moving} operators move data to or from store {store}"));
            }
        }
        for store in stores {
            *self.moving.entry(store).or_default() += 1;
        }
        self.operators -= 1;
        self.taken.extend(intent.ranges());
        Ok(())
    }
}

/// The stores that a change moves data to or from.
fn moved(intent: &Intent, view: &View<'_>) -> Vec<StoreId> {
    match &intent.kind {
        Kind::Merge { into } => {
            let stores = |range| -> HashSet<StoreId> {
                let range = view.state.map.get(range);
                let replicas = range.into_iter().flat_map(|range| &range.replicas);
                replicas.map(|replica| replica.store).collect()
            };
            let (from, to) = (stores(intent.range), stores(*into));
            from.symmetric_difference(&to).copied().collect()
        }
        Kind::MoveReplica { from, to } => vec![*from, *to],
        Kind::AddReplica { to } => vec![*to],
        Kind::Scatter { moves, .. } => moves.iter().flat_map(|way| [way.from, way.to]).collect(),
        Kind::CreateFirst { .. }
        | Kind::Split { .. }
        | Kind::RemoveReplica { .. }
        | Kind::TransferLeader { .. }
        | Kind::Recover(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::OperatorId;

    use super::*;
    use crate::cluster::reports::Reports;
    use crate::fsm::command::{Command, Outcome};
    use crate::fsm::settings::Schedulers;
    use crate::schedule::MAX_IDEAS;
    use crate::schedule::decision::{Decisions, Verdict};
    use crate::tests::mock_cluster::{World, recovery};

    fn taken(driver: &mut Driver, world: &World) -> usize {
        driver
            .weigh(&world.view())
            .iter()
            .filter(|weighed| weighed.verdict.is_ok())
            .count()
    }

    /// Four ranges with one voter each, on the first of two stores.
    fn split_up() -> World {
        split_in_four(World::new(&["a", "b"]))
    }

    fn split_in_four(mut world: World) -> World {
        world.state.settings.schedulers.repair = false;
        for at in ["g", "p", "t"] {
            let range = world.state.map.at(at.as_bytes()).unwrap().id.0;
            let kind = Kind::Split {
                at: Some(holdfast_common::types::key::Key::new(at).unwrap()),
            };
            world.start(range, kind).unwrap();
            world.run();
        }
        world.state.settings.schedulers.repair = true;
        world
    }

    #[test]
    fn nothing_is_decided_before_the_stores_have_said_what_they_have() {
        let mut world = split_up();
        assert_eq!(taken(&mut Driver::default(), &world), 4);
        world.reports = Reports::default();
        assert_eq!(taken(&mut Driver::default(), &world), 0);
    }

    #[test]
    fn a_store_takes_no_more_than_its_limit_at_a_time() {
        let mut world = split_up();
        world.state.settings.max_operators_per_store = 3;
        let weighed = Driver::default().weigh(&world.view());
        let rejected: Vec<_> = weighed
            .iter()
            .filter_map(|weighed| weighed.verdict.as_ref().err())
            .collect();
        assert_eq!(rejected, ["3 operators move data to or from store 2"]);
        world.state.settings.max_operators = 2;
        assert_eq!(taken(&mut Driver::default(), &world), 2);
    }

    #[test]
    fn a_scheduler_that_is_off_proposes_nothing() {
        let mut world = split_up();
        world.state.settings.schedulers.repair = false;
        assert_eq!(Driver::default().weigh(&world.view()).len(), 0);
    }

    #[test]
    fn large_ranges_are_split_the_largest_first() {
        let mut world = split_up();
        world.state.settings.schedulers.repair = false;
        let large: Vec<RangeId> = world.stores.ranges.keys().copied().skip(1).take(2).collect();
        world.stores.truth(large[0]).size_bytes = 100 << 20;
        world.stores.truth(large[1]).size_bytes = 200 << 20;
        world.heartbeats();
        let weighed = Driver::default().weigh(&world.view());
        let ranges: Vec<_> = weighed.iter().map(|weighed| weighed.idea.range).collect();
        assert_eq!(ranges, [large[1], large[0]]);
        assert_eq!(
            weighed[0].verdict.as_ref().unwrap().kind,
            Kind::Split { at: None }
        );
    }

    #[test]
    fn after_a_failure_the_range_is_left_alone_for_a_while() {
        let mut world = World::new(&["a", "b"]);
        let mut driver = Driver::default();
        let intent = driver.weigh(&world.view()).remove(0).verdict.unwrap();
        world.apply(Command::Start {
            intent,
            now_ms: world.now,
        });
        let operator = world.state.operators.running().next().unwrap().clone();
        let status = Status::Failed("no luck".into());
        driver.ended(&operator, &status, world.now);
        world.apply(Command::End {
            id: operator.id,
            status,
            now_ms: world.now,
        });
        assert_eq!(taken(&mut driver, &world), 0);
        for _ in 0..61 {
            world.heartbeats();
        }
        assert_eq!(taken(&mut driver, &world), 1);
    }

    #[test]
    fn a_range_that_is_left_alone_takes_nobodys_place() {
        let mut world = World::new(&["a"]);
        for at in 0..MAX_IDEAS {
            let at = holdfast_common::types::key::Key::new(format!("{at:02}")).unwrap();
            let range = world.state.map.at(at.as_bytes()).unwrap().id.0;
            world.start(range, Kind::Split { at: Some(at) }).unwrap();
            world.run();
        }
        let ranges: Vec<_> = world.stores.ranges.keys().copied().collect();
        for range in &ranges {
            world.stores.truth(*range).size_bytes = 100 << 20;
        }
        world.heartbeats();
        let mut driver = Driver::default();
        let first = driver.weigh(&world.view());
        for weighed in first {
            let (intent, now_ms) = (weighed.verdict.unwrap(), world.now);
            let Outcome::Started(Ok(id)) = world.apply(Command::Start { intent, now_ms }) else {
                panic!("it is not started");
            };
            let status = Status::Failed("no luck".into());
            driver.ended(world.operator(id), &status, now_ms);
            world.apply(Command::End { id, status, now_ms });
        }
        assert_eq!(ranges.len(), MAX_IDEAS + 1);
        assert_eq!(taken(&mut driver, &world), 1);
    }

    #[test]
    fn a_decision_made_again_is_counted() {
        let world = World::new(&["a", "b"]);
        let idea = || Driver::default().weigh(&world.view()).remove(0).idea;
        let mut decisions = Decisions::default();
        for now in 0..3 {
            decisions.note("repair", idea(), Verdict::Rejected("later".into()), now);
        }
        decisions.note("repair", idea(), Verdict::Taken(OperatorId(1)), 9);
        let noted: Vec<_> = decisions
            .iter()
            .map(|decision| (decision.id, decision.times, decision.at_ms))
            .collect();
        assert_eq!(noted, [(2, 1, 9), (1, 3, 2)]);
    }

    /// Nothing but repairs.
    fn repair_only(world: &mut World) {
        world.state.settings.schedulers = Schedulers {
            repair: true,
            ..Schedulers::OFF
        };
    }

    /// Starts what is admitted now.
    fn begin(driver: &mut Driver, world: &mut World) -> Vec<Kind> {
        let weighed = driver.weigh(&world.view()).into_iter();
        let admitted: Vec<Intent> = weighed.filter_map(|weighed| weighed.verdict.ok()).collect();
        let kinds = admitted.iter().map(|intent| intent.kind.clone()).collect();
        for intent in admitted {
            let command = Command::Start {
                intent,
                now_ms: world.now,
            };
            let started = world.apply(command);
            assert!(matches!(started, Outcome::Started(Ok(_))), "{started:?}");
        }
        kinds
    }

    #[test]
    fn what_has_to_run_to_its_end_holds_up_nothing_else() {
        let mut world = split_up();
        repair_only(&mut world);
        world.state.settings.max_operators = 1;
        let range = world.state.map.iter().next().unwrap().clone();
        // Its store does not answer.
        world.start(range.id.0, recovery(&range)).unwrap();
        assert_eq!(begin(&mut Driver::default(), &mut world).len(), 1);
    }

    #[test]
    fn a_lost_store_is_no_limit_to_how_fast_it_is_replaced() {
        let mut world = World::new(&["a"; 5]);
        world.replicate(&[2, 3]);
        let mut world = split_in_four(world);
        repair_only(&mut world);
        world.state.settings.max_operators_per_store = 2;
        world.stores.sleep(StoreId(3));
        world.now += world.state.settings.store_replace_after_ms;
        world.heartbeats();
        let mut driver = Driver::default();
        assert_eq!(begin(&mut driver, &mut world).len(), 2, "to store 4");
        assert_eq!(begin(&mut driver, &mut world).len(), 2, "to store 5");
    }

    #[test]
    fn what_is_missing_does_not_queue_for_the_emptiest_store() {
        let mut world = split_in_four(World::new(&["a"; 3]));
        repair_only(&mut world);
        world.state.settings.replication_factor = 2;
        world.state.settings.max_operators_per_store = 1;
        let ranges: Vec<RangeId> = world.state.map.iter().map(|range| range.id).collect();
        for range in &ranges[..2] {
            world.start(range.0, Kind::AddReplica { to: StoreId(3) }).unwrap();
            world.run();
        }
        let mut driver = Driver::default();
        let add = |to| [Kind::AddReplica { to: StoreId(to) }];
        assert_eq!(begin(&mut driver, &mut world), add(2));
        // That one is never done.
        assert_eq!(begin(&mut driver, &mut world), add(3));
    }

    #[test]
    fn a_store_that_was_waited_for_in_vain_comes_last_for_a_while() {
        let mut world = World::new(&["a"; 3]);
        repair_only(&mut world);
        world.state.settings.replication_factor = 2;
        let mut driver = Driver::default();
        let add = |to| [Kind::AddReplica { to: StoreId(to) }];
        for (wait, taker) in [(0, 2), (61, 3), (3_700, 2)] {
            (0..wait).for_each(|_| world.heartbeats());
            assert_eq!(begin(&mut driver, &mut world), add(taker));
            let operator = world.state.operators.running().next().unwrap().clone();
            let (id, now_ms) = (operator.id, world.now);
            let status = Status::TimedOut("nothing came".into());
            driver.ended(&operator, &status, now_ms);
            world.apply(Command::End { id, status, now_ms });
        }
    }

    #[test]
    fn a_store_is_not_blamed_for_what_a_leader_did_not_do() {
        let mut world = World::new(&["a"; 3]);
        repair_only(&mut world);
        world.state.settings.replication_factor = 2;
        let mut driver = Driver::default();
        for wait in [0, 61] {
            (0..wait).for_each(|_| world.heartbeats());
            let add = [Kind::AddReplica { to: StoreId(2) }];
            assert_eq!(begin(&mut driver, &mut world), add);
            let mut operator = world.state.operators.running().next().unwrap().clone();
            let (id, now_ms) = (operator.id, world.now);
            operator.current = 1;
            assert!(matches!(operator.action(), Some(Action::AddLearner { .. })));
            let status = Status::TimedOut("nobody leads the range".into());
            driver.ended(&operator, &status, now_ms);
            world.apply(Command::End { id, status, now_ms });
        }
    }
}
