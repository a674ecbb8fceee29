//! Service discovery for Prometheus.
//!
//! Monitoring matters most during an outage. So every member responds from its own state, even
//! without a leader, and the list includes the processes that are down.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use axum::Json;
use axum::extract::State;
use holdfast_api::cluster::ScrapeTarget;
use holdfast_common::types::server_address::{ServerAddress, ServerPort};

use crate::api::extract::NoQuery;
use crate::api::problem::Problem;
use crate::api::response::Reply;
use crate::api::state::AdminState;
use crate::fsm::state::{ClusterState, StoreRecord};

/// `GET /v1/targets`
pub(crate) async fn list(State(admin): State<AdminState>, _: NoQuery) -> Reply<Vec<ScrapeTarget>> {
    // Prometheus keeps its targets after an error, but an empty list would delete them.
    let member = admin.member.get().ok_or_else(Problem::not_bootstrapped)?;
    let scheme = if admin.tls.is_some() { "https" } else { "http" };
    let targets = targets(&member.state(), scheme);
    if targets.is_empty() {
        return Err(Problem::not_bootstrapped());
    }
    Ok(Json(targets))
}

/// Lists each process once. All ports of a server have the same metrics, so only its client port is
/// listed.
fn targets(state: &ClusterState, scheme: &str) -> Vec<ScrapeTarget> {
    let mut processes = BTreeMap::new();
    for member in state.members.values().filter(|it| !it.is_reserved()) {
        // A server's router is not registered while it is stopped, but its member is.
        let server = ServerAddress::from_listener(&member.rpc_address, ServerPort::PlacementRpc);
        let (address, role) = match server.filter(|_| member.is_server) {
            Some(server) => (server.at(ServerPort::Client), "server"),
            None => (member.http_address.clone(), "placement"),
        };
        processes.insert(address, (role, &member.name));
    }
    for store in state.live_stores().filter(|it| !state.is_server(&it.name)) {
        processes.insert(http_address(store), ("store", &store.name));
    }
    for (address, router) in &state.routers {
        if !state.is_server(&router.name) {
            processes.insert(address.clone(), ("router", &router.name));
        }
    }

    let describe = |(address, (role, name)): (String, (&str, &String))| {
        let store = state.store_named(name);
        let store = store.filter(|_| matches!(role, "server" | "store"));
        let zone = store.and_then(StoreRecord::zone);
        let labels = [
            ("__scheme__", scheme),
            ("__meta_holdfast_name", name.as_str()),
            ("__meta_holdfast_role", role),
            ("__meta_holdfast_zone", zone.map_or("", String::as_str)),
        ];
        ScrapeTarget {
            targets: vec![address],
            labels: labels
                .map(|(name, value)| (name.into(), value.into()))
                .into(),
        }
    };
    processes.into_iter().map(describe).collect()
}

/// Returns the HTTP address of a store. A wildcard address gets the host of its RPC address.
fn http_address(store: &StoreRecord) -> String {
    let listen = store.http_address.parse::<SocketAddr>();
    match (listen, store.rpc_address.rsplit_once(':')) {
        (Ok(listen), Some((host, _))) if listen.ip().is_unspecified() => {
            format!("{host}:{}", listen.port())
        }
        _ => store.http_address.clone(),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::StoreId;

    use super::*;
    use crate::fsm::state::RouterRecord;
    use crate::tests::mock_cluster::MockCluster;

    #[test]
    fn server_is_one_target_whether_or_not_its_router_is_registered() {
        let mut state = MockCluster::new(&["a", "b"]).state;
        let member = state.members.values_mut().next().unwrap();
        member.name = "store-1".into();
        member.rpc_address = "kv1:7450".into();
        member.directory_id = 1;
        member.is_server = true;
        let separate = state.stores.get_mut(&StoreId(2)).unwrap();
        separate.rpc_address = "kv2:7451".into();
        separate.http_address = "0.0.0.0:7420".into();
        let addresses = |state: &ClusterState| {
            Vec::from_iter(targets(state, "http").into_iter().flat_map(|it| it.targets))
        };
        state.routers.clear();
        assert_eq!(addresses(&state), ["kv1:7400", "kv2:7420"]);

        for (address, name) in [("10.0.0.1:7400", "store-1"), ("kv3:7400", "router")] {
            let router = RouterRecord {
                name: name.into(),
                incarnation: 1,
            };
            state.routers.insert(address.into(), router);
        }
        assert_eq!(addresses(&state), ["kv1:7400", "kv2:7420", "kv3:7400"]);
    }
}
