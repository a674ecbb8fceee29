//! The command lines and processes of test clusters, on loopback or in network namespaces.
//!
//! Each process has its own IP address, so all of them use the same ports.

mod process;
mod site;

use std::path::{Path, PathBuf};
use std::process::Command;

pub use process::Process;
pub use site::{Load, Site};

/// Differs from the default, so that a developer's own server can listen on a wildcard address.
pub(crate) const BASE_PORT: u16 = 7300;

/// Number of servers that found a cluster, and of placement members that then vote.
pub(crate) const FOUNDERS: usize = 3;

/// The role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRole {
    /// A placement member.
    Placement,
    /// A store.
    Store,
    /// A router.
    Router,
    /// A server, which has the other three roles.
    Server,
}

impl MemberRole {
    /// Returns the subcommand that runs this role.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Placement => "placement",
            Self::Store => "store",
            Self::Router => "router",
            Self::Server => "server",
        }
    }

    /// Returns the `HOST:PORT` of this role's HTTP server.
    pub fn http_address(self, host: &str) -> String {
        let offset = match self {
            Self::Router | Self::Server => 0,
            Self::Placement => 10,
            Self::Store => 20,
        };
        format!("{host}:{}", BASE_PORT + offset)
    }

    /// Returns the `HOST:PORT` of the RPC server of a placement member or a store.
    pub fn rpc_address(self, host: &str) -> String {
        let offset = if self == Self::Store { 51 } else { 50 };
        format!("{host}:{}", BASE_PORT + offset)
    }
}

/// The division of a cluster's roles into processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topology {
    /// Each store is part of a server.
    Servers,
    /// Each role has its own processes.
    Separate {
        /// Number of placement members.
        placements: usize,
        /// Number of routers.
        routers: usize,
    },
}

/// The configuration of one process.
#[derive(Clone, Debug)]
pub struct Member {
    /// The role that the process is started with.
    pub role: MemberRole,
    /// The member's name.
    pub name: String,
    /// The IP address that the process listens on.
    pub host: String,
    /// The data directory. A router does not create it.
    pub data_dir: PathBuf,
    /// The file that collects the output of all starts.
    pub log: PathBuf,
    flags: Vec<String>,
    bootstraps: bool,
}

impl Member {
    /// Configures a member that has its files in `dir` and knows no other member.
    pub fn new(role: MemberRole, name: &str, host: String, dir: &Path) -> Self {
        Self {
            role,
            name: name.to_owned(),
            host,
            data_dir: dir.join(name),
            log: dir.join(format!("logs/{name}.log")),
            flags: Vec::new(),
            bootstraps: false,
        }
    }

    /// Adds a flag, of the form `--name` or `--name=value`.
    pub fn flag(&mut self, flag: impl Into<String>) {
        self.flags.push(flag.into());
    }

    /// Makes a server, store or router join the cluster that has placement members on `hosts`.
    pub fn join(&mut self, hosts: &[String]) {
        for host in hosts {
            self.flag(match self.role {
                MemberRole::Server => format!("--join={}", self.role.http_address(host)),
                _ => format!("--placement={}", MemberRole::Placement.rpc_address(host)),
            });
        }
    }

    /// Returns true if the process runs this role. A server has every role.
    pub fn has_role(&self, role: MemberRole) -> bool {
        self.role == role || self.role == MemberRole::Server
    }

    /// Returns the command for the next start.
    pub fn command(&self, program: impl AsRef<Path>) -> Command {
        let Self { role, host, .. } = self;
        let mut command = Command::new(program.as_ref());
        command.arg(role.as_str()).args(&self.flags);

        if *role == MemberRole::Server {
            command.args(["--listen", host, "--base-port", &BASE_PORT.to_string()]);
        } else {
            command.args(["--http", &role.http_address(host)]);
        }
        if matches!(role, MemberRole::Placement | MemberRole::Store) {
            command.args(["--rpc", &role.rpc_address(host)]);
        }
        if *role != MemberRole::Router {
            command.args(["--name", &self.name, "--data-dir"]);
            command.arg(&self.data_dir);
        }

        // Only the first start of a new cluster bootstraps, even if a test erases the directory.
        if self.bootstraps && !self.log.exists() && !self.data_dir.join("IDENTITY").exists() {
            command.arg("--bootstrap");
        }
        command
    }
}

/// Returns the members of a new cluster, named `ROLE-1`, `ROLE-2` and so on. `host` maps a member's
/// index to its IP address.
pub(crate) fn plan(
    topology: Topology,
    stores: usize,
    dir: &Path,
    host: impl Fn(usize) -> String,
) -> Vec<Member> {
    let (roles, founders) = match topology {
        Topology::Servers => (vec![(MemberRole::Server, stores)], stores.min(FOUNDERS)),
        Topology::Separate {
            placements,
            routers,
        } => {
            let roles = vec![
                (MemberRole::Placement, placements),
                (MemberRole::Store, stores),
                (MemberRole::Router, routers),
            ];
            (roles, placements)
        }
    };
    let founders = Vec::from_iter((0..founders).map(&host));

    let mut members = Vec::new();
    for (role, count) in roles {
        for number in 1..=count {
            let name = format!("{}-{number}", role.as_str());
            let mut member = Member::new(role, &name, host(members.len()), dir);
            match role {
                MemberRole::Server => {
                    for host in &founders {
                        member.flag(format!("--initial-cluster={}", role.http_address(host)));
                    }
                }
                MemberRole::Placement => {
                    member.bootstraps = number == 1;
                    for (peer, host) in (1..).zip(&founders) {
                        let address = role.rpc_address(host);
                        member.flag(format!("--members=placement-{peer}={address}"));
                    }
                }
                MemberRole::Store | MemberRole::Router => member.join(&founders),
            }
            members.push(member);
        }
    }
    members
}
