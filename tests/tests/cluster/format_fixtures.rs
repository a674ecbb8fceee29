//! Opens the data directories and backups that releases have written.
//!
//! `just compat format_fixture` writes the archives in `tests/fixtures`. If a test here fails, the
//! code must learn to read the old format. Never regenerate the archive of a release.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::disk_snapshot::was_quarantined;
use holdfast_tests::{Admin, Client, Cluster, ClusterOptions};
use reqwest::Method;
use serde_json::Value;
use tokio::process::Command;

use crate::PROGRAM;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures");
const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_and_backup_of_0_1_0_are_readable() -> Result<()> {
    check_fixture("0.1.0").await
}

async fn check_fixture(version: &str) -> Result<()> {
    let archive = Path::new(FIXTURES).join(format!("{version}.tar.gz"));
    let mut cluster = Cluster::start_from_archive(PROGRAM, ClusterOptions::default(), &archive)?;
    let expected = std::fs::read(cluster.dir().join("expected.json"))?;
    let expected: Value = serde_json::from_slice(&expected)?;
    let (admin, client) = (cluster.admin(), cluster.client());

    // Leaders serve the reads, so each store takes a turn.
    for (store, name) in admin.store_names().await? {
        transfer_all_leaders(&admin, store).await?;
        check_retries(&client, &expected["retries"]).await?;
        check_responses(&cluster, &expected["backed_up"]).await?;
        check_responses(&cluster, &expected["not_backed_up"]).await?;
        // A rebuild from the other stores would hide unreadable data.
        ensure!(!was_quarantined(&cluster.dir().join(&name)), "{name}");
    }

    let old = client.get("overwritten").await?.revision;
    let written = client.put("overwritten", "new").await?;
    ensure!(
        written.status == 204 && written.revision > old,
        "{written:?}"
    );
    cluster.assert_no_errors()?;
    cluster.down()?;

    let target = cluster.start_another(ClusterOptions::default())?;
    let output = Command::new(PROGRAM)
        .args(["backup", "restore"])
        .arg(format!("file://{}/backup", cluster.dir().display()))
        .env("HOLDFAST_ROUTER", target.client().url())
        .env("HOLDFAST_PLACEMENT", target.member("placement-1")?.http)
        .output()
        .await?;
    ensure!(output.status.success(), "{output:?}");
    check_responses(&target, &expected["backed_up"])
        .await
        .context("after the restore")
}

async fn transfer_all_leaders(admin: &Admin, store: u64) -> Result<()> {
    let leads_all = async || {
        let mut ranges = admin.wait_settled(3, MINUTE).await?;
        ranges.push(admin.system_range().await?);
        ranges.retain(|range| range.leader_store != Some(store));
        for range in &ranges {
            // A transfer can fail during the elections after the start. The next poll retries it.
            let _ = admin.transfer_leader(range.id, store).await;
        }
        Ok(ranges.is_empty())
    };
    admin
        .wait_until("one store leads all ranges", MINUTE, leads_all)
        .await
}

/// Repeats transactions with their idempotency keys, and expects the original revisions.
async fn check_retries(client: &Client, retries: &Value) -> Result<()> {
    for retry in retries.as_array().context("no retries")? {
        let request = client
            .request(Method::POST, "/v1/txn")
            .header("idempotency-key", retry["key"].as_str().context("no key")?)
            .json(&retry["request"]);
        let actual: Value = serde_json::from_slice(&client.send(request).await?.body)?;
        compare("/v1/txn", &retry["response"], &actual)?;
    }
    Ok(())
}

/// Repeats the GET requests in `responses`, which maps a role and a path to a response.
async fn check_responses(cluster: &Cluster, responses: &Value) -> Result<()> {
    for role in ["router", "placement"] {
        let client = Client::new(cluster.member(&format!("{role}-1"))?.http);
        for (path, expected) in responses[role].as_object().context("no responses")? {
            let response = client.send(client.request(Method::GET, path)).await?;
            ensure!(response.status == 200, "{path}: {:?}", response.code());
            let actual: Value = serde_json::from_slice(&response.body)?;
            compare(path, expected, &actual)?;
        }
    }
    Ok(())
}

/// Fails unless the values are equal, apart from fields that only `actual` has.
fn compare(path: &str, expected: &Value, actual: &Value) -> Result<()> {
    match (expected, actual) {
        (Value::Object(fields), Value::Object(_)) => {
            for (name, field) in fields {
                compare(&format!("{path}.{name}"), field, &actual[name])?;
            }
        }
        (Value::Array(items), Value::Array(found)) => {
            for (index, item) in items.iter().enumerate() {
                compare(&format!("{path}[{index}]"), item, &actual[index])?;
            }
            ensure!(found.len() == items.len(), "{path} has additional items");
        }
        _ => ensure!(
            expected == actual,
            "{path}: expected {expected}, got {actual}"
        ),
    }
    Ok(())
}
