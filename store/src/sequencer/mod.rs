//! The sequencer service, which runs on the leader of the system range
//! (`docs/internals/sequencer.md`). Other stores only redirect.
//!
//! The leader confirms its leadership after each request arrives, and then serves it from the
//! [`Counter`]. It commits a *ceiling* ahead of demand, and an allocation needs no log entry while
//! it stays below that. The next leader starts at the ceiling.
//!
//! The sequencer also decides how much history the cluster keeps. To *compact* is to raise the
//! oldest readable revision, and a *hold*, which a backup or an export takes, stops that at its
//! revision. A *tenant* is a user without the role `root`.
//!
//! `LeaseService` and `check_leases` concern the clients' leases, which the system range also
//! stores. `Replica::lease` is the Raft leader lease.

mod counter;
mod leases;

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_common::env::clock;
use holdfast_common::proto;
use holdfast_common::proto::sequencer::{
    Error, Rejection, Request, Response, RevisionBounds, advance_limit, discard_limit,
};
use holdfast_common::rpc::Reply;
use holdfast_common::sequencer_client::Locator;
use holdfast_common::types::revision::Revision;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use self::counter::Counter;
use self::leases::LeaseService;
use crate::fsm::command::Command;
use crate::fsm::sequencer::{SequencerCommand, SequencerOp, SequencerState};
use crate::host::Host;
use crate::metrics::METRICS;
use crate::replica::Replica;
use crate::replica::read::lease::LeaseState;

/// Interval between checks for periodic work.
const TICK_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum time for which a request or a tick waits for the Raft group.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of holds, releases and compactions in flight. Allocations are exempt, because
/// each store limits its own.
const MAX_PROPOSALS: usize = 64;

/// One store's part of the sequencer.
pub(crate) struct Sequencer {
    /// Set after creation, because the host's context contains a client of this service.
    host: OnceLock<Weak<Host>>,
    /// The counter of the last term in which this store led, and the replica that led.
    counter: Mutex<Option<(Weak<Replica>, Counter)>>,
    proposals: Semaphore,
    /// The lease service, while this store leads and has loaded the leases.
    leases: Mutex<Option<Arc<LeaseService>>>,
}

impl Sequencer {
    /// Creates a service that serves nothing until [`attach`](Self::attach) is called.
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            host: OnceLock::new(),
            counter: Mutex::default(),
            proposals: Semaphore::new(MAX_PROPOSALS),
            leases: Mutex::default(),
        })
    }

    /// Gives the service access to the store's replicas.
    pub(crate) fn attach(&self, host: &Arc<Host>) {
        self.host.get_or_init(|| Arc::downgrade(host));
    }

    /// Serves a request from another process. Spawns a task only if the request must wait.
    pub(crate) fn serve(self: &Arc<Self>, request: Request, reply: Reply) {
        let Some(replica) = self.replica().filter(|replica| replica.is_leader()) else {
            let hint = self.leader_hint().map(|address| address.to_string());
            let response = Err(Rejection::NotLeader(hint));
            METRICS.record_sequencer_response(&request, &response);
            return reply.send(proto::encode(&response));
        };
        // A remote call costs about as much as a read, and counts toward this store's load.
        replica.load.record_read(&[], &[], 0);
        let mut response = self.clone().respond(replica, request).boxed();
        if let Some(response) = (&mut response).now_or_never() {
            return reply.send(proto::encode(&response));
        }
        tokio::spawn(async move {
            let response = clock::timeout(TIMEOUT, response).await;
            reply.send(proto::encode(
                &response.unwrap_or_else(|error| Err(unavailable(error))),
            ));
        });
    }

    /// Proposes the leader's periodic entries and runs the lease service until `shutdown`.
    pub(crate) async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let mut ticks = clock::every(TICK_INTERVAL);
        let work = async {
            loop {
                ticks.tick().await;
                if !matches!(clock::timeout(TIMEOUT, self.tick()).await, Ok(Some(()))) {
                    METRICS.set_sequencer_state(None);
                }
            }
        };
        let work = futures::future::join(work, self.run_leases());
        shutdown.run_until_cancelled(work).await;
        *self.leases.lock() = None;
    }

    /// Returns `None` unless this store is a working leader.
    async fn tick(&self) -> Option<()> {
        // The placement driver sends the retention time in its heartbeat responses, and 0 here
        // means that none has arrived since the last tick. A follower clears the value too, because
        // it may be outdated by the time that follower leads.
        let seconds = self
            .host()?
            .ctx
            .received_retention_seconds
            .swap(0, Ordering::Relaxed);
        let replica = self
            .replica()
            .filter(|replica| replica.lease() == LeaseState::Valid)?;
        let leader = self.confirm(replica).await.ok()?;
        let due = leader.with_counter(|counter, state| {
            METRICS.set_sequencer_state(Some((counter.bounds(state), state.holds())));
            match seconds.saturating_mul(1_000) {
                ms if ms != 0 && ms != state.retention_ms => Some(SequencerOp::SetRetention(ms)),
                _ => counter.due(state, clock::wall_ms()),
            }
        });
        match due.ok()? {
            Some(op) => leader.commit(op).await.ok(),
            None => Some(()),
        }
    }

    async fn respond(self: Arc<Self>, replica: Arc<Replica>, request: Request) -> Response {
        let serve = async {
            // A deposed leader must not respond, because its counter is below revisions that its
            // successor has allocated.
            let leader = self.confirm(replica).await?;
            let bounds = self.execute(&leader, &request).await?;

            // Check the leases after the allocation. A put that they accept then has a revision
            // from before the end of its lease, and the deletion of the lease's keys waits for it.
            match &request.lease_uses()[..] {
                [] => Ok((bounds, Vec::new())),
                uses => Ok((bounds, self.check_leases(&leader, uses))),
            }
        };
        let response = serve.await;
        METRICS.record_sequencer_response(&request, &response);
        response
    }

    async fn execute(
        &self,
        leader: &Leader<'_>,
        request: &Request,
    ) -> Result<RevisionBounds, Rejection> {
        // A store sends `Compact` when it is short of disk space. A tenant's export must not keep
        // that disk full, so first release the tenants' holds that are in the way.
        if let Request::Compact(target) = *request {
            let holds = leader.with_counter(|counter, state| {
                state.tenant_holds_below(target, counter.clock_ms)
            })?;
            for id in holds {
                let _permit = self.proposals.acquire().await;
                leader.commit(SequencerOp::Release(id)).await?;
            }
        }

        // Respond from memory, or choose the operation to commit.
        let op = match *request {
            Request::Current => return leader.bounds(),
            Request::Allocate(count, _) | Request::AllocateWithNonces(count, _) => loop {
                let wall_ms = clock::wall_ms();
                match leader
                    .with_counter(|counter, state| counter.allocate(state, count, wall_ms))?
                {
                    Ok(bounds) => return Ok(bounds),
                    Err(op) => leader.commit(op).await?,
                }
            },
            Request::RevisionAt(unix_ms) => {
                return leader.with_counter(|counter, state| {
                    Ok(counter.bounds_at(state, unix_ms, clock::wall_ms())?)
                })?;
            }
            Request::CheckCompaction => {
                let requested = leader.with_counter(|_, state| state.requested_compact)?;
                let bounds = leader.bounds()?;
                return if bounds.compact < requested {
                    Err(Error::Compacted(bounds.compact).into())
                } else {
                    Ok(bounds)
                };
            }
            Request::Hold(hold) => {
                leader.bounds()?.check(hold.revision)?;
                SequencerOp::Hold(hold)
            }
            Request::Release(id) => SequencerOp::Release(id),
            Request::Compact(mut target)
            | Request::Expire(mut target)
            | Request::CompactPastHolds(mut target) => {
                if matches!(request, Request::CompactPastHolds(_)) {
                    self.end_holds(leader, target).await?;
                }

                // Stores repeat these requests for as long as they have too much history. So write
                // no log entry unless the request would free some.
                let has_effect = leader.with_counter(|counter, state| {
                    if matches!(request, Request::Expire(_)) {
                        target = target.min(state.expired(counter.clock_ms));
                    }
                    state.compactable(target, counter.clock_ms) > state.retained
                })?;
                if !has_effect {
                    return leader.bounds();
                }
                SequencerOp::Compact(target)
            }
            Request::CompactNow(target) => match leader.bounds()?.check(target) {
                Err(error @ Error::Future(_)) => return Err(error.into()),
                Err(_) => return leader.bounds(),
                Ok(()) => SequencerOp::CompactNow(target),
            },
            Request::AdvanceTo(target) => {
                let current = leader.bounds()?.current;
                let limit = advance_limit(current);
                // A target that is already passed succeeds, even if it is above the limit.
                if target >= current && target > limit {
                    return Err(Error::TargetTooHigh(limit).into());
                }
                while let Err(reserve) =
                    leader.with_counter(|counter, state| counter.skip_to(state, target.next()))?
                {
                    leader.commit(reserve).await?;
                }
                return leader.bounds();
            }
            Request::DiscardHistory(target) if target > discard_limit(target) => {
                return Err(Error::TargetTooHigh(discard_limit(target)).into());
            }
            Request::DiscardHistory(target) => SequencerOp::DiscardHistory(target),
            Request::InvalidateHistory => SequencerOp::InvalidateHistory,
            Request::Mark => SequencerOp::Mark(leader.with_counter(|counter, _| counter.timeline)?),
            Request::CheckMark(mark) => {
                leader.with_counter(|_, state| state.timelines.check(mark))??;
                return leader.bounds();
            }
            Request::BeginRestore(recent) => SequencerOp::BeginRestore(recent),
            Request::EndRestore => SequencerOp::EndRestore,
        };

        let _permit = self.proposals.acquire().await;
        leader.commit(op).await?;
        leader.bounds()
    }

    /// Ends the holds that keep a compaction from reaching `target`. A holder that renews its hold
    /// after the compaction learns that its revision is compacted.
    async fn end_holds(&self, leader: &Leader<'_>, target: Revision) -> Result<(), Rejection> {
        let holds =
            leader.with_counter(|counter, state| state.holds_below(target, counter.clock_ms))?;
        if !holds.is_empty() {
            tracing::warn!(
                holds = holds.len(),
                "a store is out of disk space: discarding history that backups or exports hold"
            );
        }
        let _permit = self.proposals.acquire().await;
        for id in holds {
            leader.commit(SequencerOp::Release(id)).await?;
        }
        Ok(())
    }

    /// Confirms that `replica` leads and has applied the entries of all earlier terms.
    async fn confirm(&self, replica: Arc<Replica>) -> Result<Leader<'_>, Rejection> {
        let term = replica.term();
        replica.confirm_leadership().await.map_err(unavailable)?;
        Ok(Leader {
            service: self,
            replica,
            term,
        })
    }

    fn host(&self) -> Option<Arc<Host>> {
        self.host.get()?.upgrade()
    }

    fn replica(&self) -> Option<Arc<Replica>> {
        let host = self.host()?;
        host.replica(host.ctx.ranges.system()?)
    }

    fn leader_hint(&self) -> Option<Arc<str>> {
        match self.replica() {
            Some(replica) => replica.ctx.addresses.get(replica.leader_store()?),
            None => self.host()?.ctx.sequencer.leader_hint(),
        }
    }
}

impl Locator for Sequencer {
    fn addresses(&self) -> Vec<Arc<str>> {
        let peers = self
            .host()
            .map(|host| host.ctx.addresses.peers_of(host.ctx.store));
        let mut peers = peers.unwrap_or_default();
        let leader = self.leader_hint();
        peers.sort_by_key(|address| Some(address) != leader.as_ref());
        peers
    }

    fn local_address(&self) -> Option<Arc<str>> {
        let host = self.host()?;
        host.ctx.addresses.get(host.ctx.store)
    }

    fn call_local(self: Arc<Self>, request: Request) -> Option<BoxFuture<'static, Response>> {
        let replica = self.replica().filter(|replica| replica.is_leader())?;
        Some(self.respond(replica, request).boxed())
    }
}

/// A replica whose leadership was confirmed after the current request arrived.
struct Leader<'a> {
    service: &'a Sequencer,
    replica: Arc<Replica>,
    /// The term read before the leadership check. If the replica is still in this term, the check
    /// applies to it.
    term: u64,
}

impl Leader<'_> {
    /// Calls `f` with this term's counter and the applied state. Fails if the term has ended.
    fn with_counter<T>(
        &self,
        f: impl FnOnce(&mut Counter, &SequencerState) -> T,
    ) -> Result<T, Rejection> {
        let mut slot = self.service.counter.lock();
        let applied = self.replica.shared.read().sequencer.clone();
        // Checked under the lock, so that a late request cannot replace a newer counter.
        let is_current = self.replica.term() == self.term && !self.replica.is_stopped();
        let (state, applied_at) = applied
            .filter(|_| is_current)
            .ok_or(Rejection::NotLeader(None))?;

        // Another leader may have allocated since the last term here, so restart at the ceiling.
        slot.take_if(|(replica, counter)| {
            counter.term != self.term || replica.as_ptr() != Arc::as_ptr(&self.replica)
        });
        let now = clock::now();
        let (_, counter) = slot.get_or_insert_with(|| {
            (
                Arc::downgrade(&self.replica),
                Counter::new(self.term, &state, applied_at, now),
            )
        });
        counter.refresh(&state, now);
        Ok(f(counter, &state))
    }

    fn bounds(&self) -> Result<RevisionBounds, Rejection> {
        self.with_counter(|counter, state| counter.bounds(state))
    }

    /// Commits `op`, after starting this term's *timeline* if necessary.
    ///
    /// Clients detect a rollback of all disks by a *mark*: a timeline's random ID and a count of
    /// commands (`docs/internals/disk-rollback.md`). If `op` continued an earlier term's timeline,
    /// it could get the same mark as a command that a rollback has lost.
    async fn commit(&self, op: SequencerOp) -> Result<(), Rejection> {
        let (own, last) =
            self.with_counter(|counter, state| (counter.timeline, state.timelines.last()))?;
        if last.timeline != own {
            self.propose(SequencerOp::Mark(own)).await?;
        }
        self.propose(op).await
    }

    /// Proposes `op` in this term and waits until it is applied. Unlike a put, it is not rejected
    /// when the disk is almost full, because the deletes that free space need revisions.
    async fn propose(&self, op: SequencerOp) -> Result<(), Rejection> {
        // This leader's disk has stalled, and another replica should take over. Its appends would
        // reset the followers' election timers and prevent that.
        if self.replica.rejects_writes_for_log_stall() {
            return Err(unavailable("the leader's Raft log is stalled"));
        }
        let clock_ms = self.with_counter(|counter, _| counter.clock_ms)?;
        let command = Command::Sequencer(SequencerCommand { clock_ms, op });
        // Boxed to keep the future of an allocation small.
        let proposal = Box::pin(self.replica.propose_in_term(self.term, &command, || ()));
        let (_, result): (_, Result<(), Error>) = proposal.await.map_err(unavailable)?;
        Ok(result?)
    }
}

fn unavailable(reason: impl ToString) -> Rejection {
    Error::Unavailable(reason.to_string()).into()
}
