//! Takes consistent exports during cross-range bank transfers and checks that each has the full
//! total balance.

use std::time::Duration;

use anyhow::{Context, ensure};
use futures::TryStreamExt;
use holdfast_client::{Client, ExportItem, Scan};
use holdfast_tests::bank::Bank;
use holdfast_tests::workload::KEY_PREFIXES;
use holdfast_tests::{Admin, Cluster, ClusterOptions};

use crate::import_export::{kv_command, run_command};
use crate::start_cluster;

const MINUTE: Duration = Duration::from_secs(60);

const CLIENTS: usize = 8;

const EXPORTS: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consistent_export_preserves_the_total_balance() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::default().heavy()).await?;
    split_and_spread(&cluster.admin()).await?;
    let router = cluster.client().url().to_owned();
    let client = Client::new(&router)?;
    let bank = Bank::open(vec![router], CLIENTS, 1).await?;
    let mut sums = Vec::new();
    for _ in 0..EXPORTS {
        bank.wait_for_progress(5, MINUTE).await?;
        sums.push(total_balance(&client).await?);
    }
    let violations = bank.close().await?.violations();
    ensure!(violations.is_empty(), "{violations:#?}");
    let expected = total_balance(&client).await?;
    ensure!(
        expected > 0 && sums.iter().all(|sum| *sum == expected),
        "{expected}: {sums:?}"
    );
    check_export_file_round_trip(&cluster, &client).await?;
    cluster.assert_no_errors()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_resumes_at_its_revision_after_a_server_crash() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    let client = Client::new(cluster.client().url())?;
    // More data than the socket buffers hold, so that the crash interrupts the response.
    let keys: Vec<_> = (10..42).map(|number| format!("k{number}")).collect();
    let value = "x".repeat(1 << 20);
    for key in &keys {
        client.put(key, value.clone()).await?;
    }
    // Read one row, change keys that the export has yet to return, and crash the server. The export
    // must show none of those changes.
    let mut export = client.export(Scan::prefix("k")).await?;
    let mut rows = Vec::from_iter(export.rows.try_next().await?);
    client.put("k40", "changed").await?;
    client.delete("k41").await?;
    client.put("k42", "added").await?;
    cluster.kill("server-1")?;
    cluster.start_member("server-1").await?;
    rows.extend(export.rows.try_collect::<Vec<_>>().await?);
    ensure!(rows.iter().map(|row| &row.key).eq(&keys));
    ensure!(rows.iter().all(|row| row.value == value));
    // The restarted router counts from zero, so this one scan is the resumed export.
    let resumed = r#"holdfast_router_requests_total{op="scan",code="200"} 1"#;
    cluster.await_metric("router-1", resumed).await?;
    cluster.assert_no_errors()
}

/// Creates one range per letter and assigns the leaders to the stores round-robin.
async fn split_and_spread(admin: &Admin) -> anyhow::Result<()> {
    admin.disable_schedulers().await?;
    for letter in &KEY_PREFIXES[1..] {
        admin.split(letter).await?;
    }
    for (round, range) in admin.wait_settled(3, MINUTE).await?.into_iter().enumerate() {
        let voters = range.voters();
        let to = voters[round % voters.len()];
        if range.leader_store != Some(to) {
            admin.transfer_leader(range.id, to).await?;
        }
    }
    Ok(())
}

/// Returns the sum of all balances in a consistent export.
async fn total_balance(client: &Client) -> anyhow::Result<u64> {
    let accounts: Vec<ExportItem> = client.export(Scan::all()).await?.rows.try_collect().await?;
    let amount = |account: &ExportItem| -> anyhow::Result<u64> {
        let value = str::from_utf8(&account.value)?;
        let amount = value.split(' ').next().context("account has no balance")?;
        Ok(amount.parse::<u64>()?)
    };
    accounts.iter().map(amount).sum()
}

/// Checks that an export at a revision is the same after all keys are deleted, and that importing
/// it brings back as many rows.
async fn check_export_file_round_trip(cluster: &Cluster, client: &Client) -> anyhow::Result<()> {
    client.write("lock", "mine").ttl(3_000).send().await?;
    let export = |name: &str, flags: &[&str]| -> anyhow::Result<Vec<u8>> {
        let file = cluster.dir().join(name);
        let path = file.to_string_lossy();
        run_command(kv_command(
            cluster,
            &[&["export", &path][..], flags].concat(),
        ))?;
        Ok(std::fs::read(&file)?)
    };
    let revision = client.revision().await?.current.to_string();
    let consistent = export("moment.ndjson", &["--revision", &revision])?;
    let removed = client.delete_range(Scan::all());
    removed.try_collect::<Vec<u64>>().await?;
    let historical = export("past.ndjson", &["--revision", &revision])?;
    ensure!(historical == consistent, "the snapshot changed");
    let file = cluster.dir().join("moment.ndjson");
    run_command(kv_command(cluster, &["import", &file.to_string_lossy()]))?;
    let reexported = export("again.tsv", &[])?;
    let (before, after) = (count_lines(&consistent), count_lines(&reexported));
    ensure!(before == after && before > 3, "{before} rows, then {after}");
    Ok(())
}

fn count_lines(text: &[u8]) -> usize {
    text.iter().filter(|byte| **byte == b'\n').count()
}
