//! Whose news a client is told next: one item of one range at a time.
//!
//! So a client who is behind costs a router one item, however many ranges have something for it. What they have is kept for a moment at
//! most, where there is room. Then it stays with them, who remember it, until it is their turn.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::rpc::STREAM_WINDOW;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::http::memory_budget::{Budget, Reservation};

/// How long an item is kept until it is its turn: usually that comes at once.
const MOMENT: Duration = Duration::from_secs(1);

/// An item up to this size, bytes, is kept so long in any case: there are no more of them than streams.
const SMALL_BYTES: usize = 16 * 1024;

/// What a store tells in one item is seldom larger, bytes. If it is, it takes room among all the values on their way through the router.
const USUAL_BYTES: usize = 256 * 1024;

/// The turns of a client.
#[derive(Debug)]
pub(super) struct Turns {
    next: Arc<Semaphore>,
    budget: Budget,
}

/// An item's turn, until it is dropped: when the client was told all of it.
#[derive(Debug)]
pub(super) struct Turn {
    _next: OwnedSemaphorePermit,
    room: Reservation,
}

impl Turns {
    /// Large items take room in this budget.
    pub(super) fn new(budget: Budget) -> Self {
        let next = Arc::new(Semaphore::new(1));
        Self { next, budget }
    }

    /// The turn of an item of so many bytes, if it comes soon enough to keep the item for it.
    pub(super) async fn soon(&self, bytes: usize) -> Option<Turn> {
        let (next, kept) = (self.next.clone(), self.room_to_wait(bytes));
        let next = match &kept {
            Some(_) => clock::timeout(MOMENT, next.acquire_owned()).await.ok()?.ok()?,
            None => next.try_acquire_owned().ok()?,
        };
        drop(kept);
        let room = self.budget.reserve(0)?;
        self.enlarged(Turn { _next: next, room }, bytes)
    }

    /// The turn of an item that holds no changes, if it is nobody else's.
    pub(super) fn now(&self) -> Option<Turn> {
        let next = self.next.clone().try_acquire_owned().ok()?;
        let room = self.budget.reserve(0)?;
        Some(Turn { _next: next, room })
    }

    /// Room for an item that waits, and for what its stream may bring meanwhile; none if less than half of all would be left for others.
    fn room_to_wait(&self, bytes: usize) -> Option<Reservation> {
        if bytes <= SMALL_BYTES {
            return self.budget.reserve(0);
        }
        let (needed, spared) = (bytes + STREAM_WINDOW, self.budget.limit() / 2);
        let has_room = self.budget.has_room_for(needed + spared);
        has_room.then(|| self.budget.reserve(needed)).flatten()
    }

    /// Waits for the turn of an item of so many bytes, of which nothing is kept meanwhile.
    pub(super) async fn wait(&self, bytes: usize) -> Option<Turn> {
        let next = self.next.clone().acquire_owned().await.ok()?;
        let room = self.budget.wait_for(self.counted(bytes)).await;
        Some(Turn { _next: next, room })
    }

    /// A turn with room for an item of so many bytes, if there is.
    pub(super) fn enlarged(&self, mut turn: Turn, bytes: usize) -> Option<Turn> {
        let more = self.counted(bytes).saturating_sub(turn.room.bytes());
        turn.room.grow(more).then_some(turn)
    }

    /// The room that an item takes, bytes: at most all that there is.
    fn counted(&self, bytes: usize) -> usize {
        match bytes > USUAL_BYTES {
            true => bytes.min(self.budget.limit()),
            false => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn an_item_waits_for_its_turn_if_it_is_small_or_there_is_room() {
        for (room, waits) in [(0, SMALL_BYTES), (4 * STREAM_WINDOW, USUAL_BYTES)] {
            let turns = Turns::new(Budget::new(room));
            let first = turns.soon(USUAL_BYTES).await.expect("nobody is told anything");
            assert!(turns.soon(waits + room + 1).await.is_none());
            let mut waiting = Box::pin(turns.soon(waits));
            assert!((&mut waiting).now_or_never().is_none());
            assert!(turns.now().is_none());
            drop(first);
            drop(waiting.await.expect("its turn"));
            assert!(turns.now().is_some());
        }
    }

    #[tokio::test]
    async fn a_large_item_takes_room_among_all_values() {
        const ALL: usize = 10 * USUAL_BYTES;
        let budget = Budget::new(ALL);
        let turns = Turns::new(budget.clone());
        let turn = turns.soon(ALL - 5).await.expect("room");
        assert!(budget.has_room_for(5) && !budget.has_room_for(6));
        drop(turn);
        let other = budget.reserve(5);
        assert!(turns.soon(ALL).await.is_none());
        let mut waiting = Box::pin(turns.wait(2 * ALL));
        assert!((&mut waiting).now_or_never().is_none());
        drop(other);
        let turn = waiting.await.expect("all the room that there is");
        assert!(!budget.has_room_for(1) && turns.enlarged(turn, 3 * ALL).is_some());
    }
}
