//! The service for client leases, which runs on the leader of the system range
//! (`docs/internals/leases.md`).
//!
//! Keep-alives and reads are served from the [`LeaseTable`] after a leadership check. Other
//! requests are queued, and one task commits them in [batches](batch), one entry at a time.
//!
//! * Deadlines are on the *lease clock*, which advances only between successful leadership checks,
//!   so an outage does not expire leases.
//! * A lease's *spans* are the parts of the key space in which it may have keys.
//! * A lease that is revoked or has expired is *ended*. A router *claims* it, deletes its keys, and
//!   then *removes* it.
//! * A lease ID can be used again after that. The *nonce* tells the grants of one ID apart.

mod batch;
mod removals;
mod spans;
mod table;
mod usage;

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::budget::{Budget, Reservation};
use holdfast_common::env::clock;
use holdfast_common::proto;
use holdfast_common::proto::lease::{
    CLAIM_WAIT, Error, Lease, LeaseRefusal, LeaseUse, LeaseVerdict, Op, Request, Response,
};
use holdfast_common::rpc::Reply;
use holdfast_common::types::key::Span;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};

use self::table::LeaseTable;
use super::{Leader, Sequencer};
use crate::fsm::command::Command;
use crate::fsm::leases::{LeaseCommand, StoredRow};
use crate::metrics::METRICS;
use crate::replica::Replica;
use crate::storage::engine::{self, EngineSnapshot};
use crate::storage::keys;

/// Interval at which the leader checks its timers, and other replicas check if they lead.
const TICK_INTERVAL: Duration = Duration::from_millis(50);

// Otherwise the lease clock of a healthy leader would run slow, and leases would expire late.
const _: () = assert!(TICK_INTERVAL.as_millis() < table::MAX_CLOCK_STEP.as_millis());

/// Maximum time for which a request waits. The router then sends it again.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The size that a queued request counts for in addition to its encoding, in bytes.
const REQUEST_BYTES: usize = 512;

/// Maximum size of the queued requests, in bytes.
const MAX_QUEUED_BYTES: usize = 64 << 20;

/// Size in bytes from which a batch takes no more requests.
const BATCH_BYTES: usize = 256 << 10;

impl Sequencer {
    /// Serves a router's lease request.
    pub(crate) fn serve_lease(&self, request: Request, reply: Reply) {
        let Some(service) = self.leases.lock().clone() else {
            return reply.send(proto::encode(&Err::<Response, _>(not_leader())));
        };
        METRICS.record_lease_request(&request.op);
        // Count the request toward the load of the system range. It has no key and no size.
        service.leadership.replica.load.record_read(&[], &[], 0);
        tokio::spawn(async move {
            let result = tokio::select! {
                biased;
                () = service.queue.closed() => Err(not_leader()),
                result = service.execute(request, &reply) => result,
                () = clock::sleep(TIMEOUT) => Err(unavailable("the request timed out")),
            };
            reply.send(proto::encode(&result));
        });
    }

    /// Checks the leases of puts for which `leader` has just allocated revisions.
    pub(super) fn check_leases(
        &self,
        leader: &Leader<'_>,
        uses: &[(&LeaseUse, Option<u64>)],
    ) -> Vec<LeaseVerdict> {
        // The table of an earlier term does not show the leases that other leaders have ended.
        let service = self.leases.lock().clone().filter(|service| {
            let Leadership { replica, term } = &service.leadership;
            *term == leader.term && Arc::ptr_eq(replica, &leader.replica)
        });
        let Some(service) = service else {
            return vec![Err(LeaseRefusal::NotLoaded); uses.len()];
        };
        let mut table = service.table.lock();
        let check = |&(put, nonce)| table.check(put, nonce);
        uses.iter().map(check).collect()
    }

    /// Runs the lease service whenever this store leads the system range. Never returns.
    pub(super) async fn run_leases(&self) {
        loop {
            clock::sleep(TICK_INTERVAL).await;
            let Some(replica) = self.replica().filter(|replica| replica.is_leader()) else {
                continue;
            };
            let leadership = Leadership {
                term: replica.term(),
                replica,
            };
            tokio::select! {
                biased;
                () = leadership.ended() => {}
                result = self.lead(leadership.clone()) => {
                    tracing::debug!(?result, "lease service stopped");
                }
            }
            *self.leases.lock() = None;
            METRICS.set_lease_totals(0, 0);
        }
    }

    /// Loads the leases and serves them until a proposal fails.
    async fn lead(&self, leadership: Leadership) -> Result<(), Error> {
        // Once this empty entry is applied, no earlier proposal can change the rows.
        leadership.commit(LeaseCommand::default()).await?;
        let table = leadership.replica.ctx.engine.read(load_table).await;
        let (queue, queued) = mpsc::unbounded_channel();
        let service = Arc::new(LeaseService {
            table: Mutex::new(table.map_err(|error| leadership.read_failed(error))?),
            leadership,
            queue,
            queue_budget: Budget::new(MAX_QUEUED_BYTES),
            claimable: Notify::new(),
        });
        *self.leases.lock() = Some(service.clone());
        service.run_batches(queued).await
    }
}

/// One term of a replica's leadership of the system range.
#[derive(Clone)]
struct Leadership {
    replica: Arc<Replica>,
    term: u64,
}

impl Leadership {
    fn is_current(&self) -> bool {
        self.replica.is_leader() && self.replica.term() == self.term && !self.replica.is_stopped()
    }

    async fn ended(&self) {
        while self.is_current() {
            clock::sleep(TICK_INTERVAL).await;
        }
    }

    /// Confirms that no later term had a leader when the call began.
    async fn confirm(&self) -> Result<(), Error> {
        self.replica
            .confirm_leadership()
            .await
            .map_err(unavailable)?;
        if !self.is_current() {
            return Err(not_leader());
        }
        Ok(())
    }

    /// Proposes `command` in this term and waits until it is applied.
    async fn commit(&self, command: LeaseCommand) -> Result<(), Error> {
        // While this leader's log is stalled on its disk, propose nothing. The followers would take
        // the appends as a sign of life, and not elect a leader with a working disk.
        while self.replica.rejects_writes_for_log_stall() {
            clock::sleep(TICK_INTERVAL).await;
        }
        let term = self.term;
        let command = Command::Leases(LeaseCommand { term, ..command });
        let proposal = self.replica.propose_in_term(term, &command, || ());
        let (_, is_applied): (_, bool) = proposal.await.map_err(unavailable)?;
        if !is_applied {
            return Err(not_leader());
        }
        Ok(())
    }

    fn read_failed(&self, error: engine::Error) -> Error {
        match error {
            engine::Error::Closed => not_leader(),
            error => unavailable(self.replica.engine_failed(error)),
        }
    }
}

/// The recipient of a queued request's result.
struct Waiter {
    result: oneshot::Sender<Result<Lease, Error>>,
    reservation: Reservation,
}

/// The lease service of a leader that has loaded the leases.
pub(super) struct LeaseService {
    leadership: Leadership,
    table: Mutex<LeaseTable>,
    /// Bounded by `queue_budget`. Closed when the service stops.
    queue: mpsc::UnboundedSender<(Request, Waiter)>,
    queue_budget: Budget,
    /// Notified while there are ended leases to claim.
    claimable: Notify,
}

impl LeaseService {
    async fn execute(&self, request: Request, reply: &Reply) -> Result<Response, Error> {
        let mut response = Response::default();
        if matches!(request.op, Op::List(_)) {
            reply.wait_for_capacity().await;
        }
        self.confirm().await?;
        response.leases = match request.op {
            Op::List(limit) => self.table.lock().list(request.id, limit),
            Op::ClaimEnded(limit) => clock::timeout(CLAIM_WAIT, self.claim(limit))
                .await
                .unwrap_or_default(),
            Op::Spans | Op::Fence => {
                // `Fence` also starts a put pause, so that no key is attached while the router
                // checks a client's right to revoke the lease.
                let pauses_puts = request.op == Op::Fence;
                let lease = self.execute_on_lease(request).await?;
                let mut table = self.table.lock();
                let entry = table.get(lease.id).filter(|it| it.row.nonce == lease.nonce);
                response.spans = entry.ok_or(Error::NotFound)?.row.spans.clone();
                if pauses_puts {
                    response.fence = table.pause_puts(lease.id, clock::random_id());
                }
                vec![lease]
            }
            Op::Revoke(..) => {
                // A lease that has already been removed has no keys.
                let lease = self.execute_on_lease(request).await?;
                let table = self.table.lock();
                if let Some(entry) = table.get(lease.id).filter(|it| it.row.nonce == lease.nonce) {
                    response.spans = entry.row.spans.clone();
                }
                vec![lease]
            }
            _ => vec![self.execute_on_lease(request).await?],
        };
        Ok(response)
    }

    /// Confirms the leadership, and advances the lease clock.
    async fn confirm(&self) -> Result<(), Error> {
        self.leadership.confirm().await?;
        self.table.lock().advance(clock::now());
        Ok(())
    }

    async fn claim(&self, limit: u32) -> Vec<Lease> {
        loop {
            let notified = self.claimable.notified();
            let claimed = self.table.lock().claim(limit);
            if !claimed.is_empty() {
                return claimed;
            }
            notified.await;
        }
    }

    /// Serves a request for one lease from the table if it needs no log entry. Otherwise queues it
    /// and waits until its batch is committed.
    async fn execute_on_lease(&self, request: Request) -> Result<Lease, Error> {
        if let Some(lease) = self.table.lock().try_serve(&request)? {
            return Ok(lease);
        }
        let reservation = self
            .queue_budget
            .share(request.caller.unwrap_or_default())
            .reserve(REQUEST_BYTES + proto::encoded_len(&request))
            .ok_or_else(|| unavailable("too many requests are queued"))?;
        let (result, committed) = oneshot::channel();
        // If the service has stopped, this drops the waiter.
        let _ = self.queue.send((
            request,
            Waiter {
                result,
                reservation,
            },
        ));
        match committed.await.map_err(|_| not_leader())? {
            // The router retries the grant until it reaches a leader with space.
            Err(Error::DiskFull) if self.leadership.replica.expects_fitter_leader() => {
                Err(not_leader())
            }
            result => result,
        }
    }

    /// Commits queued requests and due timers until a proposal fails.
    async fn run_batches(
        &self,
        mut queued: mpsc::UnboundedReceiver<(Request, Waiter)>,
    ) -> Result<(), Error> {
        loop {
            // Wait for requests, unless the table already has work, such as a lease to expire.
            let mut first = Vec::new();
            if self.table.lock().needs_batch() {
                tokio::task::yield_now().await;
            } else {
                first = first_requests(&mut queued).await;
            }
            if first.is_empty() && self.table.lock().usage.total.leases == 0 {
                continue;
            }
            while self.confirm().await.is_err() {
                clock::sleep(TICK_INTERVAL).await;
            }
            // Fill the batch from the queue, and skip the requests that have timed out. All of
            // `first` must be taken, because those have already left the queue.
            let mut requests = Vec::new();
            let mut waiters = Vec::new();
            let mut bytes = 0;
            let mut first = first.into_iter();
            while (bytes < BATCH_BYTES || first.len() > 0)
                && let Some((request, waiter)) = first.next().or_else(|| queued.try_recv().ok())
            {
                if !waiter.result.is_closed() {
                    bytes += waiter.reservation.amount();
                    requests.push(request);
                    waiters.push(waiter);
                }
            }
            let results = self.commit_batch(&requests).await?;
            for (waiter, result) in waiters.into_iter().zip(results) {
                // The request may have timed out.
                let _ = waiter.result.send(result);
            }
        }
    }

    async fn commit_batch(&self, requests: &[Request]) -> Result<Vec<Result<Lease, Error>>, Error> {
        let replica = &self.leadership.replica;
        let (state, _) = replica
            .shared
            .read()
            .sequencer
            .clone()
            .ok_or_else(not_leader)?;
        self.table.lock().is_restoring = state.is_restoring;

        let is_disk_full = replica.is_disk_full();
        let batch = batch::evaluate(&mut self.table.lock(), requests, is_disk_full);
        if self.table.lock().has_claimable() {
            self.claimable.notify_waiters();
        }
        if let Some(command) = batch.command {
            self.leadership.commit(command.clone()).await?;
            METRICS.lease_entries.increment(1);
            METRICS.lease_expirations.increment(batch.expirations);
            let mut table = self.table.lock();
            table.advance(clock::now());
            table.commit(&command);
        }
        let usage = &self.table.lock().usage;
        let open = usage.open;
        let total = usage.total;
        METRICS.set_lease_totals(open, total.leases - open);
        Ok(batch.results)
    }
}

/// Returns the first requests of the next batch, or none after [`TICK_INTERVAL`].
///
/// A router sends `RemoveLater` after it has responded to a client's revocation. One batch is in
/// flight at a time, so a batch for that removal alone would delay the client's next grant by a
/// round trip. `RemoveLater` therefore waits for another request or for the tick.
async fn first_requests(
    queued: &mut mpsc::UnboundedReceiver<(Request, Waiter)>,
) -> Vec<(Request, Waiter)> {
    let tick = clock::now() + TICK_INTERVAL;
    let mut requests = Vec::new();
    while let Ok(Some((request, waiter))) = clock::timeout_at(tick, queued.recv()).await {
        let can_wait = matches!(request.op, Op::RemoveLater(_));
        requests.push((request, waiter));
        if !can_wait || requests.len() >= BATCH_BYTES / REQUEST_BYTES {
            break;
        }
    }
    requests
}

/// Reads the counters and all leases. Blocks.
fn load_table(view: &EngineSnapshot) -> Result<LeaseTable, engine::Error> {
    let mut table = LeaseTable::default();
    for row in view.rows(&keys::lease_rows(&Span::system())) {
        let (key, value) = row?;
        match StoredRow::decode(&key, value)? {
            // The counters sort first.
            StoredRow::Counters(counters) => table = LeaseTable::new(counters),
            StoredRow::Lease(id, row) => table.load(id, row),
        }
    }
    Ok(table)
}

fn not_leader() -> Error {
    unavailable("its leader is changing")
}

fn unavailable(reason: impl ToString) -> Error {
    Error::Unavailable(reason.to_string())
}

#[cfg(test)]
mod tests;
