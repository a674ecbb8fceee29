//! Checks that one tenant cannot use the leases of another, or make it pay for them.
//!
//! A *tenant* is a user without admin rights. Here, each may write only under its own prefix.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use futures::future::{try_join, try_join_all};
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_tests::{ClusterOptions, TlsCluster};
use reqwest::{Certificate, Client};
use serde_json::{Value, json};

use crate::PROGRAM;

/// A client with a token.
#[derive(Clone)]
struct User {
    http: Client,
    url: String,
    admin_url: String,
    token: String,
}

impl User {
    /// Creates the user of a token that may write under `prefix`. A `rate` of 0 is no limit.
    async fn create(&self, name: &str, prefix: &str, rate: u32) -> Result<Self> {
        let token = json!({
            "name": name,
            "role": "read-write",
            "prefixes": [prefix],
            "limits": {"requests_per_second": rate},
        });
        let url = format!("{}/v1/tokens", self.admin_url);
        let request = self.http.post(url).bearer_auth(&self.token).json(&token);
        let created: Value = request.send().await?.error_for_status()?.json().await?;
        let token = created["token"].as_str().context("no token")?.to_owned();
        Ok(Self {
            token,
            ..self.clone()
        })
    }

    async fn root(cluster: &TlsCluster) -> Result<Self> {
        let (_, token) = cluster.create_token("root", "admin").await?;
        let http = Client::builder()
            .add_root_certificate(Certificate::from_pem(&cluster.ca()?)?)
            .no_proxy()
            .build()?;
        Ok(Self {
            http,
            url: cluster.url("router-1")?,
            admin_url: cluster.url("placement-1")?,
            token,
        })
    }

    /// Sends a request such as `GET /path`. Returns the status, and the JSON body or null.
    async fn send(&self, request: &str, body: Value) -> Result<(u16, Value)> {
        let (method, path) = request.split_once(' ').context("no method")?;
        let mut request = self.http.request(method.parse()?, self.url.clone() + path);
        if !body.is_null() {
            request = request.json(&body);
        }
        let response = request.bearer_auth(&self.token).send().await?;
        let status = response.status().as_u16();
        Ok((status, response.json().await.unwrap_or_default()))
    }

    async fn expect(&self, request: &str, body: Value, expected: u16) -> Result<Value> {
        let (status, body) = self.send(request, body).await?;
        ensure!(status == expected, "{request}: {status} {body}");
        Ok(body)
    }

    async fn grant(&self, id: u64) -> Result<()> {
        let lease = json!({"id": id.to_string(), "ttl": 600});
        self.expect("POST /v1/leases", lease, 201).await.map(drop)
    }
}

/// Returns a request of each kind that attaches a key under `b/` to a lease: a put, a transaction
/// in one range, one across the split at `b/m`, and one that needs span locks.
fn attaching_requests(id: u64) -> [(String, Value); 4] {
    let lease = id.to_string();
    let put = |key: &str| json!({"put": {"key": key, "value": "1", "lease": lease}});
    let [key, range_end] = ["b/d", "b/e"].map(|it| BASE64_STANDARD.encode(it));
    let locked = json!({
        "compare": [{"key": key, "range_end": range_end, "target": "VERSION", "result": "LESS",
            "version": "1000000"}],
        "success": [{"request_put": {"key": key, "lease": lease}}],
    });
    [
        (format!("PUT /v1/kv/b/a?lease={id}"), json!(1)),
        ("POST /v1/txn".into(), json!({"then": [put("b/b")]})),
        (
            "POST /v1/txn".into(),
            json!({"then": [put("b/c"), put("b/x")]}),
        ),
        ("POST /v3/kv/txn".into(), locked),
    ]
}

/// The other tenant knows the ID that the owner is about to grant, and keeps writing with it. Its
/// rights are checked while the ID is unused, or while it has that ID itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_tenant_cannot_attach_a_key_while_the_owner_grants_the_lease() -> Result<()> {
    let cluster = TlsCluster::start_with(PROGRAM, ClusterOptions::servers(1)).await?;
    let root = User::root(&cluster).await?;
    let owner = root.create("owner", "a/", 0).await?;
    let other = root.create("other", "b/", 0).await?;
    cluster.admin().split("b/m").await?;

    for id in 1..=80 {
        let (request, body) = &attaching_requests(id)[id as usize / 2 % 4];
        let path = format!("/v1/leases/{id}");
        let is_reused = id % 2 == 0;
        if is_reused {
            other.grant(id).await?;
            let (status, response) = other.send(request, body.clone()).await?;
            ensure!(status < 300, "{request}: {status} {response}");
        }

        let is_granted = AtomicBool::new(false);
        let grant = async {
            if is_reused {
                let revoke = format!("DELETE {path}");
                other.expect(&revoke, Value::Null, 204).await?;
            }
            owner.grant(id).await?;
            is_granted.store(true, Ordering::Relaxed);
            anyhow::Ok(())
        };
        let attach = |_| async {
            while !is_granted.load(Ordering::Relaxed) {
                other.send(request, body.clone()).await?;
            }
            anyhow::Ok(())
        };
        try_join(try_join_all((0..8).map(attach)), grant).await?;

        let lease = root
            .expect(&format!("GET {path}"), Value::Null, 200)
            .await?;
        ensure!(lease["keys"] == json!([]), "{request} {body}: {lease}");
    }
    Ok(())
}

/// The router finds no lease when it checks the retry, but must not reject it for that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_of_a_put_gets_its_outcome_after_the_lease_has_ended() -> Result<()> {
    let cluster = TlsCluster::start_with(PROGRAM, ClusterOptions::servers(1)).await?;
    let owner = User::root(&cluster).await?.create("owner", "a/", 0).await?;
    let put = async |idempotency_key| {
        let request = owner.http.put(format!("{}/v1/kv/a/k?lease=7", owner.url));
        let request = request.header("Idempotency-Key", idempotency_key);
        anyhow::Ok(request.bearer_auth(&owner.token).send().await?.status())
    };

    owner.grant(7).await?;
    ensure!(put("first").await? == 201);
    owner
        .expect("DELETE /v1/leases/7", Value::Null, 204)
        .await?;
    ensure!(put("first").await? == 201);
    ensure!(put("second").await? == 404);
    Ok(())
}

/// The owner keeps attaching and deleting the only key of its lease. The other tenant's puts race
/// with that, and all of them must be rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_tenant_cannot_attach_a_key_while_the_owner_attaches_the_first() -> Result<()> {
    let cluster = TlsCluster::start_with(PROGRAM, ClusterOptions::servers(1)).await?;
    let root = User::root(&cluster).await?;
    let owner = root.create("owner", "a/", 0).await?;
    let other = root.create("other", "b/", 0).await?;
    owner.grant(7).await?;

    let is_done = AtomicBool::new(false);
    let lock_and_unlock = async {
        for _ in 0..100 {
            owner
                .expect("PUT /v1/kv/a/k?lease=7", json!(1), 201)
                .await?;
            owner.expect("DELETE /v1/kv/a/k", Value::Null, 204).await?;
        }
        is_done.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };
    let attach = |_| async {
        while !is_done.load(Ordering::Relaxed) {
            other
                .expect("PUT /v1/kv/b/k?lease=7", json!(1), 403)
                .await?;
        }
        anyhow::Ok(())
    };
    try_join(lock_and_unlock, try_join_all((0..8).map(attach))).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_is_not_charged_for_the_leases_of_an_unrelated_tenant() -> Result<()> {
    let cluster = TlsCluster::start_with(PROGRAM, ClusterOptions::servers(1)).await?;
    let root = User::root(&cluster).await?;
    let lister = root.create("lister", "a/", 10).await?;
    let sharer = root.create("sharer", "a/shared/", 0).await?;
    let other = root.create("other", "b/", 0).await?;
    let grants = stream::iter(1..=2_000).map(|id| other.grant(id));
    grants.buffer_unordered(32).try_collect::<()>().await?;
    lister.grant(9_001).await?;
    sharer.grant(9_002).await?;
    sharer.grant(9_003).await?;
    let attach = "PUT /v1/kv/a/shared/k?lease=9002";
    sharer.expect(attach, json!(1), 201).await?;

    // A listing is charged one request for every 32 leases that it checks. All leases would count
    // as 62 requests, so the limit of 10 per second would reject the second listing. The lister
    // sees its own lease, and the one that has a key under its prefix.
    for _ in 0..2 {
        let page = lister.expect("GET /v1/leases", Value::Null, 200).await?;
        let items = page["items"].as_array().context("no items")?;
        let ids = Vec::from_iter(items.iter().map(|lease| &lease["id"]));
        ensure!(ids == ["9001", "9002"], "{page}");
    }
    Ok(())
}
