//! Store metrics. For the Raft log and network, see [`holdfast_raft::metrics`].

use std::sync::LazyLock;

use holdfast_common::proto::consistency_check::CheckOutcome;
use holdfast_common::proto::kv::Error;
use holdfast_common::proto::lease;
use holdfast_common::proto::placement::Capacity;
use holdfast_common::proto::sequencer::{Rejection, Request, Response, RevisionBounds};
use holdfast_common::telemetry::stats::{mirror_counter, mirror_stage};
use holdfast_common::types::role;
use holdfast_common::types::stats::{Count, Stage};
use holdfast_common::{declare_labels, declare_metrics};

pub(crate) static METRICS: LazyLock<StoreMetrics> = LazyLock::new(|| {
    // The console charts these too.
    let mut metrics = StoreMetrics::register();
    mirror_counter(&mut metrics.key_writes, Count::StoredKeys);
    mirror_stage(&mut metrics.propose_wait, Stage::ProposeWait);
    mirror_stage(&mut metrics.commit_duration, Stage::LogCommit);
    mirror_stage(&mut metrics.apply_wait, Stage::ApplyWait);
    mirror_stage(&mut metrics.apply_duration, Stage::Apply);
    mirror_stage(&mut metrics.op_duration[Op::Write], Stage::Write);
    mirror_stage(&mut metrics.op_duration[Op::Get], Stage::Read);
    metrics
});

/// Creates the store's series. Call it after the recorder is installed.
pub(crate) fn init() {
    LazyLock::force(&METRICS);
    holdfast_raft::metrics::init(role::Role::Store);
}

declare_metrics! {
    pub(crate) struct StoreMetrics {
        /// Completed operations. `redirected`: belongs to another store or range; `rejected`:
        /// overloaded, not ready, disk full or invalid; `unknown`: a write whose outcome is
        /// unknown. A transaction, or one step of 2PC, is one `write`.
        ops: Counter[op: Op, result: OpResult] = "holdfast_store_ops_total",

        /// Puts and deletes executed in ranges that this store leads, including each one in a
        /// transaction.
        key_writes: Counter = "holdfast_store_key_writes_total",

        /// Operation latency from arrival to response. A batch records only its slowest operation.
        op_duration: Histogram[op: Op] = "holdfast_store_op_duration_seconds",

        /// Sequencer requests that this store handled. `redirected`: the store is not the leader.
        sequencer_requests: Counter[result: SequencerResult] = "holdfast_sequencer_requests_total",

        /// Revisions that this store allocated as the sequencer's leader.
        allocated_revisions: Counter = "holdfast_sequencer_revisions_total",

        /// The current revision. 0 unless this store leads the sequencer.
        revision: Gauge = "holdfast_sequencer_revision",

        /// The oldest readable revision. 0 unless this store leads the sequencer.
        compact_revision: Gauge = "holdfast_sequencer_compact_revision",

        /// Holds that keep history readable for exports. 0 unless this store leads the sequencer.
        holds: Gauge = "holdfast_sequencer_holds",

        /// Client leases. `ended`: a router has yet to delete the keys. 0 unless this store leads
        /// the sequencer.
        leases: Gauge[state: LeaseState] = "holdfast_leases",

        /// Lease requests that this store received as the sequencer's leader.
        lease_requests: Counter[op: LeaseOp] = "holdfast_lease_requests_total",

        /// Client leases that this store expired.
        lease_expirations: Counter = "holdfast_lease_expirations_total",

        /// Raft entries that this store committed for client leases. Most keep-alives need none.
        lease_entries: Counter = "holdfast_lease_log_entries_total",

        /// Raft role changes of this store's replicas, by new role.
        role_changes: Counter[to: Role] = "holdfast_raft_state_changes_total",

        /// Elections in which a replica of this store campaigned. `timed_out`: no candidate won,
        /// and the replica campaigned again.
        elections: Counter[result: ElectionResult] = "holdfast_raft_elections_total",

        /// User replicas on this store by Raft state. `no_leader`: the replica knows of no leader,
        /// its leader's store does not respond, or it is the leader and has lost its quorum.
        groups: Gauge[state: GroupState] = "holdfast_raft_groups",

        /// Hibernated replicas on this store: their timers are stopped, but they still serve
        /// requests. They are also included in `holdfast_raft_groups`. Learners count as followers.
        hibernating: Gauge[state: HibernationRole] = "holdfast_raft_hibernating",

        /// Times that a replica on this store hibernated.
        hibernations: Counter[state: HibernationRole] = "holdfast_raft_hibernations_total",

        /// Times that a hibernated replica on this store woke. `stalled_request`: a request made no
        /// progress; `message`: a Raft message from a replica other than its leader; `step`: an
        /// operator step; `peer_request`: another replica woke; `leader_lost`: the leader's store
        /// stopped responding; `store_back`: a store restarted or became reachable again;
        /// `leader_changed`: the leader or term changed; `hibernate_rejected`: the group failed to
        /// hibernate.
        wakes: Counter[cause: WakeCause] = "holdfast_raft_wakes_total",

        /// Write entries proposed by this store. `rejected`: never appended; `unknown`: appended,
        /// but the outcome is unknown.
        proposals: Counter[result: ProposalResult] = "holdfast_raft_proposals_total",

        /// Number of writes batched into one proposed entry.
        entry_writes: Histogram = "holdfast_raft_proposal_entries",

        /// Time from the arrival of an entry's first write until the entry is proposed. First stage
        /// of a write.
        propose_wait: Histogram = "holdfast_raft_propose_wait_seconds",

        /// Time from proposing an entry until the leader knows that a quorum has it, including the
        /// append to the leader's own log. Third stage of a write.
        commit_duration: Histogram = "holdfast_raft_log_commit_seconds",

        /// Time that a committed entry waits on the leader before apply starts. Fourth stage of a
        /// write.
        apply_wait: Histogram = "holdfast_raft_apply_wait_seconds",

        /// Time to apply one entry on any replica. Includes waiting for memory and for row reads.
        /// Last stage of a write.
        apply_duration: Histogram = "holdfast_raft_apply_seconds",

        /// Follower lag in log entries, sampled every two seconds for each follower of each range
        /// that this store leads.
        replication_lag: Histogram = "holdfast_raft_replication_lag_entries",

        /// Maximum follower lag in log entries on each peer store, over all ranges that this store
        /// leads.
        max_lag: ScopedGauge[peer: "the peer's name"] =
            "holdfast_raft_replication_lag_max_entries",

        /// Time to confirm the freshness of a batch of reads: by leader lease, by a ReadIndex
        /// quorum round, or not at all (`stale`). For `lease`, includes serving the reads.
        read_duration: Histogram[path: ReadPath] = "holdfast_raft_read_seconds",

        /// Write stalls, in which all writes are delayed or rejected because the engine is far
        /// behind. `overlay`: too many uncommitted bytes; `memtables`: flush backlog; `ssts`:
        /// compaction backlog.
        write_stalls: Counter[cause: StallCause] = "holdfast_engine_write_stalls_total",

        /// Estimated bytes of SSTs awaiting compaction.
        pending_compaction: Gauge = "holdfast_engine_pending_compaction_bytes",

        /// L0 sorted runs awaiting compaction. Writes are throttled from 8 runs and rejected at 26.
        l0_runs: Gauge = "holdfast_engine_l0_runs",

        /// Estimated bytes of retained MVCC history on the store, before compression.
        history_bytes: Gauge = "holdfast_history_bytes",

        /// Revision below which the store drops history. It follows the compact revision.
        gc_revision: Gauge = "holdfast_history_gc_revision",

        /// Requests to advance the compact revision early because disk space is low.
        early_compactions: Counter = "holdfast_history_early_compactions_total",

        /// Old values that were not kept in the history because the disk was almost full.
        discarded_values: Counter = "holdfast_history_discarded_values_total",

        /// Estimated bytes of SSTs and blob files that hold deleted and overwritten rows.
        dead_bytes: Gauge = "holdfast_engine_dead_bytes",

        /// Steps of space reclamation, each of which has rewritten a few files of the data engine.
        reclaim_steps: Counter = "holdfast_engine_reclaim_steps_total",

        /// Time that a write waited for admission. Counts only the writes that waited.
        write_delay: Histogram = "holdfast_engine_write_delay_seconds",

        /// Lookups in the cache of recently written rows and in the SST block cache.
        cache_requests: Counter[cache: Cache, result: Lookup] =
            "holdfast_engine_cache_requests_total",

        /// Rows fetched by the read pool because SST reads have been slow, which indicates that the
        /// working set does not fit in memory.
        read_pool_rows: Counter = "holdfast_engine_read_pool_rows_total",

        /// Disk capacity of this store, given the file system and the configured limits.
        /// `available` is 0 while the store rejects puts.
        capacity: Gauge[kind: CapacityKind] = "holdfast_store_capacity_bytes",

        /// Splits of ranges that this store leads.
        splits: Counter = "holdfast_range_splits_total",

        /// Merges of ranges that this store leads. `committed`: the range subsumed its right
        /// neighbor; `rolled_back`: the merge was cancelled.
        merges: Counter[reason: MergeReason] = "holdfast_range_merges_total",

        /// Consistency checks of ranges that this store leads. `open`: one replica's checksum is
        /// missing and the others agree; `failed`: the check could not run.
        checks: Counter[result: CheckResult] = "holdfast_store_checks_total",

        /// Bytes of keys and values read on this store for consistency checks.
        check_bytes: Counter = "holdfast_store_check_bytes_total",

        /// Consistency checks that found diverged replicas in a range with a replica on this store.
        /// Always 0 in a healthy cluster.
        divergences: Counter = "holdfast_store_divergence_total",

        /// Ranges with a replica on this store whose replicas are known to have diverged.
        divergent_ranges: Gauge = "holdfast_store_divergent_ranges",

        /// Expired records deleted from ranges that this store leads.
        expired: Counter = "holdfast_store_expired_records_total",

        /// Bytes of change feed events that this store buffers for watched ranges.
        feed_bytes: Gauge = "holdfast_store_feed_bytes",

        /// Open change feed streams from this store to routers: one per router thread.
        feed_streams: Gauge = "holdfast_store_feed_streams",

        /// Change feed events sent to routers.
        feed_changes: Counter = "holdfast_store_feed_changes_total",

        /// Reads of one range's changes from disk, for watches that resumed or fell behind.
        feed_history_reads: Counter = "holdfast_store_feed_history_reads_total",

        /// Responses in which the placement driver did not recognize this store although it was
        /// never removed, meaning that the placement driver lost its state. The store keeps
        /// serving.
        unknown_to_placement: Counter = "holdfast_store_unknown_to_placement_total",

        /// Sizes of the ranges that this store leads, sampled every ten seconds.
        range_size: Histogram = "holdfast_range_size_bytes",
    }
}

// The help text of each metric explains its label values.
declare_labels! {
    pub(crate) enum Op { Get, Write, Scan }
    pub(crate) enum OpResult { Ok, Redirected, Rejected, Unknown }
    pub(crate) enum SequencerResult { Ok, Redirected, Failed }
    pub(crate) enum LeaseState { Open, Ended }
    pub(crate) enum Role { Leader, Candidate, Follower, Learner }
    pub(crate) enum ElectionResult { Won, Lost, TimedOut }
    pub(crate) enum GroupState { Leader, Follower, Learner, NoLeader }
    pub(crate) enum HibernationRole { Leader, Follower }
    pub(crate) enum ProposalResult { Applied, Rejected, Unknown }
    pub(crate) enum ReadPath { Lease, ReadIndex, Stale }
    pub(crate) enum StallCause { Overlay, Memtables, Ssts }
    pub(crate) enum Cache { Rows, Blocks }
    pub(crate) enum Lookup { Hit, Miss }
    pub(crate) enum CapacityKind { Total, Used, Available }
    pub(crate) enum MergeReason { Committed, RolledBack }
    pub(crate) enum CheckResult { Agree, Open, Differ, Failed }

    pub(crate) enum LeaseOp {
        Grant, KeepAlive, Get, Spans, List, Register, Revoke, Remove, ClaimEnded,
    }

    /// Reason that a hibernated replica woke.
    pub(crate) enum WakeCause {
        /// A request is making no progress.
        StalledRequest,
        /// A Raft message arrived from a replica other than the leader that it hibernated under.
        Message,
        /// An operator step is about to change the range.
        Step,
        /// Another replica of the group woke.
        PeerRequest,
        /// The leader's store stopped responding.
        LeaderLost,
        /// A store that the replica relied on restarted, or an unreachable store came back.
        StoreBack,
        /// The group's leader or term changed.
        LeaderChanged,
        /// The group failed to hibernate.
        HibernateRejected,
    }
}

impl StoreMetrics {
    /// Counts a sequencer request and the revisions that it allocated.
    pub(crate) fn record_sequencer_response(&self, request: &Request, response: &Response) {
        let result = match response {
            Ok(_) => SequencerResult::Ok,
            Err(Rejection::NotLeader(_)) => SequencerResult::Redirected,
            Err(Rejection::Failed(_)) => SequencerResult::Failed,
        };
        self.sequencer_requests[result].increment(1);
        if let Request::Allocate(count, _) | Request::AllocateWithNonces(count, _) = *request
            && response.is_ok()
        {
            self.allocated_revisions.increment(count.into());
        }
    }

    /// Sets the sequencer leader's bounds and number of holds, or zeros on any other store.
    pub(crate) fn set_sequencer_state(&self, state: Option<(RevisionBounds, usize)>) {
        let (current, compact, holds) = state.map_or((0, 0, 0), |(bounds, holds)| {
            (bounds.current.0, bounds.compact.0, holds)
        });
        self.revision.set(current as f64);
        self.compact_revision.set(compact as f64);
        self.holds.set(holds as f64);
    }

    /// Counts a lease request that reached the sequencer's leader.
    pub(crate) fn record_lease_request(&self, op: &lease::Op) {
        let op = match op {
            lease::Op::Grant { .. } | lease::Op::Restore { .. } => LeaseOp::Grant,
            lease::Op::KeepAlive => LeaseOp::KeepAlive,
            lease::Op::Get => LeaseOp::Get,
            lease::Op::Spans | lease::Op::Fence => LeaseOp::Spans,
            lease::Op::List(_) => LeaseOp::List,
            lease::Op::Register(_) | lease::Op::Reattach(..) => LeaseOp::Register,
            lease::Op::Revoke(..) => LeaseOp::Revoke,
            lease::Op::Remove(_) | lease::Op::RemoveLater(_) => LeaseOp::Remove,
            lease::Op::ClaimEnded(_) => LeaseOp::ClaimEnded,
        };
        self.lease_requests[op].increment(1);
    }

    /// Sets the sequencer leader's lease totals, or zeros on any other store.
    pub(crate) fn set_lease_totals(&self, open: usize, ended: usize) {
        self.leases[LeaseState::Open].set(open as f64);
        self.leases[LeaseState::Ended].set(ended as f64);
    }

    /// Sets the capacity gauges from the disk guard's view, so that alerts use the space that the
    /// store may actually fill.
    pub(crate) fn set_capacity(&self, capacity: Capacity) {
        self.capacity[CapacityKind::Total].set(capacity.total as f64);
        self.capacity[CapacityKind::Used].set(capacity.used as f64);
        self.capacity[CapacityKind::Available].set(capacity.available as f64);
    }

    /// Counts a consistency check. `None` means that the check failed to run.
    pub(crate) fn record_consistency_check(&self, outcome: Option<&CheckOutcome>) {
        let result = match outcome {
            Some(CheckOutcome::Consistent) => CheckResult::Agree,
            Some(CheckOutcome::Inconclusive) => CheckResult::Open,
            Some(CheckOutcome::Diverged { .. }) => CheckResult::Differ,
            None => CheckResult::Failed,
        };
        self.checks[result].increment(1);
    }
}

impl OpResult {
    /// Returns the result label for a failed operation.
    pub(crate) fn from_error(error: &Error) -> Self {
        match error {
            Error::NotLeader { .. } | Error::StaleEpoch { .. } | Error::NoSuchRange => {
                Self::Redirected
            }
            Error::OutcomeUnknown => Self::Unknown,
            Error::Busy { .. }
            | Error::DiskFull
            | Error::NotReady(_)
            | Error::SequenceRetired
            | Error::SessionEvicted(_)
            | Error::IdempotencyTableFull
            | Error::Invalid(_)
            | Error::IdempotencyKeyReused
            | Error::CrossRange
            | Error::NeedsSpanLocks
            | Error::ResponseTooLarge
            | Error::Compacted(_)
            | Error::Deferred(_)
            | Error::LeaseRefused(..)
            | Error::Locked(_)
            | Error::TxnAborted { .. } => Self::Rejected,
        }
    }
}
