//! Heartbeat batching: coalesces the heartbeats of all Raft groups that two processes share into
//! one message.
//!
//! A thousand groups with a 200 ms heartbeat interval would send 5,000 messages per second to a
//! peer, and receive as many responses. Instead, heartbeats wait briefly to be batched. The delay
//! grows with the number of groups, up to
//! [`RaftTimings::heartbeat_batch_delay`](crate::network::RaftTimings::heartbeat_batch_delay).
//! With few groups there is little to batch, and reads that must confirm leadership also take this
//! path and should not wait. The first heartbeat after an idle period is sent immediately.
//!
//! The batching task runs only while there are heartbeats to send.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::proto::raft::{
    AppendResponse, GroupHeartbeat, HeartbeatBatch, HeartbeatBatchResponse,
    MAX_HEARTBEATS_PER_BATCH, RaftRejection,
};
use holdfast_common::proto::{self, DecodeError, method};
use holdfast_common::rpc;
use holdfast_common::rpc::Lane;
use holdfast_common::telemetry::scoped::GaugeGuard;
use holdfast_common::types::ids::StoreId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::OutboundShared;
use super::failure::{SendFailure, decode_response};
use super::per_store::PerStore;
use crate::metrics::MessageType;

/// Batching delay added for each group that shares the batcher.
const BATCH_DELAY_PER_GROUP: Duration = Duration::from_micros(200);

/// Maximum number of heartbeats queued for one peer. Each group has one in flight, so this exceeds
/// any realistic number of groups.
const MAX_QUEUED_HEARTBEATS: usize = 16 * MAX_HEARTBEATS_PER_BATCH;

type HeartbeatResult = Result<AppendResponse, SendFailure>;

/// The batchers of a process, one for each store that hosts a follower of a local leader.
pub(super) type HeartbeatBatchers = PerStore<HeartbeatBatcher>;

/// One group's handle to the shared batcher for a peer.
pub(super) struct HeartbeatSender {
    batcher: Arc<HeartbeatBatcher>,
    shared: Arc<OutboundShared>,
}

/// Batches the heartbeats for one peer store.
pub(super) struct HeartbeatBatcher {
    store: StoreId,
    /// Number of live senders that use this batcher.
    senders: AtomicU32,
    queue: Mutex<HeartbeatQueue>,
    last_rtt: Mutex<Option<GaugeGuard>>,
}

#[derive(Default)]
struct HeartbeatQueue {
    pending: Vec<PendingHeartbeat>,
    /// True while the batching task is running.
    task_running: bool,
}

struct PendingHeartbeat {
    heartbeat: GroupHeartbeat,
    response_tx: oneshot::Sender<HeartbeatResult>,
}

impl HeartbeatSender {
    /// Creates a sender for heartbeats to `store`.
    pub(super) fn new(shared: &Arc<OutboundShared>, store: StoreId) -> Self {
        let batcher = shared
            .heartbeat_batchers
            .get_or_create(store, || HeartbeatBatcher::new(store));
        batcher.senders.fetch_add(1, Ordering::Relaxed);
        Self {
            batcher,
            shared: shared.clone(),
        }
    }

    /// Queues a heartbeat for the next batch, and returns a receiver for its response.
    pub(super) fn push(
        &self,
        heartbeat: GroupHeartbeat,
    ) -> Result<oneshot::Receiver<HeartbeatResult>, SendFailure> {
        let (response_tx, response_rx) = oneshot::channel();
        let mut queue = self.batcher.queue.lock();
        if queue.pending.len() >= MAX_QUEUED_HEARTBEATS {
            return Err(SendFailure::HeartbeatQueueFull);
        }
        queue.pending.push(PendingHeartbeat {
            heartbeat,
            response_tx,
        });
        if !std::mem::replace(&mut queue.task_running, true) {
            drop(queue);
            tokio::spawn(self.batcher.clone().run(self.shared.clone()));
        }
        Ok(response_rx)
    }
}

impl Drop for HeartbeatSender {
    fn drop(&mut self) {
        self.batcher.senders.fetch_sub(1, Ordering::Relaxed);
    }
}

impl HeartbeatBatcher {
    fn new(store: StoreId) -> Self {
        Self {
            store,
            senders: AtomicU32::new(0),
            queue: Mutex::default(),
            last_rtt: Mutex::default(),
        }
    }

    /// Sends batches until the queue is empty.
    async fn run(self: Arc<Self>, shared: Arc<OutboundShared>) {
        loop {
            // Let other groups that tick at the same instant join the batch.
            tokio::task::yield_now().await;
            let Some(pending) = self.take_pending() else {
                return;
            };
            self.send(&shared, pending);
            let senders = self.senders.load(Ordering::Relaxed);
            clock::sleep(batch_delay(senders, shared.timings.heartbeat_batch_delay)).await;
        }
    }

    /// Takes the queued heartbeats whose callers are still waiting. If there are none, marks the
    /// task as stopped and returns `None`.
    fn take_pending(&self) -> Option<Vec<PendingHeartbeat>> {
        let mut queue = self.queue.lock();
        let mut pending = std::mem::take(&mut queue.pending);
        pending.retain(|pending| !pending.response_tx.is_closed());
        queue.task_running = !pending.is_empty();
        queue.task_running.then_some(pending)
    }

    fn send(self: &Arc<Self>, shared: &Arc<OutboundShared>, mut pending: Vec<PendingHeartbeat>) {
        let Some(address) = shared.resolver.address(self.store) else {
            return fail_all(pending, &SendFailure::NoAddress(self.store));
        };

        // Heartbeats have their own connection, which may work while the one for appends is
        // stalled. A leader that cannot send entries must not keep its followers from electing
        // another, so it sends no heartbeats either.
        if shared.client.is_stalled(&address) {
            return fail_all(pending, &SendFailure::Stalled);
        }

        let peer = shared.client.peer(&address, Lane::Control);
        while !pending.is_empty() {
            let rest = pending.split_off(pending.len().min(MAX_HEARTBEATS_PER_BATCH));
            let message = HeartbeatBatch {
                heartbeats: pending.iter().map(|pending| pending.heartbeat).collect(),
            };
            let sent_at = clock::now();
            shared.metrics.sent[MessageType::Heartbeats].increment(1);
            let batcher = self.clone();
            let metrics = shared.metrics;
            let info = peer.info();
            // A response is of use for as long as the lease that it would renew.
            peer.call_with(
                method::RAFT_HEARTBEATS,
                proto::encode(&message),
                sent_at + shared.timings.election_max,
                move |result| {
                    *batcher.last_rtt.lock() = info.filter(|_| result.is_ok()).map(|info| {
                        let rtt = sent_at.elapsed();
                        metrics.rtt.record(rtt);
                        metrics.last_rtt.with(info.name.clone()).export(rtt)
                    });
                    distribute_responses(pending, result);
                },
            );
            pending = rest;
        }
    }
}

/// Returns the batching delay for the given number of groups.
fn batch_delay(senders: u32, max_delay: Duration) -> Duration {
    BATCH_DELAY_PER_GROUP.saturating_mul(senders).min(max_delay)
}

/// Delivers each response of a batch to its caller.
fn distribute_responses(pending: Vec<PendingHeartbeat>, result: Result<Bytes, rpc::Error>) {
    let responses = match decode_responses(result, pending.len()) {
        Ok(responses) => responses,
        Err(failure) => return fail_all(pending, &failure),
    };
    for (pending, response) in pending.into_iter().zip(responses) {
        // The caller may have stopped waiting.
        let _ = pending
            .response_tx
            .send(response.map_err(SendFailure::from));
    }
}

fn decode_responses(
    result: Result<Bytes, rpc::Error>,
    expected: usize,
) -> Result<Vec<Result<AppendResponse, RaftRejection>>, SendFailure> {
    let HeartbeatBatchResponse { responses } = decode_response(&result?)?;
    if responses.len() != expected {
        return Err(DecodeError::Malformed(postcard::Error::DeserializeUnexpectedEnd).into());
    }
    Ok(responses)
}

fn fail_all(pending: Vec<PendingHeartbeat>, failure: &SendFailure) {
    for pending in pending {
        let _ = pending.response_tx.send(Err(failure.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_delay_grows_with_groups_up_to_the_maximum() {
        let max_delay = Duration::from_millis(10);
        assert_eq!(batch_delay(1, max_delay), Duration::from_micros(200));
        assert_eq!(batch_delay(50, max_delay), max_delay);
        assert_eq!(batch_delay(u32::MAX, max_delay), max_delay);
    }

    #[test]
    fn rejected_batch_is_not_malformed() {
        let body = proto::encode(&Err::<(), _>(RaftRejection::Busy));
        let result = decode_responses(Ok(body), 1);
        assert!(matches!(
            result,
            Err(SendFailure::Rejected(RaftRejection::Busy))
        ));
    }
}
