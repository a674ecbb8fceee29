//! Expiry worker: commits the deletion of records whose TTL has passed.
//!
//! The worker reads the store's [expiry index](crate::storage::record_index) up to the current time
//! and proposes deletes to the ranges that this store leads. Apply checks each expiry time again.
//! The worker has no per-range schedule, so splits, merges and elections need no handover.
//!
//! The *main scan* visits each row once, when it becomes due. The *retry scan* revisits rows until
//! they are gone: their key may be locked, the proposal may fail, or this store may become the
//! leader later. The scans are separate so that a backlog of such rows does not delay new ones.
//!
//! Both read the index, which is sorted by expiry time, in *chunks* of about 1 MiB. When the retry
//! scan reaches the current time, it starts again at the first row that may remain.
//!
//! The worker also frees the expired idempotency keys of ranges that receive no writes.

mod scan;

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::kv;
use holdfast_common::proto::txn::LockInfo;
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::key::Key;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::scan::{IndexPosition, OverdueChunk};
use crate::context::flow::WriteLimit;
use crate::fsm::state::MergeState;
use crate::host::Host;
use crate::replica::Replica;
use crate::storage::disk_budget::WriteKind;
use crate::storage::engine::Error;

/// Time between readings of the wall clock, which may jump. Also the longest wait for the deletes
/// of one chunk, so that a slow range does not hold up the others.
const TICK_INTERVAL: Duration = Duration::from_millis(200);

/// Time between checks for ranges whose idempotency keys have all expired.
const IDEMPOTENCY_INTERVAL: Duration = Duration::from_secs(2);

/// Time after which a range's task gives up. This bounds the number of chunks in memory.
const TASK_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of deletes that one range has in flight.
const MAX_KEYS_PER_PROPOSAL: usize = 256;

/// Maximum number of ranges that have deletes in flight.
const MAX_PROPOSING_RANGES: usize = 128;

/// Maximum number of locks that wait to be reported to a router.
const MAX_REPORTED_LOCKS: usize = 64;

/// Runs the worker until `shutdown`, or until the engine fails.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    let mut worker = ExpiryWorker {
        host,
        main: IndexPosition::END,
        retry: IndexPosition::END,
        next_retry: IndexPosition::END,
        tasks: JoinSet::new(),
        busy: BTreeSet::new(),
        permits: Arc::new(Semaphore::new(MAX_PROPOSING_RANGES)),
    };
    let mut ticks = clock::every(TICK_INTERVAL);
    let mut idempotency_checked = clock::now();
    // A step is never cancelled, so no engine snapshot outlives the worker.
    while !shutdown.is_cancelled()
        && let Ok(has_more) = worker.step().await
    {
        if idempotency_checked.elapsed() >= IDEMPOTENCY_INTERVAL {
            idempotency_checked = clock::now();
            worker.expire_idempotency_keys();
        }
        if !has_more {
            shutdown.run_until_cancelled(ticks.tick()).await;
        }
    }
    worker.tasks.shutdown().await;
}

struct ExpiryWorker {
    host: Arc<Host>,
    /// Position of the main scan.
    main: IndexPosition,
    /// Position of the retry scan.
    retry: IndexPosition,
    /// The first row that either scan has found since the retry scan last started.
    next_retry: IndexPosition,
    /// At most one task for each range.
    tasks: JoinSet<RangeId>,
    /// The ranges in `tasks`.
    busy: BTreeSet<RangeId>,
    permits: Arc<Semaphore>,
}

impl ExpiryWorker {
    /// Advances each scan by at most one chunk. Returns true if the next step should not wait.
    async fn step(&mut self) -> Result<bool, Error> {
        while let Some(Ok(range)) = self.tasks.try_join_next() {
            self.busy.remove(&range);
        }
        // Deletes are writes too, so propose none during a write stall.
        if self.host.ctx.flow.limit() == WriteLimit::Stopped {
            return Ok(false);
        }

        let now_ms = clock::wall_ms();
        let mut has_more = false;
        // A row may have been added behind the main scan, for example by a Raft snapshot.
        let added_ms = self.host.ctx.engine.take_earliest_expiry();
        self.main.rewind(IndexPosition::at(added_ms));
        // If the retry scan has no due row left, start it again.
        if self.retry.expires_ms > now_ms {
            let start = mem::replace(&mut self.next_retry, IndexPosition::END);
            // If the clock went back, the main scan has passed rows that are no longer due.
            self.main.rewind(mem::replace(&mut self.retry, start));
        }

        if self.main.expires_ms <= now_ms {
            (self.main, _) = self.expire_chunk(self.main.clone(), now_ms).await?;
        }
        if self.retry.expires_ms <= now_ms {
            let (next, is_stuck) = self.expire_chunk(self.retry.clone(), now_ms).await?;
            if next.expires_ms <= now_ms {
                // If no key could be proposed, wait for the next tick. Otherwise the worker would
                // spin over rows that it cannot delete.
                (self.retry, has_more) = (next, !is_stuck);
            } else {
                // The retry scan is finished. The main scan must visit the rows from `next` on,
                // even if it passed them before the clock went back.
                self.retry = IndexPosition::END;
                self.main.rewind(next);
            }
        }
        Ok(has_more || self.main.expires_ms <= now_ms)
    }

    /// Proposes deletes for the chunk at `start`. Returns the position after it, and true if it has
    /// keys but none of them could be proposed.
    async fn expire_chunk(
        &mut self,
        start: IndexPosition,
        now_ms: u64,
    ) -> Result<(IndexPosition, bool), Error> {
        let engine = &self.host.ctx.engine;
        let chunk = engine.read(move |view| OverdueChunk::read(view, &start, now_ms));
        let chunk = chunk.await?;
        if chunk.keys.is_empty() {
            return Ok((chunk.next, false));
        }

        // Any of these deletes may fail or be skipped, so the retry scan must return here.
        self.next_retry.rewind(chunk.first);
        let mut is_stuck = true;
        for replica in self.host.replicas().iter() {
            if self.can_propose(replica) {
                let keys = unlocked_keys(replica, &chunk.keys);
                if !keys.is_empty() {
                    is_stuck = false;
                    self.spawn(replica.range, delete_records(replica.clone(), keys));
                }
            }
        }

        let finished = async {
            while let Some(Ok(range)) = self.tasks.join_next().await {
                self.busy.remove(&range);
            }
        };
        let _ = clock::timeout(TICK_INTERVAL, finished).await;
        Ok((chunk.next, is_stuck))
    }

    fn expire_idempotency_keys(&mut self) {
        for replica in self.host.replicas().iter() {
            if all_idempotency_keys_expired(replica) && self.can_propose(replica) {
                self.spawn(replica.range, drop_idempotency_keys(replica.clone()));
            }
        }
    }

    fn can_propose(&self, replica: &Replica) -> bool {
        replica.is_leader()
            && !self.busy.contains(&replica.range)
            && replica.shared.merge_state() == MergeState::Normal
    }

    fn spawn(
        &mut self,
        range: RangeId,
        work: impl Future<Output = Result<(), kv::Error>> + Send + 'static,
    ) {
        let permits = self.permits.clone();
        let work = async move {
            let _permit = permits.acquire().await;
            work.await
        };
        self.busy.insert(range);
        self.tasks.spawn(async move {
            if let Ok(Err(error)) = clock::timeout(TASK_TIMEOUT, work).await {
                tracing::debug!(%range, %error, "failed to propose an expiry; backing off");
                clock::sleep(TICK_INTERVAL).await;
            }
            range
        });
    }
}

/// Returns those of the sorted `keys` that belong to the replica's range and are not locked.
///
/// A lock of an abandoned transaction would block the expiry forever, and only a router can resolve
/// it. So this records the locks that it finds, for the next router that probes this store.
fn unlocked_keys(replica: &Replica, keys: &[Key]) -> Vec<Key> {
    let state = replica.shared.read();
    let Some(range) = &state.descriptor else {
        return Vec::new();
    };
    let owned = keys[keys.partition_point(|key| key.as_bytes() < range.span.start())..]
        .iter()
        .take_while(|key| range.span.contains(key.as_bytes()));
    let mut unlocked = Vec::new();
    let mut reported = replica.ctx.locks_blocking_expiry.lock();
    for key in owned {
        let Some(lock) = state.locks.get(key.as_bytes()) else {
            unlocked.push(key.clone());
            continue;
        };
        // Skip a lock that is already reported. A span lock covers many keys, so one report
        // suffices for all span locks of a transaction.
        let is_new = |it: &LockInfo| it.key != *key && (lock.span.is_none() || it.txn != lock.txn);
        if reported.len() < MAX_REPORTED_LOCKS && reported.iter().all(is_new) {
            reported.push(*lock.holder(key));
        }
    }
    unlocked
}

async fn delete_records(replica: Arc<Replica>, keys: Vec<Key>) -> Result<(), kv::Error> {
    for keys in keys.chunks(MAX_KEYS_PER_PROPOSAL) {
        // Wait for disk space. The engine charges its own rows, so estimate only the Raft log.
        let budget = replica.ctx.engine.disk_budget();
        let log_bytes = keys.iter().map(|key| 2 * key.as_bytes().len() as u64);
        budget.admit(WriteKind::Delete, log_bytes.sum()).await;
        for outcome in replica.expire(keys.to_vec()).await {
            outcome?;
        }
    }
    Ok(())
}

fn all_idempotency_keys_expired(replica: &Replica) -> bool {
    // Idempotency keys expire by the sequencer's clock. An idle store still learns that time, from
    // the requests that history GC sends to the sequencer.
    let now_ms = replica.ctx.sequencer.clock_ms();
    let expiry_ms = replica.shared.read().idempotency_expiry_ms;
    expiry_ms.is_some_and(|expiry_ms| expiry_ms <= now_ms)
}

/// Frees the idempotency keys of an idle range. Apply drops expired keys only when it applies
/// writes, so this proposes `Expire` for the range's first key. That write changes no record unless
/// the record is overdue.
async fn drop_idempotency_keys(replica: Arc<Replica>) -> Result<(), kv::Error> {
    // One entry drops only a limited number of keys, so repeat. The first range starts at the empty
    // string, which is not a valid key, so it uses "\0".
    while all_idempotency_keys_expired(&replica)
        && let Some(range) = replica.descriptor()
        && let Ok(first) = Key::new(range.span.start().clone()).or_else(|_| Key::new("\0"))
    {
        delete_records(replica.clone(), vec![first]).await?;
    }
    Ok(())
}
