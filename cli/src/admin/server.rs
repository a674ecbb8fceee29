//! `holdfast server ls|remove`: lists the servers, or takes one out of the cluster.

use std::time::Duration;

use clap::Args;
use holdfast_client::admin::AdminClient;
use holdfast_client::admin::cluster::{Cluster, MemberRemoved, MemberRole, Outcome};
use holdfast_client::admin::store::StoreState;
use holdfast_common::env::clock;
use holdfast_common::types::server_address::{ServerAddress, ServerPort};
use serde::Serialize;

use super::decommission::{self, Action, POLL_INTERVAL};
use super::names::{StoreNames, is_live};
use super::print::{self, cells, optional};
use crate::args::AdminArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

/// Time allowed for each step other than moving the replicas.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// Server name
    name: String,
    #[command(flatten)]
    admin: AdminArgs,
}

/// A row of `server ls`. The fields of the store are null until it has registered.
#[derive(Serialize)]
struct Server<'a> {
    name: &'a str,
    state: Option<StoreState>,
    zone: Option<&'a String>,
    placement_role: MemberRole,
    ranges: Option<u64>,
    client_address: Option<String>,
    admin_address: &'a str,
}

/// Lists the servers, each with the state of its store and of its placement member.
pub(crate) async fn list(admin: AdminArgs) -> CliResult {
    let api = admin.api()?;
    let (cluster, stores) = (api.cluster().await?, api.stores().await?);
    let members = cluster.members.iter().filter(|member| member.server);
    let servers = Vec::from_iter(members.map(|member| {
        // A replacement has a higher ID than the store that it replaces.
        let store = stores.iter().rfind(|store| store.name == member.name);
        let address = ServerAddress::from_listener(&member.rpc, ServerPort::PlacementRpc);
        Server {
            name: &member.name,
            state: store.map(|store| store.state),
            zone: store.and_then(|store| store.labels.get("zone")),
            placement_role: member.role,
            ranges: store.map(|store| store.ranges as u64),
            client_address: address.map(|address| address.at(ServerPort::Client)),
            admin_address: &member.http,
        }
    }));

    if servers.is_empty() {
        output::note("holdfast: this cluster runs separate roles: see `holdfast store ls`");
    }
    let header = [
        "NAME",
        "STATE",
        "ZONE",
        "PLACEMENT",
        "RANGES",
        "CLIENT",
        "ADMIN",
    ];
    print::table(&admin, &servers, &header, |server| {
        cells![
            server.name,
            optional(server.state),
            optional(server.zone),
            server.placement_role,
            optional(server.ranges),
            optional(server.client_address.as_ref()),
            server.admin_address
        ]
    })
}

/// Removes a server.
pub(crate) async fn remove(RemoveArgs { name, admin }: RemoveArgs) -> CliResult {
    let api = admin.api()?;
    let cluster = api.cluster().await?;
    // Every step is safe to repeat.
    let api = api.with_retries(STEP_TIMEOUT);

    // `--placement` may name only the server that is about to exit, so poll the others too.
    let mut urls = admin.url.clone();
    for member in cluster.members.iter().filter(|it| !it.http.is_empty()) {
        urls += &format!(",{}", member.http);
    }
    let any_member = admin.auth.admin_client(&urls)?;

    let is_server = cluster
        .members
        .iter()
        .any(|it| it.server && it.name == name);
    match (is_server, StoreNames::fetch(&api).await?.find(&name)) {
        // The placement leader removes the member once the store is removed.
        (true, Some(store)) if is_live(store) => {
            if store.state != StoreState::Decommissioning {
                api.decommission(store.id, false).await?;
            }
            decommission::wait(&any_member, store.id, Action::Decommission).await?;
            wait_until_gone(&any_member, &name).await?;
        }
        // The store has never registered or is already gone, so only the member is left.
        (true, _) => remove_member(&api, &cluster, &name).await?,
        (false, Some(store)) if is_live(store) => {
            return Err(CliError::usage(format!(
                "{name} is a separate store: run `holdfast store decommission {name}`"
            )));
        }
        // An earlier run has removed it.
        (false, Some(_)) => {}
        (false, None) => {
            let message = format!("server {name} not found: `holdfast store ls` lists the names");
            return Err(CliError::new(ExitKind::NotFound, message));
        }
    }

    let text = format!("{name}: removed");
    let state = Outcome::Removed;
    print::line(&admin, &MemberRemoved { name, state }, text)
}

/// Removes a placement member. The leader cannot remove itself, so its leadership is moved first.
async fn remove_member(api: &AdminClient, cluster: &Cluster, name: &str) -> CliResult {
    let mut reachable = cluster.members.iter().filter(|member| member.reachable);
    if cluster.leader == name
        && let Some(next) = reachable.find(|member| member.role == MemberRole::Follower)
    {
        api.transfer_placement_leader(&next.name).await?;
    }
    match api.remove_member(name).await {
        Err(error) if !error.is_not_found() => Err(error.into()),
        _ => Ok(()),
    }
}

async fn wait_until_gone(api: &AdminClient, name: &str) -> CliResult {
    let api = api.polling();
    let deadline = clock::now() + STEP_TIMEOUT;
    while api
        .cluster()
        .await?
        .members
        .iter()
        .any(|it| it.name == name)
    {
        if clock::now() > deadline {
            let message = format!(
                "{name} is still a placement member: check `holdfast status`, and run this \
                 command again"
            );
            return Err(CliError::new(ExitKind::OutcomeUnknown, message));
        }
        clock::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
