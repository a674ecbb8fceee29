//! A store gives itself up, because what it has on disk is damaged.
//!
//! From then on it counts as down without being waited for, so that the repair scheduler gives its replicas to others. It is asked for
//! before the damaged data is set aside, and refused while a range needs this very replica for its majority: then there is
//! something to be decided by a person. Stores that ask at the same time are judged one after the other.

use holdfast_common::proto::placement::Error;
use holdfast_common::proto::recovery::Lose;
use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::range::{Descriptor, Replica};

use crate::cluster::view::{Health, View};
use crate::coordinator::member::Member;
use crate::fsm::command::{Changes, Command, Outcome};
use crate::fsm::state::{State, StoreIntent};
use crate::server::service::unexpected;

/// Gives up the store that asks for it.
///
/// # Errors
/// It is not a store of this cluster, or ranges need it.
pub(crate) async fn lost(member: &Member, lose: &Lose) -> Result<(), Error> {
    let lead = member.lead()?;
    if lose.cluster != member.cluster {
        return Err(Error::WrongCluster {
            ours: member.cluster,
            theirs: lose.cluster,
        });
    }
    let command = Command::Lose {
        store: lose.store,
        directory: lose.directory,
    };
    let choose = || member.look(&lead, |view| check(lose, view)).map(|()| command);
    match member.group.decide(choose).await? {
        Outcome::Found(true) => {
            let reason = lose.reason.as_str();
            tracing::warn!(store = %lose.store, reason, "the data of a store is damaged: it is given up, and others get its replicas");
            lead.wake();
            Ok(())
        }
        Outcome::Found(false) => Err(Error::UnknownStore(lose.store)),
        other => Err(unexpected(&other)),
    }
}

/// Whether the others can do without a store: pure.
fn check(lose: &Lose, view: &View<'_>) -> Result<(), Error> {
    let known = view.state.stores.get(&lose.store);
    if !known.is_some_and(|known| known.is_alive() && known.directory == lose.directory) {
        return Err(view
            .state
            .disown(lose.store, |known| known.directory == lose.directory));
    }
    if !view.is_settled() {
        let why = "not every store has been heard of since this member leads";
        return Err(Error::Unavailable(why.to_owned()));
    }
    let needed: Vec<RangeId> = view
        .state
        .map
        .iter()
        .filter(|range| needs(range, lose.store, view))
        .map(|range| range.id)
        .collect();
    match needed.first() {
        None => Ok(()),
        Some(example) => Err(Error::StillNeeded {
            store: lose.store,
            ranges: needed.len() as u64,
            example: *example,
        }),
    }
}

/// Whether a range has a voter on the store, and no majority of all of its voters on others that are there.
fn needs(range: &Descriptor, store: StoreId, view: &View<'_>) -> bool {
    let is_there =
        |voter: &Replica| view.health(voter.store) == Health::Up && !view.is_missing(range.id, voter);
    let others = range
        .voters()
        .filter(|voter| voter.store != store && is_there(voter));
    let is_on = range.voters().any(|voter| voter.store == store);
    is_on && 2 * others.count() <= range.voters().count()
}

impl State {
    /// It keeps its replicas until others have them, and gives its name and its directory up at once: whoever starts there is another
    /// store.
    pub(crate) fn lose(&mut self, id: StoreId, directory: u64, changes: &mut Changes) -> bool {
        let store = self.stores.get_mut(&id);
        let Some(store) = store.filter(|store| store.is_alive() && store.directory == directory) else {
            return false;
        };
        store.intent = StoreIntent::Lost;
        changes.stores.push(id);
        true
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::placement::{Register, Registered};
    use holdfast_common::types::ids::ClusterId;

    use super::*;
    use crate::schedule::Scheduler;
    use crate::schedule::repair::Repair;
    use crate::tests::mock_cluster::{World, register};

    fn lose(store: u64) -> Lose {
        Lose {
            cluster: ClusterId(7),
            store: StoreId(store),
            directory: register(store, "a").directory,
            reason: "a flipped bit".into(),
        }
    }

    fn gives_up(world: &mut World, store: u64) -> bool {
        let Lose { store, directory, .. } = lose(store);
        world.apply(Command::Lose { store, directory }) == Outcome::Found(true)
    }

    /// Four stores, and the first range on three of them.
    fn replicated() -> World {
        let mut world = World::new(&["a", "b", "c", "d"]);
        world.replicate(&[2, 3]);
        world
    }

    #[test]
    fn a_store_is_given_up_while_the_others_have_a_majority() {
        let mut world = replicated();
        for store in 1..=4 {
            assert_eq!(check(&lose(store), &world.view()), Ok(()));
        }
        world.stores.sleep(StoreId(3));
        let down_after = world.state.settings.store_down_after_ms;
        for _ in 0..=down_after / 1_000 {
            world.heartbeats();
        }
        assert_eq!(
            check(&lose(3), &world.view()),
            Ok(()),
            "the two others are a majority"
        );
        let needed = Error::StillNeeded {
            store: StoreId(2),
            ranges: 1,
            example: RangeId(1),
        };
        assert_eq!(
            check(&lose(2), &world.view()),
            Err(needed),
            "one of three is none"
        );
        assert_eq!(check(&lose(4), &world.view()), Ok(()), "it holds nothing");
    }

    #[test]
    fn another_directory_or_store_is_not_given_up() {
        let mut world = replicated();
        let other = Lose {
            directory: 12345,
            ..lose(2)
        };
        let (stranger, gone) = (Error::Stranger(StoreId(2)), Error::UnknownStore(StoreId(2)));
        assert_eq!(check(&other, &world.view()), Err(stranger));
        assert!(gives_up(&mut world, 2));
        assert_eq!(check(&lose(2), &world.view()), Err(gone), "only once");
        assert!(!gives_up(&mut world, 2));
    }

    #[test]
    fn what_is_given_up_counts_as_down_and_never_comes_back() {
        let mut world = replicated();
        assert!(gives_up(&mut world, 2));
        assert_eq!(
            world.view().health(StoreId(2)),
            Health::Down,
            "nobody waits for it"
        );
        for intent in [
            StoreIntent::Active,
            StoreIntent::Decommissioning,
            StoreIntent::Removed,
        ] {
            let store = StoreId(2);
            assert_eq!(
                world.apply(Command::Retire { store, intent }),
                Outcome::Found(false),
                "{intent:?}: it holds a replica still"
            );
        }
        let known = Register {
            known: Some((ClusterId(7), StoreId(2))),
            ..register(2, "b")
        };
        let again = world.apply(Command::Register {
            store: known,
            now_ms: 0,
        });
        assert_eq!(again, Outcome::Registered(Err(Error::UnknownStore(StoreId(2)))));
    }

    #[test]
    fn its_name_goes_to_a_new_store_and_its_replicas_to_others() {
        let mut world = replicated();
        assert!(gives_up(&mut world, 2));
        world.stores.sleep(StoreId(2));
        let anew = Register {
            directory: 777,
            ..register(2, "b")
        };
        let registered = world.apply(Command::Register {
            store: anew,
            now_ms: 0,
        });
        let cluster = ClusterId(7);
        let store = StoreId(5);
        assert_eq!(registered, Outcome::Registered(Ok(Registered { cluster, store })));
        world.heartbeats();

        let idea = Repair.propose(&world.view()).remove(0);
        assert_eq!(idea.range, RangeId(1), "it is replaced at once");
        let started = world.start(1, idea.change.expect("a way")).expect("started");
        world.run();
        assert_eq!(world.operator(started).status, crate::operator::Status::Done);
        let range = &world.stores.ranges[&RangeId(1)].descriptor;
        assert!(range.replica_on(StoreId(2)).is_none(), "{range:?}");
        let store = StoreId(2);
        let intent = StoreIntent::Removed;
        assert_eq!(
            world.apply(Command::Retire { store, intent }),
            Outcome::Found(true)
        );
    }
}
