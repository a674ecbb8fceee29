//! Local stall guard: suspends failure detection while this store itself is stalled.
//!
//! A hibernated range has no election timer. Instead, a store *suspects* a peer store that has been
//! silent for too long, and holds elections for the ranges that the peer leads. In three cases, the
//! time must not count as the peer's silence:
//!
//! **The process was paused.** It received nothing during the pause.
//!
//! **The Raft log is stalled.** This store cannot persist a vote for a new leader. Also, stores
//! that share a stalled disk would all suspect each other and hold thousands of elections when it
//! recovers.
//!
//! **The Raft log may be stalled unnoticed**, because it had nothing to write. So when a peer goes
//! silent, a probe write to the local log must complete before that peer is suspected.

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_common::env::clock::Instant;

use crate::hibernation::state::liveness::StoreLiveness;

/// Discounts local stalls from the time that peer stores have been silent.
pub(super) struct StallGuard {
    heartbeat_interval: Duration,
    /// Time of the last tick.
    last_tick: Instant,
    /// Probe write to the local log, while it is pending.
    probe: Option<BoxFuture<'static, ()>>,
}

impl StallGuard {
    /// Creates a guard that is ticked once per `heartbeat_interval`, starting at `now`.
    pub(super) fn new(now: Instant, heartbeat_interval: Duration) -> Self {
        Self {
            heartbeat_interval,
            last_tick: now,
            probe: None,
        }
    }

    /// Discounts any local stall since the last tick. `is_log_stalled` is true if the log is known
    /// to be stalled. `probe` starts a log write, and is called once when a store goes silent.
    pub(super) fn tick<F>(
        &mut self,
        liveness: &StoreLiveness,
        now: Instant,
        is_log_stalled: bool,
        probe: impl FnOnce() -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let gap = now - std::mem::replace(&mut self.last_tick, now);
        let is_log_stalled = self.poll_probe() || is_log_stalled;
        liveness.discount_stall(stall_time(gap, self.heartbeat_interval, is_log_stalled));
        // A probe already in flight for another store serves just as well.
        if liveness.take_newly_silent(now) && self.probe.is_none() {
            self.probe = Some(probe().boxed());
            self.poll_probe();
        }
    }

    /// Polls the probe and returns true if it is still pending. The first poll starts the write. No
    /// waker is needed, because the next tick polls again.
    fn poll_probe(&mut self) -> bool {
        let probe = self.probe.as_mut();
        let is_pending = probe.is_some_and(|probe| probe.now_or_never().is_none());
        if !is_pending {
            self.probe = None;
        }
        is_pending
    }
}

/// Returns the part of `gap`, the time since the last tick, that does not count as peer silence:
/// all of it if the log is stalled, or the excess over one interval if the process was paused.
fn stall_time(gap: Duration, heartbeat_interval: Duration, is_log_stalled: bool) -> Duration {
    if is_log_stalled {
        gap
    } else if gap > 2 * heartbeat_interval {
        gap - heartbeat_interval
    } else {
        Duration::ZERO
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;
    use holdfast_common::types::ids::StoreId;
    use tokio::sync::oneshot;

    use super::*;
    use crate::hibernation::state::liveness::LivenessStatus;

    #[test]
    fn process_and_log_stalls_are_discounted() {
        let ms = Duration::from_millis;
        assert_eq!(stall_time(ms(110), ms(100), false), Duration::ZERO);
        assert_eq!(stall_time(ms(900), ms(100), false), ms(800));
        assert_eq!(stall_time(ms(110), ms(100), true), ms(110));
    }

    #[test]
    fn peer_is_not_suspected_until_probe_completes() {
        const STORE: StoreId = StoreId(2);
        let heartbeat_interval = Duration::from_millis(100);
        let liveness = StoreLiveness::new(Duration::from_millis(750));
        let mut now = clock::now();
        let mut guard = StallGuard::new(now, heartbeat_interval);
        liveness.watch(STORE, now);
        liveness.record_alive(STORE, 7, now);

        let (complete, completed) = oneshot::channel::<()>();
        let mut probes = vec![completed];
        let mut after = |intervals: u32| {
            for _ in 0..intervals {
                now += heartbeat_interval;
                guard.tick(&liveness, now, false, || {
                    let completed = probes.pop().expect("only one probe is started");
                    async move { completed.await.expect("the probe completes") }
                });
            }
            liveness.status(STORE, now)
        };
        assert_eq!(after(1_000), LivenessStatus::Alive(7));
        complete.send(()).expect("the probe is pending");
        assert!(matches!(after(10), LivenessStatus::Suspected(_)));
    }
}
