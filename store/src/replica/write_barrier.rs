//! The writes that wait at a leader, and holding them back for a [cut](crate::worker::export_snapshot).

use std::pin::pin;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::Replica;
use super::proposal_queue::{Bounds, Queue};
use super::writes::Waiting;

/// A replica's queue, and who waits for it to settle.
pub(super) struct Writes {
    queue: Mutex<Queue<Waiting>>,
    /// Notified when a queue that a cut holds has [settled](Queue::is_settled).
    settled: Notify,
}

impl Writes {
    /// Nothing waits.
    pub(super) fn new(bounds: Bounds) -> Self {
        Self {
            queue: Mutex::new(Queue::new(bounds)),
            settled: Notify::new(),
        }
    }

    /// The queue, for a moment.
    pub(super) fn lock(&self) -> MutexGuard<'_, Queue<Waiting>> {
        self.queue.lock()
    }

    /// An entry in flight was answered, or was never appended.
    pub(super) fn landed(&self) {
        let is_settled = {
            let mut queue = self.queue.lock();
            queue.landed();
            queue.is_settled()
        };
        if is_settled {
            self.settled.notify_waiters();
        }
    }
}

/// Holds back what waits at a replica, and what comes, until it is dropped; then that is proposed.
pub(crate) struct HeldWrites(Arc<Replica>);

impl HeldWrites {
    /// Begins to.
    pub(crate) fn begin(replica: Arc<Replica>) -> Self {
        replica.writes.lock().begin_cut();
        Self(replica)
    }

    /// Whose writes they are.
    pub(crate) fn replica(&self) -> &Arc<Replica> {
        &self.0
    }

    /// Waits until every write that was proposed before is applied here, or this replica has lost sight of it with its leadership.
    pub(crate) async fn settled(&self) {
        loop {
            let mut settled = pin!(self.0.writes.settled.notified());
            // Listens before it looks, so that what lands in between is not missed.
            settled.as_mut().enable();
            if self.0.writes.lock().is_settled() {
                return;
            }
            settled.await;
        }
    }
}

impl Drop for HeldWrites {
    fn drop(&mut self) {
        self.0.writes.lock().end_cut();
        self.0.propose();
    }
}
