//! Checks storage quotas and the rate limits of users, on one server.
//!
//! A quota is enforced only once the stores have reported their sizes, so the put that exceeds it
//! succeeds. Later puts get status 507.
//!
//! A rate limit also charges a request after admitting it. The user then gets status 429 until the
//! rate has paid for that request, or until the limit is changed.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Client, Cluster, ClusterOptions};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::start_cluster;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the CLI, and returns its output.
async fn cli(cluster: &Cluster, line: &str) -> Result<String> {
    let output = Command::new(cluster.program())
        .args(line.split(' '))
        .current_dir(cluster.dir())
        .env("HOLDFAST_ROUTER", cluster.client().url())
        .env("HOLDFAST_PLACEMENT", cluster.member("placement-1")?.http)
        .output()
        .await?;
    ensure!(output.status.success(), "{line}: {output:?}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Sends a POST, and returns the status and the body.
async fn post(client: &Client, path: &str, body: Value) -> Result<(u16, String)> {
    let request = client.request(Method::POST, path).json(&body);
    let response = client.send(request).await?;
    Ok((response.status, String::from_utf8(response.body)?))
}

/// Waits until a put under the quota's prefix has one of these statuses.
async fn await_put(cluster: &Cluster, statuses: &[u16]) -> Result<()> {
    let client = cluster.client();
    let has_status = async || {
        client.delete("t/probe").await?;
        Ok(statuses.contains(&client.put("t/probe", "v").await?.status))
    };
    let description = format!("a put returns {statuses:?}");
    let admin = cluster.admin();
    admin.wait_until(&description, TIMEOUT, has_status).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quota_rejects_only_puts_under_its_prefix() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    let client = cluster.client();
    cli(&cluster, "rule set tenant --prefix t/ --max-bytes 10KiB").await?;
    let fill = async |idempotency_key: &str| {
        let request = client.request(Method::PUT, "/v1/kv/t/large");
        let request = request.header("idempotency-key", idempotency_key);
        client.send(request.body(vec![0; 20_000])).await
    };
    let first = fill("first").await?;
    ensure!(first.status == 201 && first.revision.is_some());
    await_put(&cluster, &[507]).await?;
    let warnings = cluster.admin().get("/v1/cluster").await?["warnings"].to_string();
    ensure!(warnings.contains("rule tenant"), "{warnings}");

    // Shrinking the value is allowed. A retry of the first put still gets its recorded outcome. A
    // new put of the larger value is rejected every time, so the rejection was not recorded.
    ensure!(client.put("t/large", vec![1; 15_000]).await?.status == 204);
    let retry = fill("first").await?;
    ensure!((retry.status, retry.revision) == (201, first.revision));
    for _ in 0..2 {
        let rejected = fill("second").await?;
        ensure!(rejected.code().as_deref() == Some("quota_exceeded"));
        ensure!(String::from_utf8(rejected.body)?.contains("rule tenant"));
    }

    // Every API rejects a put, but a transaction succeeds if its branch has none. In base64, `dC9r`
    // is `t/k`.
    let put = json!({"put": {"key": "t/k", "value": "v"}});
    let txn = |exists| json!({"if": [{"key": "t/large", "exists": exists}], "then": [put]});
    let etcd_txn = |result| {
        json!({
            "compare": [{"key": "dC9r", "target": "VERSION", "result": result, "version": "0"}],
            "success": [{"requestPut": {"key": "dC9r"}}],
            "failure": [{"requestDeleteRange": {"key": "dC9r"}}],
        })
    };
    let no_space = "etcdserver: mvcc: database space exceeded";
    for (path, body, status, text) in [
        ("/v1/batch", json!({"ops": [put]}), 200, "quota_exceeded"),
        ("/v1/txn", json!({"then": [put]}), 507, "rule tenant"),
        ("/v1/txn", txn(true), 507, "rule tenant"),
        ("/v1/txn", txn(false), 200, ""),
        ("/set", json!({"key": "t/k", "value": "v"}), 507, ""),
        ("/v3/kv/put", json!({"key": "dC9r"}), 429, no_space),
        ("/v3/kv/txn", etcd_txn("EQUAL"), 429, no_space),
        ("/v3/kv/txn", etcd_txn("GREATER"), 200, ""),
    ] {
        let response = post(&client, path, body.clone()).await?;
        let is_expected = response.0 == status && response.1.contains(text);
        ensure!(is_expected, "{path} {body}: {response:?}");
    }
    ensure!(client.get("t/k").await?.status == 404);
    ensure!(client.put("u", "v").await?.status == 201);
    ensure!(
        cli(&cluster, "rule ls")
            .await?
            .contains("quota is exceeded")
    );

    // Writes that do not increase the usage continue. Only one rename can use a key's space.
    ensure!(client.put("t/large", vec![2; 15_000]).await?.status == 204);
    ensure!(client.put("t/large", vec![2; 15_001]).await?.status == 507);
    let rename = |from: &str, to: &str| {
        let put = json!({"put": {"key": to, "value": "v".repeat(15_000)}});
        post(
            &client,
            "/v1/txn",
            json!({"then": [{"delete": {"key": from}}, put]}),
        )
    };
    let targets = ["t/copy1", "t/copy2", "t/copy3", "t/copy4"];
    let renamed = futures::future::try_join_all(targets.map(|to| rename("t/large", to))).await?;
    let winners = Vec::from_iter(targets.iter().zip(&renamed).filter(|it| it.1.0 == 200));
    ensure!(winners.len() == 1, "{renamed:?}");
    ensure!(rename(winners[0].0, "t/large").await?.0 == 200);

    // The same renames work through the etcd API. In base64, `dC9sYXJnZQ==` is `t/large`, and the
    // values decode to 15,000 and 12,000 bytes.
    for (from, to) in [("dC9sYXJnZQ==", "dC9r"), ("dC9r", "dC9sYXJnZQ==")] {
        let value = "A".repeat(if to == "dC9r" { 20_000 } else { 16_000 });
        let put = json!({"requestPut": {"key": to, "value": value}});
        let txn = json!({"success": [{"requestDeleteRange": {"key": from}}, put]});
        ensure!(post(&client, "/v3/kv/txn", txn).await?.0 == 200);
    }

    // No put is admitted after a restart, although no store has reported a size yet.
    cluster.kill("server-1")?;
    cluster.spawn("server-1")?;
    let is_rejected = async || {
        let status = client.put("t/k", "v").await.map_or(503, |it| it.status);
        ensure!(matches!(status, 503 | 507), "{status}");
        Ok(status == 507)
    };
    let admin = cluster.admin();
    admin.wait_until("it serves", TIMEOUT, is_rejected).await?;

    // A delete frees the quota, and the put that was rejected fills it again.
    ensure!(client.delete("t/large").await?.status == 204);
    await_put(&cluster, &[201, 204]).await?;
    ensure!(fill("second").await?.status == 201);
    await_put(&cluster, &[507]).await?;

    // A restore loads the keys despite their quota, and then enforces it.
    let backup = cluster.dir().join("backup");
    cli(
        &cluster,
        &format!("backup create file://{}", backup.display()),
    )
    .await?;
    let target = cluster.start_another(ClusterOptions::servers(1)).await?;
    cli(
        &target,
        &format!("backup restore file://{}", backup.display()),
    )
    .await?;
    ensure!(target.client().get("t/large").await?.status == 200);
    await_put(&target, &[507]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_of_a_user_apply_to_tokens_and_logins() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    let (admin, client) = (cluster.admin(), cluster.client());
    let login = json!({"name": "root", "password": "secret"});
    ensure!(admin.post_json("/v1/users", &login).await?.0 == 200);
    cli(&cluster, "user grant-role root root").await?;
    let token = cli(&cluster, "token create --name t --user root").await?;

    // With one byte per second, a put leaves the user over its limit for hours.
    let put = async |token: &str| {
        let request = client.request(Method::PUT, "/v1/kv/k").bearer_auth(token);
        anyhow::Ok(client.send(request.body(vec![0; 10_000])).await?.status)
    };
    let await_status = async |token: &str, status| {
        let has_status = async || Ok(put(token).await? == status);
        let description = format!("a put returns {status}");
        admin.wait_until(&description, TIMEOUT, has_status).await
    };
    await_status(&token, 204).await?;
    for (limit, status) in [(1, 429), (0, 204)] {
        cli(
            &cluster,
            &format!("user limit root --bytes-per-second {limit}"),
        )
        .await?;
        await_status(&token, status).await?;
    }

    // Setting one limit keeps the other, a backup saves them, and they also apply after a login.
    cli(&cluster, "user limit root --bytes-per-second 1").await?;
    cli(&cluster, "user limit root --concurrent-requests 99").await?;
    ensure!(cli(&cluster, "user limit root").await.is_err());
    let saved = admin.get("/v1/backup/config").await?;
    ensure!(saved["users"][0]["limits"]["bytes_per_second"] == 1);
    cli(&cluster, "token require on").await?;
    let mut response = Value::Null;
    let logs_in = async || {
        let (status, body) = post(&client, "/v3/auth/authenticate", login.clone()).await?;
        response = serde_json::from_str(&body)?;
        Ok(status == 200)
    };
    admin.wait_until("a login works", TIMEOUT, logs_in).await?;
    await_status(response["token"].as_str().context("no token")?, 429).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_requests_are_charged_for_their_work() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    let client = cluster.client();
    ensure!(client.put("t/k", vec![0; 1 << 20]).await?.status == 201);
    let put = |number| json!({"put": {"key": format!("u/{number}"), "value": ""}});
    let batch = json!({"ops": Vec::from_iter((0..1_000).map(put))});
    ensure!(post(&client, "/v1/batch", batch).await?.0 == 200);
    cli(&cluster, "user add root --no-password").await?;
    cli(&cluster, "user grant-role root root").await?;
    let token = cli(&cluster, "token create --name t --user root").await?;
    let send = async |path: &str, body: &Value| {
        let request = client.request(Method::POST, path).bearer_auth(&token);
        anyhow::Ok(client.send(request.json(body)).await?.status)
    };

    // Each request is small, but copies 1 MiB, compares 1 MiB or deletes 1,000 keys. That exceeds
    // its limit for minutes. In base64, `dC9r` is `t/k`, `dS8=` is `u/` and `dTA=` is `u0`.
    let copy = json!({"key": "dC9r", "ignore_value": true});
    let compare = json!({"compare": [{"key": "dC9r", "target": "VALUE", "value": ""}]});
    let delete = json!({"key": "dS8=", "range_end": "dTA="});
    for (limits, path, body) in [
        ("--bytes-per-second 2000", "/v3/kv/put", copy),
        ("--bytes-per-second 2001", "/v3/kv/txn", compare),
        ("--requests-per-second 2", "/v3/kv/deleterange", delete),
    ] {
        cli(&cluster, &format!("user limit root {limits}")).await?;
        let runs = async || Ok(send(path, &body).await? == 200);
        cluster.admin().wait_until(path, TIMEOUT, runs).await?;
        let next = send("/v3/kv/range", &json!({"key": "eA=="})).await?;
        ensure!(next == 429, "after {path}: {next}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_with_small_responses_are_charged_for_what_they_read() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    let (admin, client) = (cluster.admin(), cluster.client());
    let written = client.put("t/k", vec![b'a'; 1 << 20]).await?.revision;
    let written = written.context("no revision")?.to_string();
    for batch in 0..30 {
        let put = |number| json!({"put": {"key": format!("u/{batch}/{number}"), "value": ""}});
        let batch = json!({"ops": Vec::from_iter((0..1_000).map(put))});
        ensure!(post(&client, "/v1/batch", batch).await?.0 == 200);
    }
    cli(&cluster, "user add root --no-password").await?;
    cli(&cluster, "user grant-role root root").await?;
    let token = cli(&cluster, "token create --name t --user root").await?;
    let http = reqwest::Client::builder().no_proxy();
    let http = http.http2_prior_knowledge().build()?;
    let send = async |request: &str, body: &Value| {
        let (method, path) = request.split_once(' ').context("no method")?;
        let mut request = http.request(method.parse()?, format!("{}{path}", client.url()));
        if !body.is_null() {
            request = request.json(body);
        }
        let request = request.header("accept-encoding", "gzip");
        anyhow::Ok(request.bearer_auth(&token).send().await?)
    };

    // In base64, `dC9r` is `t/k`.
    let delete = json!({"delete": {"key": "t/k", "if": {"value_equals": ""}}});
    let compare = json!({
        "compare": [{"key": "dC9r", "target": "VALUE", "value": ""}],
        "success": [{"requestDeleteRange": {"key": "dC9r"}}],
    });
    let watch = json!({"key": "dC9r", "start_revision": written, "filters": ["NOPUT"]});
    let cases = [
        ("GET /v1/kv?prefix=t/", Value::Null),
        ("GET /v1/explain/t/k", Value::Null),
        ("HEAD /v1/kv/t/k", Value::Null),
        ("HEAD /v1/history/t/k", Value::Null),
        ("GET /v1/du?prefix=u/&limit=1", Value::Null),
        (
            "POST /v1/txn",
            json!({"if": [{"key": "t/k", "value_equals": ""}]}),
        ),
        ("POST /v1/batch", json!({"ops": [delete]})),
        ("POST /v3/kv/txn", compare),
        ("POST /v3/watch", json!({"create_request": watch})),
    ];
    for (rate, (request, body)) in (100..).zip(cases) {
        // Each new rate starts with a full allowance.
        cli(
            &cluster,
            &format!("user limit root --bytes-per-second {rate}"),
        )
        .await?;

        // The bytes of the request and its response take less than two minutes at this rate. So a
        // longer `Retry-After` shows that the data read for it was charged too.
        let mut open_responses = Vec::new();
        let is_charged = async || {
            open_responses.push(send(request, &body).await?);
            let probe = send("GET /v1/revision", &Value::Null).await?;
            let seconds = probe.headers().get("retry-after");
            let seconds = seconds.and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
            Ok(seconds.is_some_and(|seconds| seconds > 120))
        };
        let description = format!("{request} is charged");
        admin.wait_until(&description, TIMEOUT, is_charged).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_port_checks_the_limits_again_when_a_body_arrives() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    cli(&cluster, "user add root --no-password").await?;
    cli(&cluster, "user grant-role root root").await?;
    let token = cli(&cluster, "token create --name t --user root").await?;
    cli(&cluster, "user limit root --bytes-per-second 1").await?;

    // The server asks for the body once it has admitted the request.
    let url = cluster.member("placement-1")?.http;
    let address = url.trim_start_matches("http://");
    let mut held = BufReader::new(TcpStream::connect(address).await?);
    let head = format!(
        "GET /v1/config HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\n\
         expect: 100-continue\r\ncontent-length: 1\r\n\r\n"
    );
    held.write_all(head.as_bytes()).await?;
    let mut received = String::new();
    held.read_line(&mut received).await?;
    held.read_line(&mut received).await?;
    ensure!(received.starts_with("HTTP/1.1 100"), "{received}");

    // Another request uses up the limit before the body of the first is sent.
    let http = reqwest::Client::builder().no_proxy().build()?;
    let other = http.get(format!("http://{address}/v1/config"));
    other.bearer_auth(&token).send().await?.error_for_status()?;
    held.write_all(b" ").await?;
    held.read_line(&mut received).await?;
    ensure!(received.contains("HTTP/1.1 429"), "{received}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overwrites_within_a_quota_are_slowed_by_their_history() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    let client = cluster.client();
    cli(&cluster, "rule set tenant --prefix t/ --max-bytes 4MiB").await?;
    let put = async |key: &str| {
        let request = client.request(Method::PUT, &format!("/v1/kv/{key}"));
        anyhow::Ok(client.send(request.body(vec![7; 1 << 20])).await?.status)
    };
    // The live data stays at 1 MiB, but each overwrite adds as much to the MVCC history.
    let is_slowed = async || Ok(put("t/k").await? == 429);
    let admin = cluster.admin();
    admin
        .wait_until("a put is slowed", TIMEOUT, is_slowed)
        .await?;

    // Other prefixes, small puts and deletes are not affected.
    ensure!(put("u/k").await? == 201);
    ensure!(client.put("t/lock", "v").await?.status == 201);
    ensure!(client.delete("t/k").await?.status == 204);
    let warnings = admin.get("/v1/cluster").await?["warnings"].to_string();
    ensure!(warnings.contains("too much history"), "{warnings}");
    Ok(())
}
