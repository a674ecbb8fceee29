//! Tests processes that restart from an older snapshot of their disk.
//!
//! Such a *rollback* loses votes and acknowledged writes. The process detects it through a peer
//! that has seen the newer state, moves its data aside (*quarantines* it), and rejoins under a new
//! ID. A sole placement member instead repairs its state from the stores' reports. See
//! `docs/internals/disk-rollback.md`.
//!
//! `ClusterOptions::separate` takes the numbers of placement members, stores and routers.

use std::time::Duration;

use anyhow::{Context, ensure};
use futures::TryStreamExt;
use holdfast_client::{Client, ClientOptions, Scan, Token};
use holdfast_tests::disk_snapshot::{DiskSnapshot, was_quarantined};
use holdfast_tests::{Admin, Cluster, ClusterOptions};
use reqwest::Method;
use serde_json::json;

use crate::history::next_changes;
use crate::start_cluster;

const MINUTE: Duration = Duration::from_secs(60);

/// Takes a snapshot of a member's disk during a restart.
async fn snapshot(cluster: &Cluster, name: &str) -> anyhow::Result<DiskSnapshot> {
    cluster.stop_member(name).await?;
    let snapshot = DiskSnapshot::take(&cluster.data_dir(name))?;
    cluster.start_member(name).await?;
    wait_until_healthy(&cluster.admin()).await?;
    Ok(snapshot)
}

pub(crate) async fn roll_back(
    cluster: &Cluster,
    name: &str,
    snapshot: DiskSnapshot,
) -> anyhow::Result<()> {
    cluster.kill(name)?;
    snapshot.restore()?;
    cluster.start_member(name).await
}

pub(crate) async fn wait_until_healthy(admin: &Admin) -> anyhow::Result<()> {
    let is_healthy = async || {
        Ok(admin
            .cluster()
            .await
            .is_ok_and(|status| status["health"] == "ok"))
    };
    admin
        .wait_until("the cluster is healthy", MINUTE, is_healthy)
        .await
}

/// Rolls back store 3 after a write, and waits until it has rejoined as store 4 and has its
/// replicas again.
async fn roll_back_third_store(cluster: &Cluster) -> anyhow::Result<()> {
    let admin = cluster.admin();
    let name = cluster.store(3)?.name;
    let old = snapshot(cluster, &name).await?;
    admin
        .transfer_leader(admin.range_of("a").await?.id, 3)
        .await?;
    ensure!(cluster.client().put("a", "newer").await?.status == 201);
    roll_back(cluster, &name, old).await?;
    let is_rebuilt = async || {
        let ranges = admin.ranges().await?;
        Ok(ranges.iter().all(|range| range.voters() == [1, 2, 4]))
    };
    admin
        .wait_until("store 4 has replaced store 3", MINUTE, is_rebuilt)
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_is_rebuilt_and_counts_towards_the_quorum_again() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::default()).await?;
    roll_back_third_store(&cluster).await?;
    cluster.kill(&cluster.store(2)?.name)?;
    let client = cluster.client();
    let can_write = async || Ok(client.put("b", "after").await?.status < 300);
    cluster
        .admin()
        .wait_until("writes succeed", MINUTE, can_write)
        .await?;
    ensure!(client.get("a").await?.body == b"newer");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn placement_member_rejoins_under_a_new_id() -> anyhow::Result<()> {
    let options = ClusterOptions::separate(3, 3, 1);
    let cluster = start_cluster(options).await?;
    let admin = cluster.admin();
    let name = "placement-3";
    wait_until_healthy(&admin).await?;
    let old = snapshot(&cluster, name).await?;
    // To become leader, the member must persist a vote, which the snapshot lacks.
    cluster.expect_elections();
    let leads = async || {
        admin
            .post_json("/v1/placement/transfer-leader", &json!({"to": name}))
            .await?;
        Ok(admin
            .cluster()
            .await
            .is_ok_and(|status| status["leader"] == name))
    };
    admin.wait_until("the member leads", MINUTE, leads).await?;
    admin.split("m").await?;
    roll_back(&cluster, name, old).await?;
    let dir = cluster.member(name)?.data_dir.context("no directory")?;
    let is_reset = async || Ok(was_quarantined(&dir));
    admin
        .wait_until("the member has reset its directory", MINUTE, is_reset)
        .await?;
    admin
        .wait_until("the member leads again", MINUTE, leads)
        .await?;
    ensure!(admin.wait_settled(3, MINUTE).await?.len() == 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sole_placement_member_relearns_ids_ranges_and_stores() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(1, 3, 1)).await?;
    let admin = cluster.admin();
    let client = cluster.client();
    admin.disable_schedulers().await?;
    let settings = admin.get("/v1/config").await?;
    let old = snapshot(&cluster, "placement-1").await?;

    // The snapshot lacks a setting, a range and a store.
    admin
        .configure(json!({"history_retention_seconds": 700}))
        .await?;
    admin.split("m").await?;
    roll_back_third_store(&cluster).await?;
    ensure!(client.put("z", "kept").await?.status == 201);
    let used = admin.range_of("z").await?.id;

    roll_back(&cluster, "placement-1", old).await?;
    wait_until_healthy(&admin).await?;
    // The setting is lost. The range and the store are learned again, and a new range must not
    // reuse an ID.
    ensure!(admin.get("/v1/config").await? == settings);
    admin.split("c").await?;
    let ranges = admin.wait_settled(3, MINUTE).await?;
    ensure!(
        ranges.len() == 3 && ranges[1].id > used && ranges[2].id == used,
        "{ranges:?}"
    );
    ensure!(
        ranges.iter().all(|range| range.voters() == [1, 2, 4]),
        "{ranges:?}"
    );
    ensure!(client.get("z").await?.body == b"kept");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sole_placement_member_keeps_authentication_on() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(1, 1, 1)).await?;
    let admin = cluster.admin();
    let old = cluster.snapshot_disk("placement-1")?;

    // The first token turns authentication on. The store learns that before it is ready again.
    cluster.stop_member("store-1").await?;
    let root = json!({"name": "root", "role": "admin"});
    ensure!(admin.post_json("/v1/tokens", &root).await?.0 == 201);
    cluster.start_member("store-1").await?;

    // A router that kept running would itself remember that authentication is on.
    cluster.kill("router-1")?;
    roll_back(&cluster, "placement-1", old).await?;
    let is_detected = async || {
        Ok(cluster
            .log("placement-1")?
            .contains("disk rollback detected"))
    };
    admin
        .wait_until("the rollback is detected", MINUTE, is_detected)
        .await?;
    cluster.start_member("router-1").await?;
    ensure!(cluster.client().get("a").await?.status == 401);
    ensure!(admin.post_json("/v1/tokens", &root).await?.0 == 401);
    Ok(())
}

/// The snapshot is from the middle of a restore (`PUT /v1/restore`), which has ended since.
/// Resuming it could bring back deleted keys, so the member must accept only the `DELETE` that ends
/// it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sole_placement_member_does_not_resume_a_finished_restore() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(1, 1, 1)).await?;
    let admin = cluster.admin();
    let restore = json!({"source": "1", "revision": "1"});
    let send = async |method| admin.send_json(method, "/v1/restore", &restore).await;
    ensure!(send(Method::PUT).await?.0 == 200);
    let old = cluster.snapshot_disk("placement-1")?;
    ensure!(send(Method::DELETE).await?.0 == 200);
    ensure!(cluster.client().put("a", "in use").await?.status == 201);

    roll_back(&cluster, "placement-1", old).await?;
    let has_key = async || Ok(admin.get("/v1/ranges?key=a").await?["items"][0]["keys"] == 1);
    admin
        .wait_until("the key is reported", MINUTE, has_key)
        .await?;
    let (status, problem) = send(Method::PUT).await?;
    ensure!(
        status == 409 && problem.to_string().contains("DELETE"),
        "{problem}"
    );
    ensure!(send(Method::DELETE).await?.0 == 200);
    Ok(())
}

/// Only stores 1 and 3 have a write. Store 3 is then rolled back while store 1 is down. Stores 2
/// and 3 must not form a quorum, which would lack the write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_survives_while_its_only_other_copy_is_down() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(1, 3, 1)).await?;
    let admin = cluster.admin();
    let client = cluster.client();
    cluster.stop_member("store-3").await?;
    cluster.stop_member("store-2").await?;
    let dir = cluster
        .member("store-3")?
        .data_dir
        .context("no directory")?;
    let old = DiskSnapshot::take(&dir)?;
    cluster.spawn("store-3")?;
    let can_write = async || Ok(client.put("a", "newer").await?.status < 300);
    admin
        .wait_until("writes succeed", MINUTE, can_write)
        .await?;
    cluster.kill("store-1")?;
    cluster.kill("store-3")?;
    old.restore()?;
    cluster.spawn("store-2")?;
    cluster.spawn("store-3")?;
    let is_detected = async || Ok(was_quarantined(&dir));
    admin
        .wait_until("the rollback is detected", MINUTE, is_detected)
        .await?;
    cluster.spawn("store-1")?;
    wait_until_healthy(&admin).await?;
    ensure!(client.get("a").await?.body == b"newer");
    Ok(())
}

/// The only server is rolled back, so only a separate router has seen the newer state. It must
/// accept the older routes and access rules, keep authentication on, and have the history
/// discarded, because the cluster would otherwise reuse the lost revisions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn surviving_router_follows_a_rollback_of_all_disks() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    let admin = cluster.admin();
    let http = cluster.add_router("router").await?;
    http.put("z", "kept").await?;
    let old = cluster.snapshot_disk("server-1")?;

    // The router learns routes, revisions and access rules that the snapshot lacks.
    admin.split("m").await?;
    let client = Client::new(http.url())?;
    client.advance_revision(1 << 30).await?;
    let lost = client.put("z", "lost").await?.revision;
    let create_admin = async || {
        let root = json!({"name": "root", "role": "admin"});
        let (_, created) = admin.post_json("/v1/tokens", &root).await?;
        let options = ClientOptions {
            token: Some(Token::new(created["token"].as_str().context("no token")?)?),
            ..ClientOptions::default()
        };
        anyhow::Ok(Client::with_options(http.url(), options)?)
    };
    create_admin().await?;
    let revision_status = async || {
        anyhow::Ok(
            http.send(http.request(Method::GET, "/v1/revision"))
                .await?
                .status,
        )
    };
    let is_closed = async || Ok(revision_status().await? == 401);
    admin
        .wait_until("the router has the token", MINUTE, is_closed)
        .await?;
    roll_back(&cluster, "server-1", old).await?;

    cluster
        .await_metric("router", "holdfast_router_access_version 0")
        .await?;
    ensure!(is_closed().await?, "the rollback disabled authentication");
    let client = create_admin().await?;
    let can_read = async || Ok(matches!(client.get("z").await, Ok(Some(it)) if it.value == "kept"));
    admin
        .wait_until("the router has the old routes", MINUTE, can_read)
        .await?;
    let is_compacted = async || Ok(client.revision().await?.compact > lost);
    admin
        .wait_until("the lost revisions are compacted", MINUTE, is_compacted)
        .await?;
    let mut watch = client.watch(Scan::all()).await?;
    let written = client.put("z", "new").await?.revision;
    ensure!(next_changes(&mut watch).await?[0].revision == written);
    Ok(())
}

/// A router normally detects a rollback by a *mark*, a position in the sequencer's log that the
/// cluster no longer has. This rollback is usually too short to lose one, so the router must notice
/// that the range has lost a change that the watch has delivered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_that_saw_a_lost_write_ends_with_a_compaction_error() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    let client = Client::new(cluster.add_router("router").await?.url())?;
    client.put("z", "kept").await?;
    let mut watch = client.watch(Scan::all()).await?;
    let old = cluster.snapshot_disk("server-1")?;
    client.put("z", "lost").await?;
    next_changes(&mut watch).await?;
    roll_back(&cluster, "server-1", old).await?;

    let next = tokio::time::timeout(MINUTE, watch.try_next()).await?;
    ensure!(
        next.as_ref().is_err_and(|error| error.is_compacted()),
        "{next:?}"
    );
    Ok(())
}
