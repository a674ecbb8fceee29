//! Derives the configurations of a server's three roles from its settings.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::PathBuf;

use anyhow::Context;
use holdfast_common::env::resources;
use holdfast_common::types::server_address::ServerPort::{
    Admin, Client, PlacementRpc, StoreHttp, StoreRpc,
};
use holdfast_common::types::server_address::{DEFAULT_BASE_PORT, MAX_BASE_PORT, ServerAddress};
use holdfast_placement::config::{Founding, ServerMember};
use holdfast_router::Limits;
use serde::{Deserialize, Serialize};

/// Subdirectories of a server's data directory.
pub(super) const PLACEMENT_DIR: &str = "placement";
pub(super) const STORE_DIR: &str = "store";

const MIB: u64 = 1 << 20;
const MIN_ROLE_BYTES: u64 = 128 * MIB;
/// By default, the store gets half of the memory budget up to `STORE_BYTES`. The router gets the
/// rest up to `ROUTER_BYTES`, and anything beyond that goes to the store.
const STORE_BYTES: u64 = 1_024 * MIB;
const ROUTER_BYTES: u64 = 4_096 * MIB;

/// The settings of a server.
#[derive(Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Config {
    /// Server name, unique within the cluster.
    pub name: String,
    /// Data directory. Created if missing.
    pub data_dir: PathBuf,
    /// IP address or host name to listen on.
    pub listen: String,
    /// Port for clients, from which the other ports are counted.
    pub base_port: u16,
    /// Host, and optionally base port, that others connect to. Defaults to `listen`, or to the
    /// machine's host name if that is a wildcard.
    pub advertise: Option<String>,
    /// Hosts and base ports of servers whose cluster to join.
    pub join: Vec<String>,
    /// Like `join`, but the first server in the list founds the cluster if all others confirm that
    /// they have none. The list must be the same on every server.
    pub initial_cluster: Vec<String>,
    /// Memory budget, in bytes, of the store and the router together; at least 256 MiB. Each gets
    /// half of the first 2 GiB. The router gets the next 3 GiB, and the store the rest. 0 selects
    /// half of the memory of the cgroup or machine.
    pub memory_bytes: u64,

    // Each remaining setting goes to the roles that have one of that name, and is described there.
    insecure: bool,
    auth: bool,
    tls_ca: Option<PathBuf>,
    tls_cert: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    rebuild_corrupt: bool,
    accept_rollback: bool,
    raft_election_max_ms: Option<u64>,
    adopt: Option<String>,
    labels: BTreeMap<String, String>,
    disk_reserve_bytes: u64,
    disk_soft_limit_bytes: u64,
    consistency_check_interval_ms: u64,
    consistency_check_bytes_per_second: u64,
    modeled_capacity: u64,
    memtable_bytes: u64,
    client_ca: Option<PathBuf>,
    client_cert_optional: bool,
    client_tls_cert: Option<PathBuf>,
    client_tls_key: Option<PathBuf>,
    cors_origins: Vec<String>,
    slow_request_ms: u64,
    otlp_endpoint: Option<String>,
    otlp_headers: BTreeMap<String, String>,
    trace_sample_ratio: f64,
    limits: Limits,
}

impl Default for Config {
    fn default() -> Self {
        let store = holdfast_store::Config::default();
        let router = holdfast_router::Config::new(([127, 0, 0, 1], DEFAULT_BASE_PORT).into());
        Self {
            name: String::new(),
            data_dir: PathBuf::new(),
            listen: "127.0.0.1".to_owned(),
            base_port: DEFAULT_BASE_PORT,
            advertise: None,
            join: Vec::new(),
            initial_cluster: Vec::new(),
            memory_bytes: 0,
            insecure: false,
            auth: false,
            tls_ca: None,
            tls_cert: None,
            tls_key: None,
            rebuild_corrupt: false,
            accept_rollback: false,
            raft_election_max_ms: None,
            adopt: None,
            labels: BTreeMap::new(),
            disk_reserve_bytes: store.disk_reserve_bytes,
            disk_soft_limit_bytes: store.disk_soft_limit_bytes,
            consistency_check_interval_ms: store.consistency_check_interval_ms,
            consistency_check_bytes_per_second: store.consistency_check_bytes_per_second,
            modeled_capacity: store.modeled_capacity,
            memtable_bytes: store.memtable_bytes,
            client_ca: None,
            client_cert_optional: false,
            client_tls_cert: None,
            client_tls_key: None,
            cors_origins: Vec::new(),
            slow_request_ms: router.slow_request_ms,
            otlp_endpoint: None,
            otlp_headers: BTreeMap::new(),
            trace_sample_ratio: router.trace_sample_ratio,
            limits: router.limits,
        }
    }
}

/// The validated configurations of a server's roles.
#[derive(Debug, Deserialize)]
#[serde(try_from = "Config")]
pub(super) struct RoleConfigs {
    pub data_dir: PathBuf,
    pub placement: holdfast_placement::Config,
    pub store: holdfast_store::Config,
    pub router: holdfast_router::Config,
}

impl TryFrom<Config> for RoleConfigs {
    type Error = anyhow::Error;

    fn try_from(config: Config) -> anyhow::Result<Self> {
        anyhow::ensure!(!config.name.is_empty(), "name is required");
        anyhow::ensure!(
            !config.data_dir.as_os_str().is_empty(),
            "data_dir is required"
        );
        let (listen, advertise) = config.addresses()?;
        let placement = config.placement(&listen, &advertise)?;
        let mut store = config.store(&listen, &advertise);
        let mut router = config.router(&listen, &advertise)?;

        let router_bytes = &mut router.limits.max_body_bytes_in_flight;
        (store.memory_bytes, *router_bytes) = divide_memory(config.memory_bytes, *router_bytes)?;
        router.validate()?;
        store.validate()?;
        placement.validate()?;
        Ok(Self {
            data_dir: config.data_dir,
            placement,
            store,
            router,
        })
    }
}

impl Config {
    fn placement(
        &self,
        listen: &ServerAddress,
        advertise: &ServerAddress,
    ) -> anyhow::Result<holdfast_placement::Config> {
        let defaults = holdfast_placement::Config::default();
        Ok(holdfast_placement::Config {
            name: self.name.clone(),
            data_dir: self.data_dir.join(PLACEMENT_DIR),
            http: listen.at(Admin),
            rpc: listen.at(PlacementRpc),
            advertise: Some(advertise.at(PlacementRpc)),
            advertise_http: Some(advertise.at(Admin)),
            server: Some(self.member(listen, advertise)?),
            insecure: self.insecure,
            auth: self.auth,
            tls_ca: self.tls_ca.clone(),
            tls_cert: self.tls_cert.clone(),
            tls_key: self.tls_key.clone(),
            rebuild_corrupt: self.rebuild_corrupt,
            accept_rollback: self.accept_rollback,
            raft_election_max_ms: self
                .raft_election_max_ms
                .unwrap_or(defaults.raft_election_max_ms),
            adopt: self.adopt.clone(),
            ..defaults
        })
    }

    /// Like the router, the store learns of the other members from the local one.
    fn store(&self, listen: &ServerAddress, advertise: &ServerAddress) -> holdfast_store::Config {
        let defaults = holdfast_store::Config::default();
        holdfast_store::Config {
            name: self.name.clone(),
            data_dir: self.data_dir.join(STORE_DIR),
            http: listen.at(StoreHttp),
            rpc: listen.at(StoreRpc),
            advertise: Some(advertise.at(StoreRpc)),
            advertise_http: Some(advertise.at(StoreHttp)),
            placement: vec![advertise.at(PlacementRpc)],
            insecure: self.insecure,
            tls_ca: self.tls_ca.clone(),
            tls_cert: self.tls_cert.clone(),
            tls_key: self.tls_key.clone(),
            rebuild_corrupt: self.rebuild_corrupt,
            accept_rollback: self.accept_rollback,
            raft_election_max_ms: self
                .raft_election_max_ms
                .unwrap_or(defaults.raft_election_max_ms),
            labels: self.labels.clone(),
            disk_reserve_bytes: self.disk_reserve_bytes,
            disk_soft_limit_bytes: self.disk_soft_limit_bytes,
            consistency_check_interval_ms: self.consistency_check_interval_ms,
            consistency_check_bytes_per_second: self.consistency_check_bytes_per_second,
            modeled_capacity: self.modeled_capacity,
            memtable_bytes: self.memtable_bytes,
            ..defaults
        }
    }

    fn router(
        &self,
        listen: &ServerAddress,
        advertise: &ServerAddress,
    ) -> anyhow::Result<holdfast_router::Config> {
        let http = listen
            .at(Client)
            .to_socket_addrs()
            .into_iter()
            .flatten()
            .next();
        let http = http.with_context(|| format!("listen = {:?} does not resolve", self.listen))?;
        Ok(holdfast_router::Config {
            name: self.name.clone(),
            advertise: Some(advertise.at(Client)),
            placement: vec![advertise.at(PlacementRpc)],
            insecure: self.insecure,
            auth: self.auth,
            tls_ca: self.tls_ca.clone(),
            tls_cert: self.tls_cert.clone(),
            tls_key: self.tls_key.clone(),
            client_ca: self.client_ca.clone(),
            client_cert_optional: self.client_cert_optional,
            client_tls_cert: self.client_tls_cert.clone(),
            client_tls_key: self.client_tls_key.clone(),
            cors_origins: self.cors_origins.clone(),
            slow_request_ms: self.slow_request_ms,
            otlp_endpoint: self.otlp_endpoint.clone(),
            otlp_headers: self.otlp_headers.clone(),
            trace_sample_ratio: self.trace_sample_ratio,
            limits: self.limits.clone(),
            ..holdfast_router::Config::new(http)
        })
    }

    /// Returns the addresses to listen on and to advertise.
    fn addresses(&self) -> anyhow::Result<(ServerAddress, ServerAddress)> {
        let listen = parse_address("listen", &self.listen, self.base_port)?;
        anyhow::ensure!(
            listen.base_port() == self.base_port,
            "listen takes only a host: set the port with --base-port"
        );

        let advertise = match &self.advertise {
            Some(address) => parse_address("advertise", address, self.base_port)?,
            None if listen.is(IpAddr::is_unspecified) => {
                let host = std::fs::read_to_string("/proc/sys/kernel/hostname")?;
                let address = parse_address("advertise", host.trim(), self.base_port)?;
                anyhow::ensure!(
                    address.at(Client).to_socket_addrs().is_ok(),
                    "the machine's host name {} does not resolve: set --advertise",
                    address.host
                );
                address
            }
            None => listen.clone(),
        };
        anyhow::ensure!(
            !advertise.is(IpAddr::is_unspecified),
            "advertise must be an address that other servers can connect to, not a wildcard"
        );
        Ok((listen, advertise))
    }

    /// Returns how the placement member finds its cluster.
    fn member(
        &self,
        listen: &ServerAddress,
        advertise: &ServerAddress,
    ) -> anyhow::Result<ServerMember> {
        // A server that has lost its disk restarts with the same configuration, and must not found
        // a second cluster. So one that lists no other servers founds a cluster by itself only on
        // loopback, where no other host can have joined it. Elsewhere it waits for `server init`.
        let alone = if advertise.is(IpAddr::is_loopback) || advertise.host == "localhost" {
            Founding::Alone
        } else {
            Founding::OnRequest
        };
        // An `initial_cluster` of one server is a special case. If it names this server, that is
        // like listing none. If it names another, that is like `join`.
        let (setting, list, founding) = match (&self.join[..], &self.initial_cluster[..]) {
            ([], []) => ("", &Vec::new(), alone),
            (_, []) => ("join", &self.join, Founding::Never),
            ([], [only])
                if parse_address("initial_cluster", only, DEFAULT_BASE_PORT)?.at(Client)
                    == advertise.at(Client) =>
            {
                ("", &Vec::new(), alone)
            }
            ([], [_]) => ("initial_cluster", &self.initial_cluster, Founding::Never),
            ([], _) => ("initial_cluster", &self.initial_cluster, Founding::IfFirst),
            _ => anyhow::bail!("set either join or initial_cluster, not both"),
        };

        // The *seeds* are the placement addresses of the listed servers. Reject remote ones if this
        // server is on loopback, because they could not connect back.
        let is_local = listen.is(IpAddr::is_loopback) && advertise.is(IpAddr::is_loopback);
        let mut seeds = Vec::new();
        for text in list {
            let address = parse_address(setting, text, DEFAULT_BASE_PORT)?;
            let seed = address.at(PlacementRpc);
            let resolved = || seed.to_socket_addrs().into_iter().flatten();
            anyhow::ensure!(
                !is_local || resolved().all(|address| address.ip().is_loopback()),
                "{text} cannot reach a server that listens on {}: set --listen",
                listen.host
            );
            seeds.push(seed);
        }
        Ok(ServerMember {
            seeds,
            founding,
            store_cluster: None,
            store_dir: None,
        })
    }
}

/// Returns the store's and the router's share of `total` bytes. An argument of 0 selects a default.
fn divide_memory(total: u64, router: usize) -> anyhow::Result<(u64, usize)> {
    let limits = [resources::cgroup_memory(), resources::machine_memory()];
    let available = limits.into_iter().flatten().min();
    let budget = match total {
        0 => available.map_or(2 * STORE_BYTES, |bytes| (bytes / 2).max(2 * MIN_ROLE_BYTES)),
        total => total,
    };
    let router = match router {
        0 => (budget - STORE_BYTES.min(budget / 2)).min(ROUTER_BYTES),
        router => router as u64,
    };
    let store = budget.saturating_sub(router);
    anyhow::ensure!(
        store >= MIN_ROLE_BYTES,
        "memory_bytes is {budget} and the router takes {router}, but the store needs at least \
         {MIN_ROLE_BYTES}: raise memory_bytes"
    );
    Ok((store, router.try_into()?))
}

/// Parses the value `HOST` or `HOST:P` of a `setting`.
fn parse_address(setting: &str, text: &str, default_port: u16) -> anyhow::Result<ServerAddress> {
    ServerAddress::parse(text, default_port).with_context(|| {
        format!("{setting} = {text:?}: expected a host, and a base port from 1 to {MAX_BASE_PORT}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(settings: &str) -> Result<RoleConfigs, toml::de::Error> {
        toml::from_str(&format!("name = 'a'\ndata_dir = 'd'\n{settings}"))
    }

    #[test]
    fn settings_reach_every_role_that_has_them() {
        let configs = parse(
            "listen = '::'\nadvertise = 'a.example:8000'\njoin = ['b', '[::1]:9000']\n\
             insecure = true\nauth = true\nlabels.zone = 'z'\nlimits.max_scans = 3",
        );
        let RoleConfigs {
            placement,
            store,
            router,
            ..
        } = configs.unwrap();
        assert!(placement.auth && router.auth && store.insecure);
        assert_eq!((&*store.labels["zone"], router.limits.max_scans), ("z", 3));
        assert_eq!(store.rpc, "[::]:7451");
        assert_eq!(store.advertise.unwrap(), "a.example:8051");
        let member = placement.server.unwrap();
        assert_eq!(member.seeds, ["b:7450", "[::1]:9050"]);
        assert_eq!(member.founding, Founding::Never);
    }

    #[test]
    fn server_has_every_setting_of_its_roles_except_their_addresses() {
        let configs = parse("").unwrap();
        let server = serde_json::json!(Config::default());
        let roles = serde_json::json!([configs.placement, configs.store, configs.router]);
        let roles = roles.as_array().unwrap().iter();
        let names = roles.flat_map(|role| role.as_object().unwrap().keys());
        let missing = names.filter(|name| server.get(name).is_none());
        let missing = std::collections::BTreeSet::from_iter(missing.map(String::as_str));
        let expected = [
            "advertise_http",
            "bootstrap",
            "control",
            "http",
            "members",
            "placement",
            "rpc",
        ];
        assert_eq!(missing, expected.into());
    }

    #[test]
    fn systemd_example_is_valid() {
        toml::from_str::<RoleConfigs>(include_str!("../../../deploy/systemd/server.toml")).unwrap();
    }

    #[test]
    fn invalid_settings_are_rejected() {
        let exposed = "listen = '10.0.0.1'\ninsecure = true\njoin = ['10.0.0.2:7400']";
        for (settings, expected, corrected) in [
            ("nmae = 'a'", "unknown field `nmae`", ""),
            ("bootstrap = true", "unknown field `bootstrap`", ""),
            ("base_port = 65500", "from 1 to 65484", "base_port = 65484"),
            ("listen = '127.0.0.1:1'", "--base-port", "base_port = 1"),
            ("advertise = '::'", "not a wildcard", "advertise = '::1'"),
            ("listen = '10.0.0.1'", "--insecure", exposed),
            ("join = ['10.0.0.2:7400']", "set --listen", exposed),
            (
                "join = ['http://b:7400']",
                "expected a host",
                "join = ['[::1]:7400']",
            ),
            (
                "join = ['b']\ninitial_cluster = ['b']",
                "not both",
                "join = ['::1']",
            ),
            (
                "memory_bytes = 1000",
                "raise memory_bytes",
                "memory_bytes = 268435456",
            ),
        ] {
            let error = parse(settings).unwrap_err().to_string();
            assert!(error.contains(expected), "{settings}: {error}");
            parse(corrected).unwrap();
        }
    }

    /// Sizes are in MiB. A router share of 0 selects the default.
    #[test]
    fn roles_share_one_memory_budget() {
        for (total, router, store) in [
            (256, 0, 128),
            (4_096, 0, 1_024),
            (16_384, 0, 12_288),
            (1_024, 64, 960),
        ] {
            let shares = divide_memory(total << 20, router << 20).unwrap();
            assert_eq!(
                (shares.0, shares.0 + shares.1 as u64),
                (store << 20, total << 20)
            );
        }
    }
}
