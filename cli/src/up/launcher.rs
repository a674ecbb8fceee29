//! The launcher's main loop: starts the members in order, supervises them and shuts them down in
//! reverse order.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_common::env::clock;
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::bootstrap::{is_bootstrapped, is_unregistered};
use super::cluster_file::ClusterFile;
use super::control::{self, ControlRequest};
use super::members::MemberSet;
use super::plan::{self, MemberRole};
use super::ready::ReadinessProbe;
use super::restarts::RestartQueue;
use super::{UpArgs, log};
use crate::exit::{CliError, CliResult, ExitKind};

/// Maximum time for the cluster to start accepting writes.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum time to wait for the initial ranges to be fully replicated. The addresses are printed
/// either way.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Capacity of the control request queue.
const MAX_PENDING_REQUESTS: usize = 16;

/// Timeout for checking whether an exited store was removed, while the placement driver is still
/// starting.
const REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Launcher {
    pub(super) args: UpArgs,
    pub(super) members: MemberSet,
    pub(super) probe: ReadinessProbe,
    pub(super) restarts: RestartQueue,
    requests: mpsc::Receiver<ControlRequest>,
    control: mpsc::Sender<ControlRequest>,
    // Held for the launcher's lifetime: the data directory lock and, with `--ephemeral`, the
    // temporary directory.
    _lock: File,
    _temporary: Option<TempDir>,
}

/// Runs the cluster until SIGINT or SIGTERM.
pub(super) async fn run(args: UpArgs) -> CliResult {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut launcher = Launcher::new(args, std::env::current_exe()?)?;
    let result = tokio::select! {
        result = launcher.supervise() => result,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    };
    log("stopping");
    let stopped = launcher.stop().await;
    result.and(stopped)
}

impl Launcher {
    /// Locks the data directory and plans the members, each of which runs `program`.
    pub(super) fn new(mut args: UpArgs, program: PathBuf) -> CliResult<Self> {
        let temporary = args
            .ephemeral
            .then(|| tempfile::Builder::new().prefix("holdfast-").tempdir())
            .transpose()?;
        let dir = temporary
            .as_ref()
            .map_or(args.data_dir.as_path(), TempDir::path);
        let dir_error = |error| CliError::usage(format!("{}: {error}", dir.display()));
        std::fs::create_dir_all(dir).map_err(dir_error)?;
        let dir = dir.canonicalize().map_err(dir_error)?;
        let lock = lock_data_dir(&dir)?;
        let previous = ClusterFile::read(&dir)?;
        if let Some(previous) = &previous {
            args.placements =
                resolve_placement_count(args.placements, previous.count(MemberRole::Placement))?;
        }
        let previous = previous.unwrap_or_default();
        let plan_members = |bootstrap| {
            plan::members(
                &args,
                &dir,
                bootstrap,
                &previous.stores(),
                &previous.removed_stores,
            )
        };
        let specs = plan_members(!is_bootstrapped(&plan_members(false)));
        let (control, requests) = mpsc::channel(MAX_PENDING_REQUESTS);
        Ok(Self {
            args,
            members: MemberSet::new(program, dir, specs, previous.removed_stores),
            probe: ReadinessProbe::new()?,
            restarts: RestartQueue::default(),
            requests,
            control,
            _lock: lock,
            _temporary: temporary,
        })
    }

    /// Starts the cluster, prints its addresses, and then handles member exits, restarts and
    /// control requests.
    async fn supervise(&mut self) -> CliResult {
        let port = self.args.base_port + plan::CONTROL_PORT_OFFSET;
        let served = control::serve(port, self.control.clone()).await;
        served.map_err(|error| {
            CliError::usage(format!(
                "cannot listen on port {port}: {error}: if another cluster is running, choose \
                 different ports with --base-port"
            ))
        })?;
        let started = clock::timeout(STARTUP_TIMEOUT, self.start()).await;
        started.map_err(|_| {
            CliError::new(
                ExitKind::Unavailable,
                format!(
                    "not ready after {STARTUP_TIMEOUT:?}; see {}/logs",
                    self.members.dir().display()
                ),
            )
        })??;
        // A closed stdout must not stop the cluster.
        let _ = self.print_banner();
        loop {
            tokio::select! {
                exit = self.members.next_exit() => self.on_member_exit(exit?),
                name = self.restarts.next() => self.restart(name).await,
                Some(ControlRequest { action, reply }) = self.requests.recv() => {
                    // The client may have disconnected.
                    let _ = reply.send(self.execute(action).await);
                }
            }
        }
    }

    /// Starts the cluster. A store that was removed from the cluster refuses to start, so it is
    /// dropped and startup continues without it.
    async fn start(&mut self) -> CliResult {
        loop {
            let Err(error) = self.start_members().await else {
                return Ok(());
            };
            if !self.drop_removed_stores(REMOVAL_CHECK_TIMEOUT).await? {
                return Err(error);
            }
        }
    }

    /// Starts the members that are not running, in role order. New stores start one at a time so
    /// that their IDs match their names. Existing stores start together, because a corrupt store
    /// needs the others before it can be rebuilt.
    async fn start_members(&mut self) -> CliResult {
        let probe = self.probe.clone();
        for role in [MemberRole::Placement, MemberRole::Store, MemberRole::Router] {
            for spec in self.members.with_role(role) {
                let is_new = role == MemberRole::Store && is_unregistered(&spec);
                if !self.members.is_running(&spec.name) {
                    self.members.start(&spec)?;
                }
                if is_new {
                    self.members
                        .unless_member_exits(probe.wait_ready(&spec.http))
                        .await?;
                }
            }
            if role == MemberRole::Store {
                for spec in self.members.with_role(role) {
                    self.members
                        .unless_member_exits(probe.wait_ready(&spec.http))
                        .await?;
                }
            }
        }
        for router in self.members.with_role(MemberRole::Router) {
            self.members
                .unless_member_exits(probe.wait_serving(&router.http))
                .await?;
        }
        let placement = self.members.with_role(MemberRole::Placement)[0]
            .http
            .clone();
        let replicated = clock::timeout(
            REPLICATION_TIMEOUT,
            probe.wait_replicated(&placement, usize::from(self.args.placements)),
        );
        if self.members.unless_member_exits(replicated).await?.is_err() {
            log("initial replication is still in progress");
        }
        self.note_store_ids().await;
        Ok(())
    }

    /// Records the store IDs that the placement driver assigned.
    pub(super) async fn note_store_ids(&mut self) {
        let placement = self.members.with_role(MemberRole::Placement)[0]
            .http
            .clone();
        let ids = self.probe.store_ids(&placement).await.unwrap_or_default();
        self.members.record_store_ids(&ids);
    }

    /// Stops routers, then stores, then the placement driver. Each role stops before those it
    /// depends on, so that in-flight requests can finish.
    async fn stop(&mut self) -> CliResult {
        for role in [MemberRole::Router, MemberRole::Store, MemberRole::Placement] {
            let names: Vec<String> = self
                .members
                .with_role(role)
                .into_iter()
                .map(|spec| spec.name)
                .collect();
            self.members.stop(&names).await?;
        }
        Ok(())
    }

    fn print_banner(&self) -> std::io::Result<()> {
        let count = |role, noun: &str| match self.members.file().count(role) {
            1 => format!("1 {noun}"),
            n => format!("{n} {noun}s"),
        };
        let (routers, placements) = (
            self.members.with_role(MemberRole::Router),
            self.members.with_role(MemberRole::Placement),
        );
        let mut out = std::io::stdout().lock();
        writeln!(
            out,
            "Holdfast is up: {}, {}, {}",
            count(MemberRole::Store, "store"),
            count(MemberRole::Router, "router"),
            count(MemberRole::Placement, "placement member")
        )?;
        for router in &routers {
            writeln!(out, "  router   {}", router.http)?;
        }
        for member in &placements {
            writeln!(out, "  console  {}", member.http)?;
        }
        writeln!(out, "  data     {}", self.members.dir().display())?;
        writeln!(
            out,
            "  try      curl -X PUT -d hello {}/v1/kv/greeting",
            routers[0].http
        )?;
        writeln!(out, "Ctrl-C stops it.")
    }
}

/// Takes an exclusive lock on the data directory.
fn lock_data_dir(dir: &Path) -> CliResult<File> {
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(dir.join("LOCK"))?;
    file.try_lock().map_err(|_| {
        CliError::usage(format!(
            "{} is in use by another `holdfast up`",
            dir.display()
        ))
    })?;
    Ok(file)
}

/// Returns the number of placement members to run. It never shrinks, because voters must be removed
/// explicitly.
fn resolve_placement_count(requested: u16, previous: u16) -> CliResult<u16> {
    match requested {
        1 => Ok(previous.max(1)),
        n if n >= previous => Ok(n),
        n => Err(CliError::usage(format!(
            "this cluster has {previous} placement members: --placements can increase the number, \
             but not reduce it to {n}"
        ))),
    }
}
