//! Tests that readiness, the error metrics and `holdfast status` agree with what clients see.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use holdfast_tests::{Client, Cluster, ClusterOptions};
use reqwest::Method;
use serde_json::{Value, json};

use crate::start_cluster;

async fn get(client: &Client, path: &str) -> Result<u16> {
    Ok(client.send(client.request(Method::GET, path)).await?.status)
}

/// Calls etcd's JSON gateway, and returns the status. `timeout` is a `grpc-timeout`, whose units
/// are `S` for seconds, `m` for milliseconds and `n` for nanoseconds.
async fn call(client: &Client, route: &str, timeout: &str, body: Value) -> Result<u16> {
    let request = client.request(Method::POST, &format!("/v3/{route}"));
    let request = request.header("grpc-timeout", timeout).json(&body);
    Ok(client.send(request).await?.status)
}

async fn await_readiness(cluster: &Cluster, status: u16) -> Result<()> {
    let client = cluster.client();
    let description = format!("/readyz returns {status}");
    let matches = async || Ok(get(&client, "/readyz").await? == status);
    cluster
        .admin()
        .wait_until(&description, Duration::from_secs(30), matches)
        .await
}

async fn await_count(cluster: &Cluster, op: &str, code: u16, count: u32) -> Result<()> {
    let line = format!(r#"holdfast_router_requests_total{{op="{op}",code="{code}"}} {count}"#);
    cluster.await_metric("router-1", &line).await
}

/// Returns the exit code and the output of `holdfast status`.
fn status(cluster: &Cluster, member: &str) -> Result<(Option<i32>, Value)> {
    let output = Command::new(cluster.program())
        .args(["status", "-o", "json", "--router", cluster.client().url()])
        .args(["--placement", &cluster.member(member)?.http])
        .output()?;
    Ok((
        output.status.code(),
        serde_json::from_slice(&output.stdout)?,
    ))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loss_of_two_hosts_is_reported_without_a_placement_leader() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(3, 3, 1)).await?;
    let client = cluster.client();
    let second = cluster.store(2)?.name;
    for name in [
        "placement-2",
        "placement-3",
        &second,
        &cluster.store(3)?.name,
    ] {
        cluster.kill(name)?;
    }

    await_readiness(&cluster, 503).await?;
    ensure!(get(&client, "/health").await? == 503 && get(&client, "/livez").await? == 200);
    for (member, line) in [
        ("router-1", "holdfast_router_ready 0"),
        ("router-1", "holdfast_router_unreachable_ranges 1"),
        ("placement-1", "holdfast_placement_health NaN"),
    ] {
        cluster.await_metric(member, line).await?;
    }

    // In an outage, even a short deadline ends in a server error.
    call(&client, "lease/grant", "20m", json!({"TTL": 60})).await?;
    await_count(&cluster, "lease", 503, 1).await?;
    call(&client, "lock/lock", "20m", json!({"name": "bA=="})).await?;
    await_count(&cluster, "lock", 504, 1).await?;

    // `holdfast status` asks each process itself. `ready` is null for the four that were killed.
    // The exit code 8 means that health is critical, and 5 that the cluster is unavailable.
    let (code, report) = status(&cluster, "placement-1")?;
    ensure!(
        code == Some(8) && report["health"] == "critical",
        "{report}"
    );
    let processes = report["processes"].as_array().into_iter().flatten();
    let ready = Value::from_iter(processes.map(|process| process["ready"].clone()));
    ensure!(
        ready == json!([false, null, null, true, null, null, false]),
        "{report}"
    );

    // The console shows the problems that the member derives.
    let readiness = cluster.admin().get("/v1/readiness").await?;
    let problems = &readiness["problems"];
    ensure!(
        problems[0]["severity"] == "critical" && problems[1]["reason"] == report["reasons"][1],
        "{readiness}"
    );

    // The data path recovers without the placement driver.
    cluster.spawn(&second)?;
    await_readiness(&cluster, 200).await?;
    ensure!(client.put("k", "v").await?.status == 201);
    let (code, report) = status(&cluster, "placement-2")?;
    ensure!(code == Some(5) && report["health"] == "unknown", "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_cause_no_server_errors() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    let client = cluster.client();
    let name = || json!({"name": "bA=="});

    // The client causes both failures: its deadline is too short, and the election has no leader.
    // They are counted as 499 (the client gave up) and 400, although the responses are 5xx.
    ensure!(call(&client, "kv/range", "1n", json!({"key": "aw=="})).await? == 503);
    await_count(&cluster, "get", 499, 1).await?;
    ensure!(call(&client, "election/leader", "30S", name()).await? == 500);
    await_count(&cluster, "lock", 400, 1).await?;

    // Waiting for another holder of a lock is neither an error nor latency.
    ensure!(call(&client, "lock/lock", "30S", name()).await? == 200);
    ensure!(call(&client, "lock/lock", "3S", name()).await? == 504);
    await_count(&cluster, "lock", 499, 1).await?;
    for outcome in ["ok", "client_error"] {
        let labels = format!(r#"op="lock",outcome="{outcome}""#);
        let line = format!("holdfast_router_request_duration_seconds_count{{{labels}}} 1");
        cluster.await_metric("router-1", &line).await?;
    }
    Ok(())
}
