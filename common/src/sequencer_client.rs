//! The sequencer client for stores and routers (`docs/internals/sequencer.md`).
//!
//! Allocations and reads of the current revision are batched. A caller never joins a batch that was
//! already sent, because the response could then be older than the call. On a slow network, several
//! batches are in flight: see [`Pipeline`]. The client has its own connections, so its requests do
//! not queue behind data.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::env::clock::{self, Instant};
use crate::proto::lease::{self, LeaseCheck, LeaseRefusal, LeaseVerdict};
use crate::proto::sequencer::{
    Error, Hold, Rejection, Request, Response, RevisionBounds, generation_of,
};
use crate::telemetry::sequencer::SequencerMetrics;
use crate::types::revision::Revision;
use crate::{proto, rpc};

/// Time after which a batch fails.
pub const BATCH_TIMEOUT: Duration = Duration::from_millis(500);

/// Size in bytes from which a batch takes no more callers. See [`Caller::size`].
const MAX_BATCH_BYTES: usize = 1 << 20;

/// Time for which the newest batch must be in flight before another is sent. If the sequencer
/// responds sooner, one batch is in flight at a time, which makes the batches as large as possible.
const PIPELINE_INTERVAL: Duration = Duration::from_millis(1);

/// Maximum number of batches in flight behind the oldest one.
const MAX_PIPELINED: usize = 64;

/// Time without a response from the known leader after which other stores are tried as well.
const HEDGE_DELAY: Duration = Duration::from_millis(100);

/// Interval at which the client checks that a pending lease request was sent to the current leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Bounds of the interval between rounds of the search for a leader. It doubles after each round.
const MIN_SEARCH_INTERVAL: Duration = Duration::from_millis(4);
const MAX_SEARCH_INTERVAL: Duration = Duration::from_millis(64);

/// A round of the search tries this many of the likeliest leaders in [`Locator::addresses`], and as
/// many of the other stores, from a random offset.
const SEARCH_STORES: usize = 4;

const NO_LEADER: &str = "no leader responded; a majority of its replicas must be running";

/// The sequencer as seen from the process that uses the client.
pub trait Locator: Send + Sync + 'static {
    /// Returns the RPC addresses of the stores to try, likely leaders first.
    fn addresses(&self) -> Vec<Arc<str>>;

    /// Returns the RPC address of this process, if it is a store.
    fn local_address(&self) -> Option<Arc<str>> {
        None
    }

    /// Serves `request` without RPC, or returns `None` if this process does not lead the sequencer.
    fn call_local(self: Arc<Self>, _request: Request) -> Option<BoxFuture<'static, Response>> {
        None
    }
}

impl<F: Fn() -> Vec<Arc<str>> + Send + Sync + 'static> Locator for F {
    fn addresses(&self) -> Vec<Arc<str>> {
        self()
    }
}

/// A sequencer client. Clones share their batches and connections.
///
/// Methods with a deadline retry until then, and fail with [`Error::Unavailable`].
#[derive(Clone)]
pub struct SequencerClient {
    transport: Arc<Transport>,
    /// Drained at least once per [`BATCH_TIMEOUT`]. Callers bound their own outstanding calls.
    callers: mpsc::UnboundedSender<Caller>,
}

/// The result of [`SequencerClient::allocate`].
#[derive(Clone, Debug)]
pub struct Allocation {
    /// The first of the revisions.
    pub first: Revision,
    /// True if a backup was being restored. When the restore ends, the history up to then is
    /// compacted, including these revisions.
    pub is_restoring: bool,
    /// One verdict for each lease use of the request, in order.
    pub verdicts: Vec<LeaseVerdict>,
}

enum Caller {
    Allocate(
        u32,
        Vec<LeaseCheck>,
        Box<dyn FnOnce(Result<Allocation, Error>) + Send>,
    ),
    Current(oneshot::Sender<Result<RevisionBounds, Error>>),
}

impl Caller {
    /// Returns the number of revisions to allocate, and the leases to check.
    fn request(&self) -> (u32, &[LeaseCheck]) {
        match self {
            Self::Allocate(count, uses, _) => (*count, uses),
            Self::Current(_) => (0, &[]),
        }
    }

    /// Returns an upper bound on the caller's share of the encoded request, in bytes.
    fn size(&self) -> usize {
        let uses = self.request().1.iter();
        16 + uses
            .map(|(it, _)| 24 + it.key.as_bytes().len())
            .sum::<usize>()
    }
}

impl SequencerClient {
    /// Creates a client that runs on the runtime of `client`. `addresses` returns the stores to
    /// try, likely leaders first.
    pub fn new(
        client: rpc::Client,
        addresses: impl Fn() -> Vec<Arc<str>> + Send + Sync + 'static,
    ) -> Self {
        Self::with_locator(client, Arc::new(addresses))
    }

    /// Like [`new`](Self::new), for a process that may lead the sequencer itself.
    pub fn with_locator(client: rpc::Client, locator: Arc<dyn Locator>) -> Self {
        let runtime = client.runtime().clone();
        let transport = Arc::new(Transport {
            client: client.on_runtime(runtime.clone()),
            parent: client,
            locator,
            leader: Mutex::default(),
            last_batch_failed: AtomicBool::new(false),
            clock_ms: AtomicU64::new(0),
        });
        let (callers, queue) = mpsc::unbounded_channel();
        runtime.spawn(Pipeline::new(transport.clone(), queue).run());
        Self { transport, callers }
    }

    /// Allocates `count` consecutive revisions. The sequencer then checks `uses`, the puts among
    /// these writes that attach a key to a lease. Passes the result to `done`, or an error after
    /// about 500 ms. If the sequencer serves the batch out of order, it is sent again with a new
    /// timeout.
    ///
    /// This method never calls or drops `done`, so the caller may hold a lock. Callbacks run one at
    /// a time in call order, with increasing revisions. They may call this method, and must not
    /// block.
    pub fn allocate(
        &self,
        count: u32,
        uses: Vec<LeaseCheck>,
        done: impl FnOnce(Result<Allocation, Error>) + Send + 'static,
    ) {
        if let Err(unsent) = self
            .callers
            .send(Caller::Allocate(count, uses, Box::new(done)))
        {
            // The runtime is shutting down, so leak `done`: its destructor might take a lock that
            // the caller holds.
            std::mem::forget(unsent);
        }
    }

    /// Returns [`RevisionBounds::clock_ms`] as of the last successful batch, or 0. In a callback of
    /// [`allocate`](Self::allocate), this is the time of that allocation.
    pub fn clock_ms(&self) -> u64 {
        self.transport.clock_ms.load(Ordering::Relaxed)
    }

    /// Fails if the last batch failed and the next might not end before `deadline`. A write with a
    /// short timeout can then be rejected in time, instead of ending with an unknown outcome.
    pub fn check_available(&self, deadline: Instant) -> Result<(), Error> {
        if self.transport.last_batch_failed.load(Ordering::Relaxed)
            && deadline < clock::now() + BATCH_TIMEOUT + HEDGE_DELAY
        {
            // Keep searching for the leader, even if all callers are rejected here.
            self.allocate(0, Vec::new(), drop);
            return Err(no_leader());
        }
        Ok(())
    }

    /// Returns the readable revisions as of some instant during the call.
    pub async fn current(&self, deadline: Instant) -> Result<RevisionBounds, Error> {
        let mut last_error = no_leader();
        loop {
            let (sender, response) = oneshot::channel();
            let _ = self.callers.send(Caller::Current(sender));
            match clock::timeout_at(deadline, response).await {
                Ok(Ok(Ok(bounds))) => return Ok(bounds),
                Ok(Ok(Err(error))) => last_error = error,
                Ok(Err(_)) | Err(_) => return Err(last_error),
            }
        }
    }

    /// Returns a revision that was current at, or shortly before, `unix_ms` by the sequencer's
    /// clock. Fails with [`Error::Compacted`] or [`Error::Future`] if there is none.
    pub async fn revision_at(&self, unix_ms: u64, deadline: Instant) -> Result<Revision, Error> {
        let request = Request::RevisionAt(unix_ms);
        Ok(self.call(request, deadline).await?.current)
    }

    /// Creates or renews a hold, which keeps a revision readable beyond the retention time. Fails
    /// if its revision is not readable, or with [`Error::TooManyHolds`].
    pub async fn hold(&self, hold: Hold, deadline: Instant) -> Result<(), Error> {
        let request = Request::Hold(hold);
        self.call(request, deadline).await.map(drop)
    }

    /// Removes a hold, which need not exist.
    pub async fn release(&self, id: u64, deadline: Instant) -> Result<(), Error> {
        let request = Request::Release(id);
        self.call(request, deadline).await.map(drop)
    }

    /// Sends any request, without batching.
    pub async fn call(&self, request: Request, deadline: Instant) -> Result<RevisionBounds, Error> {
        Ok(self.transport.send(&request, None, deadline).await?.bounds)
    }

    /// Sends a request to the lease service, and retries [`lease::Error::Unavailable`] until
    /// `deadline`.
    ///
    /// Other requests are also sent to further stores if the leader is slow. Lease requests are
    /// not, because they are frequent and may wait on the leader. They go only to the known leader,
    /// and share the search for a new one through [`current`](Self::current).
    pub async fn lease(
        &self,
        request: lease::Request,
        deadline: Instant,
    ) -> Result<lease::Response, lease::Error> {
        let body = proto::encode(&request);

        // Large messages use the bulk lane, so that they do not delay small ones.
        let lane = match &request.op {
            lease::Op::List(_) => rpc::Lane::Bulk,
            _ => rpc::Lane::Fast,
        };

        let mut reason = NO_LEADER.to_owned();
        let mut pause = MIN_SEARCH_INTERVAL;
        loop {
            if let Some(leader) = self.lease_address() {
                let client = &self.transport.parent;
                let call = client.call(&leader, lane, proto::method::LEASE, body.clone(), deadline);
                let response = tokio::select! {
                    biased;
                    response = call => response.ok().and_then(|body| proto::decode(&body).ok()),
                    () = self.leader_changed(&leader, &request.op, deadline) => None,
                };
                match response {
                    Some(Err(lease::Error::Unavailable(latest))) => reason = latest,
                    Some(result) => return result,
                    None => {}
                }

                clock::sleep_until(deadline.min(clock::now() + pause)).await;
                pause = (2 * pause).min(MAX_SEARCH_INTERVAL);
            }

            // `current` searches for the leader, which updates the hint for the next attempt.
            if clock::now() >= deadline || self.current(deadline).await.is_err() {
                return Err(lease::Error::Unavailable(reason));
            }
        }
    }

    /// Returns the address for lease requests, which use RPC even if this process is the leader.
    fn lease_address(&self) -> Option<Arc<str>> {
        self.leader_hint()
            .or_else(|| self.transport.locator.local_address())
    }

    /// Waits until a store other than `leader` leads the sequencer. If `op` is a long poll, the
    /// checks start only after its normal wait.
    async fn leader_changed(&self, leader: &str, op: &lease::Op, deadline: Instant) {
        if matches!(op, lease::Op::ClaimEnded(_)) {
            clock::sleep(lease::CLAIM_WAIT).await;
        }
        while self.lease_address().as_deref() == Some(leader) {
            clock::sleep(LEADER_CHECK_INTERVAL).await;
            // This call only refreshes the leader hint. Its error can be ignored, because the
            // pending request fails at the same deadline.
            let _ = self.current(deadline).await;
        }
    }

    /// Returns the address of the last store that served a request, unless that was this process.
    pub fn leader_hint(&self) -> Option<Arc<str>> {
        self.transport.leader.lock().address.clone()
    }
}

impl std::fmt::Debug for SequencerClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SequencerClient").finish_non_exhaustive()
    }
}

/// Callers that share one request.
struct Batch {
    callers: Vec<Caller>,
    /// The number of revisions that they need.
    count: u32,
    request: Request,
    sent_at: Instant,
}

impl Batch {
    /// Returns the current revision just before the allocation that ended at `current`.
    fn revision_before(&self, current: Revision) -> Revision {
        Revision(current.0.saturating_sub(self.count.into()))
    }

    /// Divides the allocated revisions among the callers, in arrival order. With counts of 2 and 3
    /// and a current revision of 15, they start at 11 and 13.
    fn complete(self, bounds: RevisionBounds, verdicts: Vec<LeaseVerdict>) {
        let mut last = self.revision_before(bounds.current);
        // A lease use for which the response has no verdict was not checked, and must not pass.
        let missing = std::iter::repeat(Err(LeaseRefusal::NotLoaded));
        let mut verdicts = verdicts.into_iter().chain(missing);
        for caller in self.callers {
            match caller {
                Caller::Current(sender) => drop(sender.send(Ok(bounds))),
                Caller::Allocate(count, uses, done) => {
                    done(Ok(Allocation {
                        first: last.next(),
                        is_restoring: bounds.is_restoring,
                        verdicts: verdicts.by_ref().take(uses.len()).collect(),
                    }));
                    last.0 += u64::from(count);
                }
            }
        }
    }
}

/// An attempt that is in flight, and the address of its store.
type SentAttempt = (Arc<str>, rpc::Call);

/// Sends the batches, and completes them in that order.
///
/// With one batch in flight, a caller would wait for the rest of that round trip and then for its
/// own. So later batches are *pipelined*: each is sent to the known leader without waiting for the
/// earlier ones. The sequencer may then serve them out of order, but a range needs increasing
/// revisions. The pipeline therefore discards a response that is below the previous one:
///
/// ```text
/// batch  revisions  action
/// A      12         complete A
/// B      11         discard, together with C's response
/// C      13
/// B + C  14, 15     complete B and C
/// ```
///
/// The new request is sent after A's response has arrived, so its revisions are higher. Discarded
/// revisions are only gaps in the sequence.
struct Pipeline {
    transport: Arc<Transport>,
    /// The batches in flight behind the oldest one.
    pipelined: VecDeque<(Batch, SentAttempt)>,
    /// Callers without a batch. They follow those of `pipelined`, and precede those in `queue`.
    waiting: VecDeque<Caller>,
    queue: mpsc::UnboundedReceiver<Caller>,
}

impl Pipeline {
    fn new(transport: Arc<Transport>, queue: mpsc::UnboundedReceiver<Caller>) -> Self {
        Self {
            transport,
            pipelined: VecDeque::new(),
            waiting: VecDeque::new(),
            queue,
        }
    }

    /// Runs until all clones of the client are dropped.
    async fn run(mut self) {
        let transport = self.transport.clone();
        let metrics = SequencerMetrics::new(transport.client.role());
        let mut previous = Revision::ZERO;
        while let Some((batch, attempt)) = self.take_oldest().await {
            let is_pipelined = attempt.is_some();
            let result = self
                .wait_for_response(&batch.request, batch.sent_at, attempt)
                .await;
            metrics.batch_duration.record(batch.sent_at.elapsed());
            #[cfg(feature = "simulation")]
            if batch.count > 0 && result.is_ok() {
                crate::testing::simulation::delay_allocation().await;
            }

            transport
                .last_batch_failed
                .store(result.is_err(), Ordering::Relaxed);
            let served = match result {
                Ok(served) => served,
                Err(error) => {
                    metrics.batch_failures.increment(1);
                    self.fail_all(batch, &error);
                    continue;
                }
            };

            // A pipelined batch may have been served before the previous one. If so, request its
            // revisions again. A batch that was not pipelined was sent after the previous response,
            // so it is lower only if the cluster was rolled back to older disks. Accept it, or
            // every response from then on would be discarded.
            let bounds = served.bounds;
            if is_pipelined && batch.revision_before(bounds.current) < previous {
                self.discard_pipelined(batch.callers);
                continue;
            }

            // The later batches went to a store that has just failed to serve this one. One new
            // request is faster than a retry for each of them.
            if served.was_retried {
                self.discard_pipelined(Vec::new());
            }
            previous = bounds.current;
            transport.clock_ms.store(bounds.clock_ms, Ordering::Relaxed);
            batch.complete(bounds, served.verdicts);
        }
    }

    /// Takes the oldest batch in flight, or else waits for a new one, which has no attempt yet.
    async fn take_oldest(&mut self) -> Option<(Batch, Option<SentAttempt>)> {
        if let Some((batch, attempt)) = self.pipelined.pop_front() {
            return Some((batch, Some(attempt)));
        }
        self.wait_for_caller().await?;
        Some((self.close_batch(), None))
    }

    /// Waits for the response to the oldest batch, and pipelines others meanwhile. Only the oldest
    /// is retried, so a client runs one search for the leader at a time.
    async fn wait_for_response(
        &mut self,
        request: &Request,
        sent_at: Instant,
        attempt: Option<SentAttempt>,
    ) -> Result<Served, Error> {
        let transport = self.transport.clone();
        let mut response = pin!(transport.send(request, attempt, sent_at + BATCH_TIMEOUT));
        loop {
            tokio::select! {
                biased;
                result = &mut response => return result,
                Some(()) = self.pipeline_next(sent_at) => {}
            }
        }
    }

    /// Sends another batch once it is due. Returns `None` if none can be sent before the response
    /// to the oldest one. Safe to cancel.
    async fn pipeline_next(&mut self, oldest_sent_at: Instant) -> Option<()> {
        // There is no round trip to hide if this process is the leader.
        let leader = self.transport.leader.lock().address.clone();
        let leader = leader.filter(|_| self.pipelined.len() < MAX_PIPELINED)?;
        self.wait_for_caller().await?;
        let newest_sent_at = self.pipelined.back().map(|(batch, _)| batch.sent_at);
        let due = newest_sent_at.unwrap_or(oldest_sent_at) + PIPELINE_INTERVAL;
        if clock::now() < due {
            clock::sleep_until(due).await;
        }

        let batch = self.close_batch();
        let deadline = batch.sent_at + BATCH_TIMEOUT;
        let call = self.transport.call(&leader, &batch.request, deadline);
        self.pipelined.push_back((batch, (leader, call)));
        Some(())
    }

    /// Waits until `waiting` has a caller. Returns `None` if no more can arrive.
    async fn wait_for_caller(&mut self) -> Option<()> {
        if self.waiting.is_empty() {
            self.waiting.push_back(self.queue.recv().await?);
        }
        Some(())
    }

    fn next_caller(&mut self) -> Option<Caller> {
        let returned = self.waiting.pop_front();
        returned.or_else(|| self.queue.try_recv().ok())
    }

    /// Takes the callers for the next request, before it is sent. A caller that joined a request in
    /// flight could get a revision from before its own call, which would break real-time order.
    fn close_batch(&mut self) -> Batch {
        let mut callers = Vec::new();
        let mut count = 0_u32;
        let mut bytes = 0;
        while bytes < MAX_BATCH_BYTES
            && let Some(caller) = self.next_caller()
        {
            let Some(sum) = count.checked_add(caller.request().0) else {
                self.waiting.push_front(caller);
                break;
            };
            count = sum;
            bytes += caller.size();
            callers.push(caller);
        }

        let uses = callers.iter().flat_map(|it| it.request().1).cloned();
        let request = match count {
            0 => Request::Current,
            _ => Request::allocate(count, uses.collect()),
        };
        Batch {
            callers,
            count,
            request,
            sent_at: clock::now(),
        }
    }

    /// Abandons the pipelined batches. Their callers wait for a new one, behind `earlier`.
    fn discard_pipelined(&mut self, earlier: Vec<Caller>) {
        let pipelined = self.pipelined.drain(..).flat_map(|(it, _)| it.callers);
        let all = earlier.into_iter().chain(pipelined);
        self.waiting = all.chain(self.waiting.drain(..)).collect();
    }

    /// Fails `batch` and all later callers, so that none waits for two timeouts.
    fn fail_all(&mut self, batch: Batch, error: &Error) {
        self.discard_pipelined(batch.callers);
        for caller in Vec::from_iter(std::iter::from_fn(|| self.next_caller())) {
            match caller {
                Caller::Current(sender) => drop(sender.send(Err(error.clone()))),
                Caller::Allocate(_, _, done) => done(Err(error.clone())),
            }
        }
    }
}

/// A successful response.
struct Served {
    bounds: RevisionBounds,
    verdicts: Vec<LeaseVerdict>,
    /// True unless it is the response to the first attempt.
    was_retried: bool,
}

/// The RPC address of a store, or `None` for this process.
type Target = Option<Arc<str>>;

/// Delivers requests to the sequencer's leader.
struct Transport {
    client: rpc::Client,
    /// The RPC client from which `client` was derived, and which keeps it open. Lease requests use
    /// the parent's connections, so that they do not delay revision requests.
    parent: rpc::Client,
    locator: Arc<dyn Locator>,
    leader: Mutex<KnownLeader>,
    last_batch_failed: AtomicBool,
    clock_ms: AtomicU64,
}

/// The source of the last successful response.
#[derive(Default)]
struct KnownLeader {
    address: Target,
    /// The sequencer's generation, which each unsafe recovery increases. It is encoded in the high
    /// bits of every revision.
    generation: u64,
}

impl Transport {
    /// Sends `request` to the known leader, unless a first attempt was `sent` already. If that
    /// fails or is slow, searches for the leader in rounds. Earlier attempts stay open: a slow
    /// leader can still respond, and a paused store delays no other attempt.
    async fn send(
        &self,
        request: &Request,
        sent: Option<SentAttempt>,
        deadline: Instant,
    ) -> Result<Served, Error> {
        let (first, call) = match sent {
            Some((address, call)) => (Some(address), Some(call)),
            None => (self.leader.lock().address.clone(), None),
        };
        let mut attempts = FuturesUnordered::new();
        attempts.push(self.attempt(first.clone(), call, request, deadline));
        let mut in_flight = vec![first.clone()];
        let mut has_first_failed = false;
        let mut failed_in_round = Vec::new();
        let mut next_round = clock::now() + HEDGE_DELAY;
        let mut interval = MIN_SEARCH_INTERVAL;
        let mut last_error = None;

        loop {
            let targets = tokio::select! {
                biased;
                Some((target, response)) = attempts.next() => {
                    let mut hints = Vec::new();
                    match response {
                        Ok((bounds, verdicts)) if self.accept(&target, bounds) => {
                            let was_retried = has_first_failed || target != first;
                            return Ok(Served { bounds, verdicts, was_retried });
                        }
                        Ok(_) | Err(Rejection::NotLeader(None)) => {}
                        // The hint may name this store, which needs no RPC.
                        Err(Rejection::NotLeader(Some(hint))) => {
                            hints = vec![None, Some(hint.into())];
                        }
                        Err(Rejection::Failed(error @ Error::Unavailable(_))) => {
                            last_error = Some(error);
                        }
                        Err(Rejection::Failed(error)) => return Err(error),
                    }

                    has_first_failed |= target == first;
                    in_flight.retain(|other| *other != target);
                    failed_in_round.push(target);
                    next_round = next_round.min(clock::now() + interval);
                    hints
                }
                () = clock::sleep_until(next_round.min(deadline)) => {
                    if clock::now() >= deadline {
                        return Err(last_error.unwrap_or_else(no_leader));
                    }
                    interval = (2 * interval).min(MAX_SEARCH_INTERVAL);
                    next_round = clock::now() + interval;
                    failed_in_round.clear();
                    self.candidates()
                }
            };

            // A store that failed is skipped until the next round, so that stores whose hints name
            // each other cannot cause a busy loop.
            for target in targets {
                if !in_flight.contains(&target) && !failed_in_round.contains(&target) {
                    in_flight.push(target.clone());
                    attempts.push(self.attempt(target, None, request, deadline));
                }
            }
        }
    }

    /// Waits for the response of `target`. Sends the request first, unless it was `sent`.
    async fn attempt(
        &self,
        target: Target,
        sent: Option<rpc::Call>,
        request: &Request,
        deadline: Instant,
    ) -> (Target, Response) {
        let response = match &target {
            None => OptionFuture::from(self.locator.clone().call_local(request.clone())).await,
            Some(address) => {
                let call = sent.unwrap_or_else(|| self.call(address, request, deadline));
                call.await.ok().and_then(|body| proto::decode(&body).ok())
            }
        };
        (target, response.unwrap_or(Err(Rejection::NotLeader(None))))
    }

    /// Sends `request` immediately.
    fn call(&self, address: &str, request: &Request, deadline: Instant) -> rpc::Call {
        let body = proto::encode(request);
        self.client
            .call(address, rpc::Lane::Fast, request.method(), body, deadline)
    }

    /// Records the leader. Returns false if it leads a group that unsafe recovery has replaced.
    fn accept(&self, target: &Target, bounds: RevisionBounds) -> bool {
        let mut leader = self.leader.lock();
        let generation = generation_of(bounds.current);
        if generation < leader.generation {
            return false;
        }
        let address = target.clone();
        *leader = KnownLeader {
            address,
            generation,
        };
        true
    }

    /// Returns the targets of one round of the search.
    fn candidates(&self) -> Vec<Target> {
        let mut addresses = self.locator.addresses();
        if let Some(others) = addresses.get_mut(SEARCH_STORES..) {
            others.rotate_left(clock::random_below(others.len() as u64) as usize);
        }
        let stores = addresses.into_iter().take(2 * SEARCH_STORES).map(Some);
        let known = self.leader.lock().address.clone();
        [None, known].into_iter().chain(stores).collect()
    }
}

fn no_leader() -> Error {
    Error::Unavailable(NO_LEADER.into())
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::proto::sequencer::initial_revision;
    use crate::rpc::{ClusterIdCell, PeerInfo, Reply, Server, ServerConfig, Service};
    use crate::types::ids::ClusterId;
    use crate::types::role::Role;

    fn rpc_client() -> rpc::Client {
        let identity = PeerInfo::new(Role::Store, 1, "client");
        rpc::Client::new(
            Default::default(),
            ClusterIdCell::known(ClusterId(7)),
            identity,
        )
    }

    fn bounds(current: u64) -> RevisionBounds {
        RevisionBounds {
            current: Revision(current),
            compact: Revision(1),
            retained: Revision(1),
            ..RevisionBounds::default()
        }
    }

    type Call = (Request, oneshot::Sender<Response>);

    /// A local sequencer whose responses the test supplies.
    struct Scripted(mpsc::UnboundedSender<Call>);

    impl Locator for Scripted {
        fn addresses(&self) -> Vec<Arc<str>> {
            Vec::new()
        }

        fn call_local(self: Arc<Self>, request: Request) -> Option<BoxFuture<'static, Response>> {
            let (sender, response) = oneshot::channel();
            self.0.send((request, sender)).unwrap();
            Some(Box::pin(async { response.await.unwrap() }))
        }
    }

    fn scripted() -> (SequencerClient, mpsc::UnboundedReceiver<Call>) {
        let (sender, calls) = mpsc::unbounded_channel();
        (
            SequencerClient::with_locator(rpc_client(), Arc::new(Scripted(sender))),
            calls,
        )
    }

    fn allocate(client: &SequencerClient, count: u32) -> oneshot::Receiver<Option<u64>> {
        let (sender, first) = oneshot::channel();
        client.allocate(count, Vec::new(), |first| {
            sender
                .send(first.ok().map(|allocation| allocation.first.0))
                .unwrap()
        });
        first
    }

    #[tokio::test(start_paused = true)]
    async fn callers_share_only_the_next_request() {
        let (client, mut calls) = scripted();
        let first = allocate(&client, 1);
        let (request, reply) = calls.recv().await.unwrap();
        assert_eq!(request, Request::Allocate(1, Vec::new()));
        let (second, third) = (allocate(&client, 2), allocate(&client, 3));
        let mut current = Box::pin(client.current(clock::now() + BATCH_TIMEOUT));
        assert!(futures::poll!(&mut current).is_pending());
        reply.send(Ok((bounds(2), Vec::new()))).unwrap();
        let (request, reply) = calls.recv().await.unwrap();
        assert_eq!(request, Request::Allocate(5, Vec::new()));
        reply.send(Ok((bounds(14), Vec::new()))).unwrap();
        assert_eq!(
            [first.await, second.await, third.await],
            [2, 10, 12].map(|n| Ok(Some(n)))
        );
        assert_eq!(current.await, Ok(bounds(14)));
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_fails_queued_allocations_too() {
        let (client, mut calls) = scripted();
        let sent = allocate(&client, 1);
        let _unanswered = calls.recv().await;
        assert_eq!(
            (allocate(&client, 1).await, sent.await),
            (Ok(None), Ok(None))
        );
        assert!(calls.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn replaced_generation_is_ignored() {
        let (client, mut calls) = scripted();
        let recovered = initial_revision(1).0;
        for responses in [vec![recovered + 1], vec![9, recovered + 2]] {
            let allocated = allocate(&client, 1);
            for current in &responses {
                calls
                    .recv()
                    .await
                    .unwrap()
                    .1
                    .send(Ok((bounds(*current), Vec::new())))
                    .unwrap();
            }
            assert_eq!(allocated.await, Ok(responses.last().copied()));
        }
    }

    /// A store that always sends the same response, or none.
    struct MockStore(Option<Response>, Mutex<Vec<Reply>>);

    impl Service for MockStore {
        fn call(&self, _: rpc::Request, reply: Reply) {
            match &self.0 {
                Some(response) => reply.send(proto::encode(response)),
                None => self.1.lock().push(reply),
            }
        }
    }

    async fn serve(response: Option<Response>) -> Arc<str> {
        listen(Arc::new(MockStore(response, Mutex::default()))).await
    }

    async fn listen(store: Arc<impl Service>) -> Arc<str> {
        let identity = PeerInfo::new(Role::Store, 2, "store");
        let config = ServerConfig::new(identity, ClusterIdCell::known(ClusterId(7)));
        let server = Server::bind("127.0.0.1:0", config, store).await.unwrap();
        let address = server.local_addr().unwrap().to_string();
        tokio::spawn(server.serve(CancellationToken::new()));
        address.into()
    }

    #[tokio::test]
    async fn search_passes_a_paused_leader_and_follows_hints() {
        let paused = serve(None).await;
        let leader = serve(Some(Ok((bounds(5), Vec::new())))).await;
        let follower = serve(Some(Err(Rejection::NotLeader(Some(leader.to_string()))))).await;
        let stores = vec![paused.clone(), follower];
        let client = SequencerClient::new(rpc_client(), move || stores.clone());
        client.transport.leader.lock().address = Some(paused);
        let deadline = clock::now() + Duration::from_secs(30);
        assert_eq!(client.current(deadline).await, Ok(bounds(5)));
        assert_eq!(client.leader_hint(), Some(leader));
    }

    /// A store that passes its requests to the test.
    struct RemoteStore(mpsc::UnboundedSender<(Request, Reply)>);

    impl Service for RemoteStore {
        fn call(&self, request: rpc::Request, reply: Reply) {
            let request = proto::decode(&request.body).unwrap();
            self.0.send((request, reply)).ok();
        }
    }

    /// A client of two stores, of which it takes the first for the leader. Time passes only in
    /// [`Remote::pipelined`].
    struct Remote {
        client: SequencerClient,
        requests: [mpsc::UnboundedReceiver<(Request, Reply)>; 2],
        second_address: Arc<str>,
        _clock_guard: std::sync::mpsc::Sender<()>,
    }

    impl Remote {
        async fn start() -> Self {
            // A paused clock does not advance by itself while a blocking task runs.
            let (_clock_guard, dropped) = std::sync::mpsc::channel();
            tokio::task::spawn_blocking(move || dropped.recv_timeout(Duration::from_secs(30)));

            let [first, second] = [(); 2].map(|()| mpsc::unbounded_channel());
            let client = SequencerClient::new(rpc_client(), Vec::new);
            let leader = listen(Arc::new(RemoteStore(first.0))).await;
            client.transport.leader.lock().address = Some(leader);
            Self {
                client,
                requests: [first.1, second.1],
                second_address: listen(Arc::new(RemoteStore(second.0))).await,
                _clock_guard,
            }
        }

        /// Waits until `store` receives a request, which must be for `count` revisions.
        async fn receive(&mut self, store: usize, count: u32) -> Reply {
            let next = clock::timeout(BATCH_TIMEOUT, self.requests[store].recv());
            let (request, reply) = next.await.expect("no request was sent").unwrap();
            match count {
                0 => assert_eq!(request, Request::Current),
                _ => assert_eq!(request, Request::Allocate(count, Vec::new())),
            }
            reply
        }

        /// Allocates in a batch of its own.
        async fn pipelined(&mut self, count: u32) -> (oneshot::Receiver<Option<u64>>, Reply) {
            tokio::time::advance(2 * PIPELINE_INTERVAL).await;
            let first = allocate(&self.client, count);
            (first, self.receive(0, count).await)
        }
    }

    fn respond(reply: Reply, current: u64) {
        let response: Response = Ok((bounds(current), Vec::new()));
        reply.send(proto::encode(&response));
    }

    #[tokio::test(start_paused = true)]
    async fn callers_do_not_wait_for_an_earlier_round_trip() {
        let mut remote = Remote::start().await;
        let (a, reply_a) = remote.pipelined(1).await;

        // Callers within one interval share a request.
        let b = allocate(&remote.client, 2);
        tokio::task::yield_now().await;
        let c = allocate(&remote.client, 3);
        tokio::time::advance(2 * PIPELINE_INTERVAL).await;
        let reply_bc = remote.receive(0, 5).await;

        tokio::time::advance(2 * PIPELINE_INTERVAL).await;
        let client = remote.client.clone();
        let deadline = clock::now() + BATCH_TIMEOUT;
        let current = tokio::spawn(async move { client.current(deadline).await });
        respond(remote.receive(0, 0).await, 16);
        respond(reply_bc, 16);
        respond(reply_a, 11);
        let expected = [11, 12, 14].map(|first| Ok(Some(first)));
        assert_eq!([a.await, b.await, c.await], expected);
        assert_eq!(current.await.unwrap(), Ok(bounds(16)));
    }

    #[tokio::test(start_paused = true)]
    async fn reordered_batches_are_requested_again() {
        let mut remote = Remote::start().await;
        let (a, reply_a) = remote.pipelined(1).await;
        let (mut b, reply_b) = remote.pipelined(2).await;
        let (c, reply_c) = remote.pipelined(3).await;
        respond(reply_b, 12);
        respond(reply_a, 13);
        respond(reply_c, 16);
        assert_eq!(a.await, Ok(Some(13)));
        tokio::select! {
            first = &mut b => panic!("revisions are out of order: {first:?} follows 13"),
            reply = remote.receive(0, 5) => respond(reply, 21),
        }
        assert_eq!([b.await, c.await], [17, 19].map(|first| Ok(Some(first))));
    }

    #[tokio::test(start_paused = true)]
    async fn batches_behind_a_retry_go_to_the_new_leader_together() {
        let mut remote = Remote::start().await;
        let (a, reply_a) = remote.pipelined(1).await;
        let (b, _unanswered) = remote.pipelined(2).await;
        let (c, reply_c) = remote.pipelined(3).await;
        respond(reply_c, 13);
        let hint = Some(remote.second_address.to_string());
        reply_a.send(proto::encode(&Response::Err(Rejection::NotLeader(hint))));
        respond(remote.receive(1, 1).await, 101);
        respond(remote.receive(1, 5).await, 106);
        let expected = [101, 102, 104].map(|first| Ok(Some(first)));
        assert_eq!([a.await, b.await, c.await], expected);
    }

    #[tokio::test(start_paused = true)]
    async fn failure_fails_pipelined_batches_too() {
        let mut remote = Remote::start().await;
        let (a, _unanswered) = remote.pipelined(1).await;
        let (b, reply_b) = remote.pipelined(1).await;
        respond(reply_b, 11);
        tokio::time::advance(BATCH_TIMEOUT).await;
        assert_eq!([a.await, b.await], [Ok(None), Ok(None)]);
    }

    #[tokio::test(start_paused = true)]
    async fn client_follows_a_sequencer_that_was_rolled_back() {
        let mut remote = Remote::start().await;
        for current in [20, 10] {
            let (first, reply) = remote.pipelined(1).await;
            respond(reply, current);
            assert_eq!(first.await, Ok(Some(current)));
        }
    }
}
