//! Imports a data set while ranges split, move and change leaders, and checks that the export is
//! byte-identical. Also covers TTLs, leases and each file format.

use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use holdfast_client::Client;
use holdfast_tests::{Admin, Cluster, ClusterOptions, check_tiling, unicode};

use crate::locks::Process;
use crate::start_cluster;

const SPLITS: [&str; 8] = [
    "U+000800", "U+001400", "U+002500", "U+00A500", "U+00F900", "U+010C00", "U+012400", "U+01F300",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_survives_splits_moves_and_leader_changes() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(5).heavy()).await?;
    cluster.admin().disable_schedulers().await?;
    let data = unicode()?;

    // One batch at a time, so that the import overlaps the range changes.
    let file = data.file.to_string_lossy();
    let importing = kv_command(&cluster, &["import", &file, "--concurrency", "1"]);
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

    cluster.down().await?;
    cluster.up().await?;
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
    check_formats_and_leases(&cluster).await?;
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

async fn check_formats_and_leases(cluster: &Cluster) -> anyhow::Result<()> {
    let client = Client::new(cluster.client().url())?;
    let run = async |line: &str, name: &str, message: &str| {
        let file = cluster.dir().join(name);
        let mut process = Process::start(cluster, line, &[&file.to_string_lossy()])?;
        process.wait_for(message).await?;
        process.expect_exit(0).await
    };
    std::fs::write(cluster.dir().join("r.csv"), "key,value\nr,1\ns,2\nr,3\n")?;
    run("kv import", "r.csv", "1 of 3 rows have a repeated key").await?;

    let bytes: Vec<u8> = (0..=255).collect();
    client.put("f/bytes", bytes.clone()).await?;
    client.grant_lease_with_id(7, 600).await?;
    client.write("f/leased", "").lease(7).send().await?;
    for (name, message, lease) in [
        ("a.ndjson", "exported 2 rows", Some(Some(7))),
        ("a.json.gz", "exported 2 rows", Some(Some(7))),
        ("a.csv", "omitted 1 leased", None),
        ("a.tsv", "omitted 1 leased", None),
    ] {
        run("kv export --prefix f/", name, message).await?;
        run(&format!("kv import --prefix {name}/"), name, "imported").await?;
        let copy = client.get(format!("{name}/f/bytes")).await?;
        ensure!(copy.is_some_and(|copy| copy.value == bytes), "{name}");
        let leased = client.get(format!("{name}/f/leased")).await?;
        ensure!(leased.map(|record| record.lease) == lease, "{name}");
    }
    client.revoke_lease(7).await?;
    run("kv import", "a.ndjson", "skipped 1 rows whose lease").await?;
    ensure!(client.get("f/leased").await?.is_none());

    std::fs::write(cluster.dir().join("b.csv"), "id,n\nbytes,1\nnew,2\nnew,3\n")?;
    let line = "kv import --key-field id --prefix f/ --if-absent";
    run(line, "b.csv", "skipped 2 rows whose key").await?;
    let (kept, new) = (client.get("f/bytes").await?, client.get("f/new").await?);
    ensure!(kept.is_some_and(|record| record.value == bytes));
    ensure!(new.is_some_and(|record| record.value == r#"{"id":"new","n":"2"}"#));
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
