//! One replica of one range: what the host keeps for it beside its Raft group.
//!
//! A replica answers three questions for the request paths: what is the range ([`SharedRange`], as applied), may I speak
//! for it (`standing`, `confirm`), and who may instead ([`dispatch`]). [`writes`] is the way of writes into the log, `read`
//! that of reads around it.

pub(crate) mod addresses;
pub(crate) mod admission;
mod campaign_gate;
mod check_quorum;
pub(crate) mod context;
mod disk_full_peers;
mod dispatch;
mod epoch_check;
mod failover;
pub(crate) mod flow;
mod fortification;
mod hibernate_state;
pub(crate) mod load;
pub(crate) mod lock_conflicts;
pub(crate) mod log_retention;
mod log_truncation;
mod monitor;
pub(crate) mod proposal_queue;
pub(crate) mod range_index;
pub(crate) mod read;
pub(crate) mod split_fence;
pub(crate) mod stale_read;
mod timers;
pub(crate) mod write_barrier;
pub(crate) mod writes;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv;
use holdfast_common::raft::fortification::Pledge;
use holdfast_common::raft::network::{Horizon, Hush, PausedFollowers};
use holdfast_common::raft::types::{Membership, Raft, StoredMembership, TypeConfig};
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::range::Descriptor;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::type_config::alias::WatchReceiverOf;
use openraft::vote::RaftLeaderId;
use openraft::{Instant as _, RaftMetrics, ReadPolicy};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::campaign_gate::Restraint;
use self::context::Site;
use self::failover::Succession;
use self::fortification::Supporters;
use self::hibernate_state::Rest;
use self::load::Meter;
use self::log_retention::Retention;
use self::read::lease;
use self::read::lease::{Lease, Standing, Voting};
use self::read::read_index::ReadRounds;
use self::split_fence::Fence;
use self::stale_read::Freshness;
use self::timers::Ticks;
use self::write_barrier::Writes;
use self::writes::stopping;
use crate::failpoint;
use crate::fsm::applied_state::SharedRange;
use crate::fsm::state_machine::RangeMachine;
use crate::storage::engine;

/// What a leader knows of one other replica of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Peer {
    /// The replica.
    pub id: ReplicaId,
    /// Entries that it lacks; none when nothing was ever acknowledged.
    pub lag: Option<u64>,
    /// Whether it acknowledged something within the last election timeout, or its group sleeps and its store answers.
    pub live: bool,
}

/// A Raft group's replica that was just started.
pub(crate) struct Group {
    /// The group.
    pub(crate) raft: Raft<RangeMachine>,
    /// What its state machine has applied.
    pub(crate) shared: SharedRange,
    /// Counts the state machine for as long as it lives.
    pub(crate) machines: TaskTracker,
    /// Holds its heartbeats back.
    pub(crate) hush: Hush,
    /// Followers to which replication is paused.
    pub(crate) paused: PausedFollowers,
    /// Which entries it sends to nobody any more.
    pub(crate) horizon: Horizon,
    /// What it promised.
    pub(crate) pledge: Arc<Pledge>,
}

/// A running replica.
pub(crate) struct Replica {
    pub range: RangeId,
    pub id: ReplicaId,
    pub site: Arc<Site>,
    /// Shared, since each message from another replica is given it: a handle of its own would count in three places.
    pub raft: Arc<Raft<RangeMachine>>,
    /// The range as this replica has applied it.
    pub shared: SharedRange,
    /// What is hidden while a split is under way.
    pub fence: Fence,
    /// Reads that wait for a quorum.
    pub rounds: ReadRounds,
    /// Set while a step from the driver is carried out.
    pub stepping: AtomicBool,
    /// Set while a task drives the range's merge.
    pub driving: AtomicBool,
    /// The range may have come to be in a merge, or out of it.
    pub merging: Notify,
    bound_until: Option<Instant>,
    machines: TaskTracker,
    metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    writes: Writes,
    /// The last term whose lease this replica gave up, to hand its leadership over; 0 for none.
    renounced_term: AtomicU64,
    /// What is asked of it.
    pub load: Meter,
    freshness: Freshness,
    retention: Mutex<Retention>,
    rest: Rest,
    restraint: Restraint,
    ticks: Mutex<Ticks>,
    hush: Hush,
    paused: PausedFollowers,
    /// Whether there is no majority without stores that run short of room.
    is_cramped: AtomicBool,
    horizon: Horizon,
    pledge: Arc<Pledge>,
    supporters: Supporters,
    succession: Mutex<Succession>,
    /// Ends the replica's own tasks.
    stopped: CancellationToken,
}

impl Replica {
    /// Wraps a group that runs, and watches over it. `bound_until`: until when it may be bound by what it promised before and does not
    /// remember; none if it never ran.
    pub(crate) fn start(
        site: Arc<Site>,
        (range, id): (RangeId, ReplicaId),
        group: Group,
        bound_until: Option<Instant>,
    ) -> Arc<Self> {
        let Group {
            raft,
            shared,
            machines,
            hush,
            paused,
            horizon,
            pledge,
        } = group;
        let replica = Arc::new(Self {
            range,
            id,
            metrics: raft.metrics(),
            raft: Arc::new(raft),
            shared,
            machines,
            bound_until,
            fence: Fence::default(),
            rounds: ReadRounds::default(),
            stepping: AtomicBool::new(false),
            driving: AtomicBool::new(false),
            merging: Notify::new(),
            writes: Writes::new(site.waiting),
            renounced_term: AtomicU64::new(0),
            load: Meter::default(),
            freshness: Freshness::default(),
            retention: Mutex::default(),
            rest: Rest::awake(&site.dormitory.crowd),
            restraint: Restraint::default(),
            ticks: Mutex::default(),
            hush,
            paused,
            is_cramped: AtomicBool::new(false),
            horizon,
            pledge,
            supporters: Supporters::default(),
            succession: Mutex::new(Succession::begin(clock::now())),
            stopped: CancellationToken::new(),
            site,
        });
        tokio::spawn(monitor::run(replica.clone()));
        replica
    }

    /// Stops the group. What waits is turned away, and what is in flight has an unknown outcome. When this returns, the
    /// state machine is gone: openraft does not wait for it, and it works off what it was given.
    pub(crate) async fn stop(&self) {
        self.stopped.cancel();
        // Its store's word speaks for it no more: started again, it would not know of it.
        self.part();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(range = %self.range, replica = %self.id, %error, "the group's task did not end well");
        }
        self.machines.close();
        self.machines.wait().await;
        self.turn_away(&stopping());
    }

    /// Whether it may have promised something that it does not remember.
    pub(crate) fn is_bound(&self, now: Instant) -> bool {
        self.bound_until.is_some_and(|until| now < until)
    }

    /// Whether it was told to stop.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.is_cancelled()
    }

    /// Waits until it is told to stop.
    pub(crate) async fn stopped(&self) {
        self.stopped.cancelled().await;
    }

    /// The range, unless this replica has not had its first snapshot.
    pub(crate) fn descriptor(&self) -> Option<Arc<Descriptor>> {
        self.shared.descriptor()
    }

    /// What is known about this replica's leadership at this moment.
    pub(crate) fn standing(&self) -> Standing {
        let metrics = self.metrics.borrow_watched();
        let vote = &metrics.vote;
        Standing {
            term: vote.leader_id().term,
            leads: vote.is_committed() && vote.leader_id().node_id() == &self.id && metrics.state.is_leader(),
            voting: voting(metrics.membership_config.membership(), self.id),
            applied_term: metrics
                .last_applied
                .as_ref()
                .map(|log_id| log_id.committed_leader_id().term),
            quorum_acked: metrics
                .last_quorum_acked
                .map(|acked| acked.into_inner().elapsed()),
            renounced_term: self.renounced_term.load(Ordering::Acquire),
        }
    }

    /// Whether it may answer linearizable reads by itself that have arrived already.
    pub(crate) fn lease(&self) -> Lease {
        let standing = self.standing();
        if standing.leads && failpoint::reads_without_lease() {
            return Lease::Held;
        }
        let terms = self.site.lease_terms();
        match lease::judge(&standing, &terms) {
            Lease::Lapsed => {
                let quorum_acked = self.supported(&standing);
                lease::judge(
                    &Standing {
                        quorum_acked,
                        ..standing
                    },
                    &terms,
                )
            }
            known => known,
        }
    }

    /// Asks a quorum whether this replica still leads, and waits until it has applied all that was committed then.
    pub(crate) async fn confirm(&self) -> Result<(), kv::Error> {
        let linearizer = match self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(linearizer) => linearizer,
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
                return Err(self.not_leader());
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                return Err(kv::Error::NotReady(
                    "the range's leader does not reach a majority".to_owned(),
                ));
            }
            Err(RaftError::Fatal(_)) => return Err(stopping()),
        };
        match linearizer
            .try_await_ready(&self.raft, Some(self.site.terms.lease))
            .await
        {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(kv::Error::NotReady(
                "the leader has not applied what is committed".to_owned(),
            )),
            Err(_) => Err(stopping()),
        }
    }

    /// Voids every lease, of whatever term, until [`renounce_lease`](Self::renounce_lease) says which. To be called before
    /// a transfer of the leadership is started.
    pub(crate) fn renounce_leases(&self) {
        self.renounced_term.store(u64::MAX, Ordering::Release);
    }

    /// Voids the lease of `term`, and of no later one: a transfer was started in it.
    pub(crate) fn renounce_lease(&self, term: u64) {
        self.renounced_term.store(term, Ordering::Release);
    }

    /// Whether it leads, as far as is known.
    pub(crate) fn leads(&self) -> bool {
        let metrics = self.metrics.borrow_watched();
        metrics.state.is_leader() && metrics.current_leader == Some(self.id)
    }

    /// Its Raft term.
    pub(crate) fn term(&self) -> u64 {
        self.metrics.borrow_watched().current_term
    }

    /// The term of the last entry that it has applied.
    pub(crate) fn applied_term(&self) -> u64 {
        self.shared
            .read()
            .applied
            .map_or(0, |applied| applied.leader_id.term)
    }

    /// Who leads, as far as is known.
    pub(crate) fn leader(&self) -> Option<ReplicaId> {
        self.metrics.borrow_watched().current_leader
    }

    /// The newest configuration that it knows.
    pub(crate) fn membership(&self) -> Membership {
        self.stored_membership().membership().clone()
    }

    /// The newest configuration that it knows, and where in the log it is.
    pub(crate) fn stored_membership(&self) -> Arc<StoredMembership> {
        self.metrics.borrow_watched().membership_config.clone()
    }

    /// What the leader knows of the others; nothing when this replica does not lead.
    pub(crate) fn peers(&self) -> Vec<Peer> {
        let metrics = self.metrics.borrow_watched();
        let (Some(replication), Some(heartbeat)) = (&metrics.replication, &metrics.heartbeat) else {
            return Vec::new();
        };
        let last = metrics.last_log_index.map_or(0, |index| index + 1);
        let (now, nodes) = (clock::now(), metrics.membership_config.membership());
        // Just woken, it has not heard from anybody yet.
        let rested = self.is_still() || self.up_for(now) < self.site.terms.lease;
        let store_lives = |id| {
            nodes
                .get_node(id)
                .is_some_and(|node| self.store_lives(node.store, now))
        };
        replication
            .iter()
            .filter(|(id, _)| **id != self.id)
            .map(|(id, matched)| Peer {
                id: *id,
                lag: matched
                    .as_ref()
                    .map(|log_id| last.saturating_sub(log_id.index() + 1)),
                live: heartbeat
                    .get(id)
                    .copied()
                    .flatten()
                    .is_some_and(|acked| acked.elapsed() < self.site.terms.lease)
                    || (rested && store_lives(id)),
            })
            .collect()
    }

    /// The engine can't be trusted any more: ends the process.
    pub(crate) fn engine_failed(&self, error: impl Into<engine::Error>) -> kv::Error {
        let error = self.site.engine.distrust(error.into());
        self.site
            .alarm
            .raise(format!("reading range {}: {error}", self.range));
        kv::Error::NotReady("the store has failed".to_owned())
    }
}

fn voting(membership: &Membership, me: ReplicaId) -> Voting {
    match membership.get_joint_config().as_slice() {
        [voters] if voters.contains(&me) && voters.len() == 1 => Voting::Alone,
        configs if configs.iter().any(|voters| voters.contains(&me)) => Voting::OneOfMany,
        _ => Voting::No,
    }
}

impl std::fmt::Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Replica({} of range {})", self.id, self.range)
    }
}
