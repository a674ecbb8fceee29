//! Store metrics, with one function per event. Handles are created once, because a labeled metrics
//! macro costs more than serving a read.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use holdfast_common::proto::consistency_check::CheckOutcome;
use holdfast_common::proto::placement::Capacity;
use holdfast_common::telemetry::catalogue::describe;
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use parking_lot::Mutex;

mod catalogue;
pub(crate) mod leases;
pub(crate) mod sequencer;

pub use catalogue::METRICS;

/// The `result` label of `holdfast_store_ops_total`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpResult {
    /// The operation completed.
    Ok,
    /// The request belongs to another leader or range.
    Redirected,
    /// The request was rejected: overloaded, not ready, disk full or invalid.
    Rejected,
    /// The write may or may not have been applied.
    Unknown,
}

/// Type of a client operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    /// A point read.
    Get,
    /// A write.
    Write,
    /// One page of a scan.
    Scan,
}

/// Mechanism that ensured the freshness of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadPath {
    /// The leader lease.
    Lease,
    /// A ReadIndex quorum round.
    ReadIndex,
    /// None: a stale read.
    Stale,
}

/// Result of a Raft proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProposalResult {
    /// The entry was applied.
    Applied,
    /// The entry was never appended.
    Rejected,
    /// The entry was appended, but its outcome is unknown.
    Unknown,
}

/// Raft role, the `to` label of `holdfast_raft_state_changes_total`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Leader of its group.
    Leader,
    /// Campaigning in an election.
    Candidate,
    /// Voting follower.
    Follower,
    /// Non-voting replica.
    Learner,
}

/// Result of an election for a candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ElectionResult {
    /// The candidate became leader.
    Won,
    /// Another replica became leader, or a later term began.
    Lost,
    /// No candidate won in time.
    TimedOut,
}

/// Cause of a write stall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StallCause {
    /// Too much data in the overlay is visible but not yet committed to the engine.
    Overlay,
    /// Too many memtables are waiting to be flushed.
    Memtables,
    /// Too many SSTs are waiting for compaction.
    Ssts,
}

/// The reason for a full compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CompactionTrigger {
    /// Deleted and overwritten rows take a large part of the SSTs.
    DeadData,
    /// The store rejects puts.
    LowSpace,
    /// An administrator requested it.
    Manual,
}

/// The result of a full compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CompactionResult {
    /// All SSTs were rewritten.
    Succeeded,
    /// The disk had too little space.
    Failed,
    /// It was stopped so that leveled compactions can keep up with writes.
    Cancelled,
}

/// An engine cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cache {
    /// Cache of recently written rows.
    Rows,
    /// SST block cache.
    Blocks,
}

/// Reason that a hibernated replica woke.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WakeCause {
    /// A request is making no progress.
    StalledRequest,
    /// The replica is the leader and received a stale read.
    Read,
    /// A Raft message arrived from a replica other than the leader that it hibernated under.
    Message,
    /// An operator step is about to change the range.
    Step,
    /// Another replica of the group woke or is serving a read.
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

/// Number of local replicas in each Raft state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupCounts {
    /// Leaders.
    pub leader: usize,
    /// Followers with a known leader.
    pub follower: usize,
    /// Learners with a known leader.
    pub learner: usize,
    /// Replicas with no known leader.
    pub no_leader: usize,
}

const OPS: [&str; 3] = ["get", "write", "scan"];
const OP_RESULTS: [&str; 4] = ["ok", "redirected", "rejected", "unknown"];
const PATHS: [&str; 3] = ["lease", "read_index", "stale"];
const PROPOSALS: [&str; 3] = ["applied", "rejected", "unknown"];
const STATES: [&str; 4] = ["leader", "follower", "learner", "no_leader"];
const ROLES: [&str; 4] = ["leader", "candidate", "follower", "learner"];
const ELECTIONS: [&str; 3] = ["won", "lost", "timed_out"];
const STALLS: [&str; 3] = ["overlay", "memtables", "ssts"];
const COMPACTION_TRIGGERS: [&str; 3] = ["dead_data", "low_space", "manual"];
const COMPACTION_RESULTS: [&str; 3] = ["succeeded", "failed", "cancelled"];
const CACHES: [&str; 2] = ["rows", "blocks"];
/// Outcomes of a range merge.
const MERGES: [&str; 2] = ["committed", "rolled_back"];
const SPLITS: [&str; 2] = ["placement", "emergency"];
const WAKE_CAUSES: [&str; 9] = [
    "stalled_request",
    "read",
    "message",
    "step",
    "peer_request",
    "leader_lost",
    "store_back",
    "leader_changed",
    "hibernate_rejected",
];
const HIBERNATION_ROLES: [&str; 2] = ["leader", "follower"];
const CHECK_RESULTS: [&str; 4] = ["agree", "open", "differ", "failed"];

struct Handles {
    ops: [[Counter; 4]; 3],
    key_writes: Counter,
    durations: [Histogram; 3],
    reads: [Histogram; 3],
    proposals: [Counter; 3],
    propose_wait: Histogram,
    entry_writes: Histogram,
    groups: [Gauge; 4],
    commit: Histogram,
    apply_wait: Histogram,
    apply: Histogram,
    roles: [Counter; 4],
    elections: [Counter; 3],
    capacity: [Gauge; 3],
    splits: [Counter; 2],
    merges: [Counter; 2],
    lag: Histogram,
    /// Keyed by the peer's label value.
    lag_max: Mutex<BTreeMap<String, Gauge>>,
    stalls: [Counter; 3],
    pending_compaction: Gauge,
    l0_runs: Gauge,
    dead_bytes: Gauge,
    history_bytes: Gauge,
    history_gc_revision: Gauge,
    early_compactions: Counter,
    discarded_values: Counter,
    /// Indexed by trigger, then result.
    full_compactions: [[Counter; 3]; 3],
    write_delay: Histogram,
    /// Indexed by cache, then hit (0) or miss (1).
    cache_requests: [[Counter; 2]; 2],
    read_pool_rows: Counter,
    range_size: Histogram,
    expired: Counter,
    unknown_to_placement: Counter,
    hibernating: [Gauge; 2],
    hibernations: [Counter; 2],
    wakes: [Counter; 9],
    checks: [Counter; 4],
    check_bytes: Counter,
    divergence: Counter,
    divergent: Gauge,
    feed_bytes: Gauge,
    feed_streams: Gauge,
    feed_changes: Counter,
    feed_history_reads: Counter,
}

static HANDLES: LazyLock<Handles> = LazyLock::new(|| Handles {
    ops: OPS.map(|op| {
        OP_RESULTS
            .map(|result| counter!("holdfast_store_ops_total", "op" => op, "result" => result))
    }),
    key_writes: counter!("holdfast_store_key_writes_total"),
    durations: OPS.map(|op| histogram!("holdfast_store_op_duration_seconds", "op" => op)),
    reads: PATHS.map(|path| histogram!("holdfast_raft_read_seconds", "path" => path)),
    proposals: PROPOSALS
        .map(|result| counter!("holdfast_raft_proposals_total", "result" => result)),
    propose_wait: histogram!("holdfast_raft_propose_wait_seconds"),
    entry_writes: histogram!("holdfast_raft_proposal_entries"),
    groups: STATES.map(|state| gauge!("holdfast_raft_groups", "state" => state)),
    commit: histogram!("holdfast_raft_log_commit_seconds"),
    apply_wait: histogram!("holdfast_raft_apply_wait_seconds"),
    apply: histogram!("holdfast_raft_apply_seconds"),
    roles: ROLES.map(|to| counter!("holdfast_raft_state_changes_total", "to" => to)),
    elections: ELECTIONS
        .map(|result| counter!("holdfast_raft_elections_total", "result" => result)),
    capacity: ["total", "used", "available"]
        .map(|kind| gauge!("holdfast_store_capacity_bytes", "kind" => kind)),
    splits: SPLITS.map(|reason| counter!("holdfast_range_splits_total", "reason" => reason)),
    merges: MERGES.map(|reason| counter!("holdfast_range_merges_total", "reason" => reason)),
    lag: histogram!("holdfast_raft_replication_lag_entries"),
    lag_max: Mutex::default(),
    stalls: STALLS.map(|cause| counter!("holdfast_engine_write_stalls_total", "cause" => cause)),
    pending_compaction: gauge!("holdfast_engine_pending_compaction_bytes"),
    l0_runs: gauge!("holdfast_engine_l0_runs"),
    dead_bytes: gauge!("holdfast_engine_dead_bytes"),
    history_bytes: gauge!("holdfast_history_bytes"),
    history_gc_revision: gauge!("holdfast_history_gc_revision"),
    early_compactions: counter!("holdfast_history_early_compactions_total"),
    discarded_values: counter!("holdfast_history_discarded_values_total"),
    full_compactions: COMPACTION_TRIGGERS.map(|trigger| {
        COMPACTION_RESULTS.map(|result| {
            let labels = [("trigger", trigger), ("result", result)];
            counter!("holdfast_engine_full_compactions_total", &labels)
        })
    }),
    write_delay: histogram!("holdfast_engine_write_delay_seconds"),
    read_pool_rows: counter!("holdfast_engine_read_pool_rows_total"),
    cache_requests: CACHES.map(|cache| {
        ["hit", "miss"].map(|result| {
            counter!("holdfast_engine_cache_requests_total", "cache" => cache, "result" => result)
        })
    }),
    range_size: histogram!("holdfast_range_size_bytes"),
    expired: counter!("holdfast_store_expired_records_total"),
    unknown_to_placement: counter!("holdfast_store_unknown_to_placement_total"),
    hibernating: HIBERNATION_ROLES.map(|role| gauge!("holdfast_raft_hibernating", "role" => role)),
    hibernations: HIBERNATION_ROLES
        .map(|role| counter!("holdfast_raft_hibernations_total", "role" => role)),
    wakes: WAKE_CAUSES.map(|cause| counter!("holdfast_raft_wakes_total", "cause" => cause)),
    checks: CHECK_RESULTS.map(|result| counter!("holdfast_store_checks_total", "result" => result)),
    check_bytes: counter!("holdfast_store_check_bytes_total"),
    divergence: counter!("holdfast_store_divergence_total"),
    divergent: gauge!("holdfast_store_divergent_ranges"),
    feed_bytes: gauge!("holdfast_store_feed_bytes"),
    feed_streams: gauge!("holdfast_store_feed_streams"),
    feed_changes: counter!("holdfast_store_feed_changes_total"),
    feed_history_reads: counter!("holdfast_store_feed_history_reads_total"),
});

/// Describes all metrics and initializes every series to zero.
pub(crate) fn init() {
    describe(METRICS);
    holdfast_raft::metrics::init();
    sequencer::set_leader_state(None);
    leases::set_totals(0, 0, 0);
    LazyLock::force(&HANDLES);
}

/// Counts `count` completed operations.
pub(crate) fn record_ops(op: Op, result: OpResult, count: usize) {
    HANDLES.ops[op as usize][result as usize].increment(count as u64);
}

/// Counts puts and deletes that this store executed as a leader.
pub(crate) fn record_key_writes(count: u64) {
    HANDLES.key_writes.increment(count);
}

/// Records the latency of an operation. For a batch, pass the latency of its slowest operation.
pub(crate) fn record_op_duration(op: Op, duration: Duration) {
    HANDLES.durations[op as usize].record(duration);
}

/// Records the latency of a batch of reads that shared one freshness check.
pub(crate) fn record_read_duration(path: ReadPath, duration: Duration) {
    HANDLES.reads[path as usize].record(duration);
}

/// Records the number of writes in a proposed entry and how long the first of them waited.
pub(crate) fn record_proposal(writes: usize, wait: Duration) {
    HANDLES.entry_writes.record(writes as f64);
    HANDLES.propose_wait.record(wait);
}

/// Counts a completed proposal.
pub(crate) fn record_proposal_result(result: ProposalResult) {
    HANDLES.proposals[result as usize].increment(1);
}

/// Records the time from proposing an entry on this store to its commit.
pub(crate) fn record_commit_duration(duration: Duration) {
    HANDLES.commit.record(duration);
}

/// Records the time from committing a locally proposed entry to the start of its apply.
pub(crate) fn record_apply_wait(wait: Duration) {
    HANDLES.apply_wait.record(wait);
}

/// Records the time taken to apply an entry.
pub(crate) fn record_apply_duration(duration: Duration) {
    HANDLES.apply.record(duration);
}

/// Counts a Raft role change of a local replica.
pub(crate) fn record_role_change(role: Role) {
    HANDLES.roles[role as usize].increment(1);
}

/// Counts a finished election in which a local replica campaigned.
pub(crate) fn record_election(result: ElectionResult) {
    HANDLES.elections[result as usize].increment(1);
}

/// Records the lag, in entries, of one follower of a range that this store leads.
pub(crate) fn record_replication_lag(entries: u64) {
    HANDLES.lag.record(entries as f64);
}

/// Sets the maximum follower lag for each peer store. Peers missing from `by_peer` are reset to
/// zero.
pub(crate) fn set_max_replication_lag(by_peer: &BTreeMap<String, u64>) {
    let mut gauges = HANDLES.lag_max.lock();
    gauges
        .iter()
        .filter(|(peer, _)| !by_peer.contains_key(*peer))
        .for_each(|(_, gauge)| gauge.set(0.0));
    for (peer, entries) in by_peer {
        let gauge = gauges.entry(peer.clone()).or_insert_with(
            || gauge!("holdfast_raft_replication_lag_max_entries", "peer_store" => peer.clone()),
        );
        gauge.set(*entries as f64);
    }
}

/// Records the size of a range that this store leads.
pub(crate) fn record_range_size(bytes: u64) {
    HANDLES.range_size.record(bytes as f64);
}

/// Counts expired records deleted from a range that this store leads.
pub(crate) fn record_expired(records: usize) {
    HANDLES.expired.increment(records as u64);
}

/// Counts a response in which the placement driver did not recognize this store.
pub(crate) fn record_unknown_to_placement() {
    HANDLES.unknown_to_placement.increment(1);
}

/// Counts the start of a write stall.
pub(crate) fn record_write_stall(cause: StallCause) {
    HANDLES.stalls[cause as usize].increment(1);
}

/// Counts rows that the read pool fetched ahead of a read.
pub(crate) fn record_read_pool_rows(rows: usize) {
    HANDLES.read_pool_rows.increment(rows as u64);
}

/// Sets the pending compaction bytes and the number of L0 runs.
pub(crate) fn set_compaction_backlog(pending_bytes: u64, l0_runs: usize) {
    HANDLES.pending_compaction.set(pending_bytes as f64);
    HANDLES.l0_runs.set(l0_runs as f64);
}

/// Sets the estimated disk space of deleted and overwritten rows.
pub(crate) fn set_dead_bytes(bytes: u64) {
    HANDLES.dead_bytes.set(bytes as f64);
}

/// Sets the estimated size of the retained history, and the revision at which it starts.
pub(crate) fn set_history(bytes: u64, gc_revision: u64) {
    HANDLES.history_bytes.set(bytes as f64);
    HANDLES.history_gc_revision.set(gc_revision as f64);
}

/// Counts a request to shorten the history because disk space is low.
pub(crate) fn record_early_compaction() {
    HANDLES.early_compactions.increment(1);
}

/// Counts an undo row that was stored without its previous record.
pub(crate) fn record_history_value_discarded() {
    HANDLES.discarded_values.increment(1);
}

/// Counts a full compaction that has ended.
pub(crate) fn record_full_compaction(trigger: CompactionTrigger, result: CompactionResult) {
    HANDLES.full_compactions[trigger as usize][result as usize].increment(1);
}

/// Records how long flow control delays a write.
pub(crate) fn record_write_delay(wait: Duration) {
    HANDLES.write_delay.record(wait);
}

/// Counts cache hits and misses.
pub(crate) fn record_cache_requests(cache: Cache, hits: u64, misses: u64) {
    let [hit, miss] = &HANDLES.cache_requests[cache as usize];
    if hits > 0 {
        hit.increment(hits);
    }
    if misses > 0 {
        miss.increment(misses);
    }
}

/// Sets the number of replicas in each Raft state.
pub(crate) fn set_group_counts(groups: GroupCounts) {
    let counts = [
        groups.leader,
        groups.follower,
        groups.learner,
        groups.no_leader,
    ];
    for (gauge, count) in HANDLES.groups.iter().zip(counts) {
        gauge.set(count as f64);
    }
}

/// Sets the capacity gauges from the disk guard's view, so that alerts use the space that the store
/// may actually fill.
pub(crate) fn set_capacity(capacity: Capacity) {
    let bytes = [capacity.total, capacity.used, capacity.available];
    for (gauge, bytes) in HANDLES.capacity.iter().zip(bytes) {
        gauge.set(bytes as f64);
    }
}

/// Counts a merge in which a range that this store leads subsumed its right neighbor.
pub(crate) fn record_merge_commit() {
    HANDLES.merges[0].increment(1);
}

/// Counts a merge rollback, in which a frozen range that this store leads was unfrozen.
pub(crate) fn record_merge_rollback() {
    HANDLES.merges[1].increment(1);
}

/// Counts a split of a range that this store leads, either an emergency split or one requested by
/// the placement driver.
pub(crate) fn record_split(is_emergency: bool) {
    HANDLES.splits[usize::from(is_emergency)].increment(1);
}

/// Sets the number of hibernated leaders and non-leaders.
pub(crate) fn set_hibernating(leaders: usize, followers: usize) {
    HANDLES.hibernating[0].set(leaders as f64);
    HANDLES.hibernating[1].set(followers as f64);
}

/// Counts a replica entering hibernation.
pub(crate) fn record_hibernation(is_leader: bool) {
    HANDLES.hibernations[usize::from(!is_leader)].increment(1);
}

/// Counts a replica waking.
pub(crate) fn record_wake(cause: WakeCause) {
    HANDLES.wakes[cause as usize].increment(1);
}

/// Counts a consistency check of a range that this store leads. `None` means that the check failed
/// to run.
pub(crate) fn record_consistency_check(verdict: Option<&CheckOutcome>) {
    let result = match verdict {
        Some(CheckOutcome::Consistent) => 0,
        Some(CheckOutcome::Inconclusive) => 1,
        Some(CheckOutcome::Diverged { .. }) => 2,
        None => 3,
    };
    HANDLES.checks[result].increment(1);
}

/// Counts bytes read to compute a replica's checksum.
pub(crate) fn record_checksum_bytes(bytes: u64) {
    HANDLES.check_bytes.increment(bytes);
}

/// Counts a check that found diverged replicas in a range with a replica on this store.
pub(crate) fn record_divergence() {
    HANDLES.divergence.increment(1);
}

/// Sets the number of local ranges whose replicas have diverged.
pub(crate) fn set_divergent_ranges(ranges: usize) {
    HANDLES.divergent.set(ranges as f64);
}

/// Sets the memory used by change feeds and the number of open streams.
pub(crate) fn set_feed_usage(bytes: usize, streams: usize) {
    HANDLES.feed_bytes.set(bytes as f64);
    HANDLES.feed_streams.set(streams as f64);
}

/// Counts changes sent to a router.
pub(crate) fn record_feed_events(changes: usize) {
    HANDLES.feed_changes.increment(changes as u64);
}

/// Counts a read of one range's changes from disk.
pub(crate) fn record_feed_history_read() {
    HANDLES.feed_history_reads.increment(1);
}

impl OpResult {
    /// Returns the result label for a failed operation.
    pub(crate) fn from_error(error: &holdfast_common::proto::kv::Error) -> Self {
        use holdfast_common::proto::kv::Error;
        match error {
            Error::NotLeader { .. } | Error::StaleEpoch { .. } | Error::NoSuchRange => {
                Self::Redirected
            }
            Error::OutcomeUnknown => Self::Unknown,
            Error::Busy { .. }
            | Error::DiskFull
            | Error::NotReady(_)
            | Error::SequenceRetired
            | Error::Invalid(_)
            | Error::IdempotencyKeyReused
            | Error::CrossRange
            | Error::ResponseTooLarge
            | Error::Compacted(_)
            | Error::Deferred(_)
            | Error::Locked(_)
            | Error::TxnAborted { .. } => Self::Rejected,
        }
    }
}
