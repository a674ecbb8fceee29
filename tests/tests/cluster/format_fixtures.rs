//! Tests this build on the data directories and backups that releases have written.
//!
//! `just compat format_fixture` writes the archives in `tests/fixtures`. Never regenerate the
//! archive of a release.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Client, Cluster, ClusterOptions};
use reqwest::Method;
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;

use crate::PROGRAM;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures");

#[tokio::test]
async fn data_of_0_1_0_is_refused_and_left_unchanged() -> Result<()> {
    let (dir, original) = (unpack("0.1.0").await?, unpack("0.1.0").await?);
    let listen = "--http 127.0.0.1:0 --rpc 127.0.0.1:0";
    let members = "--members placement-1=127.0.0.1:1 --advertise 127.0.0.1:1";
    for args in [
        "up --base-port 0 --data-dir .".to_owned(),
        "store verify --data-dir store-1".to_owned(),
        format!("store --name store-2 --data-dir store-2 --placement 127.0.0.1:1 {listen}"),
        format!("placement --name placement-1 --data-dir placement-1 {members} {listen}"),
    ] {
        let mut command = Command::new(PROGRAM);
        command
            .args(args.split(' '))
            .current_dir(&dir)
            .kill_on_drop(true);
        let output = tokio::time::timeout(Duration::from_secs(60), command.output()).await??;
        let names_restore = String::from_utf8_lossy(&output.stderr).contains("backup restore");
        ensure!(
            !output.status.success() && names_restore,
            "{args}: {output:?}"
        );

        let diff = Command::new("diff")
            .args(["-r", "-x", "LOCK"])
            .args([original.path(), dir.path()])
            .output()
            .await?;
        ensure!(diff.status.success(), "{args}: {diff:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_of_0_1_0_is_restored() -> Result<()> {
    let dir = unpack("0.1.0").await?;
    let expected = std::fs::read(dir.path().join("expected.json"))?;
    let expected: Value = serde_json::from_slice(&expected)?;

    let target = Cluster::start(PROGRAM, ClusterOptions::default())?;
    let output = Command::new(PROGRAM)
        .args(["backup", "restore"])
        .arg(format!("file://{}/backup", dir.path().display()))
        .env("HOLDFAST_ROUTER", target.client().url())
        .env("HOLDFAST_PLACEMENT", target.member("placement-1")?.http)
        .output()
        .await?;
    ensure!(output.status.success(), "{output:?}");
    check_responses(&target, &expected["backed_up"]).await
}

async fn unpack(version: &str) -> Result<TempDir> {
    let archive = Path::new(FIXTURES).join(format!("{version}.tar.gz"));
    let dir = tempfile::tempdir()?;
    let status = Command::new("tar")
        .arg("-xf")
        .arg(archive)
        .current_dir(&dir)
        .status()
        .await?;
    ensure!(status.success(), "failed to unpack {version}");
    Ok(dir)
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
