//! Checks the statistics that the console receives against a known load. Rates are integrated over
//! time, so the results do not depend on the speed of the machine.

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::{Admin, ClusterOptions};
use reqwest::Method;
use serde_json::{Value, json};

use crate::start_cluster;

/// The samples of `/v1/stats/recent`. Each has the cluster's rates and latencies for one interval.
struct Samples {
    admin: Admin,
    newest_ms: u64,
    received: Vec<Value>,
}

impl Samples {
    /// Receives samples until `condition` holds.
    async fn until(&mut self, condition: impl Fn(&Self) -> bool) -> anyhow::Result<()> {
        let admin = self.admin.clone();
        let poll = async || {
            let path = format!("/v1/stats/recent?after_ms={}", self.newest_ms);
            let page = self.admin.get(&path).await?;
            for sample in page["items"].as_array().context("no items")? {
                self.newest_ms = sample["at_ms"].as_u64().context("no time")?;
                self.received.push(sample.clone());
            }
            Ok(condition(self))
        };
        admin
            .wait_until("the samples arrive", Duration::from_secs(90), poll)
            .await
    }

    /// Returns the sum of a count, or the integral of a rate.
    fn total(&self, pointer: &str) -> usize {
        let amounts = self.received.iter().filter_map(|sample| {
            let value = sample.pointer(pointer)?.as_f64()?;
            if pointer.ends_with("/count") {
                Some(value)
            } else {
                Some(value * sample["seconds"].as_f64()?)
            }
        });
        amounts.sum::<f64>().round() as usize
    }

    fn store_writes(&self) -> usize {
        (0..3)
            .map(|i| self.total(&format!("/stores/{i}/writes")))
            .sum()
    }

    /// Returns how often a stage of the write path, such as `fsync` or `apply`, was timed.
    fn stage(&self, name: &str) -> usize {
        self.total(&format!("/stages/{name}/count"))
    }
}

/// Returns requests of every kind, each with the numbers of reads, writes and scans in it.
fn known_load() -> Vec<(Method, &'static str, Value, [usize; 3])> {
    let put = |key: &str| json!({"put": {"key": key, "value": "v"}});
    let get = |key: &str| json!({"get": {"key": key}});
    let puts = |prefix: &str, count| {
        (0..count)
            .map(|i| put(&format!("{prefix}{i}")))
            .collect::<Value>()
    };
    let mixed = json!({"ops": [get("b1"), get("absent"), {"delete": {"key": "b0"}}]});
    let cross_range = json!({"then": [put("d"), put("x"), put("y"), get("z")]});
    let exists = json!({"key": "absent", "exists": true});
    let unmet = json!({"if": [exists], "then": puts("e", 5), "else": [get("a")]});
    let pair = json!({"key": "g", "value": "v"});
    vec![
        (Method::PUT, "/v1/kv/a", json!(1), [0, 1, 0]),
        (Method::GET, "/v1/kv/a", Value::Null, [1, 0, 0]),
        (Method::GET, "/v1/explain/a", Value::Null, [1, 0, 0]),
        (Method::DELETE, "/v1/kv/a", Value::Null, [0, 1, 0]),
        (
            Method::POST,
            "/v1/batch",
            json!({"ops": puts("b", 100)}),
            [0, 100, 0],
        ),
        (Method::POST, "/v1/batch", mixed, [2, 1, 0]),
        (
            Method::POST,
            "/v1/txn",
            json!({"then": puts("c", 20)}),
            [0, 20, 0],
        ),
        (Method::POST, "/v1/txn", cross_range, [1, 3, 0]),
        (Method::POST, "/v1/txn", unmet, [2, 0, 0]),
        (Method::DELETE, "/v1/kv?prefix=b", Value::Null, [0, 99, 0]),
        (Method::GET, "/v1/kv?prefix=c", Value::Null, [0, 0, 1]),
        (Method::GET, "/v1/kv?count=true", Value::Null, [0, 0, 1]),
        (Method::PUT, "/kv/f", json!({"value": "v"}), [0, 1, 0]),
        (Method::POST, "/set", pair, [0, 1, 0]),
        (Method::GET, "/get?key=f", Value::Null, [1, 0, 0]),
        (Method::POST, "/delete", json!({"key": "f"}), [0, 1, 0]),
        (Method::GET, "/kv", Value::Null, [0, 0, 1]),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_statistics_match_a_known_load() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(1, 3, 1)).await?;
    let client = cluster.client();
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    admin.split("m").await?;
    let mut samples = Samples {
        admin: admin.clone(),
        newest_ms: 0,
        received: Vec::new(),
    };
    // An idle cluster sends heartbeats and reports, but shows no traffic and no write stages.
    let is_idle = |sample: &Value| {
        sample["routers"] == 1
            && sample["stores"][2].is_object()
            && sample["traffic"]["bytes_out"] == 0.0
            && sample["stages"]["follower_ack"].is_null()
    };
    let ends_idle = |samples: &Samples| samples.received.last().is_some_and(is_idle);
    samples.until(ends_idle).await.context("never idle")?;
    samples.received.clear();

    let mut reads = 0;
    let mut writes = 0;
    let mut scans = 0;
    let mut bytes_in = 0;
    let mut bytes_out = 0;
    for (method, path, body, counts) in known_load() {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        bytes_in += body.len();
        let response = client.send(client.request(method, path).body(body)).await?;
        ensure!(response.status < 300, "{path}: {}", response.status);
        bytes_out += response.body.len();
        (reads, writes, scans) = (reads + counts[0], writes + counts[1], scans + counts[2]);
    }
    let is_complete =
        |samples: &Samples| samples.total("/traffic/scans") >= scans && ends_idle(samples);
    samples.until(is_complete).await?;

    for (pointer, expected) in [
        ("/traffic/reads", reads),
        ("/traffic/writes", writes),
        ("/traffic/scans", scans),
        ("/traffic/failed", 0),
        ("/traffic/bytes_in", bytes_in),
        ("/traffic/bytes_out", bytes_out),
        ("/latency/read/count", 3),
        ("/latency/write/count", 5),
        ("/latency/batch/count", 5),
        ("/latency/scan/count", scans),
    ] {
        let actual = samples.total(pointer);
        ensure!(actual == expected, "{pointer} is {actual}, not {expected}");
    }
    // A store also counts the retry of a write whose response was late.
    let router = reqwest::get(format!("{}/metrics", client.url()))
        .await?
        .text()
        .await?;
    let is_exact = router.contains("retries_total{reason=\"no_response\"} 0\n");
    let store_writes = samples.store_writes();
    ensure!(
        store_writes == writes || (store_writes > writes && !is_exact),
        "stores: {store_writes}"
    );
    let entries = samples.stage("write");
    for stage in ["log_commit", "apply_wait"] {
        ensure!(samples.stage(stage) == entries, "{stage}");
    }
    // The requests are sequential, so each one that writes passes through every stage separately.
    let requests = known_load()
        .iter()
        .filter(|(.., counts)| counts[1] > 0)
        .count();
    for stage in [
        "write",
        "propose_wait",
        "log_append",
        "fsync",
        "follower_ack",
        "apply",
    ] {
        ensure!(samples.stage(stage) >= requests, "{stage}");
    }

    for (i, role) in ["router", "store", "store", "store", "placement"]
        .into_iter()
        .enumerate()
    {
        let has_usage = |sample: &Value| {
            let process = &sample["processes"][i];
            process["role"] == role
                && process["cpu_cores"].as_f64() > Some(0.0)
                && process["memory_bytes"].as_u64() > Some(1 << 20)
        };
        let is_reported = |samples: &Samples| samples.received.iter().any(has_usage);
        samples.until(is_reported).await.context(role)?;
    }
    ensure!(admin.get("/v1/stats?from=0").await?["items"].is_array());

    // The load leaves `c0` to `c19`, `d` and `g` before the split key, and `x` and `y` after it.
    let has_key_counts = async || {
        let ranges = &admin.get("/v1/ranges").await?["items"];
        Ok(ranges[0]["keys"] == 22 && ranges[1]["keys"] == 2)
    };
    admin
        .wait_until(
            "the key counts are exact",
            Duration::from_secs(30),
            has_key_counts,
        )
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn samples_survive_the_loss_of_the_placement_leader() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(3)).await?;
    let mut samples = Samples {
        admin: cluster.admin(),
        newest_ms: 0,
        received: Vec::new(),
    };
    let has_all_servers = |it: &Samples| it.received.last().is_some_and(|it| it["routers"] == 3);
    samples.until(has_all_servers).await?;
    cluster.client().put("a", "1").await?;
    samples.until(|it| it.total("/traffic/writes") == 1).await?;

    // The followers copy a sample within the next interval or two.
    let copied = samples.received.len() + 3;
    samples.until(|it| it.received.len() >= copied).await?;
    let leader = crate::placement_failover::leader(&cluster.admin()).await?;
    cluster.kill(&leader)?;

    (samples.admin, samples.newest_ms) = (cluster.admin_avoiding(&leader), 0);
    samples.received.clear();
    let has_two_servers = |it: &Samples| it.received.last().is_some_and(|it| it["routers"] == 2);
    samples.until(has_two_servers).await?;
    ensure!(samples.total("/traffic/writes") == 1);
    Ok(())
}

/// Waits until the events include each of `messages`.
async fn wait_for_events(admin: &Admin, messages: &[String]) -> anyhow::Result<()> {
    let is_listed = async || {
        let events = admin.get("/v1/events").await?;
        let events = events["items"].as_array().context("no items")?;
        let has = |message: &String| events.iter().any(|it| it["message"] == *message);
        Ok(messages.iter().all(has))
    };
    let description = format!("the events {messages:?}");
    admin
        .wait_until(&description, Duration::from_secs(60), is_listed)
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_survive_the_loss_of_the_placement_leader() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(3)).await?;
    let leader = crate::placement_failover::leader(&cluster.admin()).await?;
    let admin = cluster.admin_avoiding(&leader);
    let mut expected = vec![format!("{leader} is the placement leader")];
    wait_for_events(&admin, &expected).await?;

    // The followers copy an event within the next interval or two.
    let mut samples = Samples {
        admin: admin.clone(),
        newest_ms: 0,
        received: Vec::new(),
    };
    samples.until(|it| !it.received.is_empty()).await?;
    let copied = samples.received.len() + 2;
    samples.until(|it| it.received.len() >= copied).await?;

    cluster.kill(&leader)?;
    expected.push(format!("server {leader} is down"));
    wait_for_events(&admin, &expected).await?;
    let targets = admin.get("/v1/targets").await?;
    ensure!(targets.as_array().map(Vec::len) == Some(3), "{targets}");

    cluster.start_member(&leader).await?;
    expected.push(format!("server {leader} is back"));
    wait_for_events(&admin, &expected).await
}
