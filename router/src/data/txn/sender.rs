//! The state that a router's transactions share: their IDs, their limits and deferred cleanups.
//!
//! A cross-range transaction locks its *secondaries*, the keys outside its anchor's range, and then
//! commits in the anchor's range. That range keeps a *decision*, the commit record, until all
//! secondaries are written (`docs/internals/transactions.md`).

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::txn::{TxnId, TxnTimestamp};
use holdfast_common::types::key::{Key, Span};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::task::TaskTracker;

use super::clock::TxnClock;
use super::finish::{CLEANUP_TIMEOUT, forget};
use super::latches::{FailureRate, Latches};
use super::lock_order::ContentionTracker;
use super::lock_resolver::resolve_txn;
use crate::cluster::dispatch::sender::RequestSender;

/// Maximum number of the router's own transactions with a deferred cleanup: one that has failed to
/// release its locks, and is retried in the background.
const MAX_DEFERRED_CLEANUPS: usize = 64;

/// Number of keys of ended leases that a router deletes at a time.
pub(crate) const MAX_REVOKING_KEYS: usize = 1_024;
/// Number of retries of a deferred cleanup. The backoff starts at the cleanup timeout and doubles.
const MAX_CLEANUP_RETRIES: u32 = 6;

/// Maximum number of in-flight cross-range transactions, including those whose clients have
/// disconnected.
pub(crate) const MAX_IN_FLIGHT_TXNS: u32 = 4_096;

/// Interval at which the decisions of finished transactions are deleted, in milliseconds.
const FORGET_INTERVAL_MS: u64 = 100;

/// A [`RequestSender`] that can also coordinate transactions.
#[derive(Clone)]
pub(crate) struct TxnSender {
    sender: RequestSender,
    /// The state that the transactions of all workers share.
    pub manager: Arc<TxnManager>,
}

impl TxnSender {
    /// Creates the sender of the first worker.
    pub(crate) fn new(sender: RequestSender) -> Self {
        let manager = Arc::new(TxnManager {
            clock: TxnClock::new(clock::random_id(), clock::wall_ms(), clock::now()),
            detached_tasks: TaskTracker::new(),
            in_flight_permits: Arc::new(Semaphore::new(MAX_IN_FLIGHT_TXNS as usize)),
            cleanup_permits: Arc::new(Semaphore::new(MAX_DEFERRED_CLEANUPS)),
            contention: ContentionTracker::default(),
            latches: Latches::default(),
            failures: FailureRate::default(),
            revocation_permits: Semaphore::new(MAX_REVOKING_KEYS),
        });
        Self { sender, manager }
    }

    /// See [`RequestSender::for_worker`].
    pub(crate) fn for_worker(&self, worker: usize) -> Self {
        let sender = self.sender.for_worker(worker);
        let manager = self.manager.clone();
        Self { sender, manager }
    }
}

impl Deref for TxnSender {
    type Target = RequestSender;

    fn deref(&self) -> &RequestSender {
        &self.sender
    }
}

/// The state of the transactions that this router coordinates.
pub(crate) struct TxnManager {
    /// Tasks that outlive their requests and may still write.
    pub detached_tasks: TaskTracker,
    clock: TxnClock,
    in_flight_permits: Arc<Semaphore>,
    cleanup_permits: Arc<Semaphore>,
    /// Recent lock conflicts. While there are many, transactions do not lock ranges in parallel.
    pub(super) contention: ContentionTracker,
    /// In-memory mutexes that order this router's transactions that both test and write a key.
    pub latches: Latches,
    /// The failures of the transactions that take latches.
    pub(super) failures: FailureRate,
    /// Limits the deletion of the keys of large leases to [`MAX_REVOKING_KEYS`] at a time.
    pub revocation_permits: Semaphore,
}

impl TxnManager {
    /// Returns the ID for an attempt that starts now.
    pub(super) fn next_id(&self) -> TxnId {
        self.clock.next_id(clock::now())
    }

    /// Advances the clock past `floor`. Attempts that started at or before it can no longer commit.
    pub(super) fn advance_clock(&self, floor: TxnTimestamp) {
        self.clock.advance_to(floor, clock::now());
    }

    /// Returns a permit for one in-flight transaction, or `None` at the limit.
    pub(super) fn try_acquire_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.in_flight_permits.clone().try_acquire_owned().ok()
    }

    /// Waits until no transaction holds an in-flight permit, which includes committing or releasing
    /// its secondaries.
    pub(crate) async fn wait_idle(&self) {
        self.detached_tasks.close();
        self.detached_tasks.wait().await;
        // The semaphore is never closed.
        let _ = self
            .in_flight_permits
            .acquire_many(MAX_IN_FLIGHT_TXNS)
            .await;
    }
}

/// Deletes a finished transaction's decision (its commit record) at the end of the current
/// interval. No request waits for that, and the deletions that reach a range together share a Raft
/// entry.
pub(super) async fn forget_in_batch(sender: TxnSender, id: TxnId, anchor: Key) {
    // If there are too many background tasks, or the router is shutting down, delete it at once.
    // The caller still holds its in-flight permit, which limits these requests and makes the
    // shutdown wait for them.
    let tasks = sender.manager.detached_tasks.clone();
    if tasks.is_closed() || tasks.len() >= MAX_IN_FLIGHT_TXNS as usize {
        return forget(&sender, id, anchor).await;
    }

    let delay_ms = FORGET_INTERVAL_MS - clock::wall_ms() % FORGET_INTERVAL_MS;
    tasks.spawn(async move {
        clock::sleep(Duration::from_millis(delay_ms)).await;
        forget(&sender, id, anchor).await;
    });
}

/// Retries the cleanup of one of this router's transactions in the background, after a range was
/// unavailable. Otherwise its locks might stay, because no other request may ever touch those keys.
pub(super) fn schedule_cleanup(sender: &TxnSender, id: TxnId, anchor: Key, locked: Vec<Span>) {
    // Without a permit, the locks are resolved by the next request that hits them.
    let Ok(permit) = sender.manager.cleanup_permits.clone().try_acquire_owned() else {
        return;
    };
    let sender = sender.clone();
    tokio::spawn(async move {
        let _permit = permit;
        for doublings in 0..MAX_CLEANUP_RETRIES {
            clock::sleep(clock::jittered(CLEANUP_TIMEOUT * (1 << doublings))).await;
            if resolve_txn(&sender, id, &anchor, &locked, CLEANUP_TIMEOUT).await {
                return;
            }
        }
    });
}
