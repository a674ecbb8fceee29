//! Batched ReadIndex (Raft thesis, section 6.4): reads without a lease share one quorum round.
//!
//! A round only covers reads that arrived before it began, so reads that arrive during a round are
//! batched for the next. Each range has at most one round in flight, however many reads are
//! waiting.

use std::sync::Arc;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::{self, Error};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::lease::LeaseState;
use crate::metrics::{METRICS, ReadPath};
use crate::replica::Replica;
use crate::replica::write::stopping_error;

/// Error for a read that does not fit in the queue.
const QUEUE_FULL: Error = Error::Busy { retry_after_ms: 20 };

/// One replica's reads that are waiting for ReadIndex.
#[derive(Default)]
pub(crate) struct ReadIndexQueue(Mutex<ReadIndexBatch>);

#[derive(Default)]
struct ReadIndexBatch {
    pending: Vec<(Instant, oneshot::Sender<Result<(), Error>>)>,
    /// True while a task is running rounds.
    running: bool,
}

impl ReadIndexQueue {
    /// Returns true if no read is waiting and no round is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        !self.0.lock().running
    }
}

impl Replica {
    /// Confirms that this replica was the leader at some time during the call, by its lease or else
    /// with the next ReadIndex round.
    ///
    /// # Errors
    /// Fails if it is not the leader, has no quorum, or too many reads are waiting.
    pub(crate) async fn confirm_leadership(self: &Arc<Self>) -> Result<kv::ReadPath, Error> {
        match self.lease() {
            LeaseState::Valid => return Ok(kv::ReadPath::Lease),
            LeaseState::NotLeader => return Err(self.redirect()),
            LeaseState::Expired if !self.is_serving_leader() => return Err(self.not_leader()),
            LeaseState::Expired => {}
        }

        // A round in flight may have reached the followers before this read arrived, so it proves
        // nothing for the read.
        let (sender, confirmed) = oneshot::channel();
        {
            let mut batch = self.read_index_queue.0.lock();
            if batch.pending.len() >= self.ctx.queue_limits.items {
                return Err(QUEUE_FULL);
            }
            batch.pending.push((clock::now(), sender));
            if !std::mem::replace(&mut batch.running, true) {
                tokio::spawn(run_rounds(self.clone()));
            }
        }
        confirmed.await.map_err(|_| stopping_error())??;
        Ok(kv::ReadPath::ReadIndex)
    }
}

async fn run_rounds(replica: Arc<Replica>) {
    loop {
        let reads = {
            let mut batch = replica.read_index_queue.0.lock();
            if batch.pending.is_empty() {
                batch.running = false;
                return;
            }
            std::mem::take(&mut batch.pending)
        };
        let confirmed = replica.read_index().await;
        if let Some((oldest, _)) = reads.first() {
            METRICS.read_duration[ReadPath::ReadIndex].record(oldest.elapsed());
        }
        for (_, read) in reads {
            // The read may have been cancelled.
            let _ = read.send(confirmed.clone());
        }
    }
}
