//! Live cluster settings: read with `GET /v1/config`, and changed by sending a JSON merge patch to
//! `PATCH /v1/config`.
//!
//! The placement driver stores each setting under its name. The default of a new setting must keep
//! the behavior of the previous release, because existing clusters have no value for it.

use serde::{Deserialize, Serialize};

/// Settings that can be changed while the cluster runs. Sizes are in bytes, and the name of a
/// duration gives its unit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Number of voting replicas per range, 1 to 7. An even number tolerates no more failures than
    /// the odd number below it.
    pub replication_factor: u8,
    /// Size, including history, above which a range is split. At least 1 MiB. A range is also split
    /// above 1,048,576 keys that have a TTL or a lease, or proportionally more if this exceeds
    /// 512 MiB.
    pub split_bytes: u64,
    /// Size, including history, below which a range is merged with a neighbor, provided that the
    /// result is below half of `split_bytes`. 0 disables merging.
    pub merge_bytes: u64,
    /// Minimum time for which the bounds of both ranges must be unchanged before they are merged.
    pub merge_after_ms: u64,
    /// Interval between store heartbeats, 100 ms to 60 s.
    pub heartbeat_interval_ms: u64,
    /// Time without a heartbeat after which a store is suspect and receives no new leaders.
    pub store_suspect_after_ms: u64,
    /// Time without a heartbeat after which a store is down and receives no leaders or replicas.
    pub store_down_after_ms: u64,
    /// Time that a store can be down before its replicas are replaced.
    pub store_replace_after_ms: u64,
    /// Maximum number of running operators. A repair of the sequencer may exceed it.
    pub max_operators: u32,
    /// Maximum number of running operators that move data to or from one store. A repair of the
    /// sequencer may exceed it.
    pub max_operators_per_store: u32,
    /// Time for which a store or range must be busy before ranges are split and leaders are spread.
    pub split_load_after_ms: u64,
    /// Per-store rate limit for sending data of moving replicas, in bytes per second: 64 KiB to 1
    /// TiB.
    pub move_bytes_per_second: u64,
    /// Minimum time for which past revisions stay available to reads and watches, 10 s to 30 days.
    pub history_retention_seconds: u64,
    /// Size of the history that each store keeps even if it is older than
    /// `history_retention_seconds`. With 0, all history is discarded after that time.
    pub history_retention_bytes: u64,
    /// Store labels such as `zone=a`, most preferred first. A range's leader is placed on a store
    /// with the first label that matches any of its voters.
    pub leader_preference: Vec<String>,
    /// Enables or disables each scheduler.
    pub schedulers: Schedulers,
}

/// On/off switch for each scheduler.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Schedulers {
    /// Adds and removes replicas to maintain the replication factor and the placement rules.
    pub repair: bool,
    /// Splits ranges that exceed `split_bytes`.
    pub split: bool,
    /// Merges adjacent small, cold ranges.
    pub merge: bool,
    /// Balances replicas across stores.
    pub balance: bool,
    /// Gathers the leaders of written ranges on the sequencer's store, follows `leader_preference`,
    /// and balances large numbers of leaders.
    pub balance_leaders: bool,
    /// Splits ranges if that relieves a busy store or range.
    pub split_by_load: bool,
    /// Moves load from busy stores to stores with more headroom.
    pub hot: bool,
}

impl Schedulers {
    /// All schedulers disabled.
    pub const OFF: Self = Self {
        repair: false,
        split: false,
        merge: false,
        balance: false,
        balance_leaders: false,
        split_by_load: false,
        hot: false,
    };
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            replication_factor: 3,
            split_bytes: 512 << 20,
            merge_bytes: 128 << 20,
            merge_after_ms: 600_000,
            heartbeat_interval_ms: 1_000,
            store_suspect_after_ms: 5_000,
            store_down_after_ms: 30_000,
            store_replace_after_ms: 600_000,
            max_operators: 64,
            max_operators_per_store: 8,
            split_load_after_ms: 10_000,
            move_bytes_per_second: 64 << 20,
            history_retention_seconds: 600,
            history_retention_bytes: 512 << 20,
            leader_preference: Vec::new(),
            schedulers: Schedulers {
                repair: true,
                split: true,
                merge: true,
                balance: true,
                balance_leaders: true,
                split_by_load: true,
                hot: true,
            },
        }
    }
}
