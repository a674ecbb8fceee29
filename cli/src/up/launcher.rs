//! The launcher's main loop: starts the members in order, supervises them and shuts them down in
//! reverse order. Supervision executes control API requests, restarts members that exited and drops
//! stores that no longer belong to the cluster.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::text::escape;
use holdfast_common::types::version::SupportedVersions;
use holdfast_store::server::identity::DataDir;
use tempfile::TempDir;
use tokio::sync::mpsc;

use super::bootstrap::{check_formats, is_bootstrapped, is_unregistered};
use super::cluster_file::{ClusterFile, MemberEntry};
use super::control::{self, ControlAction, ControlError, ControlRequest};
use super::member::MemberExit;
use super::members::MemberSet;
use super::monitoring::Monitoring;
use super::plan::{self, MemberRole, MemberSpec};
use super::ready::ReadinessProbe;
use super::{UpArgs, log, pki};
use crate::auth::AuthArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::signals::StopSignals;

/// Maximum time for the cluster to start accepting writes.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum time to wait for the initial ranges to be fully replicated. The addresses are printed
/// either way.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Capacity of the control request queue.
const MAX_PENDING_REQUESTS: usize = 16;

/// Timeout for checking whether an exited store was removed, while the placement driver is still
/// starting.
const STARTUP_REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time that an add request waits for the new store's ID.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(20);

/// Delay before an exited member is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Delay before a failed restart is retried. The binary may be in the middle of being replaced.
const RESTART_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Timeout for checking whether an exited store was removed, before it is restarted.
const RESTART_REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Launcher {
    args: UpArgs,
    pub(super) members: MemberSet,
    probe: ReadinessProbe,
    monitoring: Monitoring,
    restarts: RestartQueue,
    requests: mpsc::Receiver<ControlRequest>,
    control: mpsc::Sender<ControlRequest>,
    // Held for the launcher's lifetime: the data directory lock and, with `--ephemeral`, the
    // temporary directory.
    _lock: File,
    _temporary: Option<TempDir>,
}

/// Runs the cluster until SIGINT or SIGTERM.
///
/// The future must stay on the main thread, because the parent-death signal fires when the thread
/// that spawned a child exits.
pub(crate) async fn run(args: UpArgs) -> CliResult {
    let mut signals = StopSignals::install()?;
    let mut launcher = Launcher::new(args, std::env::current_exe()?)?;
    let result = tokio::select! {
        result = launcher.supervise() => result,
        () = signals.next() => Ok(()),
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
        let dir_error = |error| CliError::file(dir, error);
        std::fs::create_dir_all(dir).map_err(dir_error)?;
        let dir = dir.canonicalize().map_err(dir_error)?;
        let lock = lock_data_dir(&dir)?;
        holdfast_common::env::data_dir::make_private(&dir);

        // A restart with fewer flags must not drop placement voters or turn off TLS and
        // authentication. So keep the member count and `--tls` of the previous run.
        let previous = ClusterFile::read(&dir)?.unwrap_or_default();
        args.placements =
            resolve_placement_count(args.placements, previous.count(MemberRole::Placement))?;
        args.tls |= previous.uses_tls();
        if args.base_port == 0 {
            args.base_port = free_base_port()?;
        }

        let plan_members = |bootstrap| {
            plan::members(
                &args,
                &dir,
                bootstrap,
                &previous.stores(),
                &previous.removed_stores,
            )
        };
        check_formats(&plan_members(false))?;
        let is_new = !is_bootstrapped(&plan_members(false));
        let specs = plan_members(is_new);
        let auth = if args.tls {
            pki::issue_all(&dir, &specs, is_new)?
        } else {
            AuthArgs::from_environment()
        };

        let (control, requests) = mpsc::channel(MAX_PENDING_REQUESTS);
        Ok(Self {
            args,
            members: MemberSet::new(program, dir, specs, previous.removed_stores),
            probe: ReadinessProbe::new(&auth)?,
            monitoring: Monitoring::default(),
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
        let tls = self.args.tls.then(|| pki::control_tls(self.members.dir()));
        let launcher = self.control.clone();
        let probe = self.probe.clone();
        let served = control::serve(port, launcher, probe, tls.transpose()?).await;
        served.map_err(|error| {
            CliError::usage(format!(
                "cannot listen on port {port}: {error}: if another cluster is running, choose \
                 different ports with --base-port"
            ))
        })?;

        // The monitoring programs start first, so that they listen when their addresses appear.
        if self.args.monitoring {
            let members = self.members.with_role(MemberRole::Placement);
            let admin_urls = Vec::from_iter(members.into_iter().map(|member| member.http));
            let (dir, base_port) = (self.members.dir(), self.args.base_port);
            self.monitoring.start(dir, base_port, &admin_urls)?;
        }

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
            let timeout = STARTUP_REMOVAL_CHECK_TIMEOUT;
            let mut any_removed = false;
            for store in self.members.with_role(MemberRole::Store) {
                any_removed |= self.drop_if_removed(&store, timeout).await?;
            }
            if !any_removed {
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
        let placement = self.placement_url();
        let replicated = clock::timeout(
            REPLICATION_TIMEOUT,
            probe.wait_replicated(
                &placement,
                usize::from(self.args.placements),
                usize::from(self.args.routers),
            ),
        );
        if self.members.unless_member_exits(replicated).await?.is_err() {
            log("initial replication is still in progress");
        }
        self.note_store_ids().await;
        Ok(())
    }

    fn placement_url(&self) -> String {
        self.members.with_role(MemberRole::Placement).remove(0).http
    }

    /// Records the store IDs that the placement driver assigned.
    async fn note_store_ids(&mut self) {
        let placement = self.placement_url();
        let ids = self.probe.store_ids(&placement).await.unwrap_or_default();
        self.members.record_store_ids(&ids);
    }

    /// Stops routers, then stores, then the placement driver. Each role stops before those it
    /// depends on, so that in-flight requests can finish.
    async fn stop(&mut self) -> CliResult {
        self.monitoring.stop().await;
        for role in [MemberRole::Router, MemberRole::Store, MemberRole::Placement] {
            let specs = self.members.with_role(role);
            let names = Vec::from_iter(specs.into_iter().map(|spec| spec.name));
            self.members.stop(&names).await?;
        }
        Ok(())
    }

    fn print_banner(&self) -> std::io::Result<()> {
        let count = |role, noun: &str| match self.members.file().count(role) {
            1 => format!("1 {noun}"),
            n => format!("{n} {noun}s"),
        };
        let routers = self.members.with_role(MemberRole::Router);
        let placements = self.members.with_role(MemberRole::Placement);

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

        // With TLS, every client needs the CA and the admin certificate.
        let dir = self.members.dir().display().to_string();
        let dir = escape::single_line(dir);
        let mut flags = String::new();
        let mut variables = String::new();
        if self.args.tls {
            let quoted = dir.replace('\'', r"'\''");
            let file = |name| format!("'{quoted}/{}/{name}.pem'", plan::PKI_DIR);
            let [ca, cert, key] = ["ca", "admin", "admin-key"].map(file);
            flags = format!(" --cacert {ca} --cert {cert} --key {key}");
            variables = format!(" HOLDFAST_CA={ca} HOLDFAST_CERT={cert} HOLDFAST_CERT_KEY={key}");
        }

        let router = &routers[0].http;
        let placement = &placements[0].http;
        let endpoint = router.trim_start_matches("http://");
        writeln!(out, "  etcd     etcdctl{flags} --endpoints {endpoint}")?;
        for member in &placements {
            writeln!(out, "  console  {}", member.http)?;
        }
        for (name, url) in self.monitoring.addresses() {
            writeln!(out, "  {name:8} {url}")?;
        }
        let addresses = format!("HOLDFAST_ROUTER={router} HOLDFAST_PLACEMENT={placement}");
        writeln!(out, "  cli      export {addresses}{variables}")?;
        writeln!(out, "  data     {dir}")?;
        let put = format!("curl{flags} -X PUT -d hello {router}/v1/kv/greeting");
        writeln!(out, "  try      {put}")?;
        writeln!(out, "Ctrl-C stops it.")
    }

    /// Executes a control API action and returns the affected members.
    async fn execute(&mut self, action: ControlAction) -> Result<Vec<MemberEntry>, ControlError> {
        let name = match action {
            ControlAction::List => return Ok(self.members.file().members.clone()),
            ControlAction::Add(name) => self.add_store(name).await?,
            ControlAction::Stop(name) => self.stop_member(name).await?,
            ControlAction::Start(name) => self.start_member(name)?,
            ControlAction::Remove(name) => return self.remove_store(name).await,
        };
        Ok(vec![self.entry(&name)?.clone()])
    }

    async fn add_store(&mut self, name: String) -> Result<String, ControlError> {
        let spec = self.plan_store(&name)?;
        if self.args.tls {
            pki::issue(self.members.dir(), &spec)
                .map_err(|error| ControlError::Conflict(error.to_string()))?;
        }
        self.members.add(spec.clone());
        self.members.start(&spec)?;

        // After a timeout, the store is listed without an ID.
        let registered = clock::timeout(REGISTER_TIMEOUT, self.probe.wait_ready(&spec.http));
        if registered.await.is_ok() {
            self.note_store_ids().await;
        }
        Ok(name)
    }

    async fn stop_member(&mut self, name: String) -> Result<String, ControlError> {
        let is_running = self.entry(&name)?.pid.is_some();
        if !is_running && !self.members.has_exited(&name) {
            return Err(ControlError::Conflict(format!("{name} is not running")));
        }
        self.members.stop(std::slice::from_ref(&name)).await?;
        // Keep an exited member down, whether its restart is already scheduled or its exit has not
        // been reported yet.
        self.restarts.cancel(&name);
        self.members.mark_stopped(&name);
        Ok(name)
    }

    fn start_member(&mut self, name: String) -> Result<String, ControlError> {
        if self.entry(&name)?.pid.is_some() {
            return Err(ControlError::Conflict(format!("{name} is already running")));
        }
        let spec = self.members.spec(&name).cloned();
        let spec = spec.ok_or_else(|| ControlError::NotFound(name.clone()))?;
        self.members.start(&spec)?;
        Ok(name)
    }

    /// Stops a store if it is running, then removes it and its data directory. Returns the removed
    /// entry.
    async fn remove_store(&mut self, name: String) -> Result<Vec<MemberEntry>, ControlError> {
        self.entry(&name)?;
        self.members.stop(std::slice::from_ref(&name)).await?;
        let removed = self.members.remove_store(&name)?;
        Ok(removed.into_iter().collect())
    }

    /// Plans a store with this name and the lowest free number.
    fn plan_store(&self, name: &str) -> Result<MemberSpec, ControlError> {
        control::check_name(name)?;
        if self.members.spec(name).is_some() {
            return Err(ControlError::Conflict(format!(
                "member {name} already exists"
            )));
        }
        let dir = self.members.dir().join(name);
        if dir.exists() {
            return Err(ControlError::Conflict(format!(
                "{} already exists: delete it or choose another name",
                dir.display()
            )));
        }
        let existing = self.members.file().stores();
        let number =
            (1..=plan::MAX_STORES).find(|number| existing.iter().all(|(other, _)| other != number));
        let number = number.ok_or_else(|| {
            ControlError::Conflict(format!(
                "the limit of {} stores has been reached",
                plan::MAX_STORES
            ))
        })?;
        Ok(plan::store(&self.args, self.members.dir(), number, name))
    }

    fn entry(&self, name: &str) -> Result<&MemberEntry, ControlError> {
        self.members
            .entry(name)
            .ok_or_else(|| ControlError::NotFound(name.to_owned()))
    }

    /// Logs a member's exit and, with `--restart`, schedules its restart.
    fn on_member_exit(&mut self, exit: MemberExit) {
        let status = match &exit.status {
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        log(format_args!("{} exited ({status})", exit.name));
        // A control request may have started or stopped the member since it exited.
        if self.args.restart && self.members.has_exited(&exit.name) {
            self.restarts.schedule(exit.name, RESTART_DELAY);
        }
    }

    /// Restarts an exited member. On failure, schedules a retry and leaves the other members
    /// running.
    async fn restart(&mut self, name: String) {
        if let Err(error) = self.try_restart(&name).await {
            log(format_args!(
                "failed to restart {name}, retrying in {RESTART_RETRY_DELAY:?}: {error}"
            ));
            self.restarts.schedule(name, RESTART_RETRY_DELAY);
        }
    }

    async fn try_restart(&mut self, name: &str) -> CliResult {
        // A control request may have started, stopped or removed the member since it exited.
        let is_down = self.members.has_exited(name);
        let Some(spec) = self.members.spec(name).filter(|_| is_down).cloned() else {
            return Ok(());
        };
        // A removed store would refuse to start.
        if spec.role == MemberRole::Store
            && self
                .drop_if_removed(&spec, RESTART_REMOVAL_CHECK_TIMEOUT)
                .await?
        {
            return Ok(());
        }
        self.members.start(&spec)?;
        log(format_args!("restarted {name}"));
        Ok(())
    }

    /// Drops one store if it has exited and was removed from the cluster. Returns true if it was
    /// dropped.
    async fn drop_if_removed(&mut self, store: &MemberSpec, timeout: Duration) -> CliResult<bool> {
        let has_exited = self.members.has_exited(&store.name);
        let Some(id) = has_exited.then(|| persisted_store_id(store)).flatten() else {
            return Ok(false);
        };
        let placement = self.placement_url();
        let is_removed = clock::timeout(timeout, self.probe.is_removed(&placement, id)).await;
        if !is_removed.unwrap_or(false) {
            return Ok(false);
        }
        self.members.drop_store(&store.name)?;
        log(format_args!(
            "{0} was removed from the cluster and will not be started again; its data directory \
             {1}/{0} can be deleted",
            store.name,
            self.members.dir().display()
        ));
        Ok(true)
    }
}

/// Finds a base port whose whole block of ports is free.
///
/// The blocks are below Linux's ephemeral ports, so that no outgoing connection takes the port of a
/// stopped member. They are tried at random, because other launchers may be searching too.
fn free_base_port() -> CliResult<u16> {
    let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    (0..1_000)
        .map(|_| 10_000 + clock::random_below(220) as u16 * 100)
        // A probe briefly binds the port, which could make a starting member of another launcher
        // fail. A launcher binds its control port before it starts any member, so probe that one
        // first, and skip the block if it is taken.
        .filter(|base| is_free(base + plan::CONTROL_PORT_OFFSET))
        .find(|&base| (base..base + plan::PORT_COUNT).all(is_free))
        .ok_or_else(|| CliError::usage("no free ports from 10000 to 31999: set --base-port"))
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

impl From<CliError> for ControlError {
    fn from(error: CliError) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Members that are due for a restart (`--restart`), with their deadlines. The delay does not block
/// the main loop.
#[derive(Default)]
struct RestartQueue(BTreeMap<String, Instant>);

impl RestartQueue {
    fn schedule(&mut self, name: String, delay: Duration) {
        self.0.insert(name, clock::now() + delay);
    }

    /// Cancels a member's restart. Returns false if none was scheduled.
    fn cancel(&mut self, name: &str) -> bool {
        self.0.remove(name).is_some()
    }

    /// Waits until the next restart is due and returns the member's name.
    async fn next(&mut self) -> String {
        let first = self.0.iter().min_by_key(|(_, due)| **due);
        let Some((name, due)) = first.map(|(name, due)| (name.clone(), *due)) else {
            return std::future::pending().await;
        };
        clock::sleep_until(due).await;
        self.0.remove(&name);
        name
    }
}

/// Returns the store ID in a stopped store's data directory, or `None` if it would join as a new
/// store.
fn persisted_store_id(spec: &MemberSpec) -> Option<u64> {
    let path = spec.data_dir.as_ref()?;
    let dir = DataDir::acquire(path, &spec.name, SupportedVersions::BINARY).ok()?;
    dir.ids().map(|(_, store)| store.0)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::path::Path;

    use holdfast_common::types::ids::{ClusterId, StoreId};
    use holdfast_common::types::version::VersionState;
    use holdfast_store::server::quarantine::CorruptionReport;

    use super::*;

    const VERSION: VersionState = VersionState::at(SupportedVersions::BINARY.newest);

    const ROUTER: &str = "router-1";

    fn launcher(program: &Path) -> Launcher {
        let args = UpArgs {
            ephemeral: true,
            restart: true,
            ..UpArgs::default()
        };
        Launcher::new(args, program.to_owned()).unwrap()
    }

    /// Starts a router whose binary exits immediately, and returns the exit without reporting it to
    /// the launcher.
    async fn with_unreported_router_exit(program: &Path) -> (Launcher, MemberExit) {
        symlink("/bin/true", program).unwrap();
        let mut launcher = launcher(program);
        let router = launcher.members.spec(ROUTER).cloned().unwrap();
        launcher.members.start(&router).unwrap();
        let exit = launcher.members.next_exit().await.unwrap();
        (launcher, exit)
    }

    async fn with_exited_router(program: &Path) -> Launcher {
        let (mut launcher, exit) = with_unreported_router_exit(program).await;
        launcher.on_member_exit(exit);
        launcher
    }

    #[tokio::test]
    async fn restart_is_retried_while_binary_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("holdfast");
        let mut launcher = with_exited_router(&program).await;
        assert!(launcher.restarts.cancel(ROUTER), "restart is scheduled");

        std::fs::remove_file(&program).unwrap();
        launcher.restart(ROUTER.to_owned()).await;
        assert!(!launcher.members.is_running(ROUTER));
        assert!(launcher.restarts.cancel(ROUTER), "retry is scheduled");

        symlink("/bin/true", &program).unwrap();
        launcher.restart(ROUTER.to_owned()).await;
        assert!(launcher.members.is_running(ROUTER));
    }

    #[tokio::test]
    async fn stop_cancels_pending_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut launcher = with_exited_router(&dir.path().join("holdfast")).await;
        let stop = || ControlAction::Stop(ROUTER.to_owned());
        assert!(launcher.execute(stop()).await.is_ok());
        assert!(!launcher.restarts.cancel(ROUTER));
        assert!(
            launcher.execute(stop()).await.is_err(),
            "member is already stopped"
        );
    }

    #[tokio::test]
    async fn stop_before_exit_is_reported_prevents_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (mut launcher, exit) = with_unreported_router_exit(&dir.path().join("holdfast")).await;
        assert!(
            launcher
                .execute(ControlAction::Stop(ROUTER.to_owned()))
                .await
                .is_ok()
        );
        launcher.on_member_exit(exit);
        assert!(!launcher.restarts.cancel(ROUTER));
    }

    #[tokio::test]
    async fn tls_stays_on_without_the_flag() {
        let dir = tempfile::tempdir().unwrap();
        for tls in [true, false] {
            let args = UpArgs {
                data_dir: dir.path().to_owned(),
                tls,
                ..UpArgs::default()
            };
            let launcher = Launcher::new(args, "/bin/true".into()).unwrap();
            launcher.members.file().write(dir.path()).unwrap();
            let command = &launcher.members.spec(ROUTER).unwrap().command;
            assert!(command.contains(&"--auth".into()), "{command:?}");
            // A child that another test forks shares the lock until it calls `exec`.
            launcher._lock.unlock().unwrap();
        }
    }

    #[test]
    fn store_id_is_read_unless_quarantined() {
        let root = tempfile::tempdir().unwrap();
        let spec = plan::store(&UpArgs::default(), root.path(), 4, "store-4");
        assert_eq!(
            persisted_store_id(&spec),
            None,
            "store has not registered yet"
        );

        let mut dir = DataDir::acquire(
            &root.path().join("store-4"),
            "store-4",
            SupportedVersions::BINARY,
        )
        .unwrap();
        dir.record_registration(ClusterId(7), StoreId(9), VERSION)
            .unwrap();
        drop(dir);
        assert_eq!(persisted_store_id(&spec), Some(9));

        let dir = DataDir::acquire(
            &root.path().join("store-4"),
            "store-4",
            SupportedVersions::BINARY,
        )
        .unwrap();
        let corruption = CorruptionReport {
            file: None,
            reason: "a flipped bit".to_owned(),
        };
        dir.quarantine(corruption).unwrap();
        drop(dir);
        assert_eq!(
            persisted_store_id(&spec),
            None,
            "a quarantined store joins as a new store"
        );
    }
}
