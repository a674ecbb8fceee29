//! A local cluster that a test starts and stops through `holdfast up`.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;

use crate::{Admin, Client};

/// Allows one cluster at a time. Tests share few CPUs, and concurrent clusters would starve each
/// other.
static CLUSTER_LOCK: Mutex<()> = Mutex::new(());

/// Blocks until no other cluster is running in this process.
fn lock_cluster() -> MutexGuard<'static, ()> {
    CLUSTER_LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Size and configuration of a test cluster.
#[derive(Clone, Copy, Debug)]
pub struct ClusterOptions {
    /// Number of stores.
    pub stores: u16,
    /// Zones of the stores, assigned in turn.
    pub zones: &'static [&'static str],
    /// Number of placement members.
    pub placements: u16,
    /// Number of routers.
    pub routers: u16,
    /// Use TLS and require credentials. [`TlsCluster`](crate::TlsCluster) has the clients for this.
    pub tls: bool,
    /// Value of the `FAILPOINTS` environment variable for all processes.
    pub failpoints: &'static str,
    /// Additional environment variables for all processes.
    pub environment: &'static [(&'static str, &'static str)],
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            stores: 3,
            zones: &[],
            placements: 1,
            routers: 1,
            tls: false,
            failpoints: "",
            environment: &[],
        }
    }
}

/// A member's entry in `cluster.json`.
#[derive(Clone, Debug, Deserialize)]
pub struct MemberInfo {
    /// `placement`, `store` or `router`.
    pub role: String,
    /// Member name.
    pub name: String,
    /// Store ID, for stores.
    pub id: Option<u64>,
    /// Process ID, while the member is running.
    pub pid: Option<u32>,
    /// Base URL of the HTTP server.
    pub http: String,
    /// RPC address, for placement members and stores.
    pub rpc: Option<String>,
    /// Data directory, if the member has one.
    pub data_dir: Option<PathBuf>,
    /// `running`, `stopped` or `exited`.
    pub state: String,
}

#[derive(Deserialize)]
struct ClusterFile {
    members: Vec<MemberInfo>,
}

/// A running cluster. Dropping it stops the cluster and removes its directory. If the test is
/// panicking, it also prints the errors from the logs.
pub struct Cluster {
    options: ClusterOptions,
    program: PathBuf,
    /// Zero until the launcher has chosen the ports. Restarts use the same ones.
    base_port: u16,
    dir: tempfile::TempDir,
    launcher: Option<Child>,
    _guard: Option<MutexGuard<'static, ()>>,
}

impl Cluster {
    /// Starts a cluster with `program`, the `holdfast` binary under test. Returns once the cluster
    /// accepts writes.
    pub fn start(program: &str, options: ClusterOptions) -> anyhow::Result<Self> {
        Self::launch(program.as_ref(), options, Some(lock_cluster()))
    }

    /// Starts a second cluster for the same test.
    pub fn start_another(&self, options: ClusterOptions) -> anyhow::Result<Self> {
        Self::launch(&self.program, options, None)
    }

    fn launch(
        program: &Path,
        options: ClusterOptions,
        guard: Option<MutexGuard<'static, ()>>,
    ) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix("holdfast-test-")
            .tempdir()?;
        let mut cluster = Self {
            options,
            program: program.into(),
            base_port: 0,
            dir,
            launcher: None,
            _guard: guard,
        };
        cluster.up()?;
        Ok(cluster)
    }

    /// Starts the launcher on the cluster's existing directory.
    pub fn up(&mut self) -> anyhow::Result<()> {
        ensure!(self.launcher.is_none(), "the cluster is already running");
        let mut launcher = Command::new(&self.program)
            .arg("up")
            .env("FAILPOINTS", self.options.failpoints)
            // Use two threads on every host, so that state shared between threads is tested too.
            .env("HOLDFAST_ROUTER_THREADS", "2")
            .envs(self.options.environment.iter().copied())
            .arg("--data-dir")
            .arg(self.dir())
            .args(["--base-port", &self.base_port.to_string()])
            .args(["--stores", &self.options.stores.to_string()])
            .args(
                self.options
                    .zones
                    .iter()
                    .flat_map(|zone| ["--zones", *zone]),
            )
            .args(["--placements", &self.options.placements.to_string()])
            .args(["--routers", &self.options.routers.to_string()])
            .args(self.options.tls.then_some("--tls"))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(std::fs::File::create(self.dir().join("launcher.log"))?)
            .spawn()?;
        let stdout = launcher
            .stdout
            .take()
            .context("the launcher has no stdout")?;
        self.launcher = Some(launcher);
        for line in BufReader::new(stdout).lines() {
            if line?.contains("Ctrl-C stops it") {
                let router = reqwest::Url::parse(&self.member("router-1")?.http)?;
                self.base_port = router.port().context("the router has no port")?;
                return Ok(());
            }
        }
        bail!("the cluster did not start:\n{}", self.log_errors())
    }

    /// Turns TLS on for the next [`Cluster::up`].
    pub fn enable_tls(&mut self) {
        self.options.tls = true;
    }

    /// Sets the number of placement members for the next [`Cluster::up`].
    pub fn set_placements(&mut self, placements: u16) {
        self.options.placements = placements;
    }

    /// Shuts the cluster down gracefully.
    pub fn down(&mut self) -> anyhow::Result<()> {
        let mut launcher = self.launcher.take().context("the cluster is not running")?;
        send_signal(launcher.id(), Signal::TERM)?;
        let status = launcher.wait()?;
        ensure!(
            status.success(),
            "the launcher exited with {status}:\n{}",
            self.log_errors()
        );
        Ok(())
    }

    /// Sends SIGKILL to every process, including the launcher.
    pub fn kill_all(&mut self) -> anyhow::Result<()> {
        let mut launcher = self.launcher.take().context("the cluster is not running")?;
        let pids: Vec<u32> = self
            .members()?
            .iter()
            .filter_map(|member| member.pid)
            .collect();
        send_signal(launcher.id(), Signal::KILL)?;
        for pid in &pids {
            // Some members may already have died with the launcher.
            let _ = send_signal(*pid, Signal::KILL);
        }
        launcher.wait()?;
        wait_until(Duration::from_secs(10), "all members have exited", || {
            Ok(pids.iter().all(|pid| !is_alive(*pid)))
        })
    }

    /// Sends SIGKILL to one member and waits for the launcher to notice.
    pub fn kill(&self, name: &str) -> anyhow::Result<()> {
        let pid = self
            .member(name)?
            .pid
            .with_context(|| format!("{name} is not running"))?;
        send_signal(pid, Signal::KILL)?;
        wait_until(
            Duration::from_secs(10),
            "the launcher has noticed the exit",
            || Ok(self.member(name)?.pid.is_none()),
        )
    }

    /// Starts a stopped member through the launcher.
    pub async fn start_member(&self, name: &str) -> anyhow::Result<()> {
        self.control(&format!("start/{name}"), serde_json::json!({}))
            .await
    }

    /// Stops a member gracefully through the launcher.
    pub async fn stop_member(&self, name: &str) -> anyhow::Result<()> {
        self.control(&format!("stop/{name}"), serde_json::json!({}))
            .await
    }

    /// Adds a store through the launcher.
    pub async fn add_store(&self, name: &str) -> anyhow::Result<()> {
        self.control("add", serde_json::json!({"node_id": name}))
            .await
    }

    async fn control(&self, path: &str, body: serde_json::Value) -> anyhow::Result<()> {
        let (scheme, client) = if self.options.tls {
            ("https", self.admin_tls_client()?)
        } else {
            ("http", reqwest::Client::new())
        };
        let url = format!("{scheme}://{}/api/control/{path}", self.control_address());
        let response = client.post(url).json(&body).send().await?;
        let status = response.status();
        let text = response.text().await?;
        ensure!(status.is_success(), "{path}: {status}: {text}");
        Ok(())
    }

    /// Returns the `host:port` of the launcher's control API.
    pub fn control_address(&self) -> String {
        format!("127.0.0.1:{}", self.base_port + 9)
    }

    /// Returns a client with the admin certificate, which opens a connection for each request.
    pub(crate) fn admin_tls_client(&self) -> anyhow::Result<reqwest::Client> {
        let read = |name| std::fs::read(self.dir().join("pki").join(name));
        let identity = [read("admin.pem")?, read("admin-key.pem")?].concat();
        Ok(reqwest::Client::builder()
            .use_rustls_tls()
            .add_root_certificate(reqwest::Certificate::from_pem(&read("ca.pem")?)?)
            .identity(reqwest::Identity::from_pem(&identity)?)
            .pool_max_idle_per_host(0)
            .timeout(Duration::from_secs(60))
            .no_proxy()
            .build()?)
    }

    /// Returns the members listed in `cluster.json`.
    pub fn members(&self) -> anyhow::Result<Vec<MemberInfo>> {
        let text = std::fs::read(self.dir().join("cluster.json"))?;
        Ok(serde_json::from_slice::<ClusterFile>(&text)?.members)
    }

    /// Returns the member with this name.
    pub fn member(&self, name: &str) -> anyhow::Result<MemberInfo> {
        self.members()?
            .into_iter()
            .find(|member| member.name == name)
            .with_context(|| format!("no member {name}"))
    }

    /// Returns the store with this ID.
    pub fn store(&self, id: u64) -> anyhow::Result<MemberInfo> {
        let mut members = self.members()?.into_iter();
        members
            .find(|member| member.role == "store" && member.id == Some(id))
            .with_context(|| format!("no store {id}"))
    }

    /// Returns a client for the first router.
    pub fn client(&self) -> Client {
        Client::new(format!("http://127.0.0.1:{}", self.base_port))
    }

    /// Returns a client for the first placement member.
    pub fn admin(&self) -> Admin {
        self.admin_of(1)
    }

    /// Returns a client for the placement member with this 1-based number.
    pub fn admin_of(&self, number: u16) -> Admin {
        Admin::new(format!("http://127.0.0.1:{}", self.base_port + 9 + number))
    }

    /// Returns the cluster's data directory.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the path of the binary under test.
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// Returns the RPC address of the first placement member.
    pub fn placement_rpc(&self) -> String {
        format!("127.0.0.1:{}", self.base_port + 50)
    }

    /// Waits until a member's `/metrics` contains `line`. A process caches the rendered text
    /// briefly, so a single scrape may be stale.
    pub async fn await_metric(&self, name: &str, line: &str) -> anyhow::Result<()> {
        let url = format!("{}/metrics", self.member(name)?.http);
        let has_line = async || {
            let text = reqwest::get(&url).await?.text().await?;
            Ok(text.lines().any(|actual| actual == line))
        };
        let description = format!("{name} reports {line}");
        self.admin()
            .wait_until(&description, Duration::from_secs(30), has_line)
            .await
    }

    /// Fails if any member has panicked or logged an error.
    pub fn assert_no_errors(&self) -> anyhow::Result<()> {
        let log_errors = self.log_errors();
        ensure!(
            log_errors.is_empty(),
            "unexpected errors in the logs:\n{log_errors}"
        );
        Ok(())
    }

    /// Returns the log lines that report errors or panics.
    fn log_errors(&self) -> String {
        let mut errors = String::new();
        let logs = std::fs::read_dir(self.dir().join("logs"))
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        for path in logs.chain([self.dir().join("launcher.log")]) {
            let text = std::fs::read_to_string(&path).unwrap_or_default();
            for line in text.lines().filter(|line| {
                line.contains(" ERROR ")
                    || line.contains("\"ERROR\"")
                    || line.contains("panicked at")
                    || line.starts_with("holdfast: not")
            }) {
                let name = path.file_stem().unwrap_or_default().to_string_lossy();
                errors.push_str(&format!("{name}: {line}\n"));
            }
        }
        errors
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "errors logged during the failed test:\n{}",
                self.log_errors()
            );
        }
        if self.launcher.is_some() && self.down().is_err() {
            eprintln!("graceful shutdown failed; killing the cluster");
            let _ = self.kill_all();
        }
    }
}

/// Polls `condition` until it returns true. For state that a test can only observe from outside.
pub(crate) fn wait_until(
    timeout: Duration,
    description: &str,
    mut condition: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + timeout;
    while !condition()? {
        ensure!(
            Instant::now() < deadline,
            "timed out after {timeout:?} waiting until: {description}"
        );
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

fn send_signal(pid: u32, signal: Signal) -> anyhow::Result<()> {
    let pid = i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .context("invalid pid")?;
    Ok(kill_process(pid, signal)?)
}

fn is_alive(pid: u32) -> bool {
    // An unreaped zombie has an empty command line.
    std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty())
}
