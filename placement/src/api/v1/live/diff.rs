//! What a watcher has not been told yet. Pure.
//!
//! A watcher's differ keeps a print of each thing as it was last told, not the thing: eight bytes a range. What is told is
//! taken from the picture as it is then, so many changes become one, and a slow watcher holds no more than the picture that it is being told.

use std::collections::HashMap;
use std::hash::Hash;

use holdfast_common::types::ids::{OperatorId, RangeId, StoreId};

use super::state_cache::{Picture, Things};

/// Most ranges told at once: the rest follows in the next event.
pub(super) const MAX_RANGES: usize = 1_000;

/// What a watcher was told.
#[derive(Default)]
pub(super) struct Differ {
    single: HashMap<&'static str, u64>,
    stores: HashMap<StoreId, u64>,
    ranges: HashMap<RangeId, u64>,
    operators: HashMap<OperatorId, u64>,
    decisions: HashMap<u64, u64>,
    has_begun: bool,
}

/// What to tell a watcher.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct News {
    /// The watcher knows nothing yet.
    pub(super) is_first: bool,
    /// There is more to tell at once.
    pub(super) has_more: bool,
    pub(super) single: Vec<&'static str>,
    pub(super) stores: Vec<StoreId>,
    pub(super) stores_gone: Vec<StoreId>,
    pub(super) ranges: Vec<RangeId>,
    pub(super) ranges_gone: Vec<RangeId>,
    pub(super) operators: Vec<OperatorId>,
    pub(super) operators_gone: Vec<OperatorId>,
    pub(super) decisions: Vec<u64>,
    pub(super) decisions_gone: Vec<u64>,
}

impl Differ {
    /// Whether it was asked before.
    pub(super) fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// What changed since it was asked last.
    pub(super) fn news(&mut self, picture: &Picture) -> News {
        let (single, ..) = changed(&mut self.single, prints(&picture.single), usize::MAX);
        let (stores, stores_gone, _) = changed(&mut self.stores, prints(&picture.stores), usize::MAX);
        let (ranges, ranges_gone, has_more) = changed(&mut self.ranges, prints(&picture.ranges), MAX_RANGES);
        let (operators, operators_gone, _) =
            changed(&mut self.operators, prints(&picture.operators), usize::MAX);
        let (decisions, decisions_gone, _) =
            changed(&mut self.decisions, prints(&picture.decisions), usize::MAX);
        News {
            is_first: !std::mem::replace(&mut self.has_begun, true),
            has_more,
            single,
            stores,
            stores_gone,
            ranges,
            ranges_gone,
            operators,
            operators_gone,
            decisions,
            decisions_gone,
        }
    }
}

fn prints<K: Copy>(things: &Things<K>) -> impl Iterator<Item = (K, u64)> {
    things.iter().map(|(id, thing)| (*id, thing.print))
}

/// The first `most` things that are new or look other than they did, those that are gone, and whether there are more.
fn changed<K: Copy + Eq + Hash + Ord>(
    told: &mut HashMap<K, u64>,
    now: impl Iterator<Item = (K, u64)>,
    most: usize,
) -> (Vec<K>, Vec<K>, bool) {
    let (mut news, mut present, mut has_more) = (Vec::new(), Vec::new(), false);
    for (id, print) in now {
        present.push(id);
        if told.get(&id) == Some(&print) {
            continue;
        }
        if news.len() < most {
            told.insert(id, print);
            news.push(id);
        } else {
            has_more = true;
        }
    }
    let mut gone = Vec::new();
    // Whatever was told and is not there any more makes the two differ in number, unless something new has yet to be told.
    if told.len() != present.len() || has_more {
        present.sort_unstable();
        told.retain(|id, _| {
            let stays = present.binary_search(id).is_ok();
            if !stays {
                gone.push(*id);
            }
            stays
        });
    }
    (news, gone, has_more)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::coordinator::leader_state::Plans;
    use crate::tests::mock_cluster::World;

    fn news(differ: &mut Differ, world: &World) -> News {
        let (plans, before) = (Plans::default(), Picture::default());
        differ.news(&Picture::of(&world.view(), &plans, Value::Null, &before))
    }

    #[test]
    fn everything_is_told_once_and_then_only_what_changed() {
        let mut world = World::new(&["a", "b", "c"]);
        let mut differ = Differ::default();
        let first = news(&mut differ, &world);
        assert!(first.is_first && !first.has_more);
        assert_eq!((first.stores.len(), first.ranges.len()), (3, 1));
        assert_eq!(news(&mut differ, &world), News::default());
        world.now += 5_000;
        let silent = news(&mut differ, &world);
        assert_eq!((silent.stores.len(), silent.ranges.len()), (3, 0), "{silent:?}");
        world.heartbeats();
        assert_eq!(news(&mut differ, &world).stores.len(), 3);
    }

    #[test]
    fn many_changes_come_in_parts_and_none_is_lost() {
        let mut told = HashMap::from([(7_u64, 1)]);
        let now = || (0..5_u64).map(|id| (id, id));
        assert_eq!(changed(&mut told, now(), 2), (vec![0, 1], vec![7], true));
        assert_eq!(changed(&mut told, now(), 2), (vec![2, 3], vec![], true));
        assert_eq!(changed(&mut told, now(), 2), (vec![4], vec![], false));
        assert_eq!(changed(&mut told, now(), 2), (vec![], vec![], false));
        assert_eq!(
            changed(&mut told, (1..6_u64).map(|id| (id, id)), 2),
            (vec![5], vec![0], false)
        );
    }
}
