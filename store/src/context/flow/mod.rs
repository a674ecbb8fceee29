//! Write flow control: rate-limits writes before they are proposed while flushes or compactions
//! fall behind.
//!
//! Backpressure is applied before the Raft log, where a write can still be rejected and delays only
//! itself. A write stall after the log would also block reads and whole ranges. It therefore covers
//! only the ranges that this store leads. The [`controller`] sets the rate, and
//! [`FlowControl`] admits writes at that rate in arrival order ([ADR
//! 17](../../../../docs/adr/0017-write-flow-control.md)).

mod controller;

use std::mem;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use parking_lot::Mutex;

pub(crate) use self::controller::WriteLimit;
use self::controller::{FlowController, WriteStats};
use crate::metrics::METRICS;
use crate::storage::engine::EnginePressure;

/// Maximum time a write is delayed. Well below the router's attempt timeout.
const MAX_DELAY: Duration = Duration::from_millis(500);

/// Maximum time that one write, however large, delays the next.
const MAX_WRITE_COST: Duration = Duration::from_secs(1);

/// Unused capacity accumulates for up to this long. Writes arrive in bursts and should not be
/// delayed while their average rate is below the limit.
const BURST_WINDOW: Duration = Duration::from_millis(200);

/// Admission decision: when a write may be proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteAdmission {
    /// Propose immediately.
    Now,
    /// Propose at this time.
    At(Instant),
    /// The delay would be too long. The write consumed no capacity.
    Rejected,
}

/// Store-wide write rate limiter.
#[derive(Debug)]
pub(crate) struct FlowControl {
    /// Bytes admitted since the last tick.
    admitted_bytes: AtomicU64,
    /// True while a limit is in effect. Lets writes skip the lock in the common case.
    is_limited: AtomicBool,
    state: Mutex<WriteRateLimiter>,
}

#[derive(Debug)]
struct WriteRateLimiter {
    controller: FlowController,
    last_tick: Instant,
    limit: WriteLimit,
    /// Time at which the capacity of all admitted writes has been used up.
    next_slot: Instant,
    /// True if a write was delayed or rejected since the last tick.
    throttled: bool,
}

impl FlowControl {
    /// Creates a limiter with no initial limit, for an engine with the given memtable size.
    pub(crate) fn new(memtable_bytes: u64) -> Self {
        let now = clock::now();
        Self {
            admitted_bytes: AtomicU64::new(0),
            is_limited: AtomicBool::new(false),
            state: Mutex::new(WriteRateLimiter {
                controller: FlowController::new(memtable_bytes),
                last_tick: now,
                limit: WriteLimit::None,
                next_slot: now,
                throttled: false,
            }),
        }
    }

    /// Recomputes the limit. Querying the engine takes its locks, so writes use the limit from the
    /// last tick.
    pub(crate) fn tick(&self, pressure: &EnginePressure, now: Instant) {
        let mut state = self.state.lock();
        let stats = WriteStats {
            bytes: self.admitted_bytes.swap(0, Ordering::Relaxed),
            elapsed: now.saturating_duration_since(mem::replace(&mut state.last_tick, now)),
            throttled: mem::take(&mut state.throttled),
        };
        let before = state.limit;
        let limit = state.controller.update(pressure, stats);
        drop(state);
        self.set_limit(limit);
        if limit == WriteLimit::Stopped && before != limit {
            for cause in controller::stall_causes(pressure) {
                METRICS.write_stalls[cause].increment(1);
            }
            tracing::warn!(?pressure, "write stall: rejecting writes");
        }
    }

    /// Sets the limit until the next [`tick`](Self::tick).
    pub(crate) fn set_limit(&self, limit: WriteLimit) {
        self.state.lock().limit = limit;
        self.is_limited
            .store(limit != WriteLimit::None, Ordering::Relaxed);
    }

    /// Returns true if writes are rate-limited or stopped.
    pub(crate) fn is_limited(&self) -> bool {
        self.is_limited.load(Ordering::Relaxed)
    }

    /// Returns true if all writes are being rejected.
    pub(crate) fn is_stopped(&self) -> bool {
        self.state.lock().limit == WriteLimit::Stopped
    }

    /// Decides when a write of `bytes` that has just arrived may be proposed. Rejects it if that
    /// would not be before `deadline`.
    pub(crate) fn admit(
        &self,
        bytes: usize,
        arrived: Instant,
        deadline: Option<Instant>,
    ) -> WriteAdmission {
        let mut admission = WriteAdmission::Now;
        if self.is_limited.load(Ordering::Relaxed) {
            let mut state = self.state.lock();
            admission = state.admit(bytes, arrived, deadline);
            state.throttled |= admission != WriteAdmission::Now;
        }
        if admission != WriteAdmission::Rejected {
            self.admitted_bytes
                .fetch_add(bytes as u64, Ordering::Relaxed);
        }
        admission
    }
}

impl WriteRateLimiter {
    fn admit(&mut self, bytes: usize, now: Instant, deadline: Option<Instant>) -> WriteAdmission {
        let rate = match self.limit {
            WriteLimit::None => return WriteAdmission::Now,
            WriteLimit::Rate(rate) => rate.max(1),
            WriteLimit::Stopped => return WriteAdmission::Rejected,
        };
        let slot = self
            .next_slot
            .max(now.checked_sub(BURST_WINDOW).unwrap_or(now));
        if slot > now + MAX_DELAY || deadline.is_some_and(|deadline| deadline <= slot) {
            return WriteAdmission::Rejected;
        }
        self.next_slot =
            slot + Duration::from_secs_f64(bytes as f64 / rate as f64).min(MAX_WRITE_COST);
        if slot > now {
            WriteAdmission::At(slot)
        } else {
            WriteAdmission::Now
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Returns a limiter at 8,000 bytes per second and a time at which it has been idle for a
    /// minute.
    fn rate_limited() -> (FlowControl, Instant) {
        let flow = FlowControl::new(1 << 20);
        flow.set_limit(WriteLimit::Rate(8_000));
        (flow, clock::now() + Duration::from_secs(60))
    }

    #[test]
    fn burst_is_admitted_then_delayed_then_rejected() {
        let (flow, now) = rate_limited();
        let admissions = [(); 8].map(|()| flow.admit(1_000, now, None));
        let at = |millis| WriteAdmission::At(now + ms(millis));
        let rejected = WriteAdmission::Rejected;
        assert_eq!(
            admissions,
            [
                WriteAdmission::Now,
                WriteAdmission::Now,
                at(50),
                at(175),
                at(300),
                at(425),
                rejected,
                rejected
            ]
        );
        assert_eq!(flow.admit(1_000, now + ms(100), None), at(550));
        assert_eq!(flow.admitted_bytes.load(Ordering::Relaxed), 7_000);
    }

    #[test]
    fn write_rejected_by_deadline_consumes_no_capacity() {
        let (flow, now) = rate_limited();
        assert_eq!(flow.admit(4_000, now, None), WriteAdmission::Now);
        assert_eq!(
            flow.admit(1_000, now, Some(now + ms(300))),
            WriteAdmission::Rejected
        );
        assert_eq!(
            flow.admit(1_000, now, Some(now + ms(301))),
            WriteAdmission::At(now + ms(300))
        );
    }

    #[test]
    fn large_write_delays_others_at_most_one_second() {
        let (flow, now) = rate_limited();
        assert_eq!(flow.admit(1 << 20, now, None), WriteAdmission::Now);
        assert_eq!(flow.admit(1, now, None), WriteAdmission::Rejected);
        assert_eq!(
            flow.admit(1, now + MAX_WRITE_COST, None),
            WriteAdmission::Now
        );
    }

    #[test]
    fn writes_are_rejected_during_write_stall() {
        let (flow, now) = rate_limited();
        let with_l0_runs = |l0_runs| EnginePressure {
            l0_runs,
            ..EnginePressure::default()
        };
        flow.tick(&with_l0_runs(29), now);
        assert!(flow.is_stopped() && flow.admit(1, now, None) == WriteAdmission::Rejected);
        flow.tick(&with_l0_runs(0), now);
        assert!(!flow.is_stopped() && flow.is_limited.load(Ordering::Relaxed));
        // No write was throttled since the previous tick.
        flow.tick(&with_l0_runs(0), now);
        assert_eq!(
            [(); 3].map(|()| flow.admit(1 << 20, now, None)),
            [WriteAdmission::Now; 3]
        );
    }
}
