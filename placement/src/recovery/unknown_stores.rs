//! Stores that belong to the cluster by their own word, and of which the driver knows nothing: its state was lost. Pure.
//!
//! Whoever was removed is remembered, and told so. Of an id that was given to nobody, or to another store, the driver can say nothing: what
//! that store holds may be all there is of some data. So it is told just that, and serves on.
//!
//! While there is such a store no new one may join: it would be given an id that is taken, and might be told to make a first range beside
//! the one that there is.

use std::collections::BTreeMap;

use holdfast_common::proto::placement::Error;
use holdfast_common::types::ids::StoreId;

use crate::cluster::view::Millis;
use crate::fsm::state::{State, Store};

/// For how long one that has fallen silent counts as there: stores may be told to send a heartbeat a minute.
const THERE_MS: Millis = 120_000;

/// Most that are remembered: a few say enough.
const MAX_STRANGERS: usize = 1_000;

/// Those that were heard of lately: their names, and when that was.
#[derive(Clone, Debug, Default)]
pub(crate) struct Strangers(BTreeMap<StoreId, (String, Millis)>);

impl Strangers {
    /// Takes note of one; true if it was not there before.
    pub(crate) fn note(&mut self, id: StoreId, name: &str, now: Millis) -> bool {
        self.0
            .retain(|_, (_, heard)| now.saturating_sub(*heard) < THERE_MS);
        let is_known = self.0.contains_key(&id);
        let is_news = !is_known && self.0.len() < MAX_STRANGERS;
        if is_known || is_news {
            self.0.insert(id, (name.to_owned(), now));
        }
        is_news
    }

    /// It is one no more.
    pub(crate) fn forget(&mut self, id: StoreId) {
        self.0.remove(&id);
    }

    /// Those that are there, with their names.
    pub(crate) fn there(&self, now: Millis) -> impl Iterator<Item = (StoreId, &str)> {
        let there = self
            .0
            .iter()
            .filter(move |(_, (_, heard))| now.saturating_sub(*heard) < THERE_MS);
        there.map(|(id, (name, _))| (*id, name.as_str()))
    }
}

impl State {
    /// What a store is told that is none of the living ones. `is_it` knows it from another to which its id was given.
    pub(crate) fn disown(&self, id: StoreId, is_it: impl FnOnce(&Store) -> bool) -> Error {
        if self.stores.get(&id).is_some_and(is_it) {
            Error::UnknownStore(id)
        } else {
            Error::Stranger(id)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fsm::command::{Command, Outcome};
    use crate::tests::mock_cluster::{World, register};

    fn there(strangers: &Strangers, now: Millis) -> Vec<(u64, &str)> {
        strangers.there(now).map(|(id, name)| (id.0, name)).collect()
    }

    #[test]
    fn a_stranger_is_news_once_and_there_until_it_has_been_silent_for_long() {
        let mut strangers = Strangers::default();
        assert!(strangers.note(StoreId(2), "b", 0));
        assert!(strangers.note(StoreId(1), "a", 1_000));
        assert!(!strangers.note(StoreId(2), "b", 60_000));
        assert_eq!(there(&strangers, 120_999), [(1, "a"), (2, "b")]);
        assert_eq!(there(&strangers, 121_000), [(2, "b")]);
        assert!(strangers.note(StoreId(1), "a", 121_000), "it was gone");
        strangers.forget(StoreId(2));
        assert_eq!(there(&strangers, 121_000), [(1, "a")]);
        assert!(there(&strangers, 300_000).is_empty());
    }

    #[test]
    fn only_who_is_remembered_to_have_left_is_told_so() {
        let mut world = World::new(&["a", "b"]);
        let (store, directory) = (StoreId(2), register(2, "b").directory);
        let lost = world.apply(Command::Lose { store, directory });
        assert_eq!(lost, Outcome::Found(true));
        let told = |id, name: &str| world.state.disown(id, |store| store.name == name);
        assert_eq!(told(store, "store-2"), Error::UnknownStore(store));
        assert_eq!(
            told(store, "store-7"),
            Error::Stranger(store),
            "it is another one"
        );
        assert_eq!(told(StoreId(7), "store-7"), Error::Stranger(StoreId(7)));
    }

    #[test]
    fn no_more_are_remembered_than_there_is_room_for() {
        let mut strangers = Strangers::default();
        for id in 1..=MAX_STRANGERS as u64 + 5 {
            strangers.note(StoreId(id), "s", 0);
        }
        assert_eq!(strangers.there(0).count(), MAX_STRANGERS);
    }
}
