//! Tests on-disk corruption: the store detects it, quarantines its data, and is rebuilt from the
//! other replicas under a new ID.
//!
//! A store that finds corruption writes the marker file `QUARANTINE`. If the placement driver
//! agrees to mark it as lost, it moves its data into a `quarantine-*` directory and registers as a
//! new store.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::{Admin, Cluster, ClusterOptions, Writers};
use serde_json::{Value, json};

use crate::start_cluster;

pub(crate) const MINUTE: Duration = Duration::from_secs(60);
const PREFIXES: [&str; 3] = ["a", "b", "c"];
pub(crate) const PAGE: u64 = 4096;

/// Corrupts the data directory of a stopped store.
type CorruptFn = fn(&Path) -> anyhow::Result<()>;

/// Returns the path of a database's newest WAL file and the offset at which its content ends.
fn newest_wal(database: &Path) -> anyhow::Result<(PathBuf, u64)> {
    let mut wal_files = files(database)?;
    wal_files.retain(|path| path.extension().is_some_and(|extension| extension == "jnl"));
    let path = wal_files.pop().context("no WAL file")?;
    let content = fs::read(&path)?;
    let last = content
        .iter()
        .rposition(|byte| *byte != 0)
        .context("WAL file is empty")?;
    Ok((path, last as u64 + 1))
}

pub(crate) fn files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).with_context(|| dir.display().to_string())?;
    let mut files: Vec<_> = entries
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<_, _>>()?;
    files.sort();
    Ok(files)
}

pub(crate) fn flip_bit(path: &Path, offset: u64) -> anyhow::Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    Ok(file.write_all_at(&[byte[0] ^ 0x20], offset)?)
}

fn flip_bit_in_raft_wal(dir: &Path) -> anyhow::Result<()> {
    let (path, end) = newest_wal(&dir.join("raft"))?;
    flip_bit(&path, end / 2)
}

fn zero_page_in_raft_wal(dir: &Path) -> anyhow::Result<()> {
    let (path, end) = newest_wal(&dir.join("raft"))?;
    let file = OpenOptions::new().write(true).open(path)?;
    Ok(file.write_all_at(&[0; PAGE as usize], end / 2 / PAGE * PAGE)?)
}

fn truncate_raft_wal(dir: &Path) -> anyhow::Result<()> {
    let (path, end) = newest_wal(&dir.join("raft"))?;
    Ok(OpenOptions::new()
        .write(true)
        .open(path)?
        .set_len(end * 2 / 3)?)
}

/// Without its manifest, fjall treats a keyspace as incompletely created and deletes it.
fn delete_manifest(dir: &Path) -> anyhow::Result<()> {
    Ok(fs::remove_file(dir.join("data/keyspaces/1/current"))?)
}

/// Requires a store that was rebuilt before. These tests write too little for a flush, but a
/// rebuilt store has received its rows as Raft snapshots, which it ingests as SSTs.
fn truncate_ssts(dir: &Path) -> anyhow::Result<()> {
    let ssts = files(&dir.join("data/keyspaces/1/tables"))?;
    ensure!(!ssts.is_empty(), "store has no SSTs");
    for sst in ssts {
        let len = sst.metadata()?.len();
        OpenOptions::new()
            .write(true)
            .open(sst)?
            .set_len(len - 10)?;
    }
    Ok(())
}

fn flip_bits_in_ssts(dir: &Path) -> anyhow::Result<()> {
    let ssts = files(&dir.join("data/keyspaces/1/tables"))?;
    ensure!(!ssts.is_empty(), "store has no SSTs");
    for sst in ssts {
        let len = sst.metadata()?.len();
        (0..len)
            .step_by(PAGE as usize)
            .try_for_each(|offset| flip_bit(&sst, offset))?;
    }
    Ok(())
}

pub(crate) async fn store_id(admin: &Admin, name: &str) -> anyhow::Result<Option<u64>> {
    let stores = admin.get("/v1/stores").await?;
    let stores = stores["items"].as_array().cloned().unwrap_or_default();
    let up = stores
        .iter()
        .find(|store| store["name"] == name && store["state"] == "up");
    Ok(up.and_then(|store| store["id"].as_u64()))
}

/// Waits until the named store has a new ID, the old store is removed, and every range is fully
/// replicated.
pub(crate) async fn wait_until_rebuilt(
    cluster: &Cluster,
    name: &str,
    old_id: u64,
) -> anyhow::Result<()> {
    let admin = cluster.admin();
    let has_new_id = async || Ok(store_id(&admin, name).await?.is_some_and(|id| id != old_id));
    admin
        .wait_until("the store has a new ID", MINUTE, has_new_id)
        .await?;
    let is_removed = async || {
        let old = admin.get(&format!("/v1/stores/{old_id}")).await?;
        ensure!(old["state"] == "lost" || old["state"] == "removed", "{old}");
        Ok(old["state"] == "removed")
    };
    admin
        .wait_until("the old store is removed", MINUTE, is_removed)
        .await?;
    admin.wait_settled(3, MINUTE).await?;
    let dir = cluster
        .member(name)?
        .data_dir
        .context("member has no data directory")?;
    let quarantined = files(&dir)?.into_iter().filter(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with("quarantine-")
    });
    ensure!(
        quarantined.count() > 0,
        "the corrupt data was not kept in quarantine"
    );
    Ok(())
}

/// Makes each replica of every range the leader, one at a time, and verifies all acknowledged
/// writes each time.
async fn verify_on_every_replica(
    cluster: &Cluster,
    history: &holdfast_tests::WriteHistory,
) -> anyhow::Result<()> {
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    for index in 0..3 {
        for range in admin.wait_settled(3, MINUTE).await? {
            transfer_leader(&admin, range.id, range.voters()[index]).await?;
        }
        history.verify(&cluster.client()).await?;
    }
    Ok(())
}

async fn transfer_leader(admin: &Admin, range: u64, store: u64) -> anyhow::Result<()> {
    let path = format!("/v1/ranges/{range}/transfer-leader?wait=true");
    let is_transferred = async || {
        let (_, response): (_, Value) = admin.post_json(&path, &json!({"to_store": store})).await?;
        Ok(response["state"] == "done")
    };
    admin
        .wait_until("leadership is transferred", MINUTE, is_transferred)
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_corrupt_at_startup_is_rebuilt_under_load() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::default().heavy()).await?;
    let admin = cluster.admin();
    for key in ["b", "c"] {
        admin.split(key).await?;
    }
    admin.wait_settled(3, MINUTE).await?;
    let writers = Writers::start(&cluster.client(), &PREFIXES, 12, 10);
    let corruptions: [(&str, CorruptFn); 5] = [
        ("server-1", flip_bit_in_raft_wal),
        ("server-2", zero_page_in_raft_wal),
        ("server-3", delete_manifest),
        ("server-1", truncate_raft_wal),
        ("server-2", truncate_ssts),
    ];
    for (name, corrupt) in corruptions {
        let id = store_id(&admin, name)
            .await?
            .context("store ID is unknown")?;
        writers.wait_for_progress(300, MINUTE).await?;
        cluster.kill(name)?;
        corrupt(
            &cluster
                .member(name)?
                .data_dir
                .context("member has no data directory")?,
        )?;
        cluster.start_member(name).await?;
        wait_until_rebuilt(&cluster, name, id)
            .await
            .with_context(|| format!("{name}, store {id}"))?;
    }
    let history = writers.stop().await?;
    history.verify(&cluster.client()).await?;
    verify_on_every_replica(&cluster, &history).await
}

/// Waits until the process has exited with code 7, which stands for corruption.
pub(crate) async fn wait_for_corruption_exit(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let status = cluster.wait_for_exit(name).await?;
    ensure!(status.code() == Some(7), "{name} ended with {status}");
    let dir = cluster
        .member(name)?
        .data_dir
        .context("member has no data directory")?;
    ensure!(
        dir.join("QUARANTINE").exists(),
        "data directory has no quarantine marker"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_exits_on_corruption_found_at_runtime() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::default().heavy()).await?;
    let admin = cluster.admin();
    let writers = Writers::start(&cluster.client(), &PREFIXES, 12, 40);
    writers.wait_for_progress(2_000, MINUTE).await?;
    // Rebuild the store once, so that its rows are in SSTs.
    let id = store_id(&admin, "server-2")
        .await?
        .context("store ID is unknown")?;
    cluster.kill("server-2")?;
    let dir = cluster
        .member("server-2")?
        .data_dir
        .context("member has no data directory")?;
    delete_manifest(&dir)?;
    cluster.start_member("server-2").await?;
    wait_until_rebuilt(&cluster, "server-2", id).await?;
    let history = writers.stop().await?;

    let id = store_id(&admin, "server-2")
        .await?
        .context("store ID is unknown")?;
    admin.disable_schedulers().await?;
    // Restart the store, so that none of its rows are cached.
    cluster.kill("server-2")?;
    flip_bits_in_ssts(&dir)?;
    cluster.spawn("server-2")?;
    // A read from this store must fail rather than return wrong data, and is then retried on
    // another replica.
    let client = cluster.client();
    let is_detected = async || {
        for range in admin.ranges().await? {
            // The store may exit before it leads all ranges.
            let path = format!("/v1/ranges/{}/transfer-leader?wait=true", range.id);
            admin.post_json(&path, &json!({"to_store": id})).await?;
        }
        if let Ok(rows) = client.scan_all().await {
            history.check_scan(&rows)?;
        }
        // The store rebuilds itself without exiting if startup reads one of the corrupt blocks.
        let is_new = store_id(&admin, "server-2")
            .await?
            .is_some_and(|it| it != id);
        Ok(is_new || cluster.member("server-2")?.pid.is_none())
    };
    admin
        .wait_until("the store detects the corruption", MINUTE, is_detected)
        .await?;
    if cluster.member("server-2")?.pid.is_none() {
        wait_for_corruption_exit(&cluster, "server-2").await?;
        history.verify(&client).await?;
        cluster.start_member("server-2").await?;
    }
    wait_until_rebuilt(&cluster, "server-2", id).await?;
    verify_on_every_replica(&cluster, &history).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_store_with_the_only_replica_is_not_rebuilt() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    let admin = cluster.admin();
    let client = cluster.client();
    for n in 0..200 {
        ensure!(client.put(format!("a{n}"), "value").await?.status < 300);
    }
    cluster.kill("server-1")?;
    let dir = cluster
        .member("server-1")?
        .data_dir
        .context("member has no data directory")?;
    let (path, end) = newest_wal(&dir.join("raft"))?;
    flip_bit(&path, end / 2)?;
    cluster.spawn("server-1")?;
    let is_rejected = async || {
        Ok(cluster
            .log("server-1")?
            .contains("cannot be marked as lost"))
    };
    admin
        .wait_until("the rebuild is rejected", MINUTE, is_rejected)
        .await?;
    ensure!(dir.join("raft").exists() && dir.join("QUARANTINE").exists());
    let store = admin.get("/v1/stores/1").await?;
    ensure!(
        store["state"] != "lost" && store["state"] != "removed",
        "{store}"
    );
    Ok(())
}
