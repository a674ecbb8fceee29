//! A slab of the calls on one connection that are waiting for a response. Performs no I/O apart
//! from notifying waiters.
//!
//! A request ID combines a slot index with the slot's generation, so a late response to an
//! abandoned call never matches the call that now uses the slot. Calls have no timers of their own.
//! The slab keeps one wakeup time, no later than the earliest deadline, and scans all pending calls
//! at that time. When timeouts are much longer than response times, that is one scan per timeout
//! period.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::stream::StreamInbox;
use crate::env::clock::Instant;
use crate::rpc::error::{Error, ErrorCode};

/// The result of a call.
pub(super) type RpcResult = Result<Bytes, Error>;

/// Minimum interval between deadline scans, so that many calls with scattered deadlines do not
/// cause constant scanning. A call may exceed its deadline by this much.
const TIMER_GRANULARITY: Duration = Duration::from_millis(5);

/// The receiver of a call's result.
pub(super) enum CallWaiter {
    /// A [`Call`](super::Call) future.
    Call(oneshot::Sender<RpcResult>),
    /// A callback.
    Callback(Box<dyn FnOnce(RpcResult) + Send>),
    /// A stream. A unary response becomes its only item, and an error ends it.
    Stream(Arc<StreamInbox>),
}

impl CallWaiter {
    /// Delivers the result. This runs the caller's code, so no lock may be held.
    pub(super) fn finish(self, result: RpcResult) {
        match self {
            // The caller may have dropped the future.
            Self::Call(sender) => drop(sender.send(result)),
            Self::Callback(callback) => callback(result),
            Self::Stream(inbox) => inbox.finish(result),
        }
    }

    /// Delivers the successful end of a stream. A unary call fails, because it cannot accept a
    /// stream.
    pub(super) fn finish_stream(self) {
        match self {
            Self::Stream(inbox) => inbox.complete(),
            call => call.finish(Err(Error::Remote {
                code: ErrorCode::Internal,
                message: "received a stream in response to a unary call".into(),
            })),
        }
    }
}

impl fmt::Debug for CallWaiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Call(_) => "Call",
            Self::Callback(_) => "Callback",
            Self::Stream(_) => "Stream",
        })
    }
}

/// A call to submit.
#[derive(Debug)]
pub(super) struct NewCall {
    pub(super) method: u16,
    pub(super) body: Bytes,
    pub(super) deadline: Instant,
    pub(super) waiter: CallWaiter,
}

/// A submitted call that is waiting for its response.
#[derive(Debug)]
pub(super) struct PendingCall {
    pub(super) waiter: CallWaiter,
    /// `None` for a stream that has started.
    pub(super) deadline: Option<Instant>,
}

/// The slab of pending calls. Invariants: `len` slots are occupied and all others are in `free`.
/// While any deadline is pending, `next_wakeup` is set and is no later than the earliest deadline,
/// to within `TIMER_GRANULARITY`.
#[derive(Debug, Default)]
pub(super) struct PendingCalls {
    slots: Vec<CallSlot>,
    free: Vec<u32>,
    next_wakeup: Option<Instant>,
}

#[derive(Debug)]
struct CallSlot {
    /// Incremented on each reuse. Starts at 1, so that no request ID is 0.
    generation: u32,
    entry: Option<PendingCall>,
}

impl PendingCalls {
    /// Returns the number of pending calls.
    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Returns true if a call is waiting for its response. Started streams do not count.
    pub(super) fn awaits_response(&self) -> bool {
        let mut calls = self.slots.iter().filter_map(|slot| slot.entry.as_ref());
        self.len() > 0 && calls.any(|call| call.deadline.is_some())
    }

    /// Returns the time at which to call [`expire`](Self::expire) next.
    pub(super) fn next_wakeup(&self) -> Option<Instant> {
        self.next_wakeup
    }

    /// Inserts a call. Returns its request ID and whether the next wakeup moved earlier.
    pub(super) fn insert(&mut self, waiter: CallWaiter, deadline: Instant) -> (u64, bool) {
        let entry = Some(PendingCall {
            waiter,
            deadline: Some(deadline),
        });
        let index = match self.free.pop() {
            Some(index) => {
                self.slots[index as usize].entry = entry;
                index
            }
            None => {
                self.slots.push(CallSlot {
                    generation: 1,
                    entry,
                });
                (self.slots.len() - 1) as u32
            }
        };
        let earlier = self
            .next_wakeup
            .is_none_or(|next_wakeup| deadline < next_wakeup);
        if earlier {
            self.next_wakeup = Some(deadline);
        }
        let generation = self.slots[index as usize].generation;
        (u64::from(generation) << 32 | u64::from(index), earlier)
    }

    /// Returns the call with this ID, if it is still pending.
    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut PendingCall> {
        self.slot(id)?.entry.as_mut()
    }

    /// Removes and returns the call with this ID, if it is still pending.
    pub(super) fn remove(&mut self, id: u64) -> Option<PendingCall> {
        let slot = self.slot(id)?;
        let entry = slot.entry.take()?;
        slot.generation = slot.generation.wrapping_add(1).max(1);
        self.free.push(id as u32);
        Some(entry)
    }

    /// Removes and returns all expired calls, and sets the next wakeup for the rest.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<(u64, PendingCall)> {
        let mut due = Vec::new();
        let mut earliest: Option<Instant> = None;
        for (index, slot) in self.slots.iter().enumerate() {
            let Some(deadline) = slot.entry.as_ref().and_then(|call| call.deadline) else {
                continue;
            };
            if deadline <= now {
                due.push(u64::from(slot.generation) << 32 | index as u64);
            } else if earliest.is_none_or(|earliest| deadline < earliest) {
                earliest = Some(deadline);
            }
        }
        self.next_wakeup = earliest.map(|deadline| deadline.max(now + TIMER_GRANULARITY));
        due.into_iter()
            .filter_map(|id| Some((id, self.remove(id)?)))
            .collect()
    }

    /// Removes and returns all calls.
    pub(super) fn drain(&mut self) -> Vec<PendingCall> {
        self.next_wakeup = None;
        self.free.clear();
        std::mem::take(&mut self.slots)
            .into_iter()
            .filter_map(|slot| slot.entry)
            .collect()
    }

    fn slot(&mut self, id: u64) -> Option<&mut CallSlot> {
        let generation = (id >> 32) as u32;
        let index = id as u32;
        self.slots
            .get_mut(index as usize)
            .filter(|slot| slot.generation == generation)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;
    use crate::env::clock;

    fn waiter() -> CallWaiter {
        CallWaiter::Callback(Box::new(|_| {}))
    }

    #[derive(Clone, Debug)]
    enum ModelOp {
        Insert { deadline_ms: u64 },
        Remove(prop::sample::Index),
        Expire { at_ms: u64 },
    }

    fn steps() -> impl Strategy<Value = ModelOp> {
        prop_oneof![
            (1u64..1_000).prop_map(|deadline_ms| ModelOp::Insert { deadline_ms }),
            any::<prop::sample::Index>().prop_map(ModelOp::Remove),
            (0u64..1_000).prop_map(|at_ms| ModelOp::Expire { at_ms }),
        ]
    }

    proptest! {
        /// Compares the slab with a plain map: each ID completes once, no ID is reused and no
        /// deadline is missed.
        #[test]
        fn behaves_like_a_map_of_deadlines(steps in prop::collection::vec(steps(), 0..200)) {
            let start = clock::now();
            let at = |ms: u64| start + Duration::from_millis(ms);
            let mut pending = PendingCalls::default();
            let mut model: HashMap<u64, u64> = HashMap::new();
            let mut used = Vec::new();
            for step in steps {
                match step {
                    ModelOp::Insert { deadline_ms } => {
                        let (id, _) = pending.insert(waiter(), at(deadline_ms));
                        prop_assert!(id != 0 && !used.contains(&id));
                        used.push(id);
                        model.insert(id, deadline_ms);
                    }
                    ModelOp::Remove(which) if !used.is_empty() => {
                        let id = *which.get(&used);
                        prop_assert_eq!(pending.remove(id).is_some(), model.remove(&id).is_some());
                    }
                    ModelOp::Remove(_) => {}
                    ModelOp::Expire { at_ms } => {
                        let expired = pending.expire(at(at_ms));
                        let before = model.len();
                        model.retain(|_, deadline_ms| *deadline_ms > at_ms);
                        prop_assert_eq!(expired.len(), before - model.len());
                        prop_assert!(expired.iter().all(|(id, _)| !model.contains_key(id)));
                        let min_wakeup = at(at_ms) + TIMER_GRANULARITY;
                        let earliest = model.values().min().map(|ms| at(*ms).max(min_wakeup));
                        prop_assert_eq!(pending.next_wakeup(), earliest);
                    }
                }
                prop_assert_eq!(pending.len(), model.len());
            }
            prop_assert_eq!(pending.drain().len(), model.len());
            prop_assert_eq!(pending.len(), 0);
        }
    }

    #[test]
    fn late_response_does_not_match_a_reused_slot() {
        let mut pending = PendingCalls::default();
        let (first, _) = pending.insert(waiter(), clock::now());
        pending.remove(first).expect("call is pending");
        let (second, _) = pending.insert(waiter(), clock::now());
        assert_eq!(first as u32, second as u32);
        assert!(pending.remove(first).is_none());
        assert!(pending.remove(second).is_some());
    }

    #[test]
    fn insert_reports_only_an_earlier_wakeup() {
        let now = clock::now();
        let mut pending = PendingCalls::default();
        let mut moves_earlier = |ms| pending.insert(waiter(), now + Duration::from_millis(ms)).1;
        assert!(moves_earlier(50));
        assert!(!moves_earlier(60));
        assert!(moves_earlier(40));
    }
}
