//! Derives the configurations of a server's three roles from its settings.

use std::net::{IpAddr, Ipv6Addr, ToSocketAddrs};
use std::path::PathBuf;

use holdfast_common::env::resources;
use holdfast_placement::config::{Founding, ServerMember};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use toml::Table;

/// Subdirectories of a server's data directory.
pub(super) const PLACEMENT_DIR: &str = "placement";
pub(super) const STORE_DIR: &str = "store";

const DEFAULT_BASE_PORT: u16 = 7400;

/// Offsets from the base port.
const ADMIN_HTTP: u16 = 10;
const STORE_HTTP: u16 = 20;
const PLACEMENT_RPC: u16 = 50;
/// `fencing::removed_servers` in the placement driver relies on this offset.
const STORE_RPC: u16 = PLACEMENT_RPC + 1;

const MIB: u64 = 1 << 20;
const MIN_ROLE_BYTES: u64 = 128 * MIB;
/// What the store gets before the router has its largest default budget.
const STORE_BYTES: u64 = 1_024 * MIB;
const ROUTER_BYTES: u64 = 4_096 * MIB;

/// Settings of the roles that a server does not have.
const ROLE_ONLY_SETTINGS: [&str; 7] = [
    "http",
    "rpc",
    "advertise_http",
    "placement",
    "members",
    "bootstrap",
    "control",
];

/// The settings of a server.
#[derive(Debug, Serialize, Deserialize)]
#[serde(default)]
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
    /// The remaining settings. Each goes to every role that has a setting of that name.
    #[serde(flatten)]
    shared: Table,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            name: String::new(),
            data_dir: PathBuf::new(),
            listen: "127.0.0.1".to_owned(),
            base_port: DEFAULT_BASE_PORT,
            advertise: None,
            join: Vec::new(),
            initial_cluster: Vec::new(),
            memory_bytes: 0,
            shared: Table::new(),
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
        let Config { name, data_dir, .. } = &config;
        anyhow::ensure!(!name.is_empty(), "name is required");
        anyhow::ensure!(!data_dir.as_os_str().is_empty(), "data_dir is required");
        let (listen, advertise) = config.addresses()?;

        // The store and the router learn of the other members from the local one.
        let local_member = vec![advertise.at(PLACEMENT_RPC)];
        let placement = holdfast_placement::Config {
            name: name.clone(),
            data_dir: data_dir.join(PLACEMENT_DIR),
            http: listen.at(ADMIN_HTTP),
            rpc: listen.at(PLACEMENT_RPC),
            advertise: Some(advertise.at(PLACEMENT_RPC)),
            advertise_http: Some(advertise.at(ADMIN_HTTP)),
            ..Default::default()
        };
        let store = holdfast_store::Config {
            name: name.clone(),
            data_dir: data_dir.join(STORE_DIR),
            http: listen.at(STORE_HTTP),
            rpc: listen.at(STORE_RPC),
            advertise: Some(advertise.at(STORE_RPC)),
            advertise_http: Some(advertise.at(STORE_HTTP)),
            placement: local_member.clone(),
            ..Default::default()
        };
        let router: holdfast_router::Config = serde_json::from_value(serde_json::json!({
            "name": name,
            "http": listen.at(0),
            "advertise": advertise.at(0),
            "placement": local_member,
        }))?;

        let mut unused = config.shared.clone();
        let mut placement = config.with_shared(&placement, &mut unused)?;
        let mut store = config.with_shared(&store, &mut unused)?;
        let mut router = config.with_shared(&router, &mut unused)?;
        if let Some(setting) = unused.keys().next() {
            anyhow::bail!(
                "a server has no setting `{setting}`: see docs/reference/configuration.md"
            );
        }

        placement.server = Some(config.member(&listen, &advertise)?);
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
    /// Returns the addresses to listen on and to advertise.
    fn addresses(&self) -> anyhow::Result<(BaseAddress, BaseAddress)> {
        let listen = BaseAddress::parse("listen", &self.listen, self.base_port)?;
        anyhow::ensure!(
            listen.port == self.base_port,
            "listen takes only a host: set the port with --base-port"
        );

        let advertise = match &self.advertise {
            Some(address) => BaseAddress::parse("advertise", address, self.base_port)?,
            None if listen.is(IpAddr::is_unspecified) => {
                let host = std::fs::read_to_string("/proc/sys/kernel/hostname")?;
                let address = BaseAddress::parse("advertise", host.trim(), self.base_port)?;
                anyhow::ensure!(
                    address.at(0).to_socket_addrs().is_ok(),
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
        listen: &BaseAddress,
        advertise: &BaseAddress,
    ) -> anyhow::Result<ServerMember> {
        // A configuration is used again after the loss of a disk. Where other hosts can join, it
        // founds a cluster only if another server confirms that there is none.
        let alone = if advertise.is(IpAddr::is_loopback) || advertise.host == "localhost" {
            Founding::Alone
        } else {
            Founding::OnRequest
        };
        let (setting, list, founding) = match (&self.join[..], &self.initial_cluster[..]) {
            ([], []) => ("", &Vec::new(), alone),
            (_, []) => ("join", &self.join, Founding::Never),
            ([], [only])
                if BaseAddress::parse("initial_cluster", only, DEFAULT_BASE_PORT)?.at(0)
                    == advertise.at(0) =>
            {
                ("", &Vec::new(), alone)
            }
            ([], [_]) => ("initial_cluster", &self.initial_cluster, Founding::Never),
            ([], _) => ("initial_cluster", &self.initial_cluster, Founding::IfFirst),
            _ => anyhow::bail!("set either join or initial_cluster, not both"),
        };
        let is_local = listen.is(IpAddr::is_loopback) && advertise.is(IpAddr::is_loopback);
        let mut seeds = Vec::new();
        for text in list {
            let address = BaseAddress::parse(setting, text, DEFAULT_BASE_PORT)?;
            let seed = address.at(PLACEMENT_RPC);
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

    /// Returns `role` with the shared settings that it has, and removes those from `unused`.
    fn with_shared<T>(&self, role: &T, unused: &mut Table) -> anyhow::Result<T>
    where
        T: Serialize + DeserializeOwned,
    {
        // Unlike TOML, JSON includes the settings that are not set.
        let known = serde_json::to_value(role)?;
        let mut settings = Table::try_from(role)?;
        for (name, value) in &self.shared {
            if known.get(name).is_some() && !ROLE_ONLY_SETTINGS.contains(&name.as_str()) {
                settings.insert(name.clone(), value.clone());
                unused.remove(name);
            }
        }
        Ok(settings.try_into()?)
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

/// A host and a base port. An IPv6 host is in brackets.
#[derive(Clone)]
struct BaseAddress {
    host: String,
    port: u16,
}

impl BaseAddress {
    /// Parses `HOST` or `HOST:P`.
    fn parse(setting: &str, text: &str, default_port: u16) -> anyhow::Result<Self> {
        let (host, port) = match text.rsplit_once(':') {
            _ if text.parse::<Ipv6Addr>().is_ok() => (format!("[{text}]"), default_port),
            Some((host, port)) if !text.ends_with(']') => (host.into(), port.parse().unwrap_or(0)),
            _ => (text.to_owned(), default_port),
        };
        let max_port = u16::MAX - STORE_RPC;
        anyhow::ensure!(
            !host.is_empty() && !host.contains(['/', '=', ' ']) && (1..=max_port).contains(&port),
            "{setting} = {text:?}: expected a host, and a base port from 1 to {max_port}"
        );
        Ok(Self { host, port })
    }

    /// Returns the address with `offset` added to the port.
    fn at(&self, offset: u16) -> String {
        format!("{}:{}", self.host, self.port + offset)
    }

    /// Returns true if the host is an IP address that satisfies `predicate`.
    fn is(&self, predicate: fn(&IpAddr) -> bool) -> bool {
        let ip = self.host.trim_matches(['[', ']']).parse();
        ip.is_ok_and(|ip| predicate(&ip))
    }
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
    fn systemd_example_is_valid() {
        toml::from_str::<RoleConfigs>(include_str!("../../../deploy/systemd/server.toml")).unwrap();
    }

    #[test]
    fn invalid_settings_are_rejected() {
        let exposed = "listen = '10.0.0.1'\ninsecure = true\njoin = ['10.0.0.2:7400']";
        for (settings, expected, corrected) in [
            ("nmae = 'a'", "no setting `nmae`", ""),
            ("bootstrap = true", "no setting `bootstrap`", ""),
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
