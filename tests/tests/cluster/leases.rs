//! Tests leases through the HTTP API.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Client, Cluster, ClusterOptions, TlsCluster};
use reqwest::{Certificate, Method};
use serde_json::{Value, json};

use crate::{PROGRAM, start_cluster};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a request such as `GET /path`, checks its status, and returns its JSON body or null.
async fn call(http: &Client, request: &str, body: &str, status: u16) -> Result<Value> {
    let (method, path) = request.split_once(' ').context("no method")?;
    let response = http
        .send(http.request(method.parse()?, path).body(body.to_owned()))
        .await?;
    let body = serde_json::from_slice(&response.body).unwrap_or(Value::Null);
    ensure!(response.status == status, "{request}: {body}");
    Ok(body)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_live_as_long_as_their_lease() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::default()).await?;
    let admin = cluster.admin();
    let http = cluster.client();
    admin.disable_schedulers().await?;
    admin.split("m").await?;
    call(&http, "POST /v1/leases", r#"{"id":"7","ttl":600}"#, 201).await?;
    invalid_requests_change_nothing(&http).await?;
    leased_puts_behave_like_plain_puts(&http).await?;
    // Make the revisions jump far ahead. The lease and its keys must be unaffected.
    let advanced = call(
        &http,
        "POST /v1/revision",
        r#"{"advance_to":"5000000000"}"#,
        200,
    )
    .await?;
    let revision: u64 = advanced["revision"].as_str().unwrap_or_default().parse()?;
    ensure!(revision > 5_000_000_000);
    revocation_deletes_the_attached_keys(&http).await?;
    expiry_survives_a_failover(&cluster).await?;
    cluster.assert_no_errors()
}

async fn invalid_requests_change_nothing(http: &Client) -> Result<()> {
    let txn = r#"{"then":[{"put":{"key":"a","value":""}},
        {"put":{"key":"z","value":"","lease":"8"}}]}"#;
    let batch = r#"{"ops":[{"put":{"key":"a","value":"","lease":"7","ttl":1}}]}"#;
    let advance = r#"{"advance_to":"9000000000000000000"}"#;
    for (request, body, status, code) in [
        (
            "POST /v1/leases",
            r#"{"id":"7","ttl":5}"#,
            409,
            "lease_exists",
        ),
        (
            "POST /v1/leases",
            r#"{"id":"0","ttl":5}"#,
            400,
            "invalid_body",
        ),
        ("POST /v1/leases", r#"{"ttl":0}"#, 400, "invalid_body"),
        ("GET /v1/leases/x", "", 400, "invalid_parameter"),
        ("GET /v1/leases/7/x", "", 404, "unknown_path"),
        ("GET /v1/leases/7/keepalive", "", 405, "method_not_allowed"),
        ("GET /v1/leases/8", "", 404, "lease_not_found"),
        ("DELETE /v1/leases/8", "", 404, "lease_not_found"),
        ("PUT /v1/kv/a?lease=8", "", 404, "lease_not_found"),
        ("PUT /v1/kv/a?lease=7&ttl=1", "", 400, "invalid_parameter"),
        ("POST /v1/txn", txn, 404, "lease_not_found"),
        ("POST /v1/batch", batch, 400, "invalid_body"),
        ("POST /v1/revision", advance, 400, "invalid_body"),
    ] {
        let problem = call(http, request, body, status).await?;
        ensure!(problem["code"] == code, "{request}: {problem}");
    }
    ensure!(http.scan_all().await?.is_empty());
    Ok(())
}

/// Sends a put of `a` with lease 7 and one header. Returns the status and the revision.
async fn put_with(http: &Client, header: &str, value: &str) -> Result<(u16, Option<u64>)> {
    let request = http.request(Method::PUT, "/v1/kv/a?lease=7");
    let response = http.send(request.header(header, value)).await?;
    Ok((response.status, response.revision))
}

async fn leased_puts_behave_like_plain_puts(http: &Client) -> Result<()> {
    ensure!(put_with(http, "if-match", "*").await? == (412, None));
    let (status, revision) = put_with(http, "idempotency-key", "first").await?;
    ensure!(status == 201);
    ensure!(put_with(http, "idempotency-key", "first").await? == (201, revision));
    ensure!(put_with(http, "if-none-match", "*").await? == (412, revision));
    call(http, "POST /v1/leases/7/keepalive", "", 200).await?;
    let read = http.get("a").await?;
    ensure!((read.revision, read.number("holdfast-lease")) == (revision, Some(7)));
    let etag = format!("\"{}\"", revision.context("no ETag")?);
    ensure!(put_with(http, "if-match", &etag).await?.0 == 204);
    call(http, "PUT /v1/kv/a?lease=7", "", 204).await?;
    for status in [201, 204] {
        call(
            http,
            "PUT /v1/kv/large?lease=7",
            &"v".repeat(200_000),
            status,
        )
        .await?;
    }
    http.delete("large").await?;
    Ok(())
}

async fn revocation_deletes_the_attached_keys(http: &Client) -> Result<()> {
    let put = |key| json!({"put": {"key": key, "value": "", "lease": "7"}});
    let batch = json!({"ops": [put("n"), {"get": {"key": "n"}}]}).to_string();
    let results = &call(http, "POST /v1/batch", &batch, 200).await?["results"];
    ensure!(results[0]["status"] == 201 && results[1]["lease"] == "7");

    // The retry must not fail on the transaction's own write.
    let absent = json!({"key": "z", "exists": false});
    let txn = json!({"if": [absent], "then": [put("detached"), put("z")]});
    for _ in 0..2 {
        let request = http.request(Method::POST, "/v1/txn").json(&txn);
        let response = http.send(request.header("idempotency-key", "txn")).await?;
        ensure!(serde_json::from_slice::<Value>(&response.body)?["succeeded"] == true);
    }

    // A put without a lease detaches the key.
    http.put("detached", "").await?;
    let lease = call(http, "GET /v1/leases/7", "", 200).await?;
    ensure!(lease["keys"] == json!([{"key": "a"}, {"key": "n"}, {"key": "z"}]));
    ensure!(call(http, "GET /v1/leases/7?keys=false", "", 200).await?["keys"].is_null());
    ensure!(call(http, "GET /v1/export?prefix=n", "", 200).await?["lease"] == "7");
    let detached = call(http, "GET /v1/export?prefix=d", "", 200).await?;
    ensure!(detached == json!({"key": "detached", "value": ""}));

    let other = call(http, "POST /v1/leases", r#"{"ttl":600}"#, 201).await?;
    ensure!(call(http, "GET /v1/leases?limit=1", "", 200).await?["next_cursor"] == "7");
    let page = call(http, "GET /v1/leases?cursor=7", "", 200).await?;
    ensure!(page["items"][0]["id"] == other["id"] && page["next_cursor"].is_null());

    let before = call(http, "GET /v1/revision", "", 200).await?;
    call(http, "DELETE /v1/leases/7", "", 204).await?;
    // A retry of the earlier put gets its recorded outcome although the lease is gone, and does not
    // create the key again. Only `detached` remains.
    ensure!(put_with(http, "idempotency-key", "first").await?.0 == 201);
    ensure!(http.scan_all().await?.len() == 1);
    expect_removal(http, &before, "delete", &["a", "n", "z"]).await
}

/// Checks that the first revision after `before` removes exactly `keys`.
async fn expect_removal(http: &Client, before: &Value, kind: &str, keys: &[&str]) -> Result<()> {
    // The start of the watch may have to wait for elections.
    let watch = http
        .watch("prefix=&timeout_ms=60000", before["revision"].as_str())
        .await?;
    let mut watch = watch.ok().context("the watch was rejected")?;
    let mut removed = Vec::new();
    loop {
        let event = watch.next_event().await?;
        if event.event == "progress" {
            continue;
        }
        ensure!(event.event == kind, "{event:?}");
        removed.push(serde_json::from_str::<Value>(&event.data)?["key"].take());
        if event.id.is_some() {
            ensure!(removed == keys);
            return Ok(());
        }
    }
}

/// Attaches keys in two ranges to a short lease, and kills the sequencer's leader. The new leader
/// must expire both at one revision.
async fn expiry_survives_a_failover(cluster: &Cluster) -> Result<()> {
    let http = &cluster.client();
    let admin = cluster.admin();
    let mut leader = None;
    let has_leader = async || {
        leader = admin.system_range().await?.leader_store;
        Ok(leader.is_some())
    };
    admin
        .wait_until("the sequencer has a leader", TIMEOUT, has_leader)
        .await?;
    let put = |key| json!({"put": {"key": key, "value": "", "lease": "7"}});
    let txn = json!({"then": [put("b"), put("y")]}).to_string();
    let written = loop {
        let earliest_expiry = Instant::now() + Duration::from_secs(5);
        call(http, "POST /v1/leases", r#"{"id":"7","ttl":5}"#, 201).await?;
        match call(http, "POST /v1/txn", &txn, 200).await {
            // On a slow machine, the lease can expire before its keys are attached.
            Err(error) if error.to_string().contains("lease_not_found") => {
                ensure!(Instant::now() >= earliest_expiry, "the lease ended early");
            }
            result => break result?,
        }
    };
    cluster.kill(&cluster.store(leader.context("no leader")?)?.name)?;
    let http = &cluster.client();
    let expiry = expect_removal(http, &written, "expire", &["b", "y"]);
    tokio::time::timeout(TIMEOUT, expiry).await??;
    call(http, "POST /v1/leases/7/keepalive", "", 404).await?;
    let remaining = call(http, "GET /v1/leases", "", 200).await?;
    ensure!(remaining["items"][0]["ttl"] == 600);
    Ok(())
}

/// Using a lease needs rights to all of its keys. There are two special rules for its *owner*, the
/// user who granted it. Only the owner may attach the first key, and the owner may renew the lease
/// with write access to just one of its keys (`docs/internals/leases.md`).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rights_to_a_lease_come_from_its_keys() -> Result<()> {
    let cluster = TlsCluster::start(PROGRAM).await?;
    let http = reqwest::Client::builder()
        .add_root_certificate(Certificate::from_pem(&cluster.ca()?)?)
        .no_proxy()
        .build()?;
    let (_, admin) = &cluster.create_token("admin", "admin").await?;
    let (_, owner) = &cluster
        .create_token_for("owner", "read-write", &["a/"])
        .await?;
    let (_, other) = &cluster
        .create_token_for("other", "read-write", &["a/", "c/"])
        .await?;
    let (_, reader) = &cluster.create_token("reader", "read-only").await?;
    let send = async |token: &str, request: &str| {
        let (method, path) = request.split_once(' ').context("no method")?;
        let request = http.request(method.parse()?, cluster.url("router-1")? + path);
        let request = request.bearer_auth(token).body(match path {
            "/v1/txn" => r#"{"else":[{"put":{"key":"c/1","value":"","lease":"7"}}]}"#,
            "/v1/batch" => r#"{"ops":[{"put":{"key":"c/1","value":"","lease":"7"}}]}"#,
            _ => r#"{"id":"7","ttl":600}"#,
        });
        let response = request.send().await?;
        anyhow::Ok((response.status(), response.text().await?))
    };
    // The rows run in order, on lease 7. Each has the expected status and a part of the body.
    for (token, request, status, text) in [
        (other, "POST /v1/revision", 403, "forbidden"),
        (other, "PUT /v1/holds/1?revision=1&ttl=1", 403, "forbidden"),
        (other, "DELETE /v1/holds/1", 403, "forbidden"),
        (owner, "POST /v1/leases", 201, ""),
        // Another user cannot learn the ID of a lease without keys, or do anything with it.
        (
            other,
            "GET /v1/leases?limit=1",
            200,
            r#"[],"next_cursor":null"#,
        ),
        (owner, "GET /v1/leases?limit=1", 200, r#""next_cursor":"7""#),
        (other, "GET /v1/leases/7", 404, "lease_not_found"),
        (other, "PUT /v1/kv/c/1?lease=7", 403, "another user"),
        (other, "POST /v1/txn", 403, "another user"),
        (other, "POST /v1/leases/7/keepalive", 403, "another user"),
        (owner, "PUT /v1/kv/a/1?lease=7", 201, ""),
        // Now the lease has a key, and `other` may write it.
        (other, "PUT /v1/kv/a/2?lease=7", 201, ""),
        (other, "DELETE /v1/kv/a/2", 204, ""),
        (owner, "PUT /v1/kv/b/1?lease=7", 403, "forbidden"),
        (other, "POST /v1/leases/7/keepalive", 200, ""),
        (reader, "POST /v1/leases/7/keepalive", 403, "forbidden"),
        // Attach a foreign key, which neither `owner` nor `other` may access.
        (admin, "PUT /v1/kv/b/1?lease=7", 201, ""),
        (owner, "GET /v1/leases/7", 200, r#"[{"key":"a/1"}]"#),
        (other, "GET /v1/leases", 200, "[]"),
        (other, "POST /v1/txn", 403, "forbidden"),
        (other, "POST /v1/batch", 200, "forbidden"),
        (other, "PUT /v1/kv/c/1?lease=7", 403, "forbidden"),
        (other, "POST /v1/leases/7/keepalive", 403, "forbidden"),
        (other, "DELETE /v1/leases/7", 403, "forbidden"),
        // A foreign key does not stop the owner's renewals.
        (owner, "POST /v1/leases/7/keepalive", 200, ""),
        (owner, "DELETE /v1/leases/7", 403, "forbidden"),
        // The lease still records the span that had `a/1`. But a renewal needs a key that is
        // attached now.
        (admin, "DELETE /v1/kv/a/1", 204, ""),
        (owner, "POST /v1/leases/7/keepalive", 403, "forbidden"),
        (admin, "GET /v1/leases", 200, r#""id":"7""#),
        (admin, "DELETE /v1/kv/b/1", 204, ""),
        (other, "PUT /v1/kv/a/1?lease=7", 403, "another user"),
        (other, "DELETE /v1/leases/7", 403, "another user"),
        (owner, "DELETE /v1/leases/7", 204, ""),
        // An owner without write access cannot keep keys alive.
        (reader, "POST /v1/leases", 201, ""),
        (admin, "PUT /v1/kv/a/1?lease=7", 201, ""),
        (reader, "POST /v1/leases/7/keepalive", 403, "forbidden"),
    ] {
        let (actual, body) = send(token, request).await?;
        ensure!(
            actual == status && body.contains(text),
            "{request}: {actual} {body}"
        );
    }
    cluster.assert_no_errors()
}
