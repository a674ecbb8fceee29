//! Ranges: their state, splits, moves and consistency checks.

use serde::{Deserialize, Serialize};

use crate::key::{Key, Span};
use crate::operator::LogPosition;

/// A range with its latest reported statistics.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Range {
    /// The range ID.
    pub id: u64,
    /// Its bounds.
    #[serde(flatten)]
    pub span: Span,
    /// The versions of its bounds and membership.
    pub epoch: Epoch,
    /// Its replicas.
    pub replicas: Vec<Replica>,
    /// The store of its leader, if that store responds and the range has a quorum.
    pub leader_store: Option<u64>,
    /// Approximate size.
    pub size_bytes: u64,
    /// Approximate number of keys.
    pub keys: u64,
    /// Read rate. Each scan page counts as one read.
    pub reads_per_second: f64,
    /// Write rate.
    pub writes_per_second: f64,
    /// Bytes of keys and values that reads return.
    pub read_bytes_per_second: f64,
    /// Bytes of keys and values written.
    pub written_bytes_per_second: f64,
    /// The weighted sum of the four rates, which the schedulers balance.
    pub load: f64,
    /// Share of the time that its leader spends applying writes, from 0 to 100.
    pub apply_percent: u8,
    /// The key that receives at least half of the requests, if any.
    pub hot_key: Option<HotKey>,
    /// The split that would halve the load of a busy range.
    pub load_split: Option<LoadSplit>,
    /// Its health.
    pub state: RangeHealth,
    /// Name of the placement rule that applies.
    pub rule: Option<String>,
    /// The operator that is running on it.
    pub operator_id: Option<u64>,
    /// True if a manual split has created it. It is then never merged into its left neighbor
    /// automatically.
    #[serde(default)]
    pub manual_split: bool,
}

/// The version of a range.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Epoch {
    /// Increased by every split and merge.
    pub bounds: u64,
    /// Increased by every membership change.
    pub membership: u64,
}

/// A replica of a range.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Replica {
    /// The replica ID.
    pub id: u64,
    /// Its store.
    pub store_id: u64,
    /// Its Raft role.
    pub role: ReplicaRole,
    /// Number of log entries by which it lags the leader, if known.
    pub lag_entries: Option<u64>,
    /// True if it responds to the leader, or null if unknown.
    pub live: Option<bool>,
}

/// A key that receives a large share of a range's requests.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HotKey {
    /// The key.
    #[serde(flatten)]
    pub key: Key,
    /// Its percentage of the requests.
    pub percent: u8,
}

/// A split key that divides a range's load.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LoadSplit {
    /// The first key of the right half.
    #[serde(flatten)]
    pub key: Key,
    /// Percentage of requests that touch only the left half.
    pub left_percent: u8,
    /// Percentage of requests that touch only the right half.
    pub right_percent: u8,
}

/// The body of `POST /v1/ranges/split`. Exactly one of `key`, `key_base64` and `range_id` must be
/// set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SplitRequest {
    /// Start key of the right half.
    pub key: Option<String>,
    /// `key` in base64, for keys that are not UTF-8.
    pub key_base64: Option<String>,
    /// The range to split at the middle of its data.
    pub range_id: Option<u64>,
    /// True if the halves may be merged automatically once they are small and idle. Otherwise the
    /// split stays until someone merges them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub temporary: bool,
}

/// The body of `POST /v1/ranges/{id}/transfer-leader`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TransferRangeLeaderRequest {
    /// The store of the new leader.
    pub to_store: u64,
}

/// The result of a consistency check, and the response of `POST /v1/ranges/{id}/check`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CheckReport {
    /// The range.
    pub range_id: u64,
    /// The result of the comparison.
    pub verdict: CheckVerdict,
    /// The log index at which the replicas were compared.
    pub index: u64,
    /// The result of each replica.
    pub replicas: Vec<ReplicaCheck>,
}

/// One replica's part of a consistency check. It has either a checksum with its details, or
/// `unknown_reason`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReplicaCheck {
    /// The replica.
    pub replica_id: u64,
    /// Its store.
    pub store_id: u64,
    /// True if it is suspected of having wrong data.
    pub suspect: bool,
    /// Number of rows read.
    pub rows: Option<u64>,
    /// Number of bytes read.
    pub bytes: Option<u64>,
    /// The checksum, as 32 hexadecimal digits.
    pub checksum: Option<String>,
    /// The last applied log entry.
    pub entry: Option<LogPosition>,
    /// The range's epoch at that entry.
    pub epoch: Option<Epoch>,
    /// The reason why there is no checksum.
    pub unknown_reason: Option<String>,
}

named_enums! {
    /// The health of a range.
    pub enum RangeHealth {
        /// The range has a leader and the right number of voters, and all of them keep up.
        Ok = "ok",
        /// The range has too many voters.
        OverReplicated = "over",
        /// The range has too few voters.
        UnderReplicated = "under",
        /// The range has enough voters, but one is on a store that does not respond, or has been
        /// unreachable from the leader for `store_suspect_after_ms`.
        DownReplica = "down_replica",
        /// The range has no leader, or no quorum.
        NoLeader = "no_leader",
        /// A voter is behind its leader, or its disk is full. Shown as `down_replica` before
        /// cluster version 0.5.
        LaggingReplica = "lagging_replica",
        /// Half or more of the voters are in one zone, although the range may use three or more.
        /// Shown as `under` before cluster version 0.5.
        ZoneMajority = "zone_majority",
        /// The range or the placement driver is changing its leader, and reports are outstanding.
        /// Shown as `no_leader` before cluster version 0.5.
        Unknown = "unknown",
    }

    /// The Raft role of a replica.
    pub enum ReplicaRole {
        /// Counts toward the quorum.
        Voter = "voter",
        /// Receives the log, but does not vote.
        Learner = "learner",
        /// A voter that the current joint consensus change removes.
        Outgoing = "outgoing",
    }

    /// The result of comparing the replicas of a range.
    pub enum CheckVerdict {
        /// The checksums match.
        Agree = "agree",
        /// The check was inconclusive.
        Open = "open",
        /// The replicas have diverged.
        Differ = "differ",
    }
}
