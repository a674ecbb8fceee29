//! Checks authorization for every role, operation and key prefix against an oracle, on real
//! processes while ranges split. Also checks that the logs contain no secrets.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use holdfast_tests::{Admin, TlsCluster, check_tiling};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use reqwest::{Certificate, Method, Version};
use serde_json::{Value, json};

use crate::PROGRAM;

/// Name, role and key prefixes of each token. No prefixes means all keys.
const PRINCIPALS: [(&str, &str, &[&str]); 7] = [
    ("admin", "admin", &[]),
    ("writer", "read-write", &[]),
    ("reader", "read-only", &[]),
    ("writer-a", "read-write", &["a/"]),
    ("reader-a", "read-only", &["a/"]),
    ("writer-ab", "read-write", &["a/", "b/"]),
    ("reader-bc", "read-only", &["b/", "c/"]),
];

const ROUTERS: [&str; 3] = ["router-1", "router-2", "router-3"];

const PREFIXES: [&str; 4] = ["a/", "b/", "c/", "d/"];

/// Split keys, both inside the prefixes and on their boundaries.
const SPLITS: [&str; 9] = [
    "b/", "a/5", "c/25", "a/", "b/55", "d/7", "c/", "a/50", "a/55",
];

/// Prefix of every value, so that leaked values can be found.
const CANARY: &str = "canary-of-a-value";

/// The kind of access that a request needs, and to which keys.
#[derive(Clone, Debug)]
enum RequiredAccess {
    Read(String),
    Write(String),
    ReadSpan(String, String),
    WriteSpan(String, String),
    Administer,
}

/// The effect of a permitted request on the data.
#[derive(Clone, Debug)]
enum WriteEffect {
    None,
    Put(String, String),
    Delete(String),
    DeleteRange(String, String),
}

#[derive(Clone, Debug)]
struct TestRequest {
    method: Method,
    /// Path on a router, unless it starts with the name of a placement member.
    path: String,
    body: String,
    access: Vec<RequiredAccess>,
    effect: WriteEffect,
    /// The key, if the request is a point read whose result should be checked against the model.
    read_key: Option<String>,
}

/// Returns one request of each kind for keys under `prefix`. Spans over the whole prefix end at its
/// successor key.
fn operations(prefix: &str, rng: &mut StdRng) -> Vec<TestRequest> {
    let key = format!("{prefix}{:02}", rng.random_range(0..100));
    let value = format!("{CANARY}-{:08x}", rng.random::<u32>());
    let (from, to) = (format!("{prefix}2"), format!("{prefix}7"));
    let prefix_end = prefix.replace('/', "0");
    let request = |method, path: String, body: String, access: Vec<RequiredAccess>| TestRequest {
        method,
        path,
        body,
        access,
        effect: WriteEffect::None,
        read_key: None,
    };
    let get = |path: String, access| request(Method::GET, path, String::new(), vec![access]);
    let read = || RequiredAccess::Read(key.clone());
    let write = || RequiredAccess::Write(key.clone());
    let span = || RequiredAccess::ReadSpan(from.clone(), to.clone());
    let whole_prefix = || RequiredAccess::ReadSpan(prefix.to_owned(), prefix_end.clone());
    let everything = || RequiredAccess::ReadSpan(String::new(), String::new());
    let put_effect = || WriteEffect::Put(key.clone(), value.clone());
    let transaction = json!({
        "if": [{"key": key, "exists": true}],
        "then": [{"put": {"key": key, "value": value}}],
        "else": [{"put": {"key": key, "value": value}}],
    });
    vec![
        TestRequest {
            read_key: Some(key.clone()),
            ..get(format!("/v1/kv/{key}"), read())
        },
        request(
            Method::HEAD,
            format!("/v1/kv/{key}"),
            String::new(),
            vec![read()],
        ),
        get(format!("/v1/explain/{key}"), read()),
        TestRequest {
            effect: put_effect(),
            ..request(
                Method::PUT,
                format!("/v1/kv/{key}"),
                value.clone(),
                vec![write()],
            )
        },
        TestRequest {
            effect: WriteEffect::Delete(key.clone()),
            ..request(
                Method::DELETE,
                format!("/v1/kv/{key}"),
                String::new(),
                vec![write()],
            )
        },
        TestRequest {
            effect: put_effect(),
            ..request(
                Method::POST,
                "/v1/txn".to_owned(),
                transaction.to_string(),
                vec![read(), write()],
            )
        },
        get(format!("/v1/kv?start={from}&end={to}"), span()),
        get(format!("/v1/kv?prefix={prefix}"), whole_prefix()),
        get(
            format!("/v1/kv?count=true&start={prefix}&end={prefix_end}"),
            whole_prefix(),
        ),
        get(
            format!("/v1/kv?start={from}&end={prefix_end}x"),
            RequiredAccess::ReadSpan(from.clone(), format!("{prefix_end}x")),
        ),
        get("/v1/kv?keys_only=true".to_owned(), everything()),
        TestRequest {
            effect: WriteEffect::DeleteRange(format!("{prefix}9"), prefix_end.clone()),
            ..request(
                Method::DELETE,
                format!("/v1/kv?start={prefix}9&end={prefix_end}"),
                String::new(),
                vec![RequiredAccess::WriteSpan(
                    format!("{prefix}9"),
                    prefix_end.clone(),
                )],
            )
        },
        get("placement-1/v1/ranges".to_owned(), everything()),
        get("placement-1/v1/heatmap".to_owned(), everything()),
        get("placement-1/v1/stats".to_owned(), everything()),
        get(
            "placement-1/v1/tokens".to_owned(),
            RequiredAccess::Administer,
        ),
        request(
            Method::PATCH,
            "placement-1/v1/config".to_owned(),
            "{}".to_owned(),
            vec![RequiredAccess::Administer],
        ),
        get(format!("placement-1/router/v1/kv/{key}"), read()),
        get(
            format!("placement-1/router/v1/kv?prefix={prefix}"),
            whole_prefix(),
        ),
    ]
}

/// Returns true if the principal has this access. Written independently of the code under test.
fn oracle((_, role, prefixes): (&str, &str, &[&str]), access: &RequiredAccess) -> bool {
    let writes = role != "read-only";
    let all = prefixes.is_empty();
    let key = |key: &str| all || prefixes.iter().any(|prefix| key.starts_with(prefix));
    // A span lies within a prefix if its start has the prefix, and its end either has the prefix or
    // is the prefix's successor.
    let span = |start: &str, end: &str| {
        let ends_in = |prefix: &str| end.starts_with(prefix) || end == prefix.replace('/', "0");
        all || prefixes
            .iter()
            .any(|prefix| start.starts_with(prefix) && ends_in(prefix))
    };
    match access {
        RequiredAccess::Read(accessed_key) => key(accessed_key),
        RequiredAccess::Write(accessed_key) => writes && key(accessed_key),
        RequiredAccess::ReadSpan(start, end) => span(start, end),
        RequiredAccess::WriteSpan(start, end) => writes && span(start, end),
        RequiredAccess::Administer => role == "admin",
    }
}

/// The expected contents of the store.
#[derive(Default)]
struct Model(BTreeMap<String, String>);

impl Model {
    fn apply(&mut self, effect: WriteEffect) {
        match effect {
            WriteEffect::None => {}
            WriteEffect::Put(key, value) => drop(self.0.insert(key, value)),
            WriteEffect::Delete(key) => drop(self.0.remove(&key)),
            WriteEffect::DeleteRange(start, end) => {
                self.0.retain(|key, _| *key < start || *key >= end)
            }
        }
    }
}

struct AuthChecker<'a> {
    cluster: &'a TlsCluster,
    http: reqwest::Client,
    model: Model,
    random: StdRng,
    rejected: usize,
    allowed: usize,
}

impl AuthChecker<'_> {
    /// Sends every operation on every prefix as every principal, in random order.
    async fn check_all(&mut self, tokens: &[String]) -> anyhow::Result<()> {
        let mut requests = Vec::new();
        for prefix in PREFIXES {
            for principal_index in 0..tokens.len() + 2 {
                let all = operations(prefix, &mut self.random);
                requests.extend(all.into_iter().map(|request| (principal_index, request)));
            }
        }
        requests.shuffle(&mut self.random);
        for (principal_index, request) in requests {
            let description = format!("{principal_index}: {} {}", request.method, request.path);
            let token = tokens.get(principal_index).map(String::as_str);
            // The two indexes after the last principal stand for an unknown token and for no token.
            let token = token
                .or_else(|| (principal_index == tokens.len()).then_some("hf_never-issued-key"));
            let principal = PRINCIPALS.get(principal_index);
            self.check_one(token, principal.copied(), request)
                .await
                .context(description)?;
        }
        Ok(())
    }

    async fn check_one(
        &mut self,
        token: Option<&str>,
        principal: Option<(&str, &str, &[&str])>,
        request: TestRequest,
    ) -> anyhow::Result<()> {
        let router = ROUTERS[self.random.random_range(..ROUTERS.len())];
        let (member, path) = match request.path.strip_prefix("placement-1") {
            Some(path) => ("placement-1", path),
            None => (router, request.path.as_str()),
        };
        let url = format!("{}{path}", self.cluster.url(member)?);
        let mut builder = self.http.request(request.method.clone(), url);
        if let Some(token) = token {
            builder = builder.bearer_auth(token);
        }
        if member == "placement-1" && !request.body.is_empty() {
            builder = builder.header("content-type", "application/json");
        }
        let response = builder.body(request.body).send().await?;
        let status = response.status().as_u16();
        let text = response.text().await?;
        let expected = match principal {
            None => Some(401),
            Some(principal) => {
                let permitted = request
                    .access
                    .iter()
                    .all(|access| oracle(principal, access));
                (!permitted).then_some(403)
            }
        };
        match expected {
            Some(expected) => {
                ensure!(
                    status == expected,
                    "got {status}, expected {expected}: {text}"
                );
                ensure!(!text.contains(CANARY), "rejection leaks a value: {text}");
                self.rejected += 1;
            }
            None => {
                ensure!([200, 201, 204, 404].contains(&status), "{status}: {text}");
                if let Some(key) = &request.read_key {
                    let read = (status == 200).then_some(&text);
                    ensure!(read == self.model.0.get(key), "{key} is {read:?}");
                }
                self.model.apply(request.effect);
                self.allowed += 1;
            }
        }
        Ok(())
    }

    /// Returns all keys and values, read with an admin token.
    async fn keys(&self, token: &str) -> anyhow::Result<BTreeMap<String, String>> {
        let url = format!("{}/v1/kv?limit=1000", self.cluster.url("router-1")?);
        let response: Value = self
            .http
            .get(url)
            .bearer_auth(token)
            .send()
            .await?
            .json()
            .await?;
        let items = response["items"]
            .as_array()
            .context("response has no items")?;
        let text = |item: &Value, name: &str| {
            item[name]
                .as_str()
                .map(str::to_owned)
                .context("field is not a string")
        };
        let item = |item: &Value| Ok((text(item, "key")?, text(item, "value")?));
        items.iter().map(item).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permissions_hold_during_splits_and_logs_have_no_secrets() -> anyhow::Result<()> {
    let cluster = TlsCluster::start_verbose(PROGRAM, 3).await?;
    let http = reqwest::Client::builder()
        .add_root_certificate(Certificate::from_pem(&cluster.ca()?)?)
        .no_proxy()
        .build()?;
    let mut tokens = Vec::new();
    for (name, role, prefixes) in PRINCIPALS {
        tokens.push(cluster.create_token_for(name, role, prefixes).await?.1);
    }
    wait_for_token(
        &cluster,
        &http,
        tokens.last().context("no token was created")?,
    )
    .await?;

    let mut checker = AuthChecker {
        cluster: &cluster,
        http,
        model: Model::default(),
        random: StdRng::seed_from_u64(20_26),
        rejected: 0,
        allowed: 0,
    };
    checker.check_all(&tokens).await?;
    let splits = tokio::spawn(split(cluster.admin()));
    while !splits.is_finished() {
        checker.check_all(&tokens).await?;
    }
    splits.await??;
    checker.check_all(&tokens).await?;
    println!(
        "{} requests rejected, {} allowed",
        checker.rejected, checker.allowed
    );
    ensure!(
        checker.rejected > 500 && checker.allowed > 500,
        "too few requests were sent"
    );

    let ranges = cluster.admin().ranges().await?;
    check_tiling(&ranges)?;
    ensure!(ranges.len() > SPLITS.len(), "{ranges:?}");
    ensure!(
        checker.keys(&tokens[0]).await? == checker.model.0,
        "a rejected request had an effect, or an allowed one had none"
    );
    assert_no_secret_logged(&cluster, &tokens)
}

/// Waits until all routers accept `token`, the most recently created one.
async fn wait_for_token(
    cluster: &TlsCluster,
    http: &reqwest::Client,
    token: &str,
) -> anyhow::Result<()> {
    for router in ROUTERS {
        let url = format!("{}/v1/kv/b/heard", cluster.url(router)?);
        loop {
            let status = http.get(&url).bearer_auth(token).send().await?.status();
            match status.as_u16() {
                404 => break,
                401 => tokio::time::sleep(std::time::Duration::from_millis(20)).await,
                _ => anyhow::bail!("{status}"),
            }
        }
    }
    Ok(())
}

async fn split(admin: Admin) -> anyhow::Result<()> {
    for key in SPLITS {
        admin.split(key).await?;
    }
    Ok(())
}

/// Searches all members' logs, including debug output, for tokens, values and private keys.
fn assert_no_secret_logged(cluster: &TlsCluster, tokens: &[String]) -> anyhow::Result<()> {
    let mut secrets = vec![CANARY.to_owned(), "PRIVATE KEY".to_owned()];
    secrets.extend(tokens.iter().cloned());
    for file in std::fs::read_dir(cluster.pki())? {
        let path = file?.path();
        if path.to_string_lossy().ends_with("-key.pem") {
            let key = std::fs::read_to_string(path)?;
            secrets.extend(
                key.lines()
                    .filter(|line| !line.starts_with("--"))
                    .map(str::to_owned),
            );
        }
    }
    ensure!(secrets.len() > tokens.len() + 8, "private keys not found");
    for (member, log) in cluster.logs()? {
        ensure!(log.contains("DEBUG"), "{member} did not log at debug level");
        // Even the beginning of a token is a leak.
        let leak = log.lines().find(|line| {
            secrets
                .iter()
                .any(|secret| line.contains(&secret[..secret.len().min(20)]))
        });
        ensure!(leak.is_none(), "{member} logs a secret: {leak:?}");
        let audited = log
            .lines()
            .any(|line| line.contains("audit") && line.contains("forbidden"));
        ensure!(audited, "{member} has no rejection in its audit log");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http2_and_http1_are_negotiated_over_tls() -> anyhow::Result<()> {
    let cluster = TlsCluster::start(PROGRAM).await?;
    let ca = Certificate::from_pem(&cluster.ca()?)?;
    let client = || {
        reqwest::Client::builder()
            .add_root_certificate(ca.clone())
            .no_proxy()
    };
    for member in ["placement-1", "store-1", "router-1"] {
        let url = format!("{}/health", cluster.url(member)?);
        let negotiated = client().build()?.get(&url).send().await?;
        ensure!(
            negotiated.version() == Version::HTTP_2,
            "{member}: {:?}",
            negotiated.version()
        );
        let http1 = client().http1_only().build()?.get(&url).send().await?;
        ensure!(
            http1.version() == Version::HTTP_11,
            "{member}: {:?}",
            http1.version()
        );
        let plain = url.replace("https:", "http:");
        ensure!(
            client().build()?.get(&plain).send().await.is_err(),
            "{member} accepts plaintext"
        );
    }
    cluster.assert_no_errors()
}
