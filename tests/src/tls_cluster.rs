//! A test cluster with TLS and authentication.

use std::fs;
use std::ops::Deref;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::cluster::{Cluster, ClusterOptions};

/// A generous timeout for every wait.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Verbose, so that any log statement that leaks a secret is triggered.
const LOG_FILTER: &str = "debug,openraft=debug,openraft::raft=debug,fjall=debug,lsm_tree=debug";

/// A running [`Cluster`] with TLS, and the credentials for it.
pub struct TlsCluster {
    cluster: Cluster,
}

impl Deref for TlsCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl TlsCluster {
    /// Starts three servers with `program` and waits until they are ready.
    pub async fn start(program: &str) -> anyhow::Result<Self> {
        Self::start_with(program, ClusterOptions::default()).await
    }

    /// Starts servers with debug logs, for tests that search them for secrets.
    pub async fn start_verbose(program: &str, servers: u16) -> anyhow::Result<Self> {
        let options = ClusterOptions {
            environment: &[("HOLDFAST_LOG", LOG_FILTER)],
            ..ClusterOptions::servers(servers).heavy()
        };
        Self::start_with(program, options).await
    }

    /// Like [`Self::start`], with custom options.
    pub async fn start_with(program: &str, options: ClusterOptions) -> anyhow::Result<Self> {
        let options = ClusterOptions {
            tls: true,
            ..options
        };
        let cluster = Cluster::start(program, options).await?;
        Ok(Self { cluster })
    }

    /// Returns a member's HTTPS base URL.
    pub fn url(&self, name: &str) -> anyhow::Result<String> {
        Ok(self.member(name)?.http)
    }

    /// Returns the CA certificate in PEM format.
    pub fn ca(&self) -> anyhow::Result<Vec<u8>> {
        Ok(fs::read(self.pki().join("ca.pem"))?)
    }

    /// Returns each member's name and log so far.
    pub fn logs(&self) -> anyhow::Result<Vec<(String, String)>> {
        let members = self.members().into_iter();
        members
            .map(|member| Ok((member.name.clone(), self.log(&member.name)?)))
            .collect()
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
        let response = self.http_client()?.post(url).json(&request).send().await?;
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
        let status = self.http_client()?.delete(url).send().await?.status();
        ensure!(status.is_success(), "{status}");
        Ok(())
    }

    /// Issues every member a new certificate, valid for `days`, and waits until each has reloaded
    /// it.
    pub async fn rotate_certificates(&self, days: u32) -> anyhow::Result<()> {
        let mut expiries = Vec::new();
        for member in self.members() {
            let before = self.certificate_expiry(&member.name).await?;
            self.issue_certificate(&member, days)?;
            expiries.push((member.name, before));
        }

        for (name, before) in expiries {
            let deadline = Instant::now() + TIMEOUT;
            while self.certificate_expiry(&name).await? == before {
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
            .http_client()?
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
