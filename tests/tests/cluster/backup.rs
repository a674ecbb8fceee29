//! Tests `holdfast backup create` across compactions and rollbacks, and the endpoints that it uses.
//!
//! * A *full* backup scans all keys, and saves them in files called *chunks*. Its *checkpoint*
//!   lists the chunks so far, so that it can resume.
//! * An *incremental* backup (an *increment*) saves the changes since the last backup. A
//!   *continuous* backup (`--follow`) keeps saving increments.
//! * A *differential* backup compares all keys with the last backup. It replaces an increment if
//!   the history was compacted, or if the disks were *rolled back* to older copies.
//! * A *hold* keeps the cluster from compacting history that a backup still needs.
//! * A *mark* is a position in the sequencer's log. A backup saves one to detect a rollback.
//!
//! The exit code 3 means "not found", and 4 "precondition failed".

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::TryStreamExt;
use holdfast_backup::catalog::{Catalog, Target};
use holdfast_backup::format::{CHECKPOINT, Entry, Kind, Manifest};
use holdfast_backup::scope::Scope;
use holdfast_backup::storage::Storage;
use holdfast_backup::writer::Writer;
use holdfast_client::{Client, Operation, Scan};
use holdfast_tests::{Cluster, ClusterOptions};
use reqwest::Method;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::disk_rollback;
use crate::history::next_changes;
use crate::{PROGRAM, start_cluster};

const TIMEOUT: Duration = Duration::from_secs(60);

fn command(cluster: &Cluster, args: &str) -> Result<Command> {
    let mut command = Command::new(PROGRAM);
    command
        .arg("backup")
        .args(args.split(' '))
        .arg(cluster.dir().join("backup"))
        .env("HOLDFAST_ROUTER", cluster.member("router-1")?.http)
        .env("HOLDFAST_PLACEMENT", cluster.member("placement-1")?.http)
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    Ok(command)
}

/// Runs a command, checks its exit code, and returns stdout followed by stderr.
async fn backup(cluster: &Cluster, args: &str, code: i32) -> Result<String> {
    let output = command(cluster, args)?.output().await?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.code() == Some(code), "{args}: {text}");
    Ok(text)
}

/// Requests compaction of all history. Returns true unless a hold prevents it.
async fn compact(cluster: &Cluster, client: &Client) -> Result<bool> {
    let http = cluster.client();
    let revision = client.revision().await?.current;
    let request = http.request(Method::POST, "/v3/kv/compaction");
    ensure!(
        http.send(request.json(&json!({"revision": revision})))
            .await?
            .status
            == 200
    );
    Ok(client.revision().await?.compact == revision)
}

async fn status(cluster: &Cluster) -> Result<Value> {
    Ok(cluster.admin().cluster().await?["backup"].take())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_continues_across_compactions() -> Result<()> {
    let cluster = &start_cluster(ClusterOptions::servers(1)).await?;
    let client = &Client::new(&cluster.member("router-1")?.http)?;
    for key in ["k/changed", "k/deleted", "k/same"] {
        client.put(key, "1").await?;
    }
    backup(cluster, "ls", 3).await?;
    ensure!(status(cluster).await?.is_null());
    ensure!(
        backup(cluster, "create", 0)
            .await?
            .starts_with("full backup")
    );

    // After a compaction, the next backup is differential. It has the three changed keys, but
    // cannot restore a revision between the two backups.
    client.put("k/changed", "2").await?;
    let skipped = client.revision().await?.current;
    client.delete("k/deleted").await?;
    client.put("k/new", "2").await?;
    ensure!(compact(cluster, client).await?, "the hold was not released");
    let text = backup(cluster, "create", 0).await?;
    ensure!(
        text.starts_with("differential") && text.contains(": 3 rows"),
        "{text}"
    );
    backup(
        cluster,
        &format!("restore --prefix k/ --to-revision {skipped}"),
        4,
    )
    .await?;

    // A continuous backup excludes a second one. Its hold outlives its process, so the next backup
    // can still be incremental.
    let mut killed = follow(cluster).await?;
    backup(cluster, "create", 4).await?;
    killed.kill().await?;
    client.put("k/new", "3").await?;
    // The last revision arrives in several fragments.
    let puts = Vec::from_iter((0..1_024).map(|n| Operation::put(format!("k/many/{n}"), "")));
    client.batch(&puts).await?;
    let first = client.put("k/many/", "").await?.revision;
    ensure!(
        client
            .delete_range_if(b"k/many/", b"k/many0", first)
            .await?
    );
    ensure!(
        !compact(cluster, client).await?,
        "the hold ended with the process"
    );
    ensure!(
        backup(cluster, "create", 0)
            .await?
            .starts_with("incremental")
    );

    // A continuous backup that is stopped cleanly saves the last changes.
    let stopped = follow(cluster).await?;
    client.put("k/last", "4").await?;
    stop(stopped).await?;
    ensure!(status(cluster).await?["continuous"] == false);
    restore_undoes_deletes(cluster, client).await?;

    // Pruning removes everything before the new full backup.
    backup(cluster, "create --full", 0).await?;
    backup(cluster, "prune --keep 1", 0).await?;
    let text = backup(cluster, "verify", 0).await?;
    ensure!(
        text.contains("full") && !text.contains("differential"),
        "{text}"
    );
    restore_undoes_deletes(cluster, client).await?;
    cluster.assert_no_errors()
}

fn location(cluster: &Cluster) -> Result<Storage> {
    let path = cluster.dir().join("backup");
    Ok(Storage::open(&path.to_string_lossy(), true)?)
}

/// Waits until a scan has saved a chunk that starts at `key`, and returns its checkpoint.
async fn await_chunk(cluster: &Cluster, key: &str) -> Result<Manifest> {
    let storage = location(cluster)?;
    let is_saved = async || {
        let checkpoint = storage.read::<Manifest>(CHECKPOINT).await?;
        Ok(checkpoint.is_some_and(|it| it.chunks.iter().any(|chunk| chunk.min_key == key)))
    };
    cluster
        .admin()
        .wait_until("the chunk is saved", TIMEOUT, is_saved)
        .await?;
    storage.read(CHECKPOINT).await?.context("no checkpoint")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn increments_continue_during_a_full_backup_that_is_resumed() -> Result<()> {
    let cluster = &start_cluster(ClusterOptions::servers(1)).await?;
    let client = &Client::new(cluster.client().url())?;
    cluster.admin().disable_schedulers().await?;
    client.put("k/big", vec![7; 4 << 20]).await?;
    for key in ["k/changed", "k/deleted", "k/same"] {
        client.put(key, "1").await?;
    }
    backup(cluster, "create", 0).await?;

    // The first key fills a chunk, and the rate limit then stops the scan for weeks.
    let args = "create --full --follow --interval 100ms --rate-limit 1";
    let mut follower = command(cluster, args)?.spawn()?;
    await_chunk(cluster, "k/big").await?;
    client.delete("k/deleted").await?;
    let revision = client.put("k/changed", "2").await?.revision;
    let latest = async || {
        let catalog = Catalog::load(location(cluster)?).await?;
        anyhow::Ok(catalog.resolve(Target::Latest).await?)
    };
    let is_saved = async || Ok(latest().await?.revision >= revision);
    cluster
        .admin()
        .wait_until("an increment is saved", TIMEOUT, is_saved)
        .await?;
    ensure!(latest().await?.last.base.sequence == 1, "the scan ended");
    follower.kill().await?;

    client.put("k/new", "3").await?;
    ensure!(!compact(cluster, client).await?, "the scan has no hold");
    let text = backup(cluster, "create", 0).await?;
    ensure!(text.contains("resuming the full backup"), "{text}");

    // The new full backup needs files that are named after the pruned manifests.
    backup(cluster, "prune --keep 1", 0).await?;
    backup(cluster, "verify", 0).await?;
    let point = latest().await?;
    let full = point.manifests().next().context("no manifest")?;
    ensure!(full.rows() == 4 && !full.changes.is_empty(), "{full:?}");
    restore_undoes_deletes(cluster, client).await?;

    // Without its history, a scan starts again, and the chunk that it had saved is removed.
    backup(cluster, "create", 0).await?;
    let mut killed = command(cluster, "create --full --rate-limit 1")?.spawn()?;
    let abandoned = await_chunk(cluster, "k/big").await?;
    killed.kill().await?;
    let revision = client.put("k/big", "small").await?.revision;
    client.discard_history(revision).await?;
    let text = backup(cluster, "create --full", 0).await?;
    ensure!(text.contains("starting again"), "{text}");
    let chunk = abandoned.chunks[0].file;
    ensure!(location(cluster)?.read_checked(chunk).await.is_err());
    restore_undoes_deletes(cluster, client).await?;
    cluster.assert_no_errors()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_are_scanned_independently_at_one_revision() -> Result<()> {
    let cluster = &start_cluster(ClusterOptions::servers(1)).await?;
    let client = &Client::new(cluster.client().url())?;
    lose_middle_range(cluster, client).await?;

    // The last range is saved while the one before it is unavailable.
    let mut killed = command(cluster, "create")?.spawn()?;
    let revision = await_chunk(cluster, "n").await?.end.revision;
    killed.kill().await?;
    cluster.start_member("store-2").await?;
    for key in ["m", "m2", "n", "z"] {
        client.put(key, "2").await?;
    }
    let text = backup(cluster, "create", 0).await?;
    ensure!(text.contains("resuming the full backup"), "{text}");

    let catalog = Catalog::load(location(cluster)?).await?;
    let full = catalog.manifest(1).await?;
    let mut saved = Vec::new();
    for chunk in &full.chunks {
        let entries = catalog.storage.read_data::<Entry>(chunk.file).await?;
        saved.extend(entries.into_iter().map(Entry::into_row));
    }
    let rows = client.scan(Scan::all().at(revision));
    let rows = rows.map_ok(|row| (row.key, Some(row.record)));
    assert_eq!(saved, rows.try_collect::<Vec<_>>().await?);
    ensure!(saved.len() == 3 && full.end.revision == revision);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_does_not_combine_two_histories() -> Result<()> {
    let cluster = &start_cluster(ClusterOptions::servers(1)).await?;
    let client = &Client::new(&cluster.member("router-1")?.http)?;
    client.put("k/kept", "1").await?;
    let roll_back = async |snapshot| {
        disk_rollback::roll_back(cluster, "server-1", snapshot).await?;
        let can_write = async || Ok(client.put("k/later", "1").await.is_ok());
        cluster
            .admin()
            .wait_until("writes succeed", TIMEOUT, can_write)
            .await
    };

    // The cluster keeps the last increment, but loses a change that the backup has received since.
    let follower = follow(cluster).await?;
    let snapshot = cluster.snapshot_disk("server-1")?;
    let mut watch = client.watch(Scan::all()).await?;
    for key in ["k/lost", "k/lost-too"] {
        client.put(key, "1").await?;
        next_changes(&mut watch).await?;
    }
    roll_back(snapshot).await?;
    stop(follower).await?;
    restore_undoes_deletes(cluster, client).await?;

    // The cluster loses an increment, and restarts first above and then below its revision.
    for lost_revision in [1, 1 << 30] {
        let snapshot = cluster.snapshot_disk("server-1")?;
        client.advance_revision(lost_revision).await?;
        client.delete("k/kept").await?;
        let lost = client.revision().await?.current;
        backup(cluster, "create", 0).await?;
        roll_back(snapshot).await?;
        let text = backup(cluster, "create", 0).await?;
        restore_undoes_deletes(cluster, client).await?;
        ensure!(text.contains("rolled back"), "{text}");
        ensure!(client.revision().await?.compact > lost);
    }

    // After a restart of all stores, the sequencer's mark does not prove that they have the data.
    for kind in ["incremental", "differential"] {
        backup(cluster, "create", 0).await?;
        if kind == "differential" {
            save_lost_delete(cluster, client).await?;
        }
        roll_back(cluster.snapshot_disk("server-1")?).await?;
        let text = backup(cluster, "create", 0).await?;
        ensure!(text.starts_with(kind), "{text}");
    }
    restore_undoes_deletes(cluster, client).await
}

/// Saves a delete that the cluster lacks, as if a store had lost it but the sequencer had kept the
/// later mark. Real snapshots have that effect only if they are taken within milliseconds.
async fn save_lost_delete(cluster: &Cluster, client: &Client) -> Result<()> {
    let storage = location(cluster)?;
    let id = client.status().await?.cluster;
    let mut writer = Writer::open(storage, &id, &Scope::default(), false).await?;
    let last = writer.last.clone().context("no backup")?;
    let mut manifest = writer.manifest(Kind::Incremental, last.end, last.metadata);
    manifest.origin = last.origin;
    writer
        .push(Entry::delete("k/kept".into(), last.end.revision))
        .await?;
    writer.commit(manifest).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partial_backup_does_not_need_a_lost_range() -> Result<()> {
    let options = ClusterOptions::servers(1);
    let cluster = &start_cluster(options).await?;
    let admin = cluster.admin();
    let client = &Client::new(cluster.client().url())?;
    lose_middle_range(cluster, client).await?;

    // Each kind of backup works if it excludes the lost range, from `m` to `n` (`\x6e`). A partial
    // backup does not count as the cluster's backup in its status.
    for kind in ["full", "differential", "incremental"] {
        for prefix in ["b", "z"] {
            client.put(format!("{prefix}/{kind}"), "1").await?;
        }
        ensure!(kind != "differential" || compact(cluster, client).await?);
        let text = backup(cluster, r"create --exclude m/ --exclude-span m \x6e", 0).await?;
        ensure!(text.starts_with(kind), "{text}");
    }
    backup(cluster, "create --include a", 4).await?;
    ensure!(status(cluster).await?.is_null());

    // The placement driver rejects a restore into a cluster that has keys.
    let has_keys =
        async || Ok(admin.get("/v1/ranges").await?["items"][1]["keys"].as_u64() > Some(0));
    admin
        .wait_until("the keys are reported", TIMEOUT, has_keys)
        .await?;
    let record = json!({"source": "x", "revision": "1"});
    ensure!(
        admin
            .send_json(Method::PUT, "/v1/restore", &record)
            .await?
            .0
            == 409
    );

    // The store returns, and no backup or watch may rely on the history that it might have lost.
    let before = client.revision().await?.current;
    cluster.spawn_with("store-2", &["--accept-rollback"])?;
    let is_discarded = async || Ok(client.revision().await?.compact > before);
    admin
        .wait_until("the history is discarded", TIMEOUT, is_discarded)
        .await?;

    let target = &cluster.start_another(options).await?;
    std::fs::rename(cluster.dir().join("backup"), target.dir().join("backup"))?;
    for args in ["ls", "verify", "restore"] {
        let text = backup(target, args, 0).await?;
        ensure!(
            text.contains(r#"partial: it has all keys except those with prefix "m/""#),
            "{text}"
        );
    }
    let restored = Client::new(target.client().url())?;
    ensure!(restored.count(Scan::all()).await?.keys == 8);
    Ok(())
}

/// Gives each of the keys `a`, `m` and `n` a range, and kills `store-2`, the only one that has `m`.
async fn lose_middle_range(cluster: &Cluster, client: &Client) -> Result<()> {
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    admin
        .configure(json!({"replication_factor": 1, "schedulers": {"repair": false}}))
        .await?;
    for key in ["a", "m", "n"] {
        client.put(key, "1").await?;
        admin.split(key).await?;
    }
    cluster.add_store("store-2").await?;
    let lost = admin.range_of("m").await?.id;
    let has_moved = async || Ok(admin.move_replica(lost, 1, 2).await.is_ok());
    admin
        .wait_until("the range has moved", TIMEOUT, has_moved)
        .await?;
    cluster.kill("store-2")?;
    Ok(())
}

/// Makes a continuous backup save its last increment.
async fn stop(mut follower: tokio::process::Child) -> Result<()> {
    let pid = follower.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    kill_process(pid.context("the backup has exited")?, Signal::TERM)?;
    ensure!(follower.wait().await?.success());
    Ok(())
}

/// Starts a continuous backup with so long an interval that it saves its next increment only when
/// it is stopped.
async fn follow(cluster: &Cluster) -> Result<tokio::process::Child> {
    let child = command(cluster, "create --follow --interval 1h")?.spawn()?;
    let is_following = async || Ok(status(cluster).await?["continuous"] == true);
    cluster
        .admin()
        .wait_until("the backup is continuous", TIMEOUT, is_following)
        .await?;
    cluster
        .await_metric("placement-1", "holdfast_placement_backup_continuous 1")
        .await?;
    Ok(child)
}

/// Checks that the newest backup matches the cluster: deletes all keys, and restores them from it.
async fn restore_undoes_deletes(cluster: &Cluster, client: &Client) -> Result<()> {
    let rows = || {
        let rows = client
            .scan(Scan::all())
            .map_ok(|row| (row.key, row.record.value));
        rows.try_collect::<Vec<_>>()
    };
    let before = rows().await?;
    for (key, _) in &before {
        client.delete(key).await?;
    }
    backup(cluster, "restore --prefix k/", 0).await?;
    assert_eq!(rows().await?, before);
    Ok(())
}
