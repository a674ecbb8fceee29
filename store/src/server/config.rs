//! Store configuration: one struct, read from TOML, overridden by flags and validated before
//! startup.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use holdfast_common::env::tcp::is_exposed;
use holdfast_common::proto::placement::RegisterRequest;
use holdfast_common::security::tls::TlsFiles;
use holdfast_common::types::ids::{ClusterId, StoreId};
use holdfast_common::types::limits::DEFAULT_ELECTION_TIMEOUT;
use holdfast_common::types::version::SupportedVersions;
use holdfast_raft::network::RaftTimings;
use serde::{Deserialize, Serialize};

use super::memory;
use super::memory::{MIN_BYTES, MemoryBudget};
use crate::consistency_check::state::ConsistencyCheckConfig;
use crate::placement::utilization;

/// Returns the default election timeout of a store that may use `cores`.
///
/// A flush and a compaction take most of a small CPU quota, whatever the threads' priorities. Raft
/// messages then wait so long that a busy store would lose all its leases at once.
fn default_election_max_ms(cores: f64) -> u64 {
    (DEFAULT_ELECTION_TIMEOUT.as_millis() as f64 * (0.25 / cores).clamp(1.0, 4.0)) as u64
}

/// Store settings. Unknown settings are rejected; omitted settings take their defaults.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Store name, unique within the cluster.
    pub name: String,
    /// Data directory. Created if it does not exist.
    pub data_dir: PathBuf,
    /// Listen address for `/health`, `/ready`, `/metrics` and `/debug`.
    pub http: String,
    /// Listen address for internal RPC.
    pub rpc: String,
    /// RPC address advertised to other nodes, if different from [`Config::rpc`].
    pub advertise: Option<String>,
    /// HTTP address advertised to other nodes, if different from [`Config::http`].
    pub advertise_http: Option<String>,
    /// RPC addresses of the placement driver members.
    pub placement: Vec<String>,
    /// Store labels, such as `zone = "a"`.
    pub labels: BTreeMap<String, String>,
    /// Allow unencrypted traffic on non-loopback addresses.
    pub insecure: bool,
    /// Trusted CA certificates (PEM). Together with [`Config::tls_cert`] and [`Config::tls_key`],
    /// enables TLS for all connections.
    pub tls_ca: Option<PathBuf>,
    /// Certificate of this store (PEM).
    pub tls_cert: Option<PathBuf>,
    /// Private key of this store (PEM).
    pub tls_key: Option<PathBuf>,
    /// Maximum election timeout, in milliseconds; also the duration of the leader lease. A leader
    /// whose store stops responding is replaced as soon as its lease expires. Any other failed
    /// leader is replaced within twice this value (1.5 s by default). The heartbeat interval is a
    /// fifth of it, and the minimum election timeout three fifths. At least 100, or 0 for 750,
    /// which grows up to 3,000 under a CPU quota of less than a quarter of a core.
    pub raft_election_max_ms: u64,
    /// If the store's data is corrupt, move it to `quarantine-<time>` in the data directory and
    /// join as a new store, provided that the placement driver confirms that no range still needs
    /// this store.
    pub rebuild_corrupt: bool,
    /// Keep using a data directory that was rolled back to an older copy, instead of rebuilding it.
    /// Unsafe: acknowledged writes can be lost. Use it only if no newer copy survives.
    pub accept_rollback: bool,
    /// Memory budget, in bytes, for caches, memtables and pending writes. It excludes the base
    /// footprint of the process (0.1 GiB, or 0.2 GiB with a budget of 1 GiB or more, because of
    /// huge pages) and about 0.1 MiB per replica. 0 selects a quarter of the machine's memory, or
    /// half of the cgroup's if that is less.
    pub memory_bytes: u64,
    /// Free file system space, in bytes, below which puts are rejected. Once a quarter of this
    /// reserve is also used, other stores replicate to this store only when they have to. The
    /// remainder is for compactions. 0 selects 2 % of the space that the store uses or can use when
    /// it starts, and at least 1 GiB on a disk of 4 GiB or more.
    pub disk_reserve_bytes: u64,
    /// Maximum size of the data directory, in bytes, above which puts are rejected. 0 allows the
    /// whole file system.
    pub disk_soft_limit_bytes: u64,
    /// Load, in units per second, at which the store reports full CPU utilization. This makes tests
    /// independent of the machine. 0 measures the CPU instead.
    #[doc(hidden)]
    pub modeled_capacity: u64,
    /// Size of a memtable, in bytes, or 0 to derive it. Files and levels scale with it, so that a
    /// test with 256 KiB has as many at 2 GB as a store has at 500 GB.
    #[doc(hidden)]
    pub memtable_bytes: u64,
    /// Interval, in milliseconds, between consistency checks of each range that this store leads. 0
    /// disables periodic checks.
    pub consistency_check_interval_ms: u64,
    /// Read rate limit for consistency checks, in bytes per second.
    pub consistency_check_bytes_per_second: u64,
    // The remaining fields are not settings. Only tests change them.
    /// Time, in milliseconds, that in-flight requests are given to complete at shutdown. Leaders
    /// are transferred away before that, within ten seconds.
    #[serde(skip)]
    pub shutdown_grace_ms: u64,
    /// Time, in milliseconds, for which leadership must be stable before a range hibernates.
    #[serde(skip)]
    pub hibernate_after_ms: u64,
    /// Number of active (not hibernated) replicas above which the store hibernates ranges as early
    /// as possible and followers tolerate late heartbeats. This prevents the timers of thousands of
    /// replicas from consuming all CPU time.
    #[serde(skip)]
    pub hibernate_max_active_replicas: usize,
    /// Number of most recently written ranges whose leaders renew their leases while hibernated.
    #[serde(skip)]
    pub hibernate_renewed_leases: usize,
    /// The same for the ranges that were written in the last minute.
    #[serde(skip)]
    pub hibernate_recent_leases: usize,
    /// Replaces the timings that follow from [`Config::raft_election_max_ms`].
    #[serde(skip)]
    pub raft_timings: Option<RaftTimings>,
    /// The cluster versions that this process supports.
    #[serde(skip)]
    pub versions: SupportedVersions,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            name: String::new(),
            data_dir: PathBuf::new(),
            http: "127.0.0.1:7420".to_owned(),
            rpc: "127.0.0.1:7460".to_owned(),
            advertise: None,
            advertise_http: None,
            placement: Vec::new(),
            labels: BTreeMap::new(),
            insecure: false,
            tls_ca: None,
            tls_cert: None,
            tls_key: None,
            raft_timings: None,
            versions: SupportedVersions::BINARY,
            raft_election_max_ms: 0,
            hibernate_after_ms: 5_000,
            hibernate_max_active_replicas: 256,
            hibernate_renewed_leases: 16,
            hibernate_recent_leases: 512,
            rebuild_corrupt: false,
            accept_rollback: false,
            memory_bytes: 0,
            disk_reserve_bytes: 0,
            disk_soft_limit_bytes: 0,
            modeled_capacity: 0,
            memtable_bytes: 0,
            consistency_check_interval_ms: 24 * 60 * 60 * 1_000,
            consistency_check_bytes_per_second: 16 << 20,
            shutdown_grace_ms: 3_000,
        }
    }
}

/// Validation error for a [`Config`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A required setting is missing.
    #[error("{0} is required")]
    Missing(&'static str),
    /// An address cannot be parsed or resolved.
    #[error("{field} = {value:?} is not a valid address: expected host:port")]
    Address {
        /// Name of the setting.
        field: &'static str,
        /// Value of the setting.
        value: String,
    },
    /// An unencrypted listener would be reachable from other machines.
    #[error(
        "{field} = {value:?} can be reached from other machines without TLS: bind to a loopback \
         address, set --tls-ca, --tls-cert and --tls-key, or pass --insecure"
    )]
    Exposed {
        /// Name of the setting.
        field: &'static str,
        /// Value of the setting.
        value: String,
    },
    /// Only some of the TLS files are set.
    #[error("--tls-ca, --tls-cert and --tls-key must be set together")]
    Tls,
    /// The election timeout is too short.
    #[error("raft_election_max_ms = {0} is below the minimum of 100")]
    ElectionTimeout(u64),
    /// A limit is zero, which would block all work.
    #[error("{0} must not be zero")]
    Zero(&'static str),
    /// The memory budget is too small.
    #[error("memory_bytes = {0} is below the minimum of {MIN_BYTES}")]
    Memory(u64),
}

impl Config {
    /// Builds the registration request for a data directory with these IDs.
    pub(crate) fn register_request(
        &self,
        identity: Option<(ClusterId, StoreId)>,
        directory_id: u64,
    ) -> RegisterRequest {
        RegisterRequest {
            name: self.name.clone(),
            identity,
            directory_id,
            rpc_address: self.rpc_address(),
            http_address: self.advertise_http.as_ref().unwrap_or(&self.http).clone(),
            labels: self.labels.clone(),
        }
    }

    /// Returns the RPC address that other processes dial.
    pub(crate) fn rpc_address(&self) -> String {
        self.advertise.as_ref().unwrap_or(&self.rpc).clone()
    }

    /// Returns the Raft timings.
    pub(crate) fn timings(&self) -> RaftTimings {
        let election_max = Duration::from_millis(match self.raft_election_max_ms {
            0 => default_election_max_ms(utilization::cpu_allowance()),
            configured => configured,
        });
        self.raft_timings.clone().unwrap_or(RaftTimings {
            heartbeat: election_max / 5,
            election_min: election_max * 3 / 5,
            election_max,
            ..RaftTimings::default()
        })
    }

    /// Returns the TLS files, or `None` if TLS is not configured.
    ///
    /// # Errors
    /// Fails if only some of the three files are set.
    pub fn tls_files(&self) -> Result<Option<TlsFiles>, ConfigError> {
        TlsFiles::from_paths(&self.tls_ca, &self.tls_cert, &self.tls_key)
            .map_err(|_| ConfigError::Tls)
    }

    /// Validates the settings without touching the disk or opening connections. Host names are
    /// resolved.
    ///
    /// # Errors
    /// Returns the first problem found.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.name.is_empty() {
            return Err(ConfigError::Missing("name"));
        }
        if self.data_dir.as_os_str().is_empty() {
            return Err(ConfigError::Missing("data_dir"));
        }
        if self.placement.is_empty() {
            return Err(ConfigError::Missing("placement"));
        }

        let secured = self.tls_files()?.is_some() || self.insecure;
        for (field, value) in [("http", &self.http), ("rpc", &self.rpc)] {
            let value = value.clone();
            match is_exposed(&value) {
                None => return Err(ConfigError::Address { field, value }),
                Some(true) if !secured => return Err(ConfigError::Exposed { field, value }),
                Some(_) => {}
            }
        }

        if (1..100).contains(&self.raft_election_max_ms) {
            return Err(ConfigError::ElectionTimeout(self.raft_election_max_ms));
        }
        if self.consistency_check_bytes_per_second == 0 {
            return Err(ConfigError::Zero("consistency_check_bytes_per_second"));
        }
        if (1..MIN_BYTES).contains(&self.memory_bytes) {
            return Err(ConfigError::Memory(self.memory_bytes));
        }
        Ok(())
    }

    /// Returns the division of the memory budget among the store's components.
    pub(crate) fn memory_budget(&self) -> MemoryBudget {
        MemoryBudget::new(self.total_memory())
    }

    /// Returns the total memory budget in bytes.
    pub(crate) fn total_memory(&self) -> u64 {
        match self.memory_bytes {
            0 => memory::default_budget(),
            bytes => bytes,
        }
    }

    /// Returns the interval and rate limit for consistency checks.
    pub(crate) fn consistency_check_config(&self) -> ConsistencyCheckConfig {
        ConsistencyCheckConfig {
            interval: (self.consistency_check_interval_ms > 0)
                .then(|| Duration::from_millis(self.consistency_check_interval_ms)),
            bytes_per_second: self.consistency_check_bytes_per_second,
        }
    }

    /// Returns how long shutdown waits for in-flight requests.
    pub(crate) fn shutdown_grace(&self) -> Duration {
        Duration::from_millis(self.shutdown_grace_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn valid() -> Config {
        Config {
            name: "store-1".to_owned(),
            data_dir: "data".into(),
            placement: vec!["127.0.0.1:7450".to_owned()],
            ..Config::default()
        }
    }

    #[test]
    fn settings_without_defaults_are_required() {
        assert_eq!(valid().validate(), Ok(()));
        assert_eq!(
            Config {
                name: String::new(),
                ..valid()
            }
            .validate(),
            Err(ConfigError::Missing("name"))
        );
        assert_eq!(
            Config {
                data_dir: PathBuf::new(),
                ..valid()
            }
            .validate(),
            Err(ConfigError::Missing("data_dir"))
        );
        assert_eq!(
            Config {
                placement: Vec::new(),
                ..valid()
            }
            .validate(),
            Err(ConfigError::Missing("placement"))
        );
    }

    #[test]
    fn plaintext_requires_loopback_or_insecure() {
        let exposed = Config {
            rpc: "0.0.0.0:7460".to_owned(),
            ..valid()
        };
        assert_eq!(
            exposed.validate(),
            Err(ConfigError::Exposed {
                field: "rpc",
                value: "0.0.0.0:7460".to_owned()
            })
        );
        assert_eq!(
            Config {
                insecure: true,
                ..exposed
            }
            .validate(),
            Ok(())
        );
    }

    #[test]
    fn timings_follow_from_the_election_timeout() {
        let defaults = [64.0, 0.25, 0.125, 0.01].map(default_election_max_ms);
        assert_eq!(defaults, [750, 750, 1_500, 3_000]);

        let mut config = valid();
        config.raft_election_max_ms = 750;
        assert_eq!(config.timings().heartbeat.as_millis(), 150);
        assert_eq!(config.timings().election_min.as_millis(), 450);

        config.raft_election_max_ms = 99;
        assert_eq!(config.validate(), Err(ConfigError::ElectionTimeout(99)));
    }

    #[test]
    fn fields_for_tests_keep_their_defaults_and_cannot_be_set() {
        assert_eq!(
            serde_json::from_str::<Config>("{}").unwrap(),
            Config::default()
        );
        assert!(serde_json::from_str::<Config>(r#"{"hibernate_after_ms": 1}"#).is_err());
    }

    #[test]
    fn memory_budget_is_zero_or_above_minimum() {
        let with = |memory_bytes| Config {
            memory_bytes,
            ..valid()
        };
        assert_eq!(with(0).validate(), Ok(()));
        assert_eq!(with(MIN_BYTES).validate(), Ok(()));
        assert_eq!(
            with(MIN_BYTES - 1).validate(),
            Err(ConfigError::Memory(MIN_BYTES - 1))
        );
        assert_eq!(
            with(MIN_BYTES).memory_budget().engine.cache_bytes,
            MIN_BYTES / 16 * 3
        );
    }

    #[test]
    fn unknown_setting_is_rejected() {
        assert!(serde_json::from_str::<Config>(r#"{"name": "a"}"#).is_ok());
        assert!(serde_json::from_str::<Config>(r#"{"nmae": "a"}"#).is_err());
    }
}
