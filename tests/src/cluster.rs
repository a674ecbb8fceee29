//! A cluster of real processes on loopback addresses. The default is three servers.
//!
//! Faults apply to a process, such as `server-2`. Requests go to a role, such as `router-2`, which
//! is either a separate process or the router of `server-2`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use parking_lot::Mutex;
use rustix::process::Signal;
use serde_json::Value;

use crate::disk_snapshot::DiskSnapshot;
use crate::launcher::{self, FOUNDERS, Load, Member, MemberRole, Process, Site, Topology};
use crate::{Admin, Client};

/// A generous timeout for every wait.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The roles of a server.
const ROLES: [MemberRole; 3] = [MemberRole::Store, MemberRole::Placement, MemberRole::Router];

/// Size and configuration of a test cluster.
#[derive(Clone, Copy, Debug)]
pub struct ClusterOptions {
    /// Servers or separate roles.
    pub topology: Topology,
    /// Number of stores, and thus of servers unless the roles are separate.
    pub stores: u16,
    /// Zones of the stores, assigned in turn.
    pub zones: &'static [&'static str],
    /// Use TLS and require credentials. [`TlsCluster`](crate::TlsCluster) has the clients for this.
    pub tls: bool,
    /// Value of the `FAILPOINTS` environment variable for all processes.
    pub failpoints: &'static str,
    /// Additional environment variables for all processes.
    pub environment: &'static [(&'static str, &'static str)],
    /// The share of the machine that the test needs.
    pub load: Load,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self::servers(3)
    }
}

impl ClusterOptions {
    /// Returns the options for `count` servers.
    pub fn servers(count: u16) -> Self {
        Self {
            topology: Topology::Servers,
            stores: count,
            zones: &[],
            tls: false,
            failpoints: "",
            environment: &[],
            load: Load::Light,
        }
    }

    /// Returns the options for separate roles, for tests in which one role fails alone.
    pub fn separate(placements: usize, stores: u16, routers: usize) -> Self {
        Self {
            topology: Topology::Separate {
                placements,
                routers,
            },
            ..Self::servers(stores)
        }
    }

    /// Marks a test that sends requests continuously, so that fewer others run next to it.
    pub fn heavy(mut self) -> Self {
        self.load = Load::Heavy;
        self
    }
}

/// One role of a process.
#[derive(Clone, Debug)]
pub struct MemberInfo {
    /// Name of the process.
    pub name: String,
    /// ID that the process's store had when it first became ready.
    pub id: Option<u64>,
    /// Process ID, while the process is running.
    pub pid: Option<u32>,
    /// Base URL of the role's HTTP server.
    pub http: String,
    /// RPC address, for placement members and stores.
    pub rpc: Option<String>,
    /// The role's data directory, if it has one.
    pub data_dir: Option<PathBuf>,
}

/// A running cluster. Dropping it kills the processes and removes their directories.
pub struct Cluster {
    options: ClusterOptions,
    program: PathBuf,
    /// The binaries of the members that do not use `program`.
    programs: Mutex<BTreeMap<String, PathBuf>>,
    members: Mutex<Vec<Member>>,
    store_ids: Mutex<BTreeMap<String, u64>>,
    /// See [`Self::expect_elections`].
    has_faults: Arc<AtomicBool>,
    /// The latest process of each member. Dropped before the site, which has their files.
    processes: Mutex<BTreeMap<String, Arc<Process>>>,
    site: Site,
}

impl Cluster {
    /// Starts a cluster with `program`, the `holdfast` binary under test, once the machine has room
    /// for it. Returns when all members are ready and the ranges are fully replicated.
    pub async fn start(program: &str, options: ClusterOptions) -> anyhow::Result<Self> {
        let site = Site::reserve(options.load).await?;
        Self::launch(program.as_ref(), options, site).await
    }

    /// Like [`Self::start`], on the data directories in a tar archive.
    pub async fn start_from_archive(
        program: &str,
        options: ClusterOptions,
        archive: &Path,
    ) -> anyhow::Result<Self> {
        let site = Site::reserve(options.load).await?;
        let mut tar = Command::new("tar");
        let status = tar
            .arg("-xf")
            .arg(archive)
            .current_dir(site.dir())
            .status()?;
        ensure!(status.success(), "failed to unpack {}", archive.display());
        Self::launch(program.as_ref(), options, site).await
    }

    /// Starts a second cluster for the same test.
    pub async fn start_another(&self, options: ClusterOptions) -> anyhow::Result<Self> {
        Self::launch(&self.program, options, self.site.another()?).await
    }

    async fn launch(program: &Path, options: ClusterOptions, site: Site) -> anyhow::Result<Self> {
        let host = |index| site.host(index + 1);
        let members = launcher::plan(options.topology, options.stores.into(), site.dir(), host);
        let cluster = Self {
            options,
            program: program.into(),
            programs: Mutex::default(),
            members: Mutex::default(),
            store_ids: Mutex::default(),
            has_faults: Arc::new(AtomicBool::new(!options.failpoints.is_empty())),
            processes: Mutex::default(),
            site,
        };

        if options.tls {
            fs::create_dir(cluster.pki())?;
            cluster.cert_command(&["create-ca"])?;
            cluster.cert_command(&["create-client", "--name", "admin", "--admin"])?;
        }
        for member in members {
            cluster.configure(member)?;
        }
        cluster.up().await?;
        Ok(cluster)
    }

    /// Applies the cluster's options to a member and records it.
    fn configure(&self, mut member: Member) -> anyhow::Result<()> {
        // Do not outlive a test that is killed. The parent is the thread that starts the process.
        member.flag("--die-with-parent");
        // Test the state that threads share on any machine. Most requests go to the first router.
        if member.has_role(MemberRole::Router) && self.with_role(MemberRole::Router).is_empty() {
            member.flag("--threads=2");
        }
        if member.has_role(MemberRole::Store) || member.has_role(MemberRole::Placement) {
            member.flag("--rebuild-corrupt");
        }
        if member.has_role(MemberRole::Store) {
            let index = self.with_role(MemberRole::Store).len();
            if let Some(zone) = self.options.zones.iter().cycle().nth(index) {
                member.flag(format!("--label=zone={zone}"));
            }
        }

        if self.options.tls {
            self.issue_certificate(&member, 365)?;
            let pki = self.pki().display().to_string();
            member.flag(format!("--tls-ca={pki}/ca.pem"));
            member.flag(format!("--tls-cert={pki}/{}.pem", member.name));
            member.flag(format!("--tls-key={pki}/{}-key.pem", member.name));
            if member.role != MemberRole::Store {
                member.flag("--auth");
            }
        }
        self.members.lock().push(member);
        Ok(())
    }

    /// Starts all members, and waits until they are ready and the ranges are fully replicated.
    pub async fn up(&self) -> anyhow::Result<()> {
        let members = self.members();
        for member in &members {
            self.spawn(&member.name)?;
        }
        for member in &members {
            self.wait_ready(&member.name).await?;
        }

        // The placement members may still be electing their first leader.
        let admin = self.admin().waiting_for_elections();
        let mut status = Value::Null;
        let is_complete = async || {
            status = admin.cluster().await?;
            Ok(self.is_complete(&status))
        };
        let result = admin
            .wait_until("all members have joined", TIMEOUT, is_complete)
            .await;
        result.with_context(|| status.to_string())?;
        admin
            .wait_settled(self.options.stores.min(3).into(), TIMEOUT)
            .await?;
        self.record_store_ids().await
    }

    /// Returns true if `/v1/cluster` shows every role at work.
    fn is_complete(&self, status: &Value) -> bool {
        let count = |list: &str, field: &str, value: &str| {
            let items = status[list].as_array().into_iter().flatten();
            items.filter(|item| item[field] == value).count()
        };
        let stores = self.with_role(MemberRole::Store).len();
        let voters = match self.options.topology {
            Topology::Servers if stores < FOUNDERS => 1,
            Topology::Servers => FOUNDERS,
            Topology::Separate { placements, .. } => placements,
        };
        status["settled"] == true
            && status["stores"]["up"] == stores
            && (stores < 3 || status["under_replicated_ranges"] == 0)
            && count("members", "role", "follower") + 1 == voters
            && count("routers", "state", "up") == self.with_role(MemberRole::Router).len()
    }

    async fn record_store_ids(&self) -> anyhow::Result<()> {
        for (id, name) in self.admin().store_names().await? {
            self.store_ids.lock().entry(name).or_insert(id);
        }
        Ok(())
    }

    /// Makes the cluster's admin clients, including existing ones, retry a 503 from now on. This is
    /// automatic once a process is stopped, killed, paused or restarted, and with failpoints.
    pub fn expect_elections(&self) {
        self.has_faults.store(true, Ordering::Relaxed);
    }

    /// Shuts all processes down gracefully and concurrently.
    pub async fn down(&self) -> anyhow::Result<()> {
        let members = self.members();
        let stops = members.iter().map(|member| self.stop_member(&member.name));
        futures::future::try_join_all(stops).await.map(drop)
    }

    /// Sends SIGKILL to all processes and waits for them to exit.
    pub fn kill_all(&self) -> anyhow::Result<()> {
        self.expect_elections();
        let mut processes = self.processes.lock();
        for process in processes.values() {
            process.signal(Signal::KILL)?;
        }
        processes.clear();
        Ok(())
    }

    /// Sends SIGKILL to a process and waits for it to exit.
    pub fn kill(&self, name: &str) -> anyhow::Result<()> {
        self.expect_elections();
        let process = self.running(name)?;
        process.signal(Signal::KILL)?;
        process.wait().map(drop)
    }

    /// Stops a process gracefully.
    pub async fn stop_member(&self, name: &str) -> anyhow::Result<()> {
        self.running(name)?.signal(Signal::TERM)?;
        let status = self.wait_for_exit(name).await?;
        ensure!(status.success(), "{name} stopped with {status}");
        Ok(())
    }

    /// Waits until a process has exited.
    pub async fn wait_for_exit(&self, name: &str) -> anyhow::Result<ExitStatus> {
        self.expect_elections();
        let process = self.process(name)?;
        let status = tokio::task::spawn_blocking(move || process.wait()).await?;
        status.context(name.to_owned())
    }

    /// Starts a stopped member and waits until it is ready.
    pub async fn start_member(&self, name: &str) -> anyhow::Result<()> {
        self.spawn(name)?;
        self.wait_ready(name).await
    }

    /// Starts a stopped member without waiting for it.
    pub fn spawn(&self, name: &str) -> anyhow::Result<()> {
        self.spawn_with(name, &[])
    }

    /// Like [`Self::spawn`], with additional arguments for this start.
    pub fn spawn_with(&self, name: &str, args: &[&str]) -> anyhow::Result<()> {
        ensure!(self.running(name).is_err(), "{name} is already running");
        if self.process(name).is_ok() {
            self.expect_elections();
        }
        let process = Process::spawn(self.command(name)?.args(args), &self.find(name)?.log)?;
        self.processes
            .lock()
            .insert(name.to_owned(), Arc::new(process));
        Ok(())
    }

    /// Makes a member use another binary from its next start.
    pub fn set_program(&self, name: &str, program: &Path) {
        self.programs.lock().insert(name.into(), program.into());
    }

    /// Returns the command that starts a member.
    pub fn command(&self, name: &str) -> anyhow::Result<Command> {
        let program = self.programs.lock().get(name).cloned();
        let program = program.as_ref().unwrap_or(&self.program);
        let mut command = self.find(name)?.command(program);
        command.env("FAILPOINTS", self.options.failpoints);
        command.envs(self.options.environment.iter().copied());
        Ok(command)
    }

    /// Waits until each role of a process is ready. Fails as soon as the process exits.
    async fn wait_ready(&self, name: &str) -> anyhow::Result<()> {
        let member = self.find(name)?;
        let http = self.http_client()?;
        for role in ROLES.into_iter().filter(|role| member.has_role(*role)) {
            let url = format!("{}/ready", self.info(&member, role).http);
            let is_ready = async || {
                if let Some(status) = self.process(name)?.exit_status() {
                    bail!("{name} ended with {status}:\n{}", self.log(name)?);
                }
                let response = http.get(&url).send().await;
                Ok(response.is_ok_and(|response| response.status().is_success()))
            };
            let description = format!("the {} role of {name} is ready", role.as_str());
            self.admin()
                .wait_until(&description, TIMEOUT, is_ready)
                .await?;
        }
        Ok(())
    }

    /// Adds a server and waits until it is ready.
    pub async fn add_server(&self, name: &str) -> anyhow::Result<()> {
        self.add(MemberRole::Server, name).await
    }

    /// Adds a separate store and waits until it is ready.
    pub async fn add_store(&self, name: &str) -> anyhow::Result<()> {
        self.add(MemberRole::Store, name).await
    }

    /// Adds a separate router, which survives the faults of servers. Returns a client for it.
    pub async fn add_router(&self, name: &str) -> anyhow::Result<Client> {
        self.add(MemberRole::Router, name).await?;
        Ok(Client::new(self.member(name)?.http))
    }

    async fn add(&self, role: MemberRole, name: &str) -> anyhow::Result<()> {
        let mut peers = self.members();
        let mut member = Member::new(role, name, self.host(peers.len() + 1), self.dir());
        peers.retain(|peer| peer.has_role(MemberRole::Placement));
        member.join(&Vec::from_iter(peers.into_iter().map(|peer| peer.host)));

        self.configure(member)?;
        self.start_member(name).await?;
        self.record_store_ids().await
    }

    /// Takes a crash-consistent snapshot of a running member's disk.
    pub fn snapshot_disk(&self, name: &str) -> anyhow::Result<DiskSnapshot> {
        self.expect_elections();
        let process = self.running(name)?;
        process.signal(Signal::STOP)?;
        process.wait_until_paused()?;
        let snapshot = DiskSnapshot::take(&self.data_dir(name));
        process.signal(Signal::CONT)?;
        snapshot
    }

    /// Returns the configurations of all processes.
    pub fn members(&self) -> Vec<Member> {
        self.members.lock().clone()
    }

    fn find(&self, name: &str) -> anyhow::Result<Member> {
        let member = self.members().into_iter().find(|it| it.name == name);
        member.with_context(|| format!("no process is named {name}"))
    }

    fn process(&self, name: &str) -> anyhow::Result<Arc<Process>> {
        let process = self.processes.lock().get(name).cloned();
        process.with_context(|| format!("no process is named {name}"))
    }

    fn running(&self, name: &str) -> anyhow::Result<Arc<Process>> {
        let process = self.process(name)?;
        ensure!(process.pid().is_some(), "{name} is not running");
        Ok(process)
    }

    fn info(&self, member: &Member, role: MemberRole) -> MemberInfo {
        let scheme = if self.options.tls { "https" } else { "http" };
        let has_state = role != MemberRole::Router;
        MemberInfo {
            name: member.name.clone(),
            id: self.store_ids.lock().get(&member.name).copied(),
            pid: self.process(&member.name).ok().and_then(|it| it.pid()),
            http: format!("{scheme}://{}", role.http_address(&member.host)),
            rpc: has_state.then(|| role.rpc_address(&member.host)),
            data_dir: has_state.then(|| match member.role {
                MemberRole::Server => member.data_dir.join(role.as_str()),
                _ => member.data_dir.clone(),
            }),
        }
    }

    /// Returns all placement members, stores or routers, whether or not they are part of a server.
    pub fn with_role(&self, role: MemberRole) -> Vec<MemberInfo> {
        let members = self.members().into_iter().filter(|it| it.has_role(role));
        members.map(|member| self.info(&member, role)).collect()
    }

    /// Returns a role by its number, as in `router-2`, or by the name of its process. The name of a
    /// server selects its store.
    pub fn member(&self, name: &str) -> anyhow::Result<MemberInfo> {
        for role in ROLES {
            for (number, member) in (1..).zip(self.with_role(role)) {
                if member.name == name || format!("{}-{number}", role.as_str()) == name {
                    return Ok(member);
                }
            }
        }
        bail!("no member {name}")
    }

    /// Returns the store with this ID. Stores register in any order, so `store-1` may have any ID.
    pub fn store(&self, id: u64) -> anyhow::Result<MemberInfo> {
        let mut stores = self.with_role(MemberRole::Store).into_iter();
        let store = stores.find(|store| store.id == Some(id));
        store.with_context(|| format!("no store {id}"))
    }

    /// Returns the URL of the first member with this role. Prefers running processes other than
    /// `victim`.
    fn url_avoiding(&self, role: MemberRole, victim: &str) -> String {
        let members = self.with_role(role).into_iter();
        let best = members.min_by_key(|it| it.pid.is_none() || it.name == victim);
        best.expect("a cluster has every role").http
    }

    /// Returns a client for the first running router.
    pub fn client(&self) -> Client {
        self.client_avoiding("")
    }

    /// Returns a client for a router that survives the loss of the process `victim`.
    pub fn client_avoiding(&self, victim: &str) -> Client {
        Client::new(self.url_avoiding(MemberRole::Router, victim))
    }

    /// Returns a client for the first running placement member.
    pub fn admin(&self) -> Admin {
        self.admin_avoiding("")
    }

    /// Returns a client for a placement member that survives the loss of the process `victim`.
    pub fn admin_avoiding(&self, victim: &str) -> Admin {
        let url = self.url_avoiding(MemberRole::Placement, victim);
        let http = self.http_client().expect("the certificates are readable");
        Admin::with_client(url, http).waiting_for_elections_if(self.has_faults.clone())
    }

    /// Returns an HTTP client, which has the admin certificate if the cluster uses TLS.
    pub(crate) fn http_client(&self) -> anyhow::Result<reqwest::Client> {
        let pki = self.options.tls.then(|| self.pki());
        crate::admin::http_client(pki.as_deref())
    }

    /// Returns the certificate directory.
    pub fn pki(&self) -> PathBuf {
        self.dir().join("pki")
    }

    /// Runs `holdfast cert` in the certificate directory.
    pub fn cert_command(&self, args: &[&str]) -> anyhow::Result<()> {
        let mut command = Command::new(&self.program);
        let output = command
            .arg("cert")
            .args(args)
            .current_dir(self.pki())
            .output()?;
        ensure!(output.status.success(), "{args:?}: {output:?}");
        Ok(())
    }

    /// Issues or replaces a member's certificate.
    pub(crate) fn issue_certificate(&self, member: &Member, days: u32) -> anyhow::Result<()> {
        self.cert_command(&[
            "create-node",
            "--force",
            &format!("--role={}", member.role.as_str()),
            &format!("--name={}", member.name),
            &format!("--host={}", member.host),
            &format!("--days={days}"),
        ])
    }

    /// Returns the directory with the cluster's data and logs.
    pub fn dir(&self) -> &Path {
        self.site.dir()
    }

    /// Returns the data directory of a process.
    pub fn data_dir(&self, name: &str) -> PathBuf {
        self.dir().join(name)
    }

    /// Returns an IP address of the cluster's subnet. The members are numbered from 1.
    pub fn host(&self, number: usize) -> String {
        self.site.host(number)
    }

    /// Returns the path of the binary under test.
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// Returns the RPC address of the first placement member.
    pub fn placement_rpc(&self) -> String {
        MemberRole::Placement.rpc_address(&self.host(1))
    }

    /// Waits until a member's `/metrics` contains `line`. A process caches the rendered text
    /// briefly, so a single scrape may be stale.
    pub async fn await_metric(&self, name: &str, line: &str) -> anyhow::Result<()> {
        let url = format!("{}/metrics", self.member(name)?.http);
        let http = self.http_client()?;
        let has_line = async || {
            let text = http.get(&url).send().await?.text().await?;
            Ok(text.lines().any(|actual| actual == line))
        };
        let description = format!("{name} reports {line}");
        self.admin()
            .wait_until(&description, TIMEOUT, has_line)
            .await
    }

    /// Returns the output of a process so far.
    pub fn log(&self, name: &str) -> anyhow::Result<String> {
        Ok(String::from_utf8_lossy(&fs::read(self.find(name)?.log)?).into_owned())
    }

    /// Fails if any member has panicked or logged an error.
    pub fn assert_no_errors(&self) -> anyhow::Result<()> {
        let errors = self.log_errors();
        ensure!(
            errors.is_empty(),
            "unexpected errors in the logs:\n{errors}"
        );
        Ok(())
    }

    /// Returns the log lines that report errors or panics.
    fn log_errors(&self) -> String {
        let markers = [" ERROR ", "\"ERROR\"", "panicked at"];
        let mut errors = String::new();
        for Member { name, .. } in self.members() {
            for line in self.log(&name).unwrap_or_default().lines() {
                if markers.iter().any(|marker| line.contains(marker)) {
                    errors.push_str(&format!("{name}: {line}\n"));
                }
            }
        }
        errors
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // The test runner shows this only if the test fails.
        let errors = self.log_errors();
        eprint!("{errors}");

        // A quorum would otherwise hide a failed assertion in one server.
        assert!(std::thread::panicking() || !errors.contains("panicked at"));
    }
}
