//! The memory of one response, whose size is unknown until it has been read.
//!
//! A request charges rows as they arrive. If the pool refuses, the request drops its rows, releases
//! its locks and its memory, waits for more than it needed, and reads again. A waiting request
//! therefore holds nothing that another response needs.
//!
//! There are two pools (`docs/internals/router-memory.md`). Any response can use the *shared* pool,
//! `responses`. A small one can also use the *small* pool, so that it need not queue behind large
//! ones. Either way, the charge counts against the share of the request's principal (its client).

use std::sync::Arc;

use holdfast_common::budget::{Budget, Reservation};
use holdfast_common::env::clock::Instant;
use holdfast_common::http::pace::SharedResource;
use holdfast_common::types::principal::PrincipalId;
use parking_lot::Mutex;

use super::{HeldResource, MemoryPools, SMALL_BYTES};
use crate::problem::Problem;

/// A response is *small* if the small pool has room for this many responses of its size.
const MIN_SMALL_RESPONSES: usize = 16;

/// Lets one request of a connection at a time wait for memory, so that connections take turns.
type ConnQueue = Arc<tokio::sync::Mutex<()>>;

/// The charge for one request's response. It is released on drop.
#[derive(Debug)]
pub(crate) struct ResponseMemory {
    pools: Arc<MemoryPools>,
    conn_queue: ConnQueue,
    state: Mutex<ChargeState>,
}

#[derive(Debug)]
struct ChargeState {
    principal: PrincipalId,
    held: Option<Held>,
    /// The size that was last refused.
    refused: Option<usize>,
}

#[derive(Debug)]
enum Held {
    Shared(Reservation),
    Small(Reservation),
}

impl ResponseMemory {
    pub(crate) fn new(pools: Arc<MemoryPools>, conn_queue: ConnQueue) -> Self {
        let state = Mutex::new(ChargeState {
            principal: PrincipalId::Anonymous,
            held: None,
            refused: None,
        });
        Self {
            pools,
            conn_queue,
            state,
        }
    }

    /// Sets the principal whose share is charged.
    pub(crate) fn assign(&self, principal: PrincipalId) {
        self.state.lock().principal = principal;
    }

    /// Returns the size in bytes of the largest possible response. gRPC has 32-bit lengths.
    pub(crate) fn limit(&self) -> usize {
        self.share(&self.pools.responses)
            .limit()
            .min(u32::MAX as usize)
    }

    /// Raises the charge to `bytes` without waiting. After a failure, the caller drops what it has
    /// read and calls [`Self::wait_if_refused`].
    pub(crate) fn cover(&self, bytes: usize) -> Result<(), Problem> {
        // A response of a few KiB is not charged to either pool. The connection limit bounds those.
        if bytes <= SMALL_BYTES {
            return Ok(());
        }
        let shared = self.share(&self.pools.responses);
        let small = self.small_pool(bytes);
        let is_possible = bytes <= self.limit();

        // Grow the existing reservation, unless the response has outgrown the small pool.
        let mut state = self.state.lock();
        let has_grown = match &mut state.held {
            Some(Held::Small(_)) if small.is_none() => false,
            Some(Held::Shared(held) | Held::Small(held)) => {
                is_possible && held.grow(bytes.saturating_sub(held.amount()))
            }
            None => false,
        };
        if has_grown {
            return Ok(());
        }

        // Otherwise replace it with one for the whole size, from either pool.
        let held = shared.reserve(bytes).map(Held::Shared);
        match held.or_else(|| small?.reserve(bytes).map(Held::Small)) {
            Some(held) if is_possible => {
                state.held = Some(held);
                Ok(())
            }
            _ => {
                state.refused = Some(bytes);
                Err(Problem::memory_exhausted())
            }
        }
    }

    /// If [`Self::cover`] has failed, waits for memory and returns true: the caller reads again.
    ///
    /// # Errors
    /// The response can never fit, or `deadline` has passed.
    pub(crate) async fn wait_if_refused(&self, deadline: Instant) -> Result<bool, Problem> {
        let Some(needed) = self.state.lock().refused.take() else {
            return Ok(false);
        };

        // Reserve up to twice the refused size, so that a growing response is read again only a few
        // times. Stay below the pool's limit, because the whole pool is free only while no other
        // response is in memory. If the response qualifies for the small pool, stay within that
        // size.
        let spare = match self.max_small_bytes().checked_sub(needed) {
            Some(spare) => spare,
            None => self.limit().saturating_sub(needed) / 2,
        };
        self.reserve(needed + needed.min(spare), deadline).await?;
        Ok(true)
    }

    /// Releases the charge and waits for one of `bytes`. Fails like [`Self::wait_if_refused`].
    pub(crate) async fn reserve(&self, bytes: usize, deadline: Instant) -> Result<(), Problem> {
        self.shrink_to(0);
        if bytes <= SMALL_BYTES {
            return Ok(());
        }
        if bytes > self.limit() {
            return Err(Problem::exceeds_memory());
        }

        let held = self
            .pools
            .wait(deadline, Box::pin(self.queue(bytes)))
            .await?;
        self.state.lock().held = Some(held);
        Ok(())
    }

    /// Waits for `bytes` in the shared pool and, for a small response, in the small pool too.
    /// Returns the first reservation that is granted.
    async fn queue(&self, bytes: usize) -> Held {
        let shared = async {
            let _turn = self.conn_queue.lock().await;
            self.share(&self.pools.responses)
                .reserve_when_available(bytes)
                .await
        };
        let small = async { Some(self.small_pool(bytes)?.reserve_when_available(bytes).await) };
        tokio::select! {
            biased;
            held = shared => Held::Shared(held),
            Some(held) = small => Held::Small(held),
        }
    }

    /// Lowers the charge to at most `bytes`.
    pub(crate) fn shrink_to(&self, bytes: usize) {
        if let Some(Held::Shared(held) | Held::Small(held)) = &mut self.state.lock().held {
            held.shrink_to(bytes);
        }
    }

    /// Returns the charge in bytes.
    pub(crate) fn charged(&self) -> usize {
        match &self.state.lock().held {
            Some(Held::Shared(held) | Held::Small(held)) => held.amount(),
            None => 0,
        }
    }

    /// Describes a response that holds about `bytes` until its client has read them.
    pub(crate) fn held_resource(self: &Arc<Self>, bytes: usize) -> HeldResource {
        let resource = self.clone();
        HeldResource { resource, bytes }
    }

    fn max_small_bytes(&self) -> usize {
        self.pools.small_responses.limit() / MIN_SMALL_RESPONSES
    }

    fn small_pool(&self, bytes: usize) -> Option<Budget> {
        (bytes <= self.max_small_bytes()).then(|| self.share(&self.pools.small_responses))
    }

    fn share(&self, pool: &Budget) -> Budget {
        pool.share(self.state.lock().principal)
    }
}

impl SharedResource for ResponseMemory {
    fn is_contended(&self) -> bool {
        let pool = match self.state.lock().held {
            Some(Held::Small(_)) => &self.pools.small_responses,
            _ => &self.pools.responses,
        };
        self.share(pool).is_contended()
    }

    /// A slow client's response is aborted if it keeps other requests waiting for the shared pool.
    /// Avoids that by moving the charge to the small pool, if it fits there.
    fn try_yield(&self) -> bool {
        let bytes = match &self.state.lock().held {
            Some(Held::Shared(held)) => held.amount(),
            _ => return false,
        };
        let Some(held) = self.small_pool(bytes).and_then(|pool| pool.reserve(bytes)) else {
            return false;
        };
        self.state.lock().held = Some(Held::Small(held));
        true
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;
    use holdfast_common::env::clock;
    use holdfast_common::types::limits::MAX_DEADLINE;
    use metrics::Counter;

    use super::*;
    use crate::api::memory::Pace;

    const MIB: usize = 1 << 20;

    /// Returns requests on the given connections. The shared pool has 20 MiB and the small one 2
    /// MiB, so a response of up to 128 KiB is small.
    fn requests<const N: usize>(connections: [usize; N]) -> ([ResponseMemory; N], Instant) {
        let pools = Arc::new(MemoryPools::new(32 * MIB, Counter::noop()));
        let queues = connections.map(|_| ConnQueue::default());
        let request = |index: usize| ResponseMemory::new(pools.clone(), queues[index].clone());
        (connections.map(request), clock::now() + MAX_DEADLINE)
    }

    #[tokio::test(start_paused = true)]
    async fn waiter_releases_its_part_and_only_small_responses_overtake_it() {
        let ([first, second, late], deadline) = requests([0, 1, 2]);
        assert!(first.cover(10 * MIB).is_ok() && second.cover(10 * MIB).is_ok());
        assert!(second.cover(11 * MIB).is_err());
        let mut waiting = pin!(second.wait_if_refused(deadline));
        assert!(poll!(&mut waiting).is_pending());
        assert!(first.cover(15 * MIB).is_ok());
        assert!(late.cover(MIB / 8).is_ok() && late.cover(MIB).is_err());
        drop(first);
        assert_eq!(waiting.await, Ok(true));

        let timed_out = late.reserve(10 * MIB, deadline).await;
        assert_eq!(timed_out, Err(Problem::memory_exhausted()));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_of_a_small_response_is_aborted_only_for_other_small_ones() {
        let ([small, large, waiter], deadline) = requests([0, 1, 2]);
        assert!(small.cover(MIB / 8).is_ok() && large.cover(15 * MIB).is_ok());
        let mut waiting = pin!(waiter.reserve(15 * MIB, deadline));
        assert!(poll!(&mut waiting).is_pending());

        let mut pace = Pace::new(Some(Arc::new(small).held_resource(MIB / 8)));
        let pause = || clock::sleep(MAX_DEADLINE / 4);
        assert!(pace.run(deadline, pause()).await.is_some());
        assert_eq!(large.pools.responses.held(), 15 * MIB);

        let _rest = large.pools.small_responses.reserve(2 * MIB - MIB / 8);
        assert!(pace.run(deadline, pause()).await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn refused_small_response_still_bypasses_the_queue() {
        let ([small, large], deadline) = requests([0, 1]);
        let others = small.pools.small_responses.reserve(2 * MIB);
        assert!(large.cover(20 * MIB).is_ok() && small.cover(MIB / 10).is_err());
        drop(others);
        assert_eq!(small.wait_if_refused(deadline).await, Ok(true));
    }

    #[tokio::test(start_paused = true)]
    async fn connections_take_turns() {
        let ([holder, first, second, other], deadline) = requests([0, 0, 0, 1]);
        assert!(holder.cover(15 * MIB).is_ok());
        let mut waits =
            [&first, &second, &other].map(|it| Box::pin(it.reserve(15 * MIB, deadline)));
        for wait in &mut waits {
            assert!(poll!(wait).is_pending());
        }
        drop(holder);
        assert!(poll!(&mut waits[0]).is_ready());
        first.shrink_to(0);
        assert!(poll!(&mut waits[1]).is_pending() && poll!(&mut waits[2]).is_ready());
    }
}
