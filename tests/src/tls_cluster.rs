//! A test cluster with TLS and authentication. Each member is a separate process and uses a
//! certificate from `holdfast cert`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use reqwest::{Certificate, Identity};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::admin::Admin;
use crate::cluster::{free_ports, lock_cluster};

/// Role and name of each member.
const MEMBERS: [(&str, &str); 6] = [
    ("placement", "placement-1"),
    ("store", "store-1"),
    ("store", "store-2"),
    ("store", "store-3"),
    ("router", "router-1"),
    ("router", "router-2"),
];

/// A generous timeout for every wait.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A running TLS cluster. Dropping it stops the cluster and removes its directory.
pub struct TlsCluster {
    program: PathBuf,
    dir: tempfile::TempDir,
    /// HTTP and RPC port of each member, in the order of [`MEMBERS`].
    ports: Vec<(u16, u16)>,
    processes: Vec<Child>,
    /// Uses an admin certificate and opens a new connection for each request.
    admin: reqwest::Client,
    _guard: MutexGuard<'static, ()>,
}

impl TlsCluster {
    /// Starts a cluster with `program` and waits until all members are ready.
    pub async fn start(program: &str) -> anyhow::Result<Self> {
        let guard = lock_cluster();
        let dir = tempfile::Builder::new()
            .prefix("holdfast-test-")
            .tempdir()?;
        let pki = dir.path().join("pki");
        let cert = |args: &[&str]| run_cert_command(program, &pki, args);
        cert(&["create-ca", "--out", "."])?;
        for (role, name) in MEMBERS {
            cert(&["create-node", "--role", role, "--name", name])?;
        }
        cert(&["create-client", "--name", "ops", "--admin"])?;
        let admin = reqwest::Client::builder()
            .use_rustls_tls()
            .add_root_certificate(Certificate::from_pem(&fs::read(pki.join("ca.pem"))?)?)
            .identity(Identity::from_pem(
                &[
                    fs::read(pki.join("ops.pem"))?,
                    fs::read(pki.join("ops-key.pem"))?,
                ]
                .concat(),
            )?)
            .pool_max_idle_per_host(0)
            .timeout(TIMEOUT)
            .no_proxy()
            .build()?;
        let base = free_ports()?;
        let ports = (base..).step_by(2).take(MEMBERS.len());
        let ports = ports.map(|port| (port, port + 1)).collect();
        let mut cluster = Self {
            program: program.into(),
            ports,
            dir,
            processes: Vec::new(),
            admin,
            _guard: guard,
        };
        for index in 0..MEMBERS.len() {
            let process = cluster.spawn(index)?;
            cluster.processes.push(process);
        }
        for (_, name) in MEMBERS {
            cluster.wait_ready(name).await?;
        }
        Ok(cluster)
    }

    fn spawn(&self, index: usize) -> anyhow::Result<Child> {
        let (role, name) = MEMBERS[index];
        let (http, rpc) = self.ports[index];
        let address = |port| format!("127.0.0.1:{port}");
        let placement = address(self.ports[0].1);
        let mut command = Command::new(&self.program);
        command.arg(role).args(["--http", &address(http)]);
        for (flag, file) in [("--tls-ca", "ca"), ("--tls-cert", name)] {
            command
                .arg(flag)
                .arg(self.pki().join(format!("{file}.pem")));
        }
        command
            .arg("--tls-key")
            .arg(self.pki().join(format!("{name}-key.pem")));
        if role != "router" {
            command.args(["--name", name, "--rpc", &address(rpc), "--data-dir"]);
            command.arg(self.data_dir(name));
        }
        match role {
            "placement" => {
                // Like a startup script that bootstraps whenever it finds no data.
                if !self.data_dir(name).exists() {
                    command.arg("--bootstrap");
                }
                command.args(["--members", &format!("{name}={placement}"), "--auth"])
            }
            "store" => command.args(["--placement", &placement]),
            _ => command.args(["--placement", &placement, "--auth"]),
        };
        // Log verbosely, so that any log statement that leaks a secret is triggered.
        command.env(
            "HOLDFAST_LOG",
            "debug,openraft=debug,openraft::raft=debug,fjall=debug,lsm_tree=debug",
        );
        let log = File::create(self.log(name))?;
        let command = command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        Ok(command.spawn()?)
    }

    async fn wait_ready(&self, name: &str) -> anyhow::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let response = self
                .admin
                .get(format!("{}/ready", self.url(name)?))
                .send()
                .await;
            if response.is_ok_and(|response| response.status().is_success()) {
                return Ok(());
            }
            let log = fs::read_to_string(self.log(name))?;
            ensure!(Instant::now() < deadline, "{name} is not ready:\n{log}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Sends SIGKILL to a member.
    pub fn kill(&mut self, name: &str) -> anyhow::Result<()> {
        let process = &mut self.processes[member_index(name)?];
        process.kill()?;
        process.wait()?;
        Ok(())
    }

    /// Restarts a killed member with an empty log file and waits until it is ready. The placement
    /// member bootstraps a new cluster if its data directory is missing.
    pub async fn restart(&mut self, name: &str) -> anyhow::Result<()> {
        let index = member_index(name)?;
        self.processes[index] = self.spawn(index)?;
        self.wait_ready(name).await
    }

    /// Returns a member's data directory.
    pub fn data_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns a member's HTTPS base URL.
    pub fn url(&self, name: &str) -> anyhow::Result<String> {
        let (http, _) = self.ports[member_index(name)?];
        Ok(format!("https://127.0.0.1:{http}"))
    }

    /// Returns the certificate directory.
    pub fn pki(&self) -> PathBuf {
        self.dir.path().join("pki")
    }

    /// Returns the CA certificate in PEM format.
    pub fn ca(&self) -> anyhow::Result<Vec<u8>> {
        Ok(fs::read(self.pki().join("ca.pem"))?)
    }

    fn log(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.log"))
    }

    /// Returns an admin API client that uses the admin certificate.
    pub fn admin(&self) -> anyhow::Result<Admin> {
        Ok(Admin::with_client(
            self.url("placement-1")?,
            self.admin.clone(),
        ))
    }

    /// Returns each member's name and log so far.
    pub fn logs(&self) -> anyhow::Result<Vec<(&'static str, String)>> {
        let log = |(_, name): (_, &'static str)| Ok((name, fs::read_to_string(self.log(name))?));
        MEMBERS.into_iter().map(log).collect()
    }

    /// Creates a token for all keys. Returns its ID and the token.
    pub async fn create_token(&self, name: &str, role: &str) -> anyhow::Result<(u64, String)> {
        self.create_token_for(name, role, &[]).await
    }

    /// Creates a token for `prefixes`, or for all keys if that is empty. Returns its ID and the
    /// token.
    pub async fn create_token_for(
        &self,
        name: &str,
        role: &str,
        prefixes: &[&str],
    ) -> anyhow::Result<(u64, String)> {
        let request = json!({"name": name, "role": role, "prefixes": prefixes});
        let url = format!("{}/v1/tokens", self.url("placement-1")?);
        let response = self.admin.post(url).json(&request).send().await?;
        let (status, created) = (response.status(), response.json::<Value>().await?);
        ensure!(status.is_success(), "{status}: {created}");
        let token = created["token"]
            .as_str()
            .context("response has no `token`")?;
        Ok((
            created["id"].as_u64().context("response has no `id`")?,
            token.to_owned(),
        ))
    }

    /// Revokes a token.
    pub async fn revoke_token(&self, id: u64) -> anyhow::Result<()> {
        let url = format!("{}/v1/tokens/{id}", self.url("placement-1")?);
        let status = self.admin.delete(url).send().await?.status();
        ensure!(status.is_success(), "{status}");
        Ok(())
    }

    /// Runs `holdfast cert` in the certificate directory.
    pub fn cert_command(&self, args: &[&str]) -> anyhow::Result<()> {
        run_cert_command(&self.program.to_string_lossy(), &self.pki(), args)
    }

    /// Issues every member a new certificate, valid for `days`, and waits until each has reloaded
    /// it.
    pub async fn rotate_certificates(&self, days: u32) -> anyhow::Result<()> {
        for (role, name) in MEMBERS {
            let before = self.certificate_expiry(name).await?;
            let days = days.to_string();
            let args = [
                "create-node",
                "--role",
                role,
                "--name",
                name,
                "--days",
                &days,
                "--force",
            ];
            self.cert_command(&args)?;
            let deadline = Instant::now() + TIMEOUT;
            while self.certificate_expiry(name).await? == before {
                ensure!(
                    Instant::now() < deadline,
                    "{name} still uses its old certificate"
                );
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(())
    }

    /// Returns the metric line with the expiry time of the member's current certificate.
    async fn certificate_expiry(&self, name: &str) -> anyhow::Result<String> {
        let response = self
            .admin
            .get(format!("{}/metrics", self.url(name)?))
            .send()
            .await?;
        let metrics = response.text().await?;
        let mut lines = metrics.lines();
        let line =
            lines.find(|line| line.starts_with("holdfast_tls_certificate_not_after_seconds"));
        Ok(line
            .context("certificate expiry metric not found")?
            .to_owned())
    }

    /// Fails if any member has panicked or logged an error.
    pub fn assert_no_errors(&self) -> anyhow::Result<()> {
        for (name, log) in self.logs()? {
            let error_line = log
                .lines()
                .find(|line| line.contains(" ERROR ") || line.contains("panicked at"));
            ensure!(error_line.is_none(), "{name}: {error_line:?}");
        }
        Ok(())
    }
}

impl Drop for TlsCluster {
    fn drop(&mut self) {
        let all = || {
            self.processes
                .iter()
                .filter_map(|child| i32::try_from(child.id()).ok())
        };
        for pid in all().filter_map(Pid::from_raw) {
            // Ignore errors: the process may already have exited.
            let _ = kill_process(pid, Signal::TERM);
        }
        let deadline = Instant::now() + TIMEOUT;
        for process in &mut self.processes {
            while process.try_wait().is_ok_and(|status| status.is_none()) {
                if Instant::now() > deadline {
                    let _ = process.kill();
                }
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    }
}

/// Returns the index of a member in [`MEMBERS`].
fn member_index(name: &str) -> anyhow::Result<usize> {
    let index = MEMBERS.iter().position(|(_, member)| *member == name);
    index.with_context(|| format!("no member {name}"))
}

/// Runs `holdfast cert` in the certificate directory.
fn run_cert_command(program: &str, pki: &Path, args: &[&str]) -> anyhow::Result<()> {
    fs::create_dir_all(pki)?;
    let output = Command::new(program)
        .arg("cert")
        .args(args)
        .current_dir(pki)
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{args:?}: {stderr}");
    Ok(())
}
