//! The room on the stores' disks, as it will be once what is under way is done. Pure.
//!
//! What a replica took is free again only when tables are merged, which may be long after it left. By what is free alone, a
//! store with too little would go on giving until it has nothing, and get it all back later. So nothing goes to a store that is
//! *fuller*: its replicas weigh more, for what it could fill if it had none. To that sum, of what it takes and what is free,
//! merging makes no difference. Between stores that hold hardly anything it says nothing, or small disks would stay empty.

use std::collections::BTreeMap;

use holdfast_common::types::ids::{RangeId, StoreId};

use crate::cluster::view::{SPARE, View};
use crate::operator::Action;

/// The room of each store that told of its disk.
#[derive(Debug)]
pub(super) struct Rooms(BTreeMap<StoreId, Room>);

#[derive(Clone, Copy, Debug)]
struct Room {
    /// Bytes that should stay free.
    spare: u64,
    /// Bytes that are free.
    left: u64,
    /// Bytes that would be, if the store had nothing.
    whole: u64,
}

impl Rooms {
    /// What is under way counts in full until it is done.
    pub(super) fn of(view: &View<'_>) -> Self {
        let told = view
            .reports
            .stores()
            .filter(|(_, report)| report.capacity.total > 0);
        let rooms = told.map(|(store, report)| {
            let capacity = report.capacity;
            let room = Room {
                spare: capacity.total / SPARE,
                left: capacity.available,
                whole: capacity.used.saturating_add(capacity.available),
            };
            (store, room)
        });
        let mut rooms = Self(rooms.collect());
        for operator in view.state.operators.running() {
            let bytes = size(operator.range(), view);
            for step in &operator.steps {
                match step {
                    Action::CreateReplica { replica } => rooms.arrive(replica.store, bytes),
                    Action::DestroyReplica { replica } => rooms.leave(replica.store, bytes),
                    _ => {}
                }
            }
        }
        rooms
    }

    /// The stores with less free than should be, the worst first.
    pub(super) fn short(&self) -> Vec<StoreId> {
        let short = self.0.iter().filter(|(_, room)| room.left < room.spare);
        let mut short: Vec<(u64, StoreId)> = short.map(|(store, room)| (room.left, *store)).collect();
        short.sort_unstable();
        short.into_iter().map(|(_, store)| store).collect()
    }

    /// Whether a store could take so many bytes and have half as much again free as should be: it is not to be short at once.
    pub(super) fn takes(&self, store: StoreId, bytes: u64) -> bool {
        self.0
            .get(&store)
            .is_none_or(|room| room.left >= bytes.saturating_add(room.spare).saturating_add(room.spare / 2))
    }

    /// Whether a store could take so many bytes and keep a quarter of its room. Who is alone in its zone can give nothing back.
    pub(super) fn has_plenty(&self, store: StoreId, bytes: u64) -> bool {
        let keeps_a_quarter = |room: &Room| room.left >= bytes.saturating_add(room.whole / 4);
        self.takes(store, bytes) && self.0.get(&store).is_none_or(keeps_a_quarter)
    }

    /// Whether replicas of this weight take so much of a store's room that it matters how full it is.
    pub(super) fn is_tight(&self, store: StoreId, weight: u64) -> bool {
        self.0.get(&store).is_some_and(|room| weight > room.whole / 3)
    }

    /// Whether the first store is fuller than the second, given what the replicas of each weigh.
    pub(super) fn is_fuller(
        &self,
        (one, weight): (StoreId, u64),
        (other, its_weight): (StoreId, u64),
    ) -> bool {
        let known = self.0.get(&one).zip(self.0.get(&other));
        known.is_some_and(|(room, its_room)| {
            u128::from(weight) * u128::from(its_room.whole) > u128::from(its_weight) * u128::from(room.whole)
        })
    }

    /// Counts a replica of so many bytes that goes from one store to another.
    pub(super) fn shift(&mut self, from: StoreId, to: StoreId, bytes: u64) {
        self.leave(from, bytes);
        self.arrive(to, bytes);
    }

    fn arrive(&mut self, store: StoreId, bytes: u64) {
        if let Some(room) = self.0.get_mut(&store) {
            room.left = room.left.saturating_sub(bytes);
        }
    }

    fn leave(&mut self, store: StoreId, bytes: u64) {
        if let Some(room) = self.0.get_mut(&store) {
            room.left = room.left.saturating_add(bytes);
        }
    }
}

/// Bytes of a range, about.
pub(super) fn size(range: RangeId, view: &View<'_>) -> u64 {
    let leading = view.reports.leading(range);
    leading.map_or(0, |leading| leading.size_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn how_full_a_store_is_does_not_hang_on_what_is_merged() {
        let (one, other) = (StoreId(1), StoreId(2));
        let rooms = |used, left| {
            let (spare, whole) = (50, used + left);
            let room = |left, whole| Room { spare, left, whole };
            Rooms(BTreeMap::from([
                (one, room(left, whole)),
                (other, room(600, 1_000)),
            ]))
        };
        // It had 900 and gave 500 away: first their rows are still there, then they are gone.
        for (used, left) in [(960, 40), (460, 540)] {
            let rooms = rooms(used, left);
            assert!(!rooms.is_fuller((one, 400), (other, 400)));
            assert!(rooms.is_fuller((one, 401), (other, 400)));
        }
        assert_eq!(rooms(960, 40).short(), [one]);
        assert!(rooms(900, 100).takes(one, 25) && !rooms(900, 100).takes(one, 26));
        assert!(rooms(600, 400).has_plenty(one, 150) && !rooms(600, 400).has_plenty(one, 151));
        assert!(!rooms(0, 900).is_tight(one, 300) && rooms(0, 900).is_tight(one, 301));
    }
}
