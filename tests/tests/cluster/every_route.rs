//! Checks protections that the client port and the admin port have in common.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use holdfast_tests::{ClusterOptions, TlsCluster};
use reqwest::{Certificate, Client, Method, RequestBuilder};
use serde_json::{Value, json};

use crate::PROGRAM;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A server under test, and the address from which its clients connect.
struct Target {
    cluster: TlsCluster,
    client_host: String,
}

impl Target {
    async fn start(servers: u16) -> Result<Self> {
        let options = ClusterOptions::servers(servers).heavy();
        let cluster = TlsCluster::start_with(PROGRAM, options).await?;
        cluster.create_token("root", "admin").await?;
        let client_host = cluster.host(200);
        Ok(Self {
            cluster,
            client_host,
        })
    }

    /// Returns a client that has one HTTP/2 connection per port, and accepts `window` unread bytes.
    fn client(&self, window: u32) -> Result<Client> {
        let builder = Client::builder()
            .no_proxy()
            .add_root_certificate(Certificate::from_pem(&self.cluster.ca()?)?)
            .local_address(Some(self.client_host.parse()?))
            .http2_prior_knowledge()
            .http2_initial_stream_window_size(window);
        Ok(builder.build()?)
    }

    /// Returns true if `log` has an audit line with the client's address and all of `parts`.
    fn has_audit_line(&self, log: &str, parts: &[&str]) -> bool {
        let from = format!("{}:", self.client_host);
        let mut lines = log
            .lines()
            .filter(|it| it.contains("audit") && it.contains(&from));
        lines.any(|line| parts.iter().all(|part| line.contains(part)))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_and_audit_lines_follow_the_client_through_any_member() -> Result<()> {
    let target = Target::start(3).await?;
    let cluster = &target.cluster;
    let admin = cluster.admin();
    let (_, root) = cluster.create_token("operator", "admin").await?;
    let client = target.client(1 << 20)?;
    let state = admin.cluster().await?;
    let leader = state["leader"].as_str().context("no leader")?;
    let follower = if leader == "server-1" { 2 } else { 1 };
    let api = cluster.url(&format!("placement-{follower}"))?;
    let send = async |method, path: &str, token: &str, body: Value| {
        let request = client.request(method, format!("{api}{path}"));
        let request = request.header("x-holdfast-client", "192.0.2.1:1");
        anyhow::Ok(request.bearer_auth(token).json(&body).send().await?)
    };

    // The process that decides logs the client, and ignores the address that the client claims.
    let user = json!({"name": "app", "password": "secret"});
    send(Method::POST, "/v1/users", &root, user.clone())
        .await?
        .error_for_status()?;
    send(Method::POST, "/v1/roles", "hf_unknown", json!({})).await?;
    let role = json!({"name": "proxied"});
    let are_logged = async || {
        send(
            Method::POST,
            "/router/v3/auth/role/add",
            &root,
            role.clone(),
        )
        .await?;
        let logs = String::from_iter(cluster.logs()?.into_iter().map(|(_, log)| log));
        let paths = ["/v1/users", "/v1/roles", "Auth/RoleAdd"];
        Ok(paths
            .iter()
            .all(|path| target.has_audit_line(&logs, &[path, " via "])))
    };
    admin
        .wait_until("the client is logged", TIMEOUT, are_logged)
        .await?;
    ensure!(
        cluster
            .logs()?
            .iter()
            .all(|(_, log)| !log.contains("192.0.2.1"))
    );

    // A user's limits apply to its logins on both ports, and to admin requests that are denied.
    let limits = json!({"requests_per_second": 1});
    send(Method::PUT, "/v1/users/app/limits", &root, limits)
        .await?
        .error_for_status()?;
    let log_in = async || {
        let response = send(Method::POST, "/v1/login", &root, user.clone()).await?;
        anyhow::Ok(response.error_for_status()?.json::<Value>().await?)
    };
    let login = log_in().await?;
    let token = login["token"].as_str().context("no token")?;
    for (method, path) in [
        (Method::GET, "/v1/cluster"),
        (Method::POST, "/v1/login"),
        (Method::POST, "/router/v3/auth/authenticate"),
    ] {
        let is_limited = async || {
            let burst = join_all([(); 4].map(|()| send(method.clone(), path, token, user.clone())));
            Ok(burst.await.iter().flatten().any(|it| it.status() == 429))
        };
        admin
            .wait_until(&format!("{path} is limited"), TIMEOUT, is_limited)
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_trusted_clients_see_the_names_of_rules() -> Result<()> {
    let target = Target::start(1).await?;
    let cluster = &target.cluster;
    let (_, root) = cluster.create_token("operator", "admin").await?;
    let (_, tenant) = cluster
        .create_token_for("tenant", "read-only", &["own/"])
        .await?;
    let client = target.client(1 << 20)?;

    // No store has this label, so the rule also becomes a reason of the cluster's health.
    let rule = json!({"prefix": "acme/", "max_bytes": 1 << 30, "require": ["disk=none"]});
    let url = cluster.url("placement-1")? + "/v1/rules/acme?force=true";
    let response = client
        .put(url)
        .bearer_auth(&root)
        .json(&rule)
        .send()
        .await?;
    ensure!(response.status().is_success(), "{}", response.text().await?);

    cluster.cert_command(&["create-client", "--name=holdfast-metrics"])?;
    let read = |name| fs::read(cluster.pki().join(name));
    let pem = [
        read("holdfast-metrics.pem")?,
        read("holdfast-metrics-key.pem")?,
    ]
    .concat();
    let prometheus = Client::builder()
        .no_proxy()
        .add_root_certificate(Certificate::from_pem(&cluster.ca()?)?)
        .identity(reqwest::Identity::from_pem(&pem)?)
        .build()?;

    let names_rule = async |request: RequestBuilder| {
        Ok(request
            .send()
            .await?
            .error_for_status()?
            .text()
            .await?
            .contains("acme"))
    };
    let admin = cluster.admin();
    for member in ["router-1", "placement-1"] {
        let url = cluster.url(member)? + "/metrics";
        let is_named = async || names_rule(prometheus.get(&url)).await;
        admin
            .wait_until("the metrics name the rule", TIMEOUT, is_named)
            .await?;
    }
    let status = cluster.url("router-1")? + "/status";
    let is_named = async || names_rule(client.get(&status).bearer_auth(&root)).await;
    admin
        .wait_until("the status names the rule", TIMEOUT, is_named)
        .await?;

    ensure!(!names_rule(client.get(&status).bearer_auth(&tenant)).await?);
    for member in ["router-1", "placement-1", "store-1"] {
        let url = cluster.url(member)? + "/metrics";
        ensure!(!names_rule(client.get(&url)).await?, "{member}");
        ensure!(
            !names_rule(client.get(&url).bearer_auth(&tenant)).await?,
            "{member}"
        );
    }
    Ok(())
}
