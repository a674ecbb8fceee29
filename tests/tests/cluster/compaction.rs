//! Tests manual compaction through the CLI and the admin API.
//!
//! `holdfast store compact` compacts a store's SSTs. It frees a deleted value only after the MVCC
//! history has been compacted past its delete.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::ClusterOptions;
use rand::distr::{Alphanumeric, SampleString};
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
    // The newest change is always retained, because a watch can start at the compact revision. Make
    // another change, so that the delete can be dropped.
    ensure!(run(&["kv", "put", "later", ""])?.status.success());
    let admin = cluster.admin();
    admin
        .configure(json!({"history_retention_seconds": 10, "history_retention_bytes": 0}))
        .await?;
    let is_freed = async || Ok(compact()? < full / 2);
    admin
        .wait_until("the history is dropped", Duration::from_secs(60), is_freed)
        .await?;
    // There is no store 9, and exit code 3 means "not found".
    ensure!(run(&["store", "compact", "9"])?.status.code() == Some(3));
    Ok(())
}

/// Returns the files under `dir` that contain `text`.
fn files_with(dir: &Path, text: &str) -> anyhow::Result<Vec<PathBuf>> {
    let mut grep = Command::new("grep");
    let found = grep.args(["-rlaF", "--", text]).arg(dir).output()?;
    let found = String::from_utf8(found.stdout)?;
    Ok(found.lines().map(PathBuf::from).collect())
}

/// The values do not compress, so a file that has one contains its text.
#[tokio::test(flavor = "multi_thread")]
async fn manual_compaction_erases_deleted_values_from_every_file() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(3)).await?;
    let router = cluster.member("router-1")?.http;
    let run = |args: &[&str]| -> anyhow::Result<String> {
        let output = Command::new(PROGRAM)
            .env("HOLDFAST_PLACEMENT", cluster.member("placement-1")?.http)
            .env("HOLDFAST_ROUTER", &router)
            .args(args)
            .output()?;
        ensure!(output.status.success(), "{args:?}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    };
    let random = |len| Alphanumeric.sample_string(&mut rand::rng(), len);

    // A small value is stored in its record, and a large one in a blob file.
    let secrets = [
        ("small", 40),
        ("large", 4_000),
        ("replaced", 40),
        ("last", 4_000),
    ];
    let secrets = secrets.map(|(key, len)| (key, random(len)));
    let kept = random(40);
    for (key, value) in secrets.iter().chain([&("kept", kept.clone())]) {
        run(&["kv", "put", key, value])?;
    }
    // Take a *hold*, as a backup does, which keeps the current revision readable.
    let (http, held) = (reqwest::Client::new(), run(&["kv", "revision"])?);
    let hold = format!("{router}/v1/holds/7?revision={}&ttl=600", held.trim());
    http.put(hold).send().await?.error_for_status()?;
    run(&["kv", "put", "replaced", "new"])?;
    for key in ["small", "large", "last"] {
        run(&["kv", "delete", key])?;
    }

    // The history is compacted exactly up to the last delete.
    let revision = run(&["kv", "revision"])?;
    let request = http.post(format!("{router}/v3/kv/compaction"));
    let request = request.json(&json!({"revision": revision.trim()}));
    request.send().await?.error_for_status()?;

    // The hold keeps the values, so the command must not report that they are gone.
    let failed = run(&["store", "compact", "1"]).err();
    ensure!(failed.is_some_and(|error| error.to_string().contains("may remain")));
    let release = http.delete(format!("{router}/v1/holds/7"));
    release.send().await?.error_for_status()?;

    // One of these two stores is a follower.
    for store in ["store-1", "store-2"] {
        let member = cluster.member(store)?;
        let dir = member.data_dir.context("no directory")?;
        run(&["store", "compact", &member.name])?;
        ensure!(
            !files_with(&dir, &kept)?.is_empty(),
            "the search finds nothing"
        );
        for (key, value) in &secrets {
            let files = files_with(&dir, &value[..32])?;
            ensure!(files.is_empty(), "the value of {key} is in {files:?}");
        }
    }
    ensure!(run(&["kv", "get", "kept"])?.trim() == kept);
    Ok(())
}
