//! Metrics of the placement driver. For the Raft log and network, see [`holdfast_raft::metrics`].

use std::sync::LazyLock;

use holdfast_api::operator::ChangeKind;
use holdfast_api::range::RangeHealth;
use holdfast_api::store::StoreState;
use holdfast_common::types::role::Role;
use holdfast_common::{declare_labels, declare_metrics};

pub(crate) static METRICS: LazyLock<PlacementMetrics> = LazyLock::new(PlacementMetrics::register);

/// Creates the placement driver's series. Call it after the recorder is installed.
pub(crate) fn init() {
    LazyLock::force(&METRICS);
    holdfast_raft::metrics::init(Role::Placement);
}

declare_metrics! {
    /// Only the leader reports cluster-wide metrics. They are NaN or absent on other members.
    pub(crate) struct PlacementMetrics {
        /// 1 if this member is the placement leader, otherwise 0.
        leader: Gauge = "holdfast_placement_leader",

        /// Cluster health: 0 is ok, 1 is degraded and 2 is critical. Reported by the leader.
        health: Gauge = "holdfast_placement_health",

        /// 1 if a cluster health check is failing, otherwise 0. Reported by the leader.
        check_failing: Gauge[check: "name of the health check"] =
            "holdfast_placement_health_check_failing",

        /// 1 for the active cluster version. Reported by the leader.
        cluster_version: ScopedGauge[version: "cluster version"] = "holdfast_cluster_version_info",

        /// 1 while a process runs a later minor release than the cluster version, or an upgrade is
        /// being finalized, otherwise 0. Reported by the leader.
        upgrade_unfinished: Gauge = "holdfast_upgrade_unfinished",

        /// Number of stores by state. Reported by the leader.
        stores: Gauge[state: StoreState] = "holdfast_placement_stores",

        /// 1 for the current state of each store that is neither removed nor replaced. Reported by
        /// the leader.
        store_state: ScopedGauge[store: "store name", state: StoreState] =
            "holdfast_placement_store_state",

        /// The `replication_factor` setting. Reported by the leader.
        replication_factor: Gauge = "holdfast_placement_replication_factor",

        /// Number of ranges by the state that the range list shows. Each range counts in its worst
        /// state. Reported by the leader.
        ranges: Gauge[health: RangeHealth] = "holdfast_placement_ranges",

        /// Number of the sequencer's voters that have not failed, and the number that the
        /// schedulers aim for. Reported by the leader.
        sequencer_voters: Gauge[kind: VoterCount] = "holdfast_placement_sequencer_voters",

        /// 1 for the store that leads the sequencer. Reported by the leader.
        sequencer_leader: ScopedGauge[store: "store name"] = "holdfast_placement_sequencer_leader",

        /// 1 for a store outside the zone of the sequencer's leader, otherwise 0. Each entry that
        /// such a store proposes (`holdfast_raft_proposal_entries_count`) crosses zones for its
        /// revisions. A store without a zone label is a zone of its own. Reported by the leader.
        outside_sequencer_zone: ScopedGauge[store: "store name"] =
            "holdfast_placement_store_outside_sequencer_zone",

        /// The storage quota of a placement rule, and its use. Reported by the leader, and only to
        /// a scrape that may see the names of rules.
        quota: ScopedGauge[rule: "rule name", kind: QuotaKind] = "holdfast_placement_quota_bytes",

        /// Number of storage quotas of which at least 80% is used. Reported by the leader.
        quotas_nearly_full: Gauge = "holdfast_placement_quotas_nearly_full",

        /// Age of the newest data in the last backup; 0 if there is none. Reported by the leader.
        backup_age: Gauge = "holdfast_placement_backup_age_seconds",

        /// 1 if a continuous backup has started and was not stopped cleanly, otherwise 0. Reported
        /// by the leader.
        backup_continuous: Gauge = "holdfast_placement_backup_continuous",

        /// Operators that have ended, by type and final state. Reported by the leader at the time.
        operators: Counter[type: ChangeKind, state: FinalState] =
            "holdfast_placement_operators_total",

        /// Duration of operators from start to end. Reported by the leader at the time.
        operator_duration: Histogram[type: ChangeKind] =
            "holdfast_placement_operator_duration_seconds",

        /// Time that the leader takes for a store heartbeat, scheduler pass or statistics update.
        work_duration: Histogram[kind: WorkKind] = "holdfast_placement_work_duration_seconds",

        /// Number of running operators by type. Reported by the leader.
        pending: Gauge[type: ChangeKind] = "holdfast_placement_operators_pending",

        /// Time since a store's last heartbeat. Reported by the leader.
        heartbeat_age: ScopedGauge[store: "store name"] =
            "holdfast_placement_heartbeat_age_seconds",

        /// Per-store replica count, leader count, and load in work units per second. Reported by
        /// the leader.
        store_score: ScopedGauge[store: "store name", kind: ScoreKind] =
            "holdfast_placement_store_score",

        /// Utilization of a store, from 0 to 1. `cpu`: its CPU allowance or worker threads; `disk`:
        /// time with writes queued for the disk; `pool`: its CPUs or cgroup quota, including other
        /// processes. Reported by the leader.
        store_utilization: ScopedGauge[store: "store name", resource: Resource] =
            "holdfast_placement_store_utilization_ratio",

        /// 1 while load is spread because a store is or was recently busy, and 0 while leaders
        /// gather on the sequencer's store. Reported by the leader.
        spreading: Gauge = "holdfast_placement_spreading",

        /// Operations per second of the five most read and the five most written ranges. Reported
        /// by the leader.
        hot_ranges: ScopedGauge[direction: Direction, range: "range ID", store: "leader's name"] =
            "holdfast_placement_hot_range_ops_per_second",
    }
}

declare_labels! {
    pub(crate) enum VoterCount { Live, Target }
    pub(crate) enum QuotaKind { Max, Used }
    pub(crate) enum FinalState { Done, Failed, Cancelled, TimedOut }
    pub(crate) enum WorkKind { Heartbeat, Schedule, Stats }
    pub(crate) enum ScoreKind { Replicas, Leaders, Load }
    pub(crate) enum Resource { Cpu, Disk, Pool }
    pub(crate) enum Direction { Read, Write }
}
