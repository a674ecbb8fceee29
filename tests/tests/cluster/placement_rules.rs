//! Tests placement rules through the CLI and the admin API, on six servers in three zones.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::{Admin, Cluster, ClusterOptions, Writers};
use reqwest::Method;
use serde_json::{Value, json};

use crate::start_cluster;

const MINUTE: Duration = Duration::from_secs(60);

const TWO_ZONES: &str = "eu --prefix eu/ --require zone=a,zone=b --leader-preference zone=b";

/// Runs an admin command, and checks its exit code and a part of its output.
fn run(cluster: &Cluster, args: &str, code: i32, expected: &str) -> anyhow::Result<()> {
    let output = Command::new(cluster.program())
        .args(args.split(' '))
        .args(["--placement", &cluster.member("placement-1")?.http])
        .output()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    let status = output.status;
    ensure!(
        status.code() == Some(code) && text.contains(expected),
        "{args}: {status}: {text}"
    );
    Ok(())
}

/// Returns the sorted zones of the stores.
async fn zones(admin: &Admin, stores: impl IntoIterator<Item = u64>) -> anyhow::Result<String> {
    let mut zones = Vec::new();
    for id in stores {
        let store = admin.get(&format!("/v1/stores/{id}")).await?;
        zones.push(
            store["labels"]["zone"]
                .as_str()
                .context("no zone")?
                .to_owned(),
        );
    }
    zones.sort();
    Ok(zones.concat())
}

/// Waits until the rule is satisfied and its range has its leader in zone b. `expected` has the
/// zone of each voter, such as `aabb`.
async fn await_placement(admin: &Admin, expected: &str) -> anyhow::Result<()> {
    let is_placed = async || {
        let rule = admin.get("/v1/rules/eu").await?;
        let range = admin.range_of("eu/").await?;
        Ok(rule["status"]["state"] == "satisfied"
            && (range.start == "eu/" && range.end == "eu0")
            && range.is_settled(expected.len())
            && zones(admin, range.voters()).await? == expected
            && zones(admin, range.leader_store).await? == "b")
    };
    admin.wait_until(expected, MINUTE, is_placed).await
}

async fn epoch(admin: &Admin) -> anyhow::Result<Value> {
    let range = admin.get("/v1/ranges?key=eu/").await?["items"][0].clone();
    ensure!(range["rule"] == "eu", "{range}");
    Ok(range["epoch"].clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_is_rejected_or_converges_under_load() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions {
        stores: 6,
        zones: &["a", "b", "c"],
        ..ClusterOptions::default().heavy()
    })
    .await?;
    let admin = cluster.admin();
    admin
        .configure(json!({"schedulers.split_by_load": false}))
        .await?;
    // Zones a and b have four stores in total, so a rule for five replicas is rejected. The exit
    // codes are 2 for a usage error, 3 for not found, and 4 for a failed precondition.
    let reason = "needs 5 stores, one per replica, but allows only 4";
    for command in ["rule set", "rule set --dry-run"] {
        run(
            &cluster,
            &format!("{command} {TWO_ZONES} --replicas 5"),
            4,
            reason,
        )?;
    }
    run(
        &cluster,
        &format!("rule set {TWO_ZONES} --dry-run"),
        0,
        "zone failure",
    )?;
    run(&cluster, "rule set eu --replicas 3", 2, "--prefix")?;
    run(&cluster, "rule delete eu", 3, "not found")?;

    let writers = Writers::start(&cluster.client(), &["a", "eu/", "z"], 3, 4);
    run(
        &cluster,
        &format!("rule set {TWO_ZONES} --replicas 4 --no-wait"),
        0,
        "converging",
    )?;
    await_placement(&admin, "aabb").await?;
    run(
        &cluster,
        &format!("rule set {TWO_ZONES} --replicas 4"),
        0,
        "satisfied",
    )?;
    run(&cluster, "rule set other --prefix eu/", 4, "already has")?;

    // `--force` accepts the rule for five replicas. It is satisfied once a seventh store joins,
    // which is in zone a.
    run(
        &cluster,
        &format!("rule set {TWO_ZONES} --replicas 5 --force"),
        0,
        reason,
    )?;
    let status = admin.cluster().await?;
    ensure!(status["reasons"].to_string().contains(reason), "{status}");
    cluster.add_server("server-7").await?;
    await_placement(&admin, "aaabb").await?;
    // Once the rule is satisfied, the schedulers must leave the range alone.
    let before = epoch(&admin).await?;
    writers.wait_for_progress(300, MINUTE).await?;
    ensure!(epoch(&admin).await? == before, "the range changed again");
    writers
        .stop()
        .await?
        .verify_no_failures(&cluster.client())
        .await?;

    // A listed rule is a valid request.
    let rule = &admin.get("/v1/rules").await?["items"][0];
    let (status, body) = admin.send_json(Method::PUT, "/v1/rules/eu", rule).await?;
    ensure!(status == 200 && body["replicas"] == 5, "{body}");

    // A change keeps what it does not name.
    run(&cluster, "rule set eu --max-bytes 1GiB --no-wait", 0, "eu/")?;
    let line = "rule set eu --leader-preference none --no-wait";
    run(&cluster, line, 0, "GiB")?;
    run(&cluster, "rule ls", 0, "zone=a,zone=b")?;
    run(&cluster, "rule delete eu", 0, "deleted")?;
    admin.wait_settled(3, MINUTE).await?;
    cluster.assert_no_errors()
}
