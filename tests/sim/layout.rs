//! The assignment of roles to simulated machines, and the machines' addresses.

use std::ops::RangeInclusive;

use clap::ValueEnum;
use holdfast_tests::machine::MachineRole;

pub(crate) const PLACEMENT_HTTP: u16 = 7410;
pub(crate) const PLACEMENT_RPC: u16 = 7450;
pub(crate) const STORE_HTTP: u16 = 7420;
pub(crate) const STORE_RPC: u16 = 7460;
pub(crate) const ROUTER_HTTP: u16 = 7400;

/// The processes of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Layout {
    /// Three servers, each with a placement member, a store and a router
    ThreeServers,
    /// Four servers in three zones, so that replicas can move
    FourServers,
    /// Three placement members, four stores and two routers
    SeparateRoles,
    /// Separate roles with one placement member
    SoleMember,
}

impl Layout {
    /// Returns the layout for `seed`. The modulus is prime to those that select the other features
    /// of a run, so each feature occurs on each layout.
    pub(crate) fn for_seed(seed: u64) -> Self {
        match seed % 17 {
            3 | 9 | 13 => Self::FourServers,
            4 | 8 | 12 => Self::SeparateRoles,
            10 | 15 => Self::SoleMember,
            _ => Self::ThreeServers,
        }
    }

    pub(crate) fn has_servers(self) -> bool {
        matches!(self, Self::ThreeServers | Self::FourServers)
    }

    /// Returns the zone of the machine with this name. Two servers share one, so that a move can
    /// make a quorum depend on it.
    pub(crate) fn zone_of(self, machine: &str) -> Option<&'static str> {
        match (self, machine) {
            (Self::FourServers, "s1" | "s4") => Some("a"),
            (Self::FourServers, "s2") => Some("b"),
            (Self::FourServers, "s3") => Some("c"),
            _ => None,
        }
    }

    /// Returns the last octets of the IP addresses of the machines that run `role`.
    pub(crate) fn octets(self, role: MachineRole) -> RangeInclusive<u8> {
        match (self, role) {
            (_, MachineRole::Clients) => 41..=41,
            (Self::ThreeServers, _) => 21..=23,
            (Self::FourServers, _) | (_, MachineRole::Store) => 21..=24,
            (Self::SeparateRoles, MachineRole::Placement) => 11..=13,
            (Self::SoleMember, MachineRole::Placement) => 11..=11,
            (_, MachineRole::Router) => 31..=32,
        }
    }

    /// Returns the HTTP addresses of the routers.
    pub(crate) fn router_urls(self) -> Vec<String> {
        self.octets(MachineRole::Router)
            .map(|octet| format!("http://127.0.0.{octet}:{ROUTER_HTTP}"))
            .collect()
    }

    /// Returns the HTTP addresses of the placement members.
    pub(crate) fn admin_urls(self) -> Vec<String> {
        self.octets(MachineRole::Placement)
            .map(|octet| format!("http://127.0.0.{octet}:{PLACEMENT_HTTP}"))
            .collect()
    }

    /// Returns the RPC addresses of the placement members.
    pub(crate) fn member_addresses(self) -> Vec<String> {
        self.octets(MachineRole::Placement)
            .map(|octet| format!("127.0.0.{octet}:{PLACEMENT_RPC}"))
            .collect()
    }
}
