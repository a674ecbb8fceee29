//! Planning the first range of a cluster, which one store makes out of nothing. Pure.
//!
//! Two stores must never both make it: clients would write to the one, and be sent to the other later. That a store was not
//! heard to have made it does not mean that it has not, for the order and the report can both be late, or lost. So another store
//! is asked once the one that was has left the cluster for good, and not before, however long it is silent. What that one did
//! unseen, or does yet, is nothing to anybody:
//!
//! - *Nobody hears of it.* Clients learn of ranges from the map alone, and of the first one the map believes none but the replica
//!   that is on order, while its store belongs to the cluster ([`is_expected`]). So no client has written to any other.
//! - *It is never the newer one.* What another store makes is of a later generation, as a range is of which nothing was left
//!   (`docs/operations/unsafe-recovery.md`), so that no late report takes its place.
//! - *No other store takes the order for its own.* It goes with the answers to its store's heartbeats, and not to an address,
//!   where another may be by now ([`Action::is_out_of_nothing`]).
//!
//! Who is asked is decided when a command is applied. So members that lead one after the other, and commands that come
//! twice, can't ask two stores.

use holdfast_common::proto::recovery::{LogEnd, Recover};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};

use super::plan::Mint;
use super::{Action, Intent, Kind, Operator, Refusal};
use crate::cluster::view::View;
use crate::fsm::state::{State, Store};

/// Who wants it, in the list of operators.
const SOURCE: &str = "bootstrap";

/// What a store was told to make.
struct Order {
    store: StoreId,
    replica: ReplicaId,
    epoch: Epoch,
}

/// What has store `on` make the first range.
pub fn intent(range: RangeId, on: StoreId, why: String) -> Intent {
    Intent {
        range,
        kind: Kind::CreateFirst { on },
        source: SOURCE.to_owned(),
        why,
    }
}

/// What has another store make the first range, if the one that was to has left without having made it.
pub fn anew(view: &View<'_>) -> Option<Intent> {
    if !view.state.map.is_empty() {
        return None;
    }
    let mut running = view.state.operators.running();
    let (range, gone) = running.find_map(|operator| {
        let order = order(operator).filter(|order| !is_member(view.state, order.store))?;
        Some((operator.range(), order.store))
    })?;
    let nothing = Descriptor::unknown(range);
    let on = view.candidates(&nothing).next()?.id;
    let why = format!("store {gone} has left the cluster and was not heard to have created it");
    Some(intent(range, on, why))
}

/// Whether the map may learn of a range: of any once it has one, and before only of the one that is on order. None is where the cluster was
/// there before its driver.
pub fn is_expected(state: &State, seen: &Descriptor) -> bool {
    if !state.map.is_empty() || state.is_adopted() {
        return true;
    }
    let order = state.operators.on_range(seen.id).and_then(order);
    order.is_some_and(|order| is_member(state, order.store) && seen.replica(order.replica).is_some())
}

/// Plans the first range. What another store was told gives way, if that store has left.
pub(super) fn plan(
    state: &State,
    range: RangeId,
    on: StoreId,
    ids: &mut dyn Mint,
) -> Result<Vec<Action>, Refusal> {
    if !state.map.is_empty() {
        return Err(Refusal::Conflict("the cluster has its first range".to_owned()));
    }
    if !is_member(state, on) {
        return Err(Refusal::NoSuchStore(on));
    }
    let replica = Replica {
        id: ReplicaId(ids.mint()),
        store: on,
        role: Role::Voter,
    };
    let Some(before) = state.operators.on_range(range) else {
        return Ok(vec![Action::CreateFirst { replica }]);
    };
    let Some(given) = order(before).filter(|given| !is_member(state, given.store)) else {
        return Err(Refusal::RangeBusy(range, before.id));
    };
    let order = Recover {
        from: ReplicaId::NONE,
        to: replica.id,
        last: LogEnd::default(),
        epoch: given.epoch.after_loss(),
        span: Span::everything(),
    };
    Ok(vec![Action::Recover {
        store: on,
        order: Box::new(order),
    }])
}

fn order(operator: &Operator) -> Option<Order> {
    match operator.steps.first()? {
        Action::CreateFirst { replica } => Some(Order {
            store: replica.store,
            replica: replica.id,
            epoch: Epoch::default(),
        }),
        Action::Recover { store, order } if !order.from.is_some() => Some(Order {
            store: *store,
            replica: order.to,
            epoch: order.epoch,
        }),
        _ => None,
    }
}

/// Whether a store belongs to the cluster. One that does not never will again.
fn is_member(state: &State, store: StoreId) -> bool {
    state.stores.get(&store).is_some_and(Store::is_alive)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::fsm::command::{Command, Outcome};
    use crate::operator::Status;
    use crate::tests::mock_cluster::{World, register};

    const RANGE: RangeId = RangeId(1);

    /// So many stores that have registered. The first has been silent since: it was told to make the first range.
    fn begun(stores: u64) -> World {
        let mut world = World::new(&[]);
        for number in 1..=stores {
            let store = register(number, "a");
            world.apply(Command::Register { store, now_ms: 0 });
            if number > 1 {
                world.stores.holds.insert(StoreId(number), BTreeMap::new());
            }
        }
        world.heartbeats();
        world
    }

    fn lose(world: &mut World, number: u64) {
        let (store, directory) = (StoreId(number), register(number, "a").directory);
        let lost = world.apply(Command::Lose { store, directory });
        assert_eq!(lost, Outcome::Found(true));
    }

    fn on(store: u64) -> Kind {
        Kind::CreateFirst { on: StoreId(store) }
    }

    /// What the first store says once it has made the range after all.
    fn late_word() -> Command {
        let replica = Replica {
            id: ReplicaId(2),
            store: StoreId(1),
            role: Role::Voter,
        };
        let epoch = Epoch {
            bounds: 1,
            membership: 5,
        };
        Command::Observe(vec![Descriptor {
            id: RANGE,
            span: Span::everything(),
            epoch,
            replicas: vec![replica],
        }])
    }

    #[test]
    fn another_store_makes_it_when_the_first_has_left_and_not_before() {
        let mut world = begun(3);
        world.run();
        assert_eq!(anew(&world.view()), None, "it may have made it, and be back");
        let refused = world.start(1, on(2));
        assert!(matches!(refused, Err(Refusal::RangeBusy(..))), "{refused:?}");

        lose(&mut world, 1);
        let intent = anew(&world.view()).expect("another is asked");
        assert_eq!((intent.range, &intent.kind), (RANGE, &on(2)));
        let operator = world.start(1, intent.kind).expect("started");
        assert_eq!(anew(&world.view()), None, "one at a time");
        let refused = world.start(1, on(3));
        assert!(matches!(refused, Err(Refusal::RangeBusy(..))), "{refused:?}");

        world.run();
        assert_eq!(world.operator(operator).status, Status::Done);
        let range = world.state.map.get(RANGE).expect("it is there");
        assert!(range.replicas.len() == 1 && range.replica_on(StoreId(2)).is_some());
        let refused = world.start(1, on(3));
        assert!(matches!(refused, Err(Refusal::Conflict(_))), "{refused:?}");
    }

    #[test]
    fn what_a_store_made_that_has_left_is_not_heard_of() {
        let mut world = begun(2);
        lose(&mut world, 1);
        world.apply(late_word());
        assert!(world.state.map.is_empty(), "nobody would serve it");
        world.start(1, on(2)).expect("started");
        world.apply(late_word());
        assert!(world.state.map.is_empty());
        world.run();
        let made = world.state.map.clone();
        assert!(made.is_on(StoreId(2)));
        world.apply(late_word());
        assert_eq!(world.state.map, made);
    }

    #[test]
    fn a_store_that_is_slow_to_make_it_is_believed() {
        let mut world = begun(2);
        world.run();
        world.apply(late_word());
        assert!(world.state.map.is_on(StoreId(1)));
        assert_eq!(anew(&world.view()), None);
    }

    #[test]
    fn each_store_that_is_asked_begins_a_later_generation() {
        let mut world = begun(3);
        lose(&mut world, 1);
        world.start(1, on(2)).expect("started");
        lose(&mut world, 2);
        world.start(1, on(3)).expect("started");
        world.run();
        let range = world.state.map.get(RANGE).expect("it is there");
        assert!(range.replica_on(StoreId(3)).is_some());
        assert_eq!(range.epoch.generation(), 2);
    }
}
