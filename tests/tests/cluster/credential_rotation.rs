//! Tests revocation and certificate rotation while clients are sending requests.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use holdfast_client::{Client, ClientOptions, Error, TlsOptions, Token};
use holdfast_tests::TlsCluster;

use crate::PROGRAM;

/// Maximum time for a revocation to take effect on every router.
const REVOKED_WITHIN: Duration = Duration::from_secs(5);

/// Number of requests after which a new client, with new connections, is created.
const REQUESTS_PER_CLIENT: usize = 20;

/// Results of the requests sent with one token to one router.
#[derive(Default)]
struct RequestLog {
    /// Start times of the requests that succeeded.
    successes: Vec<Instant>,
    /// Start times of the requests that were rejected with 401.
    rejections: Vec<Instant>,
}

/// A router and the credentials to use with it.
#[derive(Clone)]
struct RouterLogin {
    router: &'static str,
    url: String,
    ca: Vec<u8>,
    token: String,
}

impl RouterLogin {
    fn new(cluster: &TlsCluster, router: &'static str, token: &str) -> anyhow::Result<Self> {
        Ok(Self {
            router,
            url: cluster.url(router)?,
            ca: cluster.ca()?,
            token: token.to_owned(),
        })
    }

    /// Creates a client with its own connections.
    fn client(&self) -> Result<Client, Error> {
        let options = ClientOptions {
            tls: Some(TlsOptions::from_ca(self.ca.clone())),
            token: Some(Token::new(&self.token)?),
            ..ClientOptions::default()
        };
        Client::with_options(&self.url, options)
    }
}

/// Writes a key and reads it back until `stop` is set. Fails on any error other than 401.
async fn write_and_read(login: RouterLogin, stop: Arc<AtomicBool>) -> anyhow::Result<RequestLog> {
    let router = login.router;
    // Each task needs its own key. Use a part of the token after its `hf_` prefix.
    let key = format!("{router}/{}", &login.token[3..11]);
    let mut log = RequestLog::default();
    let mut number = 0usize;
    let mut written = String::new();
    while !stop.load(Ordering::Relaxed) {
        let client = login.client()?;
        for _ in 0..REQUESTS_PER_CLIENT {
            let started_at = Instant::now();
            number += 1;
            let next_value = number.to_string();
            let put = client
                .put(&key, next_value.clone())
                .await
                .map(|_| written = next_value);
            let outcome = match put {
                Ok(()) => client.get(&key).await,
                Err(error) => Err(error),
            };
            match outcome {
                Ok(record) => {
                    let value = record.map(|record| record.value);
                    ensure!(
                        value.as_deref() == Some(written.as_bytes()),
                        "{key}: {value:?}"
                    );
                    log.successes.push(started_at);
                }
                Err(Error::Rejected(problem)) if problem.status == 401 => {
                    log.rejections.push(started_at)
                }
                Err(error) => bail!("{router}: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    Ok(log)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_are_revoked_and_certificates_rotated_under_load() -> anyhow::Result<()> {
    let cluster = TlsCluster::start(PROGRAM).await?;
    // The first token must be an admin token.
    cluster.create_token("root", "admin").await?;
    let (_, valid) = cluster.create_token("keeper", "read-write").await?;
    let (to_revoke_id, to_revoke) = cluster.create_token("leaver", "read-write").await?;
    // Wait until every router accepts both tokens.
    for router in ["router-1", "router-2"] {
        for token in [&valid, &to_revoke] {
            let client = RouterLogin::new(&cluster, router, token)?.client()?;
            while let Err(error) = client.put("heard", "of").await {
                ensure!(
                    matches!(&error, Error::Rejected(problem) if problem.status == 401),
                    "{error}"
                );
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }

    let stop = Arc::new(AtomicBool::new(false));
    let start = |router, token: &str| -> anyhow::Result<_> {
        Ok(tokio::spawn(write_and_read(
            RouterLogin::new(&cluster, router, token)?,
            stop.clone(),
        )))
    };
    let valid_tasks = [start("router-1", &valid)?, start("router-2", &valid)?];
    let revoked_tasks = [
        start("router-1", &to_revoke)?,
        start("router-2", &to_revoke)?,
    ];

    // Replace all certificates before and after the revocation. The argument is their validity in
    // days.
    cluster.rotate_certificates(30).await?;
    let requested_at = Instant::now();
    cluster.revoke_token(to_revoke_id).await?;
    let revoked_at = Instant::now();
    cluster.rotate_certificates(60).await?;
    tokio::time::sleep_until((revoked_at + 2 * REVOKED_WITHIN).into()).await;
    stop.store(true, Ordering::Relaxed);

    for valid in valid_tasks {
        let log = valid.await??;
        ensure!(log.rejections.is_empty(), "a valid token was rejected");
        ensure!(
            log.successes
                .iter()
                .any(|started_at| *started_at > revoked_at),
            "the valid token was not used after the revocation"
        );
    }
    // The log has start times, and a request that starts just before the revocation may be
    // rejected. The first check allows one second for that.
    for to_revoke in revoked_tasks {
        let log = to_revoke.await??;
        ensure!(
            log.rejections
                .iter()
                .all(|started_at| *started_at + Duration::from_secs(1) > requested_at),
            "token was rejected before it was revoked"
        );
        let last = log.successes.iter().max().copied();
        ensure!(
            last.is_some_and(|last| last < revoked_at + REVOKED_WITHIN),
            "{:?}",
            last.map(|last| last - revoked_at)
        );
        ensure!(
            log.rejections
                .iter()
                .any(|started_at| *started_at > revoked_at + REVOKED_WITHIN),
            "the revoked token was not tried after the deadline"
        );
    }
    cluster.assert_no_errors()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_certificate_loses_its_connections_and_streams() -> anyhow::Result<()> {
    let cluster = TlsCluster::start(PROGRAM).await?;
    cluster.cert_command(&["create-client", "--name", "stolen", "--admin"])?;
    let read = |name| std::fs::read(cluster.pki().join(name));
    let pem = [read("stolen.pem")?, read("stolen-key.pem")?].concat();
    let mut responses = Vec::new();
    let builder = reqwest::Client::builder;
    for builder in [builder().http1_only(), builder().http2_prior_knowledge()] {
        let client = builder
            .use_rustls_tls()
            .add_root_certificate(reqwest::Certificate::from_pem(&cluster.ca()?)?)
            .identity(reqwest::Identity::from_pem(&pem)?)
            .no_proxy()
            .build()?;
        for (member, path) in [
            ("router-1", "/v1/watch?prefix=a&timeout_ms=60000"),
            ("placement-1", "/v1/cluster"),
            ("store-1", "/debug/ranges"),
        ] {
            let url = cluster.url(member)? + path;
            let response = client.get(&url).send().await?.error_for_status()?;
            responses.push((client.clone(), url, response));
        }
    }

    // Each open response must end, and the same client must then be unable to send requests.
    cluster.cert_command(&["revoke", "stolen.pem"])?;
    for (client, url, mut response) in responses {
        let rejected = async {
            while let Ok(Some(_)) = response.chunk().await {}
            while client.get(&url).send().await.is_ok() {}
        };
        let result = tokio::time::timeout(Duration::from_secs(60), rejected).await;
        ensure!(result.is_ok(), "{url} still serves the certificate");
    }
    // Other certificates of the same CA keep working.
    cluster.create_token("root", "admin").await?;
    cluster.assert_no_errors()?;
    cli_rejects_a_revoked_server(&cluster)
}

/// Checks that the CLI refuses a server whose certificate is in the `crl.pem` next to its CA file.
fn cli_rejects_a_revoked_server(cluster: &TlsCluster) -> anyhow::Result<()> {
    // Only the CLI gets this list, so the router keeps serving, as an impostor would.
    let dir = cluster.pki().join("cli");
    std::fs::create_dir(&dir)?;
    for name in ["ca.pem", "ca-key.pem", "crl.pem"] {
        std::fs::copy(cluster.pki().join(name), dir.join(name))?;
    }
    cluster.cert_command(&["revoke", "--ca", "cli", "server-1.pem"])?;

    let probe = |member: &str, error: Option<&str>| -> anyhow::Result<()> {
        let output = Command::new(PROGRAM)
            .args(["probe", "--ca", "ca.pem"])
            .arg(cluster.url(member)?)
            .current_dir(&dir)
            .output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success() == error.is_none(),
            "{member}: {output:?}"
        );
        ensure!(stderr.contains(error.unwrap_or("")), "{member}: {stderr}");
        Ok(())
    };
    probe("router-1", Some("Revoked"))?;
    probe("router-2", None)?;

    // A truncated list must not undo the revocation.
    std::fs::write(dir.join("crl.pem"), "")?;
    probe("router-1", Some("crl.pem"))
}
