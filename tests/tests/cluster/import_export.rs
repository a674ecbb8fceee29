//! Imports a data set while ranges split, move and change leaders, and checks that the export is
//! byte-identical.

use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use holdfast_client::Client;
use holdfast_tests::{Admin, Cluster, ClusterOptions, check_tiling, unicode};

use crate::start_cluster;

const SPLITS: [&str; 8] = [
    "U+000800", "U+001400", "U+002500", "U+00A500", "U+00F900", "U+010C00", "U+012400", "U+01F300",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_survives_splits_moves_and_leader_changes() -> anyhow::Result<()> {
    let mut cluster = start_cluster(ClusterOptions {
        stores: 5,
        ..ClusterOptions::default()
    })
    .await?;
    cluster.admin().disable_schedulers().await?;
    let data = unicode()?;

    let importing = kv_command(&cluster, &["import", &data.file.to_string_lossy()]);
    let importing = tokio::task::spawn_blocking(move || run_command(importing));
    churn_ranges(&cluster.admin()).await?;
    importing.await??;

    ensure!(
        export(&cluster)? == data.text,
        "the export differs from what was imported"
    );
    let ranges = cluster
        .admin()
        .wait_settled(3, Duration::from_secs(60))
        .await?;
    check_tiling(&ranges)?;
    ensure!(ranges.len() == SPLITS.len() + 1, "{ranges:#?}");
    let rows: Vec<_> = data.rows()?;
    ensure!(
        cluster.client().scan_all().await? == rows,
        "the JSON scan differs from what was imported"
    );

    cluster.down()?;
    cluster.up()?;
    ensure!(
        export(&cluster)? == data.text,
        "the export differs after a restart"
    );
    let after = cluster
        .admin()
        .wait_settled(3, Duration::from_secs(60))
        .await?;
    let layout = |ranges: &[holdfast_tests::Range]| {
        ranges
            .iter()
            .map(|r| (r.id, r.start.clone(), r.voters()))
            .collect::<Vec<_>>()
    };
    ensure!(
        layout(&after) == layout(&ranges),
        "the ranges differ after a restart: {after:#?}"
    );
    check_ttl_survives_export(&cluster).await?;
    cluster.assert_no_errors()
}

async fn check_ttl_survives_export(cluster: &Cluster) -> anyhow::Result<()> {
    let client = Client::new(cluster.client().url())?;
    client.write("lock", "mine").ttl(3_000).send().await?;
    let file = cluster.dir().join("lock.ndjson");
    let file = file.to_string_lossy();
    run_command(kv_command(cluster, &["export", "--prefix", "lock", &file]))?;
    client.delete("lock").await?;
    run_command(kv_command(cluster, &["import", &file]))?;
    let lock = client.get("lock").await?;
    ensure!(
        lock.as_ref().is_some_and(|lock| lock.expires_ms.is_some()),
        "{lock:?}"
    );
    Ok(())
}

/// Performs eight splits, four moves and ten leader transfers.
async fn churn_ranges(admin: &Admin) -> anyhow::Result<()> {
    for key in SPLITS {
        admin.split(key).await?;
    }
    for key in &SPLITS[..4] {
        let range = admin.range_of(key).await?;
        let voters = range.voters();
        let to = (1..=5)
            .find(|store| !voters.contains(store))
            .expect("five stores leave two without a replica");
        admin.move_replica(range.id, voters[0], to).await?;
    }
    for round in 0..10 {
        let range = admin.range_of(SPLITS[round % SPLITS.len()]).await?;
        let voters = range.voters();
        let to = voters
            .into_iter()
            .find(|store| Some(*store) != range.leader_store)
            .expect("three voters include a follower");
        admin.transfer_leader(range.id, to).await?;
    }
    Ok(())
}

/// Returns the rows of a TSV export, without its header and trailer.
fn export(cluster: &Cluster) -> anyhow::Result<Vec<u8>> {
    let file = cluster.dir().join("export.tsv");
    run_command(kv_command(cluster, &["export", &file.to_string_lossy()]))?;
    let text = std::fs::read_to_string(file)?;
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    Ok(lines[1..lines.len() - 1].concat().into_bytes())
}

pub(crate) fn kv_command(cluster: &Cluster, args: &[&str]) -> Command {
    let mut command = Command::new(cluster.program());
    command
        .arg("kv")
        .args(args)
        .args(["--router", cluster.client().url()]);
    command
}

pub(crate) fn run_command(mut command: Command) -> anyhow::Result<()> {
    let output = command.output()?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
