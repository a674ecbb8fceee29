//! Tests adding, draining and decommissioning stores, and moving replicas manually and by the
//! schedulers.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::{Admin, ClusterOptions, Writers, check_tiling};

use crate::start_cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn range_moves_to_a_new_store_under_load() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::default().heavy()).await?;
    cluster.admin().disable_schedulers().await?;
    cluster.admin().split("m").await?;
    let writers = Writers::start(&cluster.client(), &["a", "z"], 16, 4);
    cluster.add_server("node5").await?;
    let new_store = cluster
        .member("node5")?
        .id
        .expect("store has not registered");

    cluster
        .admin()
        .wait_settled(3, Duration::from_secs(30))
        .await?;
    let source_range = cluster.admin().range_of("z").await?;
    let from = source_range.leader_store.expect("no leader");
    cluster
        .admin()
        .move_replica(source_range.id, from, new_store)
        .await?;
    cluster
        .admin()
        .transfer_leader(source_range.id, new_store)
        .await?;

    let history = writers.stop().await?;
    history.verify_no_failures(&cluster.client()).await?;
    let ranges = cluster
        .admin()
        .wait_settled(3, Duration::from_secs(30))
        .await?;
    check_tiling(&ranges)?;
    let moved = ranges
        .iter()
        .find(|range| range.id == source_range.id)
        .expect("moved range still exists");
    ensure!(
        moved.voters().contains(&new_store) && !moved.voters().contains(&from),
        "{moved:?}"
    );
    cluster.assert_no_errors()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_server_grows_to_three() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    ensure!(cluster.client().put("k", "alone").await?.status == 201);
    cluster.add_server("second").await?;
    cluster.add_server("third").await?;
    cluster
        .admin()
        .wait_settled(3, Duration::from_secs(30))
        .await?;
    cluster.kill("server-1")?;
    let read = cluster.client().get("k").await?;
    ensure!(read.status == 200 && read.body == b"alone", "{read:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_are_added_and_removed_under_load() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::default().heavy()).await?;
    let admin = cluster.admin();
    for key in ["b", "d", "f", "h", "j", "l", "n", "p", "r", "t", "v"] {
        admin.split(key).await?;
    }
    admin.wait_settled(3, Duration::from_secs(30)).await?;
    let (status, reason) = admin.post("/v1/stores/1/decommission").await?;
    ensure!(
        status == 409,
        "decommission must be rejected, two stores cannot hold three replicas: {reason}"
    );

    // Store 1 is removed below, and its server then stops serving. So connect to the others.
    let leaving = cluster.store(1)?.name;
    let admin = cluster.admin_avoiding(&leaving);
    let client = cluster.client_avoiding(&leaving);
    let writers = Writers::start(&client, &["a", "g", "m", "s", "y"], 8, 4);
    cluster.add_server("node4").await?;
    cluster.add_server("node5").await?;
    // The 12 ranges have 36 replicas, so each of the five stores should get about 7. The leaders
    // are not checked, because with so few ranges they are spread only if a store is busy.
    let minute = Duration::from_secs(60);
    let is_balanced = async || {
        let counts = count_per_store(&admin).await?;
        Ok(counts.len() == 5 && counts.values().all(|replicas| (6..=9).contains(replicas)))
    };
    admin
        .wait_until("ranges are balanced over five stores", minute, is_balanced)
        .await?;

    // A server that is drained or removed gives up the placement leadership, so let the admin
    // client retry during the election.
    cluster.expect_elections();
    let (status, store) = admin.post("/v1/stores/2/drain?wait=true").await?;
    ensure!(
        status == 200 && store["drain"]["leaders_left"] == 0,
        "{store}"
    );
    let (_, plan) = admin.post("/v1/stores/1/decommission?dry_run=true").await?;
    ensure!(
        plan["possible"] == true && plan["moves"] != serde_json::json!([]),
        "{plan}"
    );
    let (status, store) = admin.post("/v1/stores/1/decommission?wait=true").await?;
    ensure!(status == 200 && store["state"] == "removed", "{store}");
    let (status, store) = admin.post("/v1/stores/2/resume").await?;
    ensure!(status == 200 && store["drain"].is_null(), "{store}");

    // The removed server may have led the placement driver. Its successor lists a store as suspect
    // until the first heartbeat.
    let is_up = async || Ok(admin.get("/v1/stores/2").await?["state"] == "up");
    admin.wait_until("store 2 is up", minute, is_up).await?;

    let history = writers.stop().await?;
    history.verify_no_failures(&client).await?;
    let ranges = admin.wait_settled(3, minute).await?;
    ensure!(
        ranges.iter().all(|range| !range.voters().contains(&1)),
        "{ranges:#?}"
    );
    Ok(())
}

/// Returns the replica count of each store.
async fn count_per_store(admin: &Admin) -> anyhow::Result<BTreeMap<u64, usize>> {
    let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
    for range in admin.ranges().await? {
        for replica in &range.replicas {
            *counts.entry(replica.store_id).or_default() += 1;
        }
    }
    Ok(counts)
}
