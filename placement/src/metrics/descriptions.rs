//! Catalog of the placement driver's metrics. For the Raft log and network metrics, see
//! [`holdfast_common::raft::metrics`].

use holdfast_common::telemetry::catalogue::{Label, Metric};

use super::{
    DIRECTIONS, HEARTBEAT_AGE, HOT_RANGES, LEADER, OPERATOR_SECONDS, OPERATORS, PENDING, RANGES,
    RANKS, SCORE_KINDS, STORE_SCORE, STORE_STATES, STORES,
};
use crate::cluster::view::RangeHealth;
use crate::operator::{OperatorKind, OperatorStatus};

const TYPE: Label = Label::one_of("type", &OperatorKind::NAMES);
const STORE: Label = Label::dynamic("store", "store ID");

/// All metrics. Only the leader reports cluster-wide metrics; they are 0 on other members.
pub const METRICS: &[Metric] = &[
    Metric::gauge(
        LEADER,
        &[],
        "1 if this member is the placement leader, otherwise 0.",
    ),
    Metric::gauge(
        STORES,
        &[Label::one_of("state", &STORE_STATES)],
        "Number of stores by state. Reported by the leader.",
    ),
    Metric::gauge(
        RANGES,
        &[Label::one_of("health", &RangeHealth::NAMES)],
        "Number of ranges by health: healthy, over- or under-replicated, with a replica on a down \
         store, or leaderless. Each range counts in its worst state. Reported by the leader.",
    ),
    Metric::counter(
        OPERATORS,
        &[TYPE, Label::one_of("state", &OperatorStatus::FINAL_NAMES)],
        "Operators that have ended, by type and final state. Reported by the leader at the time.",
    ),
    Metric::histogram(
        OPERATOR_SECONDS,
        &[TYPE],
        "Duration of operators from start to end. Reported by the leader at the time.",
    ),
    Metric::gauge(
        PENDING,
        &[TYPE],
        "Number of running operators by type. Reported by the leader.",
    ),
    Metric::gauge(
        HEARTBEAT_AGE,
        &[STORE],
        "Time since a store's last heartbeat; 0 for a removed store. Reported by the leader.",
    ),
    Metric::gauge(
        STORE_SCORE,
        &[STORE, Label::one_of("kind", &SCORE_KINDS)],
        "Per-store replica count, leader count, and load in work units per second. Reported by the \
         leader.",
    ),
    Metric::gauge(
        HOT_RANGES,
        &[
            Label::one_of("rank", &RANKS),
            Label::one_of("direction", &DIRECTIONS),
        ],
        "Operations per second of the hottest ranges, by rank. Use the admin API to identify the \
         ranges. Reported by the leader.",
    ),
];
