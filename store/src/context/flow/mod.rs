//! Admission control: when a store is the bottleneck, the writes that cause the backlog wait.
//!
//! If clients write faster than the store can apply and flush, the backlog has to wait somewhere.
//! Behind the Raft log it would stall whole ranges, including their reads, and a committed write
//! can no longer be rejected. So writes wait before the log, where each delays only its own
//! connection ([ADR 17](../../../../docs/adr/0017-write-flow-control.md)).
//!
//! A write must pass three limits, and holds a [`WritePermit`] until its response:
//!
//! 1. **Memory** bounds the bytes of all pending writes, admitted or waiting. A write that does not
//!    fit is rejected.
//! 2. The **window** bounds the *cost* of the admitted writes, which is their size plus
//!    [`KEY_COST`] for each key. Other writes wait in the [`queue`], which divides the window among
//!    clients and incoming snapshots.
//! 3. The **rate limit** delays admitted writes. The [`controller`] sets it only while flushes or
//!    compactions fall behind.

mod controller;
mod queue;
mod round_robin;

use std::mem;
use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::Origin;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use self::controller::{FlowController, WriteStats};
pub(crate) use self::controller::{STOP_L0_RUNS, WriteLimit};
pub(crate) use self::queue::MAX_DELAY;
use self::queue::{AdmissionQueue, Ticket};
use crate::metrics::METRICS;
use crate::storage::engine::EnginePressure;

/// Cost of each key of a write, in addition to the write's bytes.
const KEY_COST: usize = 512;

/// Size of the window for each worker thread. A thread applies that much in about ten
/// milliseconds, which is the delay that a backlog adds to other writes.
const WINDOW_PER_WORKER: usize = 512 << 10;

/// The window does not grow beyond this many threads, because the disk is then the limit.
const MAX_WINDOW_WORKERS: usize = 16;

/// The admission control of a store. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct FlowControl(Arc<Mutex<FlowState>>);

#[derive(Debug)]
struct FlowState {
    queue: AdmissionQueue,
    controller: FlowController,
    last_tick: Instant,
    /// Bytes of all writes between their arrival and their response.
    memory: usize,
    memory_limit: usize,
}

/// A write's memory and, once it is admitted, its part of the window. Both are released on drop.
#[derive(Debug)]
pub(crate) struct WritePermit {
    flow: FlowControl,
    bytes: usize,
    /// `Ok` once the write is admitted. Until then, the channel on which its ticket will arrive.
    ticket: Result<Ticket, oneshot::Receiver<Ticket>>,
}

impl FlowControl {
    /// Creates the admission control for `workers` threads, with a limit in bytes on the memory of
    /// pending writes.
    pub(crate) fn new(workers: usize, memory_limit: usize, memtable_bytes: u64) -> Self {
        let now = clock::now();
        let window = WINDOW_PER_WORKER * workers.min(MAX_WINDOW_WORKERS);
        Self(Arc::new(Mutex::new(FlowState {
            queue: AdmissionQueue::new(window, now),
            controller: FlowController::new(memtable_bytes),
            last_tick: now,
            memory: 0,
            memory_limit,
        })))
    }

    /// Recomputes the rate limit. Querying the engine takes its locks, so writes use the limit from
    /// the last tick.
    pub(crate) fn tick(&self, pressure: &EnginePressure, now: Instant) {
        let mut state = self.0.lock();

        // Give the controller the writes since the last tick.
        let stats = WriteStats {
            bytes: mem::take(&mut state.queue.admitted),
            elapsed: now.saturating_duration_since(mem::replace(&mut state.last_tick, now)),
            throttled: mem::take(&mut state.queue.throttled),
        };
        let limit = state.controller.update(pressure, stats);

        // Apply the new limit, which may admit waiting writes. The queue sets `throttled` when it
        // admits a write with a delay. During a stall it admits no waiting write, so set the flag
        // here.
        let before = mem::replace(&mut state.queue.limit, limit);
        state.queue.throttled = limit == WriteLimit::Stopped;
        state.queue.tick(now);
        drop(state);

        // Report a stall once, when it begins.
        if limit == WriteLimit::Stopped && before != limit {
            for cause in controller::stall_causes(pressure) {
                METRICS.write_stalls[cause].increment(1);
            }
            tracing::warn!(?pressure, "write stall: writes wait for the engine");
        }
    }

    /// Sets the rate limit until the next [`tick`](Self::tick).
    #[cfg(test)]
    pub(crate) fn set_limit(&self, limit: WriteLimit) {
        self.0.lock().queue.limit = limit;
    }

    /// Returns the rate limit.
    pub(crate) fn limit(&self) -> WriteLimit {
        self.0.lock().queue.limit
    }

    /// Admits or queues a write of `bytes` to `keys` keys. `origin` is `None` for background work.
    ///
    /// Returns `None` if there is no memory for it.
    pub(crate) fn offer(
        &self,
        origin: Option<Origin>,
        bytes: usize,
        keys: usize,
    ) -> Option<WritePermit> {
        let cost = bytes + keys * KEY_COST;
        let now = clock::now();
        let mut state = self.0.lock();

        // Background work has its own bounds on memory.
        let bytes = origin.map_or(0, |_| bytes);

        // One client's backlog could take all the memory, and every other write would be rejected.
        // So the last quarter is for *light* writes (system writes, and small ones whose connection
        // has none waiting), and for users who have no part in the backlog.
        let is_favored =
            state.queue.is_light(origin, cost) || state.queue.is_behind_other_users(origin);
        let quarter = state.memory_limit / 4;
        let limit = if is_favored { 4 * quarter } else { 3 * quarter };

        // A write that is larger than the limit would never succeed, so any size fits while no
        // other write is pending.
        if bytes > 0 && state.memory > 0 && state.memory + bytes > limit {
            return None;
        }

        state.memory += bytes;
        Some(WritePermit {
            flow: self.clone(),
            bytes,
            ticket: state.queue.offer(origin, cost, now),
        })
    }
}

impl WritePermit {
    /// Returns true if the write must [`wait`](Self::wait).
    pub(crate) fn is_delayed(&self) -> bool {
        !matches!(self.ticket, Ok(ticket) if ticket.not_before.is_none())
    }

    /// Waits until the write may proceed. Returns false if that is not before `deadline`.
    pub(crate) async fn wait(&mut self, deadline: Instant) -> bool {
        // Wait for room in the window.
        if let Err(receiver) = &mut self.ticket
            && let Ok(Ok(ticket)) = clock::timeout_at(deadline, receiver).await
        {
            self.ticket = Ok(ticket);
        }

        // Wait for the rate limit. If that would pass the deadline, fail at once.
        match self.ticket.as_ref().map(|ticket| ticket.not_before) {
            Ok(None) => true,
            Ok(Some(time)) if time <= deadline => {
                clock::sleep_until(time).await;
                true
            }
            _ => false,
        }
    }

    /// Releases the write's part of the window early, because it waits for something else, such as
    /// a lock. It could otherwise keep out the very write that it waits for.
    pub(crate) fn leave_window(&mut self) {
        if let Ok(ticket) = &mut self.ticket {
            self.flow.0.lock().queue.release(ticket, clock::now());
        }
    }

    /// Reserves `bytes` more memory. Returns false if that would exceed the limit.
    pub(crate) fn try_grow(&mut self, bytes: usize) -> bool {
        let mut state = self.flow.0.lock();
        let fits = state.memory + bytes <= state.memory_limit;
        if fits {
            state.memory += bytes;
            self.bytes += bytes;
        }
        fits
    }
}

impl Drop for WritePermit {
    fn drop(&mut self) {
        let now = clock::now();
        let mut state = self.flow.0.lock();
        state.memory -= self.bytes;
        if let Ok(ticket) = &mut self.ticket {
            state.queue.release(ticket, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::principal::PrincipalId;

    use super::*;

    const LIMIT: usize = 400_000;

    #[test]
    fn large_writes_leave_memory_for_light_clients() {
        let flow = FlowControl::new(1, LIMIT, 1 << 20);
        let offer = |bytes| flow.offer(Some(Origin::default()), bytes, 1);
        let mut bulk = offer(LIMIT / 4 * 3).expect("memory is free");
        assert!(offer(50_000).is_none() && offer(1_000).is_some());
        assert!(bulk.try_grow(LIMIT / 4) && !bulk.try_grow(1));
        assert!(offer(1_000).is_none());
        drop(bulk);
        assert!(offer(10 * LIMIT).is_some(), "any size fits unused memory");
    }

    #[test]
    fn backlog_of_one_user_leaves_memory_for_large_writes_of_another() {
        let flow = FlowControl::new(1, LIMIT, 1 << 20);
        flow.tick(
            &EnginePressure {
                l0_runs: STOP_L0_RUNS,
                ..EnginePressure::default()
            },
            clock::now(),
        );
        let other = Origin::Client {
            user: PrincipalId::Tenant(7),
            connection: 1,
        };
        let _backlog = flow.offer(Some(Origin::default()), LIMIT / 4 * 3, 1);
        assert!(flow.offer(Some(Origin::default()), 50_000, 1).is_none());
        assert!(flow.offer(Some(other), 50_000, 1).is_some());
    }

    #[tokio::test]
    async fn write_waits_for_the_end_of_a_write_stall() {
        let flow = FlowControl::new(1, LIMIT, 1 << 20);
        let tick = |l0_runs| {
            let pressure = EnginePressure {
                l0_runs,
                ..EnginePressure::default()
            };
            flow.tick(&pressure, clock::now());
        };
        tick(STOP_L0_RUNS);
        let mut permit = flow.offer(Some(Origin::default()), 100_000, 1).unwrap();
        assert!(permit.is_delayed() && !permit.wait(clock::now()).await);
        tick(0);
        assert!(permit.wait(clock::now()).await);
    }
}
