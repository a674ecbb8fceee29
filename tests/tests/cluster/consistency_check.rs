//! Tests the replica consistency check, through the CLI and the admin API, on a store whose data
//! was tampered with.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_store::storage::engine::{Engine, Options as EngineOptions, WriteBatch};
use holdfast_store::storage::keys;
use holdfast_tests::{Cluster, ClusterOptions};
use serde_json::Value;

use crate::{PROGRAM, start_cluster};

/// Runs `holdfast range check` and returns its exit code and JSON output.
fn run_check(cluster: &Cluster, selector: &str) -> anyhow::Result<(Option<i32>, Value)> {
    let placement = cluster.member("placement-1")?.http;
    let output = Command::new(PROGRAM)
        .args([
            "range",
            "check",
            selector,
            "--output",
            "json",
            "--placement",
            &placement,
        ])
        .output()?;
    let report = serde_json::from_slice(&output.stdout)
        .with_context(|| format!("{}", String::from_utf8_lossy(&output.stderr)))?;
    Ok((output.status.code(), report))
}

/// Writes a record directly into the data of a stopped store.
async fn inject_record(cluster: &Cluster, store: u64, key: &str) -> anyhow::Result<()> {
    let dir = cluster
        .store(store)?
        .data_dir
        .context("store has no data directory")?;
    let engine = Engine::open(&dir.join("data"), EngineOptions::default())?;
    let mut batch = WriteBatch::default();
    // Version 1, no flags, revision 1.
    let value = [&[1, 0, 1, 0, 0, 0, 0, 0, 0, 0], &b"planted"[..]].concat();
    batch.put(keys::record(key.as_bytes()), value.into());
    engine.write(batch);
    engine.persist().await?;
    engine.close().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_replica_is_reported_until_it_is_moved() -> anyhow::Result<()> {
    let options = ClusterOptions::servers(4);
    let cluster = start_cluster(options).await?;
    let client = cluster.client();
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    for n in 0..50 {
        client.put(&format!("k{n:02}"), "value").await?;
    }
    admin.split("k25").await?;
    admin.wait_settled(3, Duration::from_secs(60)).await?;
    let (exit_code, initial) = run_check(&cluster, "--all")?;
    let verdicts: Vec<_> = initial
        .as_array()
        .context("output is not an array")?
        .iter()
        .collect();
    // Two user ranges and the system range.
    ensure!(
        exit_code == Some(0)
            && verdicts.len() == 3
            && verdicts.iter().all(|range| range["verdict"] == "agree"),
        "{exit_code:?}: {initial}"
    );

    let range = admin.range_of("k30").await?;
    let stores = range.voters();
    let tampered = stores
        .iter()
        .copied()
        .find(|store| Some(*store) != range.leader_store)
        .context("range has no follower")?;
    let name = cluster.store(tampered)?.name;
    cluster.stop_member(&name).await?;
    inject_record(&cluster, tampered, "k30x").await?;
    cluster.start_member(&name).await?;
    admin.wait_settled(3, Duration::from_secs(60)).await?;

    let mut last = Value::Null;
    admin
        .wait_until(
            "the divergence is detected",
            Duration::from_secs(60),
            async || {
                let (exit_code, report) = run_check(&cluster, &range.id.to_string())?;
                let diverged = report[0]["verdict"] == "differ";
                ensure!(!diverged || exit_code == Some(1), "{exit_code:?}: {report}");
                last = report;
                Ok(diverged)
            },
        )
        .await
        .with_context(|| last.to_string())?;
    let replicas = last[0]["replicas"]
        .as_array()
        .context("report has no replicas")?;
    let suspects = replicas.iter().filter(|replica| replica["suspect"] == true);
    let suspects: Vec<_> = suspects.map(|replica| &replica["store_id"]).collect();
    ensure!(suspects == [tampered], "{last}");
    admin
        .wait_until(
            "the placement driver reports the divergence",
            Duration::from_secs(30),
            async || {
                let status = admin.cluster().await?;
                Ok(status["health"] == "critical"
                    && status["divergent_ranges"][0]["range_id"] == range.id)
            },
        )
        .await?;
    for store in &stores {
        let name = cluster.store(*store)?.name;
        cluster
            .await_metric(&name, "holdfast_store_divergent_ranges 1")
            .await?;
    }

    // Follow the runbook: move the diverged replica to another store.
    let spare_store = (1..=4)
        .find(|store| !stores.contains(store))
        .context("no store without a replica of the range")?;
    admin.move_replica(range.id, tampered, spare_store).await?;
    admin
        .wait_until(
            "the divergence is cleared",
            Duration::from_secs(30),
            async || {
                let status = admin.cluster().await?;
                Ok(status["health"] == "ok"
                    && status["divergent_ranges"] == Value::Array(Vec::new()))
            },
        )
        .await?;
    let (exit_code, repaired) = run_check(&cluster, "--all")?;
    ensure!(exit_code == Some(0), "{repaired}");
    Ok(())
}
