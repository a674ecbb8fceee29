//! Tests this build on the data directories and backups that releases have written.
//!
//! `just compat format_fixture` writes the archives in `tests/fixtures`. Those of supported
//! versions must open in place, older ones must be refused, and every backup must restore.
//!
//! An archive has the data directories of one release's cluster, a backup of it, and that cluster's
//! responses in `expected.json`. A restore must reproduce those under `backed_up`. Only the
//! directories preserve those under `not_backed_up`, such as the history and the range IDs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_common::types::version::{ClusterVersion, SupportedVersions};
use holdfast_tests::disk_snapshot::was_quarantined;
use holdfast_tests::{Admin, Client, Cluster, ClusterOptions};
use reqwest::Method;
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;

use crate::disk_rollback::wait_until_healthy;
use crate::{PROGRAM, command_line, start_cluster};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures");
const MINUTE: Duration = Duration::from_secs(60);

/// A file as `holdfast kv export` wrote it in 0.1.0, copied from that release's documentation. The
/// archives contain no export.
const EXPORT: &str = r#"{"holdfast_export":"begin","revision":"41237"}
{"key":"greeting","value":"hello"}
{"holdfast_export":"end","rows":1,"crc32":"04fbb459"}
"#;

/// Returns the releases that have an archive, and whether this build supports their data.
fn releases() -> Result<Vec<(String, bool)>> {
    let mut releases = Vec::new();
    for entry in std::fs::read_dir(FIXTURES)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if let Some(release) = name.strip_suffix(".tar.gz") {
            let numbers = Vec::from_iter(release.split('.'));
            let version = ClusterVersion(numbers[0].parse()?, numbers[1].parse()?);
            let is_supported = version >= SupportedVersions::BINARY.oldest;
            releases.push((release.to_owned(), is_supported));
        }
    }
    ensure!(releases.len() >= 2, "archives are missing: {releases:?}");
    Ok(releases)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_supported_releases_opens_in_place() -> Result<()> {
    for (release, is_supported) in releases()? {
        if is_supported {
            check_in_place(&release).await.context(release)?;
        }
    }
    Ok(())
}

async fn check_in_place(version: &str) -> Result<()> {
    let options = ClusterOptions::separate(1, 3, 1);
    let cluster = Cluster::start_from_archive(PROGRAM, options, &archive(version)).await?;
    let expected = std::fs::read(cluster.dir().join("expected.json"))?;
    let expected: Value = serde_json::from_slice(&expected)?;
    let (admin, client) = (cluster.admin(), cluster.client());

    // Leaders serve the reads, so each store takes a turn.
    for (store, name) in admin.store_names().await? {
        transfer_all_leaders(&admin, store).await?;
        check_retries(&client, &expected["retries"]).await?;
        check_responses(&cluster, 1, &expected["backed_up"]).await?;
        check_responses(&cluster, 1, &expected["not_backed_up"]).await?;
        // A store that cannot read its data may set it aside (quarantine) and be rebuilt from the
        // others. The reads above would then pass, so check that this has not happened.
        ensure!(!was_quarantined(&cluster.data_dir(&name)), "{name}");
    }

    let old = client.get("overwritten").await?.revision;
    let written = client.put("overwritten", "new").await?;
    ensure!(
        written.status == 204 && written.revision > old,
        "{written:?}"
    );
    cluster.assert_no_errors()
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

#[tokio::test]
async fn data_of_earlier_releases_is_refused_and_left_unchanged() -> Result<()> {
    for (release, is_supported) in releases()? {
        if !is_supported {
            check_refusal(&release).await.context(release)?;
        }
    }
    Ok(())
}

async fn check_refusal(version: &str) -> Result<()> {
    let dir = unpack(version).await?;
    let original = unpack(version).await?;
    let listen = "--http 127.0.0.1:0 --rpc 127.0.0.1:0";
    let members = "--members placement-1=127.0.0.1:1 --advertise 127.0.0.1:1";
    for args in [
        "up --base-port 0 --data-dir .".to_owned(),
        "server --name a --base-port 7300 --data-dir store-3".to_owned(),
        "store verify --data-dir store-1".to_owned(),
        format!("store --name store-2 --data-dir store-2 --placement 127.0.0.1:1 {listen}"),
        format!("placement --name placement-1 --data-dir placement-1 {members} {listen}"),
    ] {
        let mut command = Command::new(PROGRAM);
        command
            .args(args.split(' '))
            .current_dir(&dir)
            .kill_on_drop(true);
        let output = tokio::time::timeout(MINUTE, command.output()).await??;
        // The error must say how to upgrade: by restoring a backup, or by finalizing each release.
        let remedy = match version {
            "0.1.0" | "0.2.0" => "restore",
            // A store's directory is not a server's, whatever its version.
            _ if args.starts_with("server") => "restore",
            _ => "finalize",
        };
        let names_remedy = String::from_utf8_lossy(&output.stderr).contains(remedy);
        ensure!(
            !output.status.success() && names_remedy,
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
async fn each_release_is_upgraded_through_its_backup() -> Result<()> {
    for (release, _) in releases()? {
        upgrade(&release).await.context(release)?;
    }
    Ok(())
}

/// Follows "From 0.1 or 0.2" in docs/operations/upgrade.md. The archive has the result of step 1.
async fn upgrade(version: &str) -> Result<()> {
    let old = unpack(version).await?;
    let expected = std::fs::read(old.path().join("expected.json"))?;
    let expected: Value = serde_json::from_slice(&expected)?;
    let old_url = format!("file://{}/backup", old.path().display());

    // Step 2: verify the backup while no cluster runs.
    let verified = Command::new(PROGRAM)
        .args(["backup", "verify", &old_url])
        .output()
        .await?;
    let text = String::from_utf8([verified.stdout, verified.stderr].concat())?;
    ensure!(
        verified.status.success() && text.contains("intact"),
        "{text}"
    );

    // Step 3: start three servers with empty directories.
    let cluster = start_cluster(ClusterOptions::default()).await?;
    let run = |line: &str, code, expected: &str| {
        let text = command_line::run(&cluster, line, code)?;
        ensure!(text.contains(expected), "{line}: {text}");
        Ok(())
    };

    // Step 4: restore the backup.
    run(&format!("backup restore {old_url}"), 0, "restored")?;
    wait_until_healthy(&cluster.admin()).await?;
    for server in 1..=3 {
        check_responses(&cluster, server, &expected["backed_up"]).await?;
    }

    // Step 5: back up to a new location.
    let new_url = format!("file://{}/backup", cluster.dir().display());
    run(&format!("backup create {old_url}"), 4, "belongs")?;
    run(&format!("backup create {new_url}"), 0, "full backup")?;

    // Step 6: clients can write, and their old revisions are compacted.
    let client = Client::new(cluster.member("router-2")?.http);
    ensure!(client.put("overwritten", "new").await?.status == 204);
    let read = client.request(Method::GET, "/v1/kv?revision=100");
    ensure!(client.send(read).await?.status == 410);

    // Old exports remain readable too.
    let export = old.path().join("export.ndjson");
    std::fs::write(&export, EXPORT)?;
    run(&format!("kv import {}", export.display()), 0, "imported")?;
    ensure!(client.get("greeting").await?.body == b"hello");
    Ok(())
}

fn archive(version: &str) -> PathBuf {
    Path::new(FIXTURES).join(format!("{version}.tar.gz"))
}

async fn unpack(version: &str) -> Result<TempDir> {
    let dir = tempfile::tempdir()?;
    let status = Command::new("tar")
        .arg("-xf")
        .arg(archive(version))
        .current_dir(&dir)
        .status()
        .await?;
    ensure!(status.success(), "failed to unpack {version}");
    Ok(dir)
}

/// Repeats the GET requests in `responses`, which maps a role and a path to a response.
async fn check_responses(cluster: &Cluster, server: u8, responses: &Value) -> Result<()> {
    for role in ["router", "placement"] {
        let client = Client::new(cluster.member(&format!("{role}-{server}"))?.http);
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
