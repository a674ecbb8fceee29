//! A test cluster with TLS and authentication, started by `holdfast up --tls`.

use std::fs;
use std::ops::Deref;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::admin::Admin;
use crate::cluster::{Cluster, ClusterOptions};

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

/// Verbose, so that any log statement that leaks a secret is triggered.
const LOG_FILTER: &str = "debug,openraft=debug,openraft::raft=debug,fjall=debug,lsm_tree=debug";

/// A running [`Cluster`] with TLS, and the credentials for it.
pub struct TlsCluster {
    cluster: Cluster,
    /// Uses an admin certificate and opens a new connection for each request.
    admin: reqwest::Client,
}

impl Deref for TlsCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl TlsCluster {
    /// Starts a cluster with `program` and waits until all members are ready.
    pub fn start(program: &str) -> anyhow::Result<Self> {
        let options = ClusterOptions {
            routers: 2,
            tls: true,
            environment: &[("HOLDFAST_LOG", LOG_FILTER)],
            ..ClusterOptions::default()
        };
        let cluster = Cluster::start(program, options)?;
        let admin = cluster.admin_tls_client()?;
        Ok(Self { cluster, admin })
    }

    /// Restarts a killed member and waits until it is ready.
    pub async fn restart(&self, name: &str) -> anyhow::Result<()> {
        self.start_member(name).await?;
        let url = format!("{}/ready", self.url(name)?);
        let is_ready = async || {
            let response = self.admin.get(&url).send().await;
            Ok(response.is_ok_and(|response| response.status().is_success()))
        };
        self.admin()?
            .wait_until(&format!("{name} is ready"), TIMEOUT, is_ready)
            .await
    }

    /// Returns a member's data directory.
    pub fn data_dir(&self, name: &str) -> PathBuf {
        self.dir().join(name)
    }

    /// Returns a member's HTTPS base URL.
    pub fn url(&self, name: &str) -> anyhow::Result<String> {
        Ok(self.member(name)?.http)
    }

    /// Returns the certificate directory.
    pub fn pki(&self) -> PathBuf {
        self.dir().join("pki")
    }

    /// Returns the CA certificate in PEM format.
    pub fn ca(&self) -> anyhow::Result<Vec<u8>> {
        Ok(fs::read(self.pki().join("ca.pem"))?)
    }

    fn log(&self, name: &str) -> PathBuf {
        self.dir().join(format!("logs/{name}.log"))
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
        let status = response.status();
        let created = response.json::<Value>().await?;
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
        let output = Command::new(self.program())
            .arg("cert")
            .args(args)
            .current_dir(self.pki())
            .output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{args:?}: {stderr}");
        Ok(())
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
}
