//! Batched ReadIndex (Raft thesis, section 6.4): reads without a lease share one quorum round.
//!
//! A round only covers reads that arrived before it began, so reads that arrive during a round are
//! batched for the next. Each range has at most one round in flight, however many reads are
//! waiting.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::proto::kv::{self, Error, GetRequest, GetResponse, ScanRequest, ScanResponse};
use holdfast_common::rpc::Reply;
use holdfast_common::types::key::Key;
use parking_lot::Mutex;

use super::{point, scan};
use crate::metrics::{self, Op, OpResult, ReadPath};
use crate::replica::Replica;

/// Retry delay returned to a read that is rejected because the queue is full, in milliseconds.
const BUSY_RETRY_MS: u32 = 20;

/// A read waiting for a ReadIndex round.
pub(crate) enum PendingRead {
    /// A point read.
    Get(GetRequest, Reply),
    /// One page of a scan.
    Scan(ScanRequest, Reply),
    /// A point read for the explain API, with its arrival time.
    Explain(GetRequest, Reply, Instant),
}

impl PendingRead {
    /// Returns true for a point read.
    pub(crate) fn is_get(&self) -> bool {
        matches!(self, Self::Get(..) | Self::Explain(..))
    }

    /// Returns the key of a point read.
    pub(crate) fn key(&self) -> Option<&Key> {
        match self {
            Self::Get(request, _) | Self::Explain(request, ..) => Some(&request.key),
            Self::Scan(..) => None,
        }
    }

    /// Responds with `error`.
    pub(crate) fn reject(self, error: &Error) {
        match self {
            Self::Get(_, reply) | Self::Explain(_, reply, _) => {
                metrics::record_ops(Op::Get, OpResult::from_error(error), 1);
                reply.send(proto::encode(&Err::<GetResponse, _>(error)));
            }
            Self::Scan(_, reply) => {
                metrics::record_ops(Op::Scan, OpResult::from_error(error), 1);
                reply.send(proto::encode(&Err::<ScanResponse, _>(error)));
            }
        }
    }
}

/// One replica's reads that are waiting for ReadIndex.
#[derive(Default)]
pub(crate) struct ReadIndexQueue(Mutex<ReadIndexBatch>);

#[derive(Default)]
struct ReadIndexBatch {
    pending: Vec<(Instant, PendingRead)>,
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
    /// Queues a read for the next ReadIndex round. Rejects it immediately if the queue is full.
    pub(crate) fn enqueue_read_index(self: &Arc<Self>, read: PendingRead) {
        let mut batch = self.read_index_queue.0.lock();
        if batch.pending.len() >= self.ctx.queue_limits.items {
            drop(batch);
            return read.reject(&Error::Busy {
                retry_after_ms: BUSY_RETRY_MS,
            });
        }
        batch.pending.push((clock::now(), read));
        let is_first = !std::mem::replace(&mut batch.running, true);
        drop(batch);
        if is_first {
            tokio::spawn(run_rounds(self.clone()));
        }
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
            metrics::record_read_duration(ReadPath::ReadIndex, oldest.elapsed());
        }
        let first_get = reads
            .iter()
            .find(|(_, read)| read.is_get())
            .map(|(since, _)| *since);
        for (_, read) in reads {
            match (&confirmed, read) {
                (Err(error), read) => read.reject(error),
                (Ok(()), PendingRead::Get(request, reply)) => {
                    point::serve_after_read_index(&replica, request, reply)
                }
                (Ok(()), PendingRead::Scan(request, reply)) => {
                    scan::start(&replica, request, 0, reply)
                }
                (Ok(()), PendingRead::Explain(request, reply, arrived)) => {
                    point::explain(
                        &replica,
                        &request,
                        0,
                        kv::ReadPath::ReadIndex,
                        arrived,
                        reply,
                    );
                }
            }
        }
        if let Some(since) = first_get.filter(|_| confirmed.is_ok()) {
            metrics::record_op_duration(Op::Get, since.elapsed());
        }
    }
}
