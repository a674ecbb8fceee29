//! A leader's write queue, and the barrier that pauses it for an [export
//! snapshot](crate::worker::export_snapshot).

use std::pin::pin;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::PendingWrite;
use super::proposal_queue::ProposalQueue;
use crate::context::write_limits::QueueLimits;
use crate::replica::Replica;

/// A replica's proposal queue, with a notification for when it has drained.
pub(crate) struct WriteQueue {
    queue: Mutex<ProposalQueue<PendingWrite>>,
    /// Notified when a queue paused by a barrier has [drained](ProposalQueue::is_drained).
    drained: Notify,
}

impl WriteQueue {
    /// Creates an empty queue.
    pub(crate) fn new(limits: QueueLimits) -> Self {
        Self {
            queue: Mutex::new(ProposalQueue::new(limits)),
            drained: Notify::new(),
        }
    }

    /// Locks the queue. Hold the guard only briefly.
    pub(crate) fn lock(&self) -> MutexGuard<'_, ProposalQueue<PendingWrite>> {
        self.queue.lock()
    }

    /// Records that an in-flight entry completed or was never appended.
    pub(crate) fn finish_entry(&self) {
        let is_drained = {
            let mut queue = self.queue.lock();
            queue.finish_entry();
            queue.is_drained()
        };
        if is_drained {
            self.drained.notify_waiters();
        }
    }
}

/// Guard that pauses a replica's queued and new writes. They are proposed when it is dropped.
pub(crate) struct WriteBarrier(Arc<Replica>);

impl WriteBarrier {
    /// Pauses proposals on `replica`.
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        replica.writes.lock().add_barrier();
        Self(replica)
    }

    /// Returns the paused replica.
    pub(crate) fn replica(&self) -> &Arc<Replica> {
        &self.0
    }

    /// Waits until every previously proposed write is applied locally, or its outcome became
    /// unknown through loss of leadership.
    pub(crate) async fn wait_drained(&self) {
        loop {
            let mut drained = pin!(self.0.writes.drained.notified());
            // Register before checking, so that a completion in between is not missed.
            drained.as_mut().enable();
            if self.0.writes.lock().is_drained() {
                return;
            }
            drained.await;
        }
    }
}

impl Drop for WriteBarrier {
    fn drop(&mut self) {
        self.0.writes.lock().remove_barrier();
        self.0.propose();
    }
}
