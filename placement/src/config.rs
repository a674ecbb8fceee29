//! Startup configuration of a placement member: read from TOML, overridden by flags, and validated
//! before anything runs.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use holdfast_common::env::tcp::is_exposed;
use holdfast_common::security::tls::TlsFiles;
use holdfast_common::types::ids::{ClusterId, MemberId};
use holdfast_common::types::version::SupportedVersions;
use holdfast_raft::network::RaftTimings;
use serde::{Deserialize, Serialize};

use crate::fsm::member_slot::MemberSlot;

/// Configuration of a placement member. Unknown settings are rejected; omitted ones take their
/// default.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Name of this member. Must appear in [`Config::members`].
    pub name: String,
    /// Data directory. Created if missing.
    pub data_dir: PathBuf,
    /// Listen address for the admin API.
    pub http: String,
    /// Listen address for RPC.
    pub rpc: String,
    /// RPC address that other processes connect to, if different from [`Config::rpc`].
    pub advertise: Option<String>,
    /// Admin API address that other processes connect to, if different from [`Config::http`].
    pub advertise_http: Option<String>,
    /// All members, including this one, as `NAME=RPC`. The order must be the same on every member.
    pub members: Vec<String>,
    /// Control API of the launcher that runs the cluster, if any, as `host:port`.
    pub control: Option<String>,
    /// Initialize a new cluster.
    pub bootstrap: bool,
    /// With [`Config::bootstrap`], adopt the existing cluster with this ID instead of creating one.
    /// Use this when all placement members have permanently lost their data.
    pub adopt: Option<String>,
    /// If the member's data is corrupt, move it to `quarantine-<time>` in the data directory and
    /// join as a new member, provided that other members are configured.
    pub rebuild_corrupt: bool,
    /// Keep using a data directory that was rolled back to an older copy, instead of rebuilding it.
    /// Unsafe: acknowledged writes can be lost. Use it only if no newer copy survives.
    pub accept_rollback: bool,
    /// Allow plaintext connections on non-loopback addresses.
    pub insecure: bool,
    /// Require a credential for every admin API request, even while authentication is off.
    pub auth: bool,
    /// Trusted CA certificates (PEM). Together with [`Config::tls_cert`] and [`Config::tls_key`],
    /// enables TLS on all connections.
    pub tls_ca: Option<PathBuf>,
    /// Certificate of this process (PEM).
    pub tls_cert: Option<PathBuf>,
    /// Private key of the certificate (PEM).
    pub tls_key: Option<PathBuf>,
    /// Maximum Raft election timeout, in milliseconds. The heartbeat interval is a sixth of it, and
    /// the minimum election timeout 7/12. At least 100.
    pub raft_election_max_ms: u64,
    /// Set if the member is part of a server. It then replaces `members` and `bootstrap`.
    #[serde(skip)]
    pub server: Option<ServerMember>,
    /// The cluster versions that this process supports. Only tests change them.
    #[serde(skip)]
    pub versions: SupportedVersions,
}

/// The file that `holdfast server init` creates next to the directory of a server's member.
pub const INIT_FILE: &str = "INIT";

/// How the placement member of a server finds its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerMember {
    /// The *seeds*: the RPC addresses of the members that `--join` or `--initial-cluster` names.
    /// They may include this one.
    pub seeds: Vec<String>,
    /// When an empty data directory founds a cluster.
    pub founding: Founding,
    /// The cluster of the server's store, unless that store is new.
    pub store_cluster: Option<ClusterId>,
    /// The data directory of the server's store, which has a copy of the revoked certificates.
    pub store_dir: Option<PathBuf>,
}

/// The condition under which a server without data founds a cluster.
///
/// A server that has lost its disk looks like a new one. If it founded a second cluster, its
/// clients would find all keys missing. So the servers of a cluster keep sending an *invitation* to
/// each member that is not connected. A server without data that receives one joins the sender's
/// cluster instead of founding its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Founding {
    /// It founds one unless an invitation arrives within a short wait. This applies to a server
    /// that has no seeds and advertises a loopback address.
    Alone,
    /// It founds one once [`INIT_FILE`] exists, unless an invitation arrives first. This applies to
    /// a server that has no seeds and advertises any other address.
    OnRequest,
    /// It founds one if it is first in `--initial-cluster`, and all other servers in that list
    /// confirm that they have no cluster.
    IfFirst,
    /// It only joins.
    Never,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            name: String::new(),
            data_dir: PathBuf::new(),
            http: "127.0.0.1:7410".to_owned(),
            rpc: "127.0.0.1:7450".to_owned(),
            advertise: None,
            advertise_http: None,
            members: Vec::new(),
            control: None,
            bootstrap: false,
            adopt: None,
            rebuild_corrupt: false,
            accept_rollback: false,
            insecure: false,
            auth: false,
            tls_ca: None,
            tls_cert: None,
            tls_key: None,
            raft_election_max_ms: 1_200,
            server: None,
            versions: SupportedVersions::BINARY,
        }
    }
}

/// Validation error of a [`Config`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A required setting is missing.
    #[error("{0} is required")]
    Missing(&'static str),
    /// An address is malformed or does not resolve.
    #[error("{field} = {value:?} is not a valid address: expected host:port")]
    Address {
        /// Name of the setting.
        field: &'static str,
        /// Its value.
        value: String,
    },
    /// A plaintext listener would be reachable from other machines.
    #[error(
        "{field} = {value:?} can be reached from other machines and TLS is not enabled: bind to \
         loopback, set --tls-ca, --tls-cert and --tls-key, or pass --insecure"
    )]
    Exposed {
        /// Name of the setting.
        field: &'static str,
        /// Its value.
        value: String,
    },
    /// Only some of the TLS files are set.
    #[error("--tls-ca, --tls-cert and --tls-key must be set together")]
    Tls,
    /// `adopt` is not a cluster ID.
    #[error(
        "adopt = {0:?} is not a valid cluster ID: look it up in the `IDENTITY` file in any store's \
         data directory"
    )]
    Cluster(String),
    /// The member list is invalid.
    #[error("members: {0}")]
    Members(String),
    /// The election timeout is too short.
    #[error("raft_election_max_ms = {0} is below the minimum of 100")]
    ElectionTimeout(u64),
}

/// Names and RPC addresses of the members in `--members`, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfiguredMembers {
    pub(crate) list: Vec<(String, String)>,
}

impl ConfiguredMembers {
    /// Parses `NAME=RPC` items.
    ///
    /// # Errors
    /// Fails unless there are 1, 3 or 5 well-formed items with distinct names and addresses.
    pub fn parse(members: &[String]) -> Result<Self, ConfigError> {
        let invalid = |message: String| ConfigError::Members(message);
        let mut list: Vec<(String, String)> = Vec::new();
        for item in members {
            let pair = item
                .split_once('=')
                .filter(|(name, address)| !name.is_empty() && !address.is_empty());
            let (name, address) =
                pair.ok_or_else(|| invalid(format!("{item:?} is not in the form NAME=RPC")))?;
            if list
                .iter()
                .any(|(other, other_address)| other == name || other_address == address)
            {
                return Err(invalid(format!("{item:?} has a duplicate name or address")));
            }
            list.push((name.to_owned(), address.to_owned()));
        }
        match list.len() {
            1 | 3 | 5 => Ok(Self { list }),
            n => Err(invalid(format!(
                "got {n} members, expected 1, 3 or 5: an even number does not improve fault \
                 tolerance"
            ))),
        }
    }

    /// Returns the names, in order.
    pub fn names(&self) -> Vec<String> {
        self.list.iter().map(|(name, _)| name.clone()).collect()
    }

    /// Returns the RPC address of a member. Its ID encodes its *slot*, which is its position in the
    /// list. A replacement gets a new ID in the same slot, and so has the same address.
    pub fn address(&self, member_id: MemberId) -> Option<&str> {
        let (_, address) = self.list.get(MemberSlot::of(member_id).position()?)?;
        Some(address)
    }

    /// Returns the first member ID of the named member's slot.
    pub fn initial_member_id(&self, name: &str) -> Option<MemberId> {
        let position = self.list.iter().position(|(other, _)| other == name)?;
        Some(MemberId(position as u64 + 1))
    }
}

impl Config {
    /// Validates the configuration and parses the member list. The only I/O is DNS resolution.
    ///
    /// # Errors
    /// Returns the first problem found.
    pub fn validate(&self) -> Result<ConfiguredMembers, ConfigError> {
        if self.name.is_empty() {
            return Err(ConfigError::Missing("name"));
        }
        if self.data_dir.as_os_str().is_empty() {
            return Err(ConfigError::Missing("data_dir"));
        }
        self.adopt_cluster_id()?;
        let peers = match self.server {
            Some(_) => ConfiguredMembers::default(),
            None => self.parse_members()?,
        };

        let secured = self.tls_files()?.is_some() || self.insecure;
        for (field, value) in [("http", &self.http), ("rpc", &self.rpc)] {
            if is_exposed(value).ok_or_else(|| invalid_address(field, value))? && !secured {
                let value = value.clone();
                return Err(ConfigError::Exposed { field, value });
            }
        }

        if let Some(address) = self.control.as_ref().filter(|it| !is_host_port(it)) {
            return Err(invalid_address("control", address));
        }
        if self.raft_election_max_ms < 100 {
            return Err(ConfigError::ElectionTimeout(self.raft_election_max_ms));
        }
        Ok(peers)
    }

    fn parse_members(&self) -> Result<ConfiguredMembers, ConfigError> {
        if self.members.is_empty() {
            return Err(ConfigError::Missing("members"));
        }
        let peers = ConfiguredMembers::parse(&self.members)?;
        let listed = peers.list.iter().find(|(name, _)| *name == self.name);
        let (_, listed) = listed
            .ok_or_else(|| ConfigError::Members(format!("{} is not in the list", self.name)))?;
        let own_address = self.advertise.as_ref().unwrap_or(&self.rpc);
        if listed != own_address {
            return Err(ConfigError::Members(format!(
                "{} is listed at {listed}, but this member advertises {own_address}",
                self.name
            )));
        }
        Ok(peers)
    }

    /// Returns a warning if this server has no configured peers, but is one of several `members`.
    pub(crate) fn missing_peers_warning(&self, members: usize) -> Option<String> {
        let has_peers = self.seeds().iter().any(|it| *it != self.rpc_address());
        (self.server.is_some() && !has_peers && members > 1).then(|| {
            format!(
                "server {} has no configured peers, so it would serve old data from a disk \
                 snapshot that predates them: add --join at its next start",
                self.name
            )
        })
    }

    /// Returns the RPC addresses of the configured members or seeds, which may include its own.
    pub fn seeds(&self) -> Vec<String> {
        let members = self.members.iter().filter_map(|it| it.split_once('='));
        let seeds = self.server.iter().flat_map(|server| server.seeds.clone());
        seeds
            .chain(members.map(|(_, address)| address.to_owned()))
            .collect()
    }

    /// Returns the cluster of the store in the same server, if there is one.
    pub fn store_cluster(&self) -> Option<ClusterId> {
        self.server.as_ref()?.store_cluster
    }

    /// Returns the ID of the cluster to adopt, if any.
    ///
    /// # Errors
    /// Fails if `adopt` is not a valid cluster ID.
    pub fn adopt_cluster_id(&self) -> Result<Option<ClusterId>, ConfigError> {
        let Some(text) = &self.adopt else {
            return Ok(None);
        };
        let id = text.parse().ok().map(ClusterId).filter(|id| id.is_some());
        id.map(Some)
            .ok_or_else(|| ConfigError::Cluster(text.clone()))
    }

    /// Returns the TLS files, or `None` if TLS is disabled.
    ///
    /// # Errors
    /// Fails if only some of them are set.
    pub fn tls_files(&self) -> Result<Option<TlsFiles>, ConfigError> {
        TlsFiles::from_paths(&self.tls_ca, &self.tls_cert, &self.tls_key)
            .map_err(|_| ConfigError::Tls)
    }

    /// Returns true if the admin API requires a credential from the start: either `auth` is set, or
    /// the address is reachable from other machines and `insecure` is not set.
    pub fn requires_auth(&self) -> bool {
        self.auth || (!self.insecure && is_exposed(&self.http).unwrap_or(true))
    }

    /// Returns the Raft timings.
    pub fn timings(&self) -> RaftTimings {
        let election_max = Duration::from_millis(self.raft_election_max_ms);
        RaftTimings {
            heartbeat: election_max / 6,
            election_min: election_max * 7 / 12,
            election_max,
            ..RaftTimings::default()
        }
    }

    /// Returns the advertised RPC address.
    pub fn rpc_address(&self) -> String {
        self.advertise.clone().unwrap_or_else(|| self.rpc.clone())
    }

    /// Returns the advertised admin API address. A wildcard listen address is not routable, so its
    /// host is replaced with the advertised RPC host.
    pub fn http_address(&self) -> String {
        let listen_address = self.http.parse::<SocketAddr>().ok();
        let rpc = self.rpc_address();
        match (&self.advertise_http, listen_address, rpc.rsplit_once(':')) {
            (Some(address), _, _) => address.clone(),
            (None, Some(listen), Some((host, _))) if listen.ip().is_unspecified() => {
                format!("{host}:{}", listen.port())
            }
            _ => self.http.clone(),
        }
    }
}

/// Returns whether `address` has the form `host:port`. The host is not resolved, because it may not
/// exist yet.
fn is_host_port(address: &str) -> bool {
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    !host.is_empty() && port.parse::<u16>().is_ok()
}

fn invalid_address(field: &'static str, value: &str) -> ConfigError {
    let value = value.to_owned();
    ConfigError::Address { field, value }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn valid() -> Config {
        let members = ["a=127.0.0.1:7450", "b=127.0.0.1:7451", "c=127.0.0.1:7452"]
            .map(str::to_owned)
            .to_vec();
        Config {
            name: "a".into(),
            data_dir: "data".into(),
            members,
            ..Config::default()
        }
    }

    fn validation_error(config: Config) -> String {
        config.validate().unwrap_err().to_string()
    }

    #[test]
    fn member_list_is_validated() {
        let peers = valid().validate().unwrap();
        assert_eq!(peers.address(MemberId(2)), Some("127.0.0.1:7451"));
        assert_eq!(
            peers.address(MemberId(102)),
            Some("127.0.0.1:7451"),
            "a replacement has the address of its predecessor"
        );
        assert_eq!(
            (peers.address(MemberId(4)), peers.address(MemberId(0))),
            (None, None)
        );
        let two = Config {
            members: valid().members[..2].to_vec(),
            ..valid()
        };
        assert!(validation_error(two).contains("1, 3 or 5"));
        assert!(
            validation_error(Config {
                name: "d".into(),
                ..valid()
            })
            .contains("not in the list")
        );
        assert!(
            validation_error(Config {
                rpc: "127.0.0.1:9".into(),
                ..valid()
            })
            .contains("advertises 127.0.0.1:9")
        );
        let duplicate = Config {
            members: vec!["a=127.0.0.1:7450".into(); 3],
            ..valid()
        };
        assert!(validation_error(duplicate).contains("duplicate"));
        assert!(
            validation_error(Config {
                members: vec!["a".into()],
                ..valid()
            })
            .contains("NAME=RPC")
        );
    }

    #[test]
    fn adopt_requires_a_valid_cluster_id() {
        let adopting = |id: &str| Config {
            adopt: Some(id.into()),
            ..valid()
        };
        let config = adopting("17293822569102704640");
        assert!(config.validate().is_ok());
        assert_eq!(
            config.adopt_cluster_id(),
            Ok(Some(ClusterId(17_293_822_569_102_704_640)))
        );
        for invalid_id in ["", "0", "c", "-1"] {
            assert!(validation_error(adopting(invalid_id)).contains("IDENTITY"));
        }
    }

    #[test]
    fn plaintext_requires_loopback_or_insecure() {
        let exposed = Config {
            rpc: "0.0.0.0:7450".into(),
            advertise: Some("127.0.0.1:7450".into()),
            ..valid()
        };
        assert_eq!(
            exposed.validate(),
            Err(ConfigError::Exposed {
                field: "rpc",
                value: "0.0.0.0:7450".into()
            })
        );
        assert!(
            Config {
                insecure: true,
                ..exposed
            }
            .validate()
            .is_ok()
        );
    }

    #[test]
    fn wildcard_address_is_not_advertised() {
        let wildcard = Config {
            http: "0.0.0.0:7410".into(),
            advertise: Some("placement-1:7450".into()),
            ..valid()
        };
        assert_eq!(wildcard.http_address(), "placement-1:7410");
        let advertised = Config {
            advertise_http: Some("elsewhere:1".into()),
            ..wildcard
        };
        assert_eq!(advertised.http_address(), "elsewhere:1");
        assert_eq!(valid().http_address(), "127.0.0.1:7410");
    }

    #[test]
    fn bad_timings_and_unknown_settings_are_rejected() {
        assert!(matches!(
            Config {
                raft_election_max_ms: 99,
                ..valid()
            }
            .validate(),
            Err(ConfigError::ElectionTimeout(99))
        ));
        assert!(serde_json::from_str::<Config>(r#"{"nmae": "a"}"#).is_err());
    }
}
