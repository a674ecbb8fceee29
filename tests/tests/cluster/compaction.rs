//! Tests manual compaction through the CLI and the admin API.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::ClusterOptions;
use serde_json::{Value, json};

use crate::{PROGRAM, start_cluster};

#[tokio::test(flavor = "multi_thread")]
async fn manual_compaction_frees_the_space_of_deleted_keys() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    let run = |args: &[&str]| -> anyhow::Result<_> {
        Ok(Command::new(PROGRAM)
            .env("HOLDFAST_PLACEMENT", cluster.member("placement-1")?.http)
            .env("HOLDFAST_ROUTER", cluster.member("router-1")?.http)
            .args(args)
            .output()?)
    };
    let compact = || {
        let output = run(&["store", "compact", "1", "--output", "json"])?;
        ensure!(output.status.success(), "{output:?}");
        let status: Value = serde_json::from_slice(&output.stdout)?;
        ensure!(status["state"] == "succeeded", "{status}");
        status["sst_bytes"].as_u64().context("no size")
    };
    let value: String = (0..20_000).map(|number| number.to_string()).collect();
    ensure!(run(&["kv", "put", "large", &value])?.status.success());
    let full = compact()?;
    ensure!(run(&["kv", "delete", "large"])?.status.success());
    ensure!(compact()? > full / 2, "retained history was dropped");
    // A watch can start at the compact revision, so the newest change is always retained.
    ensure!(run(&["kv", "put", "later", ""])?.status.success());
    let admin = cluster.admin();
    admin
        .configure(json!({"history_retention_seconds": 10, "history_retention_bytes": 0}))
        .await?;
    let is_freed = async || Ok(compact()? < full / 2);
    admin
        .wait_until("the history is dropped", Duration::from_secs(60), is_freed)
        .await?;
    ensure!(run(&["store", "compact", "9"])?.status.code() == Some(3));
    Ok(())
}
