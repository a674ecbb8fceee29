//! Plans the members of a local cluster: names, ports and command lines. Performs no I/O.
//!
//! All ports are at fixed offsets from the base port. The members of a role take consecutive ones:
//!
//! ```text
//! role        HTTP   RPC
//! router      0
//! placement   10     50
//! store       20     60
//! ```

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::UpArgs;
use crate::cert;

/// Role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum MemberRole {
    /// A placement driver member.
    Placement,
    /// A store, which holds data.
    Store,
    /// A router, which serves client requests.
    Router,
}

/// A member and its command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MemberSpec {
    pub(super) role: MemberRole,
    pub(super) name: String,
    /// Ordinal within its role, starting at 1.
    pub(super) number: u16,
    pub(super) http: String,
    pub(super) rpc: Option<String>,
    /// Data directory, or `None` for a router.
    pub(super) data_dir: Option<std::path::PathBuf>,
    /// Arguments to `holdfast`.
    pub(super) command: Vec<OsString>,
}

impl MemberSpec {
    /// Creates a spec with the flags for the member's addresses, data directory and certificate.
    fn new(args: &UpArgs, dir: &Path, role: MemberRole, number: u16, name: &str) -> Self {
        let (subcommand, http_offset, rpc_offset) = match role {
            MemberRole::Router => ("router", 0, None),
            MemberRole::Placement => ("placement", 10, Some(PLACEMENT_RPC_OFFSET)),
            MemberRole::Store => ("store", 20, Some(60)),
        };
        let own_address = |offset| address(args.base_port + offset + number - 1);
        let http = own_address(http_offset);
        let rpc = rpc_offset.map(own_address);
        let mut spec = Self {
            role,
            name: name.to_owned(),
            number,
            http: format!("{}://{http}", if args.tls { "https" } else { "http" }),
            rpc: rpc.clone(),
            data_dir: None,
            command: vec![subcommand.into()],
        };

        spec.flag("--http", http);
        if let Some(rpc) = rpc {
            spec.flag("--name", name);
            spec.flag("--rpc", rpc);
            spec.flag("--data-dir", dir.join(name));
            spec.data_dir = Some(dir.join(name));
        }
        if role != MemberRole::Placement {
            spec.flag("--placement", placement_rpc(args).join(","));
        }

        if args.tls {
            let pki = dir.join(PKI_DIR);
            let (cert, key) = cert::paths(&pki, name);
            spec.flag("--tls-ca", cert::paths(&pki, "ca").0);
            spec.flag("--tls-cert", cert);
            spec.flag("--tls-key", key);
            if role != MemberRole::Store {
                spec.command.push("--auth".into());
            }
        }
        spec
    }

    fn flag(&mut self, flag: &str, value: impl Into<OsString>) {
        self.command.extend([flag.into(), value.into()]);
    }
}

/// Offset of the first placement member's RPC port from the base port.
const PLACEMENT_RPC_OFFSET: u16 = 50;

/// Flag that makes a placement member bootstrap the cluster.
pub(super) const BOOTSTRAP_FLAG: &str = "--bootstrap";

/// Offset of the launcher's control API from the base port.
pub(super) const CONTROL_PORT_OFFSET: u16 = 9;

/// Maximum number of stores that the port layout allows.
pub(super) const MAX_STORES: u16 = 30;

/// Offsets of the monitoring programs from the base port.
pub(super) const PROMETHEUS_PORT_OFFSET: u16 = 60 + MAX_STORES;
pub(super) const GRAFANA_PORT_OFFSET: u16 = PROMETHEUS_PORT_OFFSET + 1;

/// Number of consecutive ports, from the base port, that the largest cluster uses.
pub(super) const PORT_COUNT: u16 = GRAFANA_PORT_OFFSET + 1;

/// Directory of the certificates, within the data directory.
pub(super) const PKI_DIR: &str = "pki";

/// Returns the members in start order.
///
/// If `bootstrap` is set, the first placement member gets `--bootstrap`. `existing` lists the
/// stores of an earlier run by number and name. They are kept, and a new store is omitted if its
/// number or name is taken. Stores whose numbers are in `removed` are not recreated.
pub(super) fn members(
    args: &UpArgs,
    dir: &Path,
    bootstrap: bool,
    existing: &[(u16, String)],
    removed: &BTreeSet<u16>,
) -> Vec<MemberSpec> {
    let placements = (1..=args.placements).map(|n| placement(args, dir, n, bootstrap));
    let defaults = (1..=args.stores).filter(|number| !removed.contains(number));
    let defaults = defaults.map(|number| (number, format!("store-{number}")));
    let mut stores: Vec<(u16, String)> = Vec::new();
    for (number, name) in existing.iter().cloned().chain(defaults) {
        if stores
            .iter()
            .all(|(other_number, other_name)| *other_number != number && *other_name != name)
        {
            stores.push((number, name));
        }
    }
    stores.sort();
    let stores = stores
        .into_iter()
        .map(|(number, name)| store(args, dir, number, &name));
    let routers = (1..=args.routers)
        .map(|n| MemberSpec::new(args, dir, MemberRole::Router, n, &format!("router-{n}")));
    placements.chain(stores).chain(routers).collect()
}

fn placement_rpc(args: &UpArgs) -> Vec<String> {
    (1..=args.placements)
        .map(|n| address(args.base_port + PLACEMENT_RPC_OFFSET + n - 1))
        .collect()
}

fn placement(args: &UpArgs, dir: &Path, number: u16, bootstrap: bool) -> MemberSpec {
    let name = format!("placement-{number}");
    let mut spec = MemberSpec::new(args, dir, MemberRole::Placement, number, &name);
    let members = (1..).zip(placement_rpc(args));
    let members = Vec::from_iter(members.map(|(n, rpc)| format!("placement-{n}={rpc}")));
    spec.flag("--members", members.join(","));
    spec.flag("--control", address(args.base_port + CONTROL_PORT_OFFSET));
    spec.command.push("--rebuild-corrupt".into());
    if bootstrap && number == 1 {
        spec.command.push(BOOTSTRAP_FLAG.into());
    }
    spec
}

/// Returns the spec of a store. `number` determines its ports and `name` its directory.
pub(super) fn store(args: &UpArgs, dir: &Path, number: u16, name: &str) -> MemberSpec {
    let mut spec = MemberSpec::new(args, dir, MemberRole::Store, number, name);
    spec.command.push("--rebuild-corrupt".into());
    let index = usize::from(number).saturating_sub(1);
    if let Some(zone) = args.zones.iter().cycle().nth(index) {
        spec.flag("--label", format!("zone={zone}"));
    }
    spec
}

fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(bootstrap: bool) -> Vec<MemberSpec> {
        let args = UpArgs {
            stores: 30,
            placements: 5,
            routers: 9,
            ..UpArgs::default()
        };
        members(&args, Path::new("data"), bootstrap, &[], &BTreeSet::new())
    }

    #[test]
    fn addresses_match_the_documentation() {
        let members = members(
            &UpArgs::default(),
            Path::new("data"),
            true,
            &[],
            &BTreeSet::new(),
        );
        let addresses: Vec<_> = members
            .iter()
            .map(|m| (m.name.as_str(), m.http.as_str(), m.rpc.as_deref()))
            .collect();
        assert_eq!(
            addresses,
            [
                (
                    "placement-1",
                    "http://127.0.0.1:7410",
                    Some("127.0.0.1:7450")
                ),
                ("store-1", "http://127.0.0.1:7420", Some("127.0.0.1:7460")),
                ("store-2", "http://127.0.0.1:7421", Some("127.0.0.1:7461")),
                ("store-3", "http://127.0.0.1:7422", Some("127.0.0.1:7462")),
                ("router-1", "http://127.0.0.1:7400", None),
            ]
        );
    }

    #[test]
    fn largest_cluster_has_no_port_conflicts() {
        let members = plan(true);
        let http = members
            .iter()
            .map(|m| m.http.trim_start_matches("http://").to_owned());
        let all: Vec<String> = http
            .chain(members.iter().filter_map(|m| m.rpc.clone()))
            .collect();
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), all.len());
        assert!(!all.contains(&"127.0.0.1:7409".to_owned()));
    }

    fn stores(existing: &[(u16, String)], removed: &[u16]) -> Vec<(u16, String)> {
        let removed = removed.iter().copied().collect();
        let members = members(
            &UpArgs::default(),
            Path::new("data"),
            false,
            existing,
            &removed,
        );
        members
            .into_iter()
            .filter(|member| member.role == MemberRole::Store)
            .map(|store| (store.number, store.name))
            .collect()
    }

    #[test]
    fn added_store_keeps_its_number_and_name() {
        let named = |number, name: &str| (number, name.to_owned());
        assert_eq!(
            stores(&[named(2, "two"), named(5, "node5")], &[]),
            [
                named(1, "store-1"),
                named(2, "two"),
                named(3, "store-3"),
                named(5, "node5")
            ]
        );
    }

    #[test]
    fn store_names_are_unique() {
        let named = |number, name: &str| (number, name.to_owned());
        let added = [named(1, "store-1"), named(2, "store-3")];
        assert_eq!(stores(&added, &[]), added);
        let mut duplicated = added.to_vec();
        duplicated.push(named(3, "store-3"));
        assert_eq!(stores(&duplicated, &[]), added);
    }

    #[test]
    fn removed_store_is_not_recreated() {
        let named = |number, name: &str| (number, name.to_owned());
        assert_eq!(
            stores(&[named(1, "store-1")], &[2]),
            [named(1, "store-1"), named(3, "store-3")]
        );
        assert_eq!(
            stores(&[named(1, "store-1"), named(2, "two")], &[2, 3]),
            [named(1, "store-1"), named(2, "two")]
        );
    }

    #[test]
    fn only_one_member_bootstraps_a_new_cluster() {
        let bootstrapping = |bootstrap| {
            plan(bootstrap)
                .into_iter()
                .filter(|m| m.command.contains(&BOOTSTRAP_FLAG.into()))
                .count()
        };
        assert_eq!(bootstrapping(true), 1);
        assert_eq!(bootstrapping(false), 0);
    }
}
