//! `holdfast server`: runs a placement member, a store and a router in one process.
//!
//! [`serve`] has the steps of a server's start and stop. The roles call each other over RPC as
//! separate processes do. Each has its own runtime, so that a busy router cannot delay Raft. See
//! ADR 44.

use std::net::TcpListener;
use std::path::{Path, PathBuf};

use clap::Args;
use holdfast_common::env::data_dir::make_private;
use holdfast_common::process::Process;
use holdfast_common::types::role::Role;
use holdfast_placement::Error as PlacementError;
use holdfast_placement::config::INIT_FILE;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::ProcessArgs;
use super::process::{self, ProcessContext, RoleResult, ThreadModel};
use super::router::ClientFlags;
use super::server_config::{PLACEMENT_DIR, RoleConfigs, STORE_DIR};
use super::store::{StorageFlags, drop_empty_labels};
use crate::args::check_unique;
use crate::exit::CliResult;

/// Stack size of a role's thread: that of the main thread, on which a separate role runs.
const MAIN_STACK_BYTES: usize = 8 << 20;

#[derive(Debug, Args, Serialize)]
pub(crate) struct ServerRoleArgs {
    /// Server name; must be unique in the cluster
    #[arg(long)]
    name: Option<String>,
    /// Data directory
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// IP address or host name to listen on [default: 127.0.0.1]
    #[arg(long, value_name = "HOST")]
    listen: Option<String>,
    /// Clients use this port P, the admin API P+10, and other servers also P+20, P+50 and P+51
    /// [default: 7400]
    #[arg(long, value_name = "P")]
    base_port: Option<u16>,
    /// Host and base port that others connect to [default: --listen, or the machine's host name if
    /// that is a wildcard]
    #[arg(long, value_name = "HOST[:P]")]
    advertise: Option<String>,
    /// Hosts and base ports of servers whose cluster to join. Without this or --initial-cluster, an
    /// empty data directory founds a cluster on loopback, and elsewhere waits for `server init`
    #[arg(long, value_name = "HOST:P,…", value_delimiter = ',')]
    join: Vec<String>,
    /// Like --join, but the first server in the list founds the cluster if all others confirm that
    /// they have none. Give every server the same list
    #[arg(long, value_name = "HOST:P,…", value_delimiter = ',')]
    initial_cluster: Vec<String>,
    /// Take over this existing cluster, whose placement driver data is permanently lost
    #[arg(long, value_name = "CLUSTER_ID")]
    adopt: Option<String>,
    #[command(flatten)]
    #[serde(flatten)]
    storage: StorageFlags,
    #[command(flatten)]
    #[serde(flatten)]
    clients: ClientFlags,
    #[command(flatten)]
    #[serde(flatten)]
    process: ProcessArgs,
}

/// Runs a server.
pub(crate) fn run(args: ServerRoleArgs) -> CliResult {
    check_unique(&args.storage.label)?;
    // Huge pages would more than double the memory of an idle server. A failure only costs memory.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    let model = ThreadModel::ThreadPerCore;
    process::run("server", &args.process, &args, model, serve)
}

async fn serve(mut configs: RoleConfigs, context: ProcessContext) -> RoleResult {
    // A server that joins and then fails to start would remain a member of the cluster. So look for
    // such failures before it joins.
    check_can_start(&configs)?;
    drop_empty_labels(&mut configs.store);
    let RoleConfigs {
        placement,
        store,
        router,
        data_dir,
    } = configs;
    let scheme = if placement.tls_ca.is_some() {
        "https"
    } else {
        "http"
    };
    let console = format!("{scheme}://{}", placement.http_address());
    let process = context.process.into_server();
    let threads = context.threads;
    let mut roles = RunningRoles::new(process.clone());

    // The placement member starts first. It decides whether this server may join, and a rejected
    // server must leave no trace in the cluster.
    let store_dir = store.data_dir.clone();
    roles.start(Role::Placement, Some(1), async move |process, stop| {
        let mut config = placement.clone();
        if let Some(server) = &mut config.server {
            server.store_cluster = holdfast_store::cluster_of(&store_dir);
            server.store_dir = Some(store_dir.clone());
        }
        Ok(holdfast_placement::run(config, process, stop).await?)
    })?;
    tokio::select! {
        () = process.wait_until_joined() => {}
        (_, result) = roles.next_exit() => return result,
        () = context.shutdown.cancelled() => return roles.stop().await,
    }
    make_private(&data_dir);

    // The store and the router find the cluster through that member.
    roles.start(Role::Store, threads, async move |process, stop| {
        Ok(holdfast_store::run(store.clone(), process, stop).await?)
    })?;
    // The store needs half of the CPUs. More router threads would only send it smaller batches.
    let workers = threads.unwrap_or(ThreadModel::ThreadPerCore.count(None).div_ceil(2));
    roles.start(Role::Router, Some(1), async move |process, stop| {
        Ok(holdfast_router::run(router.clone(), workers, process, stop).await?)
    })?;
    tracing::info!("the console is at {console}");

    // Run until a signal, or until a role exits. Then stop the others in order.
    let result = tokio::select! {
        () = context.shutdown.cancelled() => Ok(()),
        exit = roles.next_exit() => match exit {
            // A failed store may still hold leases, so the process must exit at once.
            (Role::Store, Err(error)) => return Err(error),
            // The server is fenced: it has found that its cluster continues without it. It must not
            // serve from its own copy any longer, so skip the graceful stop.
            (_, Err(error)) if error.downcast_ref().is_some_and(PlacementError::is_fenced) => {
                return Err(error);
            }
            (_, result) => result,
        },
    };
    result.and(roles.stop().await)
}

/// Finds the errors that would otherwise stop a role after the member has joined its cluster.
fn check_can_start(configs: &RoleConfigs) -> RoleResult {
    let store = &configs.store;
    let router = &configs.router;
    check_data_dir(&configs.data_dir)?;
    // The member checks its own directory before it changes anything.
    holdfast_store::server::identity::DataDir::check_version(&store.data_dir, store.versions)?;
    for address in [&router.http.to_string(), &store.http, &store.rpc] {
        TcpListener::bind(address)
            .map_err(|error| format!("cannot listen on {address}: {error}"))?;
    }
    holdfast_router::load_tls(router)?;
    Ok(())
}

/// Accepts only an empty directory or that of a server. Any other, such as that of a separate
/// store, has none of a server's subdirectories, so the server would start as if it had no data.
/// `INIT_FILE`, which `holdfast server init` creates, does not count as content.
pub(super) fn check_data_dir(dir: &Path) -> RoleResult {
    // The placement member creates a missing directory and reports an unreadable one.
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let names = entries.map(|entry| entry.file_name());
    let names = Vec::from_iter(names.filter(|name| name != "lost+found" && name != INIT_FILE));
    if names.is_empty()
        || names
            .iter()
            .any(|it| it == PLACEMENT_DIR || it == STORE_DIR)
    {
        return Ok(());
    }
    let message = format!(
        "{} is not empty and is not a server's data directory: use an empty one. To bring over \
         the data of another cluster or release, back it up and restore it",
        dir.display()
    );
    Err(message.into())
}

/// The roles that are running, in the order in which they started.
struct RunningRoles {
    process: Process,
    running: Vec<(Role, CancellationToken)>,
    exit_sender: mpsc::Sender<(Role, RoleResult)>,
    exits: mpsc::Receiver<(Role, RoleResult)>,
}

impl RunningRoles {
    fn new(process: Process) -> Self {
        let (exit_sender, exits) = mpsc::channel(3);
        Self {
            process,
            running: Vec::new(),
            exit_sender,
            exits,
        }
    }

    /// Runs a role on a new thread and runtime. A member that must rejoin is started again.
    fn start(
        &mut self,
        role: Role,
        threads: Option<usize>,
        body: impl AsyncFn(Process, CancellationToken) -> RoleResult + Send + 'static,
    ) -> std::io::Result<()> {
        let process = self.process.clone();
        let exits = self.exit_sender.clone();
        let stop = CancellationToken::new();
        self.running.push((role, stop.clone()));

        let run = move || loop {
            let runtime = ThreadModel::WorkStealing.runtime(threads)?;
            match runtime.block_on(body(process.clone(), stop.clone())) {
                Err(error) if error.downcast_ref().is_some_and(PlacementError::can_rejoin) => {
                    tracing::warn!(%error, "restarting the placement member");
                }
                result => {
                    // Dropping the runtime would wait for I/O on a disk that may have failed.
                    runtime.shutdown_background();
                    return result;
                }
            }
        };
        let thread = std::thread::Builder::new().name(format!("{role:?}").to_lowercase());
        let thread = thread.stack_size(MAIN_STACK_BYTES);
        thread.spawn(move || exits.blocking_send((role, run())).is_ok())?;
        Ok(())
    }

    /// Waits until a role exits.
    async fn next_exit(&mut self) -> (Role, RoleResult) {
        let Some((role, result)) = self.exits.recv().await else {
            // The channel cannot close, because `self` has a sender.
            return std::future::pending().await;
        };
        self.running.retain(|(other, _)| *other != role);
        (role, result)
    }

    /// Stops the roles in reverse order, because each uses the earlier ones to finish its work.
    async fn stop(&mut self) -> RoleResult {
        while let Some((_, stop)) = self.running.last() {
            stop.cancel();
            self.next_exit().await.1?;
        }
        Ok(())
    }
}
