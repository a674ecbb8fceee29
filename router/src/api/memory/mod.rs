//! The router's memory budget (`docs/internals/router-memory.md`).
//!
//! The budget is divided into pools, so that one kind of load cannot take the memory of another.
//! Two requests would deadlock if each held memory and waited for that of the other. So a request
//! uses `uploads`, `upload_reserve`, `decoding` and the response pools in that order. It never
//! depends on a wait for a pool while it holds part of that pool or of a later one.
//!
//! A *principal* is the user to which a request is charged. Each gets a *share* of a pool, which
//! limits how much of it that user can hold.

mod response;

use std::task::Poll;

use holdfast_common::budget::{Budget, Reservation};
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::env::resources;
pub(crate) use holdfast_common::http::pace::{HeldResource, Pace};
use metrics::Counter;

pub(crate) use self::response::ResponseMemory;
use crate::problem::Problem;

/// Bodies up to this many bytes are not charged to the memory budget. The connection limit bounds
/// their total.
pub(crate) const SMALL_BYTES: usize = holdfast_common::http::body::SMALL_BYTES;

/// Bounds of the automatic budget, in bytes. The maximum admits etcd's largest response, 2 GiB.
const MIN_DEFAULT_BYTES: u64 = 64 << 20;
const MAX_DEFAULT_BYTES: u64 = 4 << 30;

/// The pools of the memory budget.
#[derive(Clone, Debug)]
pub(crate) struct MemoryPools {
    /// Request bodies, charged as they arrive.
    pub uploads: Budget,
    /// Partly received bodies can fill `uploads`, so that none can finish. An upload then reserves
    /// the whole rest of its body here at once.
    pub upload_reserve: Budget,
    /// Decoded requests.
    pub decoding: Budget,
    /// Responses, from their first row until the client has read them.
    pub responses: Budget,
    /// Lets small responses bypass the queue for `responses`.
    small_responses: Budget,
    /// Watch events.
    pub watches: Budget,
    /// Open streams and their unread requests. Clients decide when this memory is released, so no
    /// request waits for it.
    pub streams: Budget,
    waits: Counter,
}

impl MemoryPools {
    /// Divides `total` bytes, or the automatic budget if it is 0. `waits` counts the waits.
    pub(crate) fn new(total: usize, waits: Counter) -> Self {
        let total = match total {
            0 => default_bytes(resources::cgroup_memory(), resources::machine_memory()),
            configured => configured,
        };
        let pool = |thirty_seconds: usize| Budget::new(total / 32 * thirty_seconds);
        Self {
            uploads: pool(1),
            upload_reserve: pool(1),
            decoding: pool(1),
            responses: pool(20),
            small_responses: pool(2),
            watches: pool(4),
            streams: pool(3),
            waits,
        }
    }

    /// Runs `reserving` until `deadline`, and counts it if it has to wait.
    pub(crate) async fn wait<T>(
        &self,
        deadline: Instant,
        reserving: impl Future<Output = T>,
    ) -> Result<T, Problem> {
        // Boxed to keep the futures of small requests small.
        let mut reserving = Box::pin(clock::timeout_at(deadline, reserving));
        let reserved = match futures::poll!(&mut reserving) {
            Poll::Ready(reserved) => reserved,
            Poll::Pending => {
                self.waits.increment(1);
                reserving.await
            }
        };
        reserved.map_err(|_| Problem::memory_exhausted())
    }
}

/// Returns half of the process's memory, within bounds. The rest is for connections, pages in
/// transit from the stores, and the allocator.
fn default_bytes(cgroup: Option<u64>, machine: Option<u64>) -> usize {
    let available = cgroup.into_iter().chain(machine).min().unwrap_or(1 << 30);
    let bytes = (available / 2).clamp(MIN_DEFAULT_BYTES, MAX_DEFAULT_BYTES);
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Waits for `bytes` for a request. A valid request can be larger than the pool of a small router.
/// So this reserves at most three quarters of the pool, and such requests run one at a time instead
/// of failing.
pub(crate) async fn reserve_capped(pool: &Budget, bytes: usize) -> Reservation {
    pool.reserve_when_available(bytes.min(pool.limit() / 4 * 3))
        .await
}

/// Reserves `bytes` only if that leaves `quarters` (0 to 3) of the principal's current share free.
pub(crate) fn reserve_leaving(
    pool: &Budget,
    bytes: usize,
    quarters: usize,
) -> Result<Reservation, Problem> {
    // `used` may be `4 - quarters` quarters of the share. Check that the other quarters would fit
    // too.
    let used = pool.held() + bytes;
    let has_room = pool.has_capacity_for(bytes + used * quarters / (4 - quarters));
    let reservation = has_room.then(|| pool.reserve(bytes)).flatten();
    reservation.ok_or_else(Problem::memory_exhausted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_budget_follows_the_lower_of_cgroup_and_machine() {
        assert_eq!(default_bytes(Some(1 << 30), Some(64 << 30)), 512 << 20);
        assert_eq!(default_bytes(Some(u64::MAX), Some(2 << 30)), 1 << 30);
        assert_eq!(default_bytes(None, Some(64 << 30)), 4 << 30);
        assert_eq!(default_bytes(Some(1), None), 64 << 20);
    }
}
