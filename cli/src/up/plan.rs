//! Plans the members of a local cluster: names, ports and command lines. Performs no I/O.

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
    /// Adds the flags for TLS and authentication, if the cluster uses them.
    fn with_tls(mut self, args: &UpArgs, dir: &Path) -> Self {
        if !args.tls {
            return self;
        }

        let pki = dir.join(PKI_DIR);
        let (ca, _) = cert::paths(&pki, "ca");
        let (cert, key) = cert::paths(&pki, &self.name);
        for (flag, file) in [("--tls-ca", ca), ("--tls-cert", cert), ("--tls-key", key)] {
            self.command.extend([flag.into(), file.into()]);
        }
        if self.role != MemberRole::Store {
            self.command.push("--auth".into());
        }
        self.http = self.http.replacen("http", "https", 1);
        self
    }
}

/// Flag that makes a placement member bootstrap the cluster.
pub(super) const BOOTSTRAP_FLAG: &str = "--bootstrap";

/// Offset of the launcher's control API from the base port.
pub(super) const CONTROL_PORT_OFFSET: u16 = 9;

/// Maximum number of stores that the port layout allows.
pub(super) const MAX_STORES: u16 = 30;

/// Number of consecutive ports, from the base port, that the largest cluster uses.
pub(super) const PORT_COUNT: u16 = 60 + MAX_STORES;

/// Directory of the certificates, within the data directory.
pub(super) const PKI_DIR: &str = "pki";

/// Returns the members in start order.
///
/// If `bootstrap` is set, the first placement member gets `--bootstrap`. `existing` lists the
/// stores of an earlier run by number and name, and no other store gets either. Stores whose
/// numbers are in `removed` are not recreated.
pub(super) fn members(
    args: &UpArgs,
    dir: &Path,
    bootstrap: bool,
    existing: &[(u16, String)],
    removed: &BTreeSet<u16>,
) -> Vec<MemberSpec> {
    let placement_rpc = placement_rpc(args);
    let placements =
        (1..=args.placements).map(|n| placement(args, dir, n, &placement_rpc, bootstrap));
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
    let routers = (1..=args.routers).map(|n| router(args, dir, n, &placement_rpc));
    placements.chain(stores).chain(routers).collect()
}

fn placement_rpc(args: &UpArgs) -> Vec<String> {
    (1..=args.placements)
        .map(|n| address(args.base_port + 49 + n))
        .collect()
}

fn placement(
    args: &UpArgs,
    dir: &Path,
    number: u16,
    rpc: &[String],
    bootstrap: bool,
) -> MemberSpec {
    let name = format!("placement-{number}");
    let members: Vec<String> = rpc
        .iter()
        .enumerate()
        .map(|(i, rpc)| format!("placement-{}={rpc}", i + 1))
        .collect();
    let http = address(args.base_port + 9 + number);
    let own_rpc = address(args.base_port + 49 + number);
    let data_dir = dir.join(&name);

    let mut command = role_command("placement", &name, &data_dir, &http, &own_rpc);
    command.extend(["--members".into(), members.join(",").into()]);
    command.extend([
        "--control".into(),
        address(args.base_port + CONTROL_PORT_OFFSET).into(),
    ]);
    if bootstrap && number == 1 {
        command.push(BOOTSTRAP_FLAG.into());
    }

    MemberSpec {
        role: MemberRole::Placement,
        name,
        number,
        http: url(&http),
        rpc: Some(own_rpc),
        data_dir: Some(data_dir),
        command,
    }
    .with_tls(args, dir)
}

/// Returns the spec of a store. `number` determines its ports and `name` its directory.
pub(super) fn store(args: &UpArgs, dir: &Path, number: u16, name: &str) -> MemberSpec {
    let http = address(args.base_port + 19 + number);
    let rpc = address(args.base_port + 59 + number);
    let data_dir = dir.join(name);
    let mut command = role_command("store", name, &data_dir, &http, &rpc);
    command.extend(["--placement".into(), placement_rpc(args).join(",").into()]);
    command.push("--rebuild-corrupt".into());
    let index = usize::from(number).saturating_sub(1);
    if let Some(zone) = args.zones.iter().cycle().nth(index) {
        command.extend(["--label".into(), format!("zone={zone}").into()]);
    }

    MemberSpec {
        role: MemberRole::Store,
        name: name.to_owned(),
        number,
        http: url(&http),
        rpc: Some(rpc),
        data_dir: Some(data_dir),
        command,
    }
    .with_tls(args, dir)
}

fn router(args: &UpArgs, dir: &Path, number: u16, placement: &[String]) -> MemberSpec {
    let http = address(args.base_port + number - 1);
    let argv = [
        "router",
        "--http",
        &http,
        "--placement",
        &placement.join(","),
    ];
    let command = argv.iter().map(OsString::from).collect();

    MemberSpec {
        role: MemberRole::Router,
        name: format!("router-{number}"),
        number,
        http: url(&http),
        rpc: None,
        data_dir: None,
        command,
    }
    .with_tls(args, dir)
}

fn role_command(role: &str, name: &str, data_dir: &Path, http: &str, rpc: &str) -> Vec<OsString> {
    let mut command: Vec<OsString> = [role, "--name", name, "--http", http, "--rpc", rpc]
        .iter()
        .map(OsString::from)
        .collect();
    command.extend(["--data-dir".into(), data_dir.into()]);
    command
}

fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

fn url(address: &str) -> String {
    format!("http://{address}")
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
