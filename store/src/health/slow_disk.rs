//! Slow disk detection: a store with a slow disk transfers leadership of its write-active ranges
//! away and accepts no leadership transfers.
//!
//! Two followers can commit without the leader's disk, so clients don't notice a slow leader at
//! first. But its unwritten log entries accumulate, and once that buffer is full, every range it
//! leads stalls. So a store whose Raft log falls behind [notifies](crate::context::peer_status) its
//! peers. Shortly afterwards it transfers each range that has a quorum of other replicas on stores
//! that did not report a slow disk. If all disks are slow, no leader moves ([ADR
//! 18](../../../docs/adr/0018-slow-disk-leader-eviction.md)).

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::method;

use super::broadcast;
use crate::host::Host;
use crate::replica::Replica;

/// A disk is slow once a log write has been pending for this long.
const SLOW_THRESHOLD: Duration = Duration::from_secs(1);
/// `(factor, [min, max])`: the disk stays marked slow for `factor` times the duration of the slow
/// period, within these bounds. A brief stall clears quickly. A persistently slow disk must stay
/// marked, because it catches up whenever it receives snapshots instead of entries, without being
/// any faster.
const COOLDOWN: (u32, [Duration; 2]) = (4, [Duration::from_secs(1), Duration::from_secs(60)]);

/// Leaders are evicted while a log write has been pending for this long.
const EVICT_THRESHOLD: Duration = Duration::from_secs(2);
/// Minimum time between detection and the first eviction, so that equally slow peers have reported
/// by then.
const EVICT_DELAY: Duration = Duration::from_secs(1);

/// Interval between status broadcasts.
const BROADCAST_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of leadership transfers started per tick.
const MAX_TRANSFERS_PER_TICK: usize = 16;

/// Actions to take after one check of the log.
#[derive(Debug, Default, PartialEq, Eq)]
struct SlowDiskAction {
    /// Status to broadcast now, if any. True means slow.
    broadcast: Option<bool>,
    evict_leaders: bool,
}

/// Tracks across ticks whether the local disk is slow.
#[derive(Debug, Default)]
pub(crate) struct SlowDiskDetector(Option<SlowPeriod>);

/// A period during which the disk is marked slow.
#[derive(Debug)]
struct SlowPeriod {
    started: Instant,
    /// Last time the log delay reached the threshold.
    last_slow: Instant,
    last_broadcast: Instant,
}

impl SlowDiskDetector {
    /// Updates the state. `log_delay` is the age of the oldest pending log write.
    fn tick(&mut self, log_delay: Duration, now: Instant) -> SlowDiskAction {
        let Some(period) = &mut self.0 else {
            self.0 = (log_delay >= SLOW_THRESHOLD).then_some(SlowPeriod {
                started: now,
                last_slow: now,
                last_broadcast: now,
            });
            return SlowDiskAction {
                broadcast: self.0.is_some().then_some(true),
                evict_leaders: false,
            };
        };

        if log_delay >= SLOW_THRESHOLD {
            period.last_slow = now;
        }
        let (factor, [min, max]) = COOLDOWN;
        let is_slow =
            now < period.last_slow + (factor * (period.last_slow - period.started)).clamp(min, max);
        let broadcast =
            (!is_slow || period.last_broadcast + BROADCAST_INTERVAL <= now).then_some(is_slow);
        let evict_leaders = log_delay >= EVICT_THRESHOLD && period.started + EVICT_DELAY <= now;

        if broadcast.is_some() {
            period.last_broadcast = now;
        }
        if !is_slow {
            self.0 = None;
        }
        SlowDiskAction {
            broadcast,
            evict_leaders,
        }
    }
}

/// Checks the log delay, broadcasts the status and evicts leaders as needed. `active` lists the
/// replicas with recent requests. Call a few times per second.
pub(crate) fn tick(
    host: &Host,
    detector: &mut SlowDiskDetector,
    active: &[Arc<Replica>],
    now: Instant,
) {
    let log_delay = host.ctx.hibernation.log_progress.oldest_append_age(now);
    let action = detector.tick(log_delay, now);

    if let Some(is_slow) = action.broadcast {
        broadcast::send(host, method::STORE_DISK_SLOW, is_slow, now);
        match (host.ctx.slow_disks.set_local_slow(is_slow), is_slow) {
            (false, true) => tracing::warn!(
                ?log_delay,
                "slow disk: Raft log writes are falling behind, moving leaders to other stores"
            ),
            (true, false) => tracing::info!("slow disk recovered"),
            _ => {}
        }
    }

    if action.evict_leaders {
        let transfers = active
            .iter()
            .filter_map(|replica| Some((replica.clone(), replica.slow_disk_successor()?)));
        for (replica, to) in transfers.take(MAX_TRANSFERS_PER_TICK) {
            tokio::spawn(async move {
                let Ok(_slot) = replica.begin_step() else {
                    return;
                };
                // A successful transfer usually times out here too, because this store must first
                // persist the new leader's term.
                if let Err(error) = replica.transfer_leader(to).await {
                    tracing::debug!(range = %replica.range, %error, "leadership transfer away from \
                        a slow disk was not confirmed");
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    /// Runs ticks given as `(time, log delay)` in milliseconds and returns
    /// `(broadcast, evict_leaders)` for each.
    fn actions<const N: usize>(ticks: [(u64, u64); N]) -> [(Option<bool>, bool); N] {
        let mut detector = SlowDiskDetector::default();
        let start = clock::now();
        let ms = Duration::from_millis;
        ticks.map(|(at, log_delay)| {
            let action = detector.tick(ms(log_delay), start + ms(at));
            (action.broadcast, action.evict_leaders)
        })
    }

    #[test]
    fn brief_stall_evicts_no_leaders() {
        assert_eq!(
            actions([(0, 999), (200, 1_199), (1_000, 1_999), (1_200, 0)]),
            [
                (None, false),
                (Some(true), false),
                (None, false),
                (Some(true), false)
            ]
        );
    }

    #[test]
    fn eviction_follows_broadcast_and_stops_with_delay() {
        assert_eq!(
            actions([
                (0, 5_000),
                (800, 5_800),
                (1_000, 6_000),
                (1_200, 2_000),
                (1_400, 1_999)
            ]),
            [
                (Some(true), false),
                (None, false),
                (Some(true), true),
                (None, true),
                (None, false)
            ]
        );
    }

    #[test]
    fn cooldown_grows_with_slow_period() {
        for (slow_ms, cooldown_ms) in [(0, 1_000), (3_000, 12_000), (600_000, 60_000)] {
            let end_ms = slow_ms + cooldown_ms;
            let [.., before, then, later] = actions([
                (0, 1_000),
                (slow_ms, 1_000),
                (end_ms - 1, 0),
                (end_ms, 0),
                (2 * end_ms, 0),
            ]);
            assert_ne!(before.0, Some(false), "after {slow_ms} ms");
            assert_eq!((then.0, later.0), (Some(false), None), "after {slow_ms} ms");
        }
    }
}
