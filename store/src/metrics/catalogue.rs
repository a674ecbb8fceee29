//! Names, labels and help text of the store's metrics. For the Raft log and transport, see
//! [`holdfast_raft::metrics`].

use holdfast_common::telemetry::catalogue::{Label, Metric};

use super::{
    CACHES, CHECK_RESULTS, COMPACTION_RESULTS, COMPACTION_TRIGGERS, ELECTIONS, HIBERNATION_ROLES,
    MERGES, OP_RESULTS, OPS, PATHS, PROPOSALS, ROLES, SPLITS, STALLS, STATES, WAKE_CAUSES,
};

const PEER: Label = Label::dynamic(
    "peer_store",
    "peer store ID; `other` for all peers after the first 64",
);

/// All store metrics.
pub const METRICS: &[Metric] = &[
    Metric::counter(
        "holdfast_store_ops_total",
        &[
            Label::one_of("op", &OPS),
            Label::one_of("result", &OP_RESULTS),
        ],
        "Completed operations. `redirected`: belongs to another store or range; `rejected`: \
         overloaded, not ready, disk full or invalid; `unknown`: a write whose outcome is unknown. \
         A transaction, or one step of 2PC, is one `write`.",
    ),
    Metric::counter(
        "holdfast_store_key_writes_total",
        &[],
        "Puts and deletes executed in ranges that this store leads, including each one in a \
         transaction.",
    ),
    Metric::histogram(
        "holdfast_store_op_duration_seconds",
        &[Label::one_of("op", &OPS)],
        "Operation latency from arrival to response. A batch records only its slowest operation.",
    ),
    Metric::counter(
        "holdfast_sequencer_requests_total",
        &[Label::one_of("result", &super::sequencer::RESULTS)],
        "Sequencer requests that this store handled. `redirected`: the store is not the leader.",
    ),
    Metric::counter(
        "holdfast_sequencer_revisions_total",
        &[],
        "Revisions that this store allocated as the sequencer's leader.",
    ),
    Metric::gauge(
        "holdfast_sequencer_revision",
        &[],
        "The current revision. 0 unless this store leads the sequencer.",
    ),
    Metric::gauge(
        "holdfast_sequencer_compact_revision",
        &[],
        "The oldest readable revision. 0 unless this store leads the sequencer.",
    ),
    Metric::gauge(
        "holdfast_sequencer_holds",
        &[],
        "Holds that keep history readable for exports. 0 unless this store leads the sequencer.",
    ),
    Metric::gauge(
        "holdfast_leases",
        &[Label::one_of("state", &super::leases::STATES)],
        "Client leases. `ended`: a router has yet to delete the keys. 0 unless this store leads \
         the sequencer.",
    ),
    Metric::gauge(
        "holdfast_lease_attached_bytes",
        &[],
        "Size of the keys attached to leases, plus 64 bytes each. 0 unless this store leads the \
         sequencer.",
    ),
    Metric::counter(
        "holdfast_lease_requests_total",
        &[Label::one_of("op", &super::leases::OPS)],
        "Lease requests that this store received as the sequencer's leader.",
    ),
    Metric::counter(
        "holdfast_lease_expirations_total",
        &[],
        "Client leases that this store expired.",
    ),
    Metric::counter(
        "holdfast_lease_log_entries_total",
        &[],
        "Raft entries that this store committed for client leases. Most keep-alives need none.",
    ),
    Metric::counter(
        "holdfast_raft_state_changes_total",
        &[Label::one_of("to", &ROLES)],
        "Raft role changes of this store's replicas, by new role.",
    ),
    Metric::counter(
        "holdfast_raft_elections_total",
        &[Label::one_of("result", &ELECTIONS)],
        "Elections in which a replica of this store campaigned. `timed_out`: no candidate won, and \
         the replica campaigned again.",
    ),
    Metric::gauge(
        "holdfast_raft_groups",
        &[Label::one_of("state", &STATES)],
        "User replicas on this store by Raft state. `no_leader`: the replica knows of no leader.",
    ),
    Metric::gauge(
        "holdfast_raft_hibernating",
        &[Label::one_of("role", &HIBERNATION_ROLES)],
        "Hibernated replicas on this store: their timers are stopped, but they still serve \
         requests. They are also included in `holdfast_raft_groups`. Learners count as followers.",
    ),
    Metric::counter(
        "holdfast_raft_hibernations_total",
        &[Label::one_of("role", &HIBERNATION_ROLES)],
        "Times that a replica on this store hibernated.",
    ),
    Metric::counter(
        "holdfast_raft_wakes_total",
        &[Label::one_of("cause", &WAKE_CAUSES)],
        "Times that a hibernated replica on this store woke. `stalled_request`: a request made no \
         progress; `read`: a stale read on the leader; `message`: a Raft message from a replica \
         other than its leader; `step`: an operator step; `peer_request`: another replica woke or \
         served a read; `leader_lost`: the leader's store stopped responding; `store_back`: a \
         store restarted or became reachable again; `leader_changed`: the leader or term changed; \
         `hibernate_rejected`: the group failed to hibernate.",
    ),
    Metric::counter(
        "holdfast_raft_proposals_total",
        &[Label::one_of("result", &PROPOSALS)],
        "Write entries proposed by this store. `rejected`: never appended; `unknown`: appended, \
         but the outcome is unknown.",
    ),
    Metric::histogram(
        "holdfast_raft_proposal_entries",
        &[],
        "Number of writes batched into one proposed entry.",
    ),
    Metric::histogram(
        "holdfast_raft_propose_wait_seconds",
        &[],
        "Time from the arrival of an entry's first write until the entry is proposed. First stage \
         of a write.",
    ),
    Metric::histogram(
        "holdfast_raft_log_commit_seconds",
        &[],
        "Time from proposing an entry until the leader knows that a quorum has it, including the \
         append to the leader's own log. Third stage of a write.",
    ),
    Metric::histogram(
        "holdfast_raft_apply_wait_seconds",
        &[],
        "Time that a committed entry waits on the leader before apply starts. Fourth stage of a \
         write.",
    ),
    Metric::histogram(
        "holdfast_raft_apply_seconds",
        &[],
        "Time to apply one entry on any replica. Includes waiting for memory and for row reads. \
         Last stage of a write.",
    ),
    Metric::histogram(
        "holdfast_raft_replication_lag_entries",
        &[],
        "Follower lag in log entries, sampled every two seconds for each follower of each range \
         that this store leads.",
    ),
    Metric::gauge(
        "holdfast_raft_replication_lag_max_entries",
        &[PEER],
        "Maximum follower lag in log entries on each peer store, over all ranges that this store \
         leads.",
    ),
    Metric::histogram(
        "holdfast_raft_read_seconds",
        &[Label::one_of("path", &PATHS)],
        "Time to confirm the freshness of a batch of reads: by leader lease, by a ReadIndex quorum \
         round, or not at all (`stale`). For `lease`, includes serving the reads.",
    ),
    Metric::counter(
        "holdfast_engine_write_stalls_total",
        &[Label::one_of("cause", &STALLS)],
        "Write stalls, in which all writes are delayed or rejected because the engine is far \
         behind. `overlay`: too many uncommitted bytes; `memtables`: flush backlog; `ssts`: \
         compaction backlog.",
    ),
    Metric::gauge(
        "holdfast_engine_pending_compaction_bytes",
        &[],
        "Estimated bytes of SSTs awaiting compaction.",
    ),
    Metric::gauge(
        "holdfast_engine_l0_runs",
        &[],
        "L0 sorted runs awaiting compaction. Writes are throttled from 8 runs and rejected at 26.",
    ),
    Metric::gauge(
        "holdfast_history_bytes",
        &[],
        "Estimated bytes of retained MVCC history on the store, before compression.",
    ),
    Metric::gauge(
        "holdfast_history_gc_revision",
        &[],
        "Revision below which the store drops history. It follows the compact revision.",
    ),
    Metric::counter(
        "holdfast_history_early_compactions_total",
        &[],
        "Requests to advance the compact revision early because disk space is low.",
    ),
    Metric::counter(
        "holdfast_history_discarded_values_total",
        &[],
        "Old values that were not kept in the history because the disk was almost full.",
    ),
    Metric::gauge(
        "holdfast_engine_dead_bytes",
        &[],
        "Estimated bytes of SSTs that hold deleted and overwritten rows.",
    ),
    Metric::counter(
        "holdfast_engine_full_compactions_total",
        &[
            Label::one_of("trigger", &COMPACTION_TRIGGERS),
            Label::one_of("result", &COMPACTION_RESULTS),
        ],
        "Compactions of all SSTs, which free the space of deleted and overwritten rows. `failed`: \
         too little free space; `cancelled`: stopped because writes would have been throttled.",
    ),
    Metric::histogram(
        "holdfast_engine_write_delay_seconds",
        &[],
        "Time that flow control delayed a write while the engine was behind. Counts only delayed \
         writes.",
    ),
    Metric::counter(
        "holdfast_engine_cache_requests_total",
        &[
            Label::one_of("cache", &CACHES),
            Label::one_of("result", &["hit", "miss"]),
        ],
        "Lookups in the cache of recently written rows and in the SST block cache.",
    ),
    Metric::counter(
        "holdfast_engine_read_pool_rows_total",
        &[],
        "Rows fetched by the read pool because SST reads have been slow, which indicates that the \
         working set does not fit in memory.",
    ),
    Metric::gauge(
        "holdfast_store_capacity_bytes",
        &[Label::one_of("kind", &["total", "used", "available"])],
        "Disk capacity of this store, given the file system and the configured limits. `available` \
         is 0 while the store rejects puts.",
    ),
    Metric::counter(
        "holdfast_range_splits_total",
        &[Label::one_of("reason", &SPLITS)],
        "Splits of ranges that this store leads. `placement`: requested by the placement driver; \
         `emergency`: started by the store while the placement driver was unreachable.",
    ),
    Metric::counter(
        "holdfast_range_merges_total",
        &[Label::one_of("reason", &MERGES)],
        "Merges of ranges that this store leads. `committed`: the range subsumed its right \
         neighbor; `rolled_back`: the merge was cancelled.",
    ),
    Metric::counter(
        "holdfast_store_checks_total",
        &[Label::one_of("result", &CHECK_RESULTS)],
        "Consistency checks of ranges that this store leads. `open`: one replica's checksum is \
         missing and the others agree; `failed`: the check could not run.",
    ),
    Metric::counter(
        "holdfast_store_check_bytes_total",
        &[],
        "Bytes of keys and values read on this store for consistency checks.",
    ),
    Metric::counter(
        "holdfast_store_divergence_total",
        &[],
        "Consistency checks that found diverged replicas in a range with a replica on this store. \
         Always 0 in a healthy cluster.",
    ),
    Metric::gauge(
        "holdfast_store_divergent_ranges",
        &[],
        "Ranges with a replica on this store whose replicas are known to have diverged.",
    ),
    Metric::counter(
        "holdfast_store_expired_records_total",
        &[],
        "Expired records deleted from ranges that this store leads.",
    ),
    Metric::gauge(
        "holdfast_store_feed_bytes",
        &[],
        "Bytes of change feed events that this store buffers for watched ranges.",
    ),
    Metric::gauge(
        "holdfast_store_feed_streams",
        &[],
        "Open change feed streams from this store to routers: one per watched span.",
    ),
    Metric::counter(
        "holdfast_store_feed_changes_total",
        &[],
        "Change feed events sent to routers.",
    ),
    Metric::counter(
        "holdfast_store_feed_history_reads_total",
        &[],
        "Reads of one range's changes from disk, for watches that resumed or fell behind.",
    ),
    Metric::counter(
        "holdfast_store_unknown_to_placement_total",
        &[],
        "Responses in which the placement driver did not recognize this store although it was \
         never removed, meaning that the placement driver lost its state. The store keeps serving.",
    ),
    Metric::histogram(
        "holdfast_range_size_bytes",
        &[],
        "Sizes of the ranges that this store leads, sampled every ten seconds.",
    ),
];
