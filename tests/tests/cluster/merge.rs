//! Tests range merges: manual merges under load with leader transfers and a store crash, and
//! automatic merges.

use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::{Admin, ClusterOptions, Writers, check_tiling};
use serde_json::json;

use crate::start_cluster;

const MINUTE: Duration = Duration::from_secs(60);

/// Merges the first range with its right neighbor. Retries, because a merge is rolled back if a
/// store is down.
pub(crate) async fn merge_first(admin: &Admin) -> anyhow::Result<()> {
    let before = admin.ranges().await?.len();
    admin
        .wait_until("the first two ranges are merged", MINUTE, async || {
            let ranges = admin.ranges().await?;
            if ranges.len() == before {
                let _ = admin
                    .post(&format!("/v1/ranges/{}/merge?wait=true", ranges[0].id))
                    .await;
            }
            Ok(admin.ranges().await?.len() < before)
        })
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_merge_despite_leader_transfers_and_a_crash() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::default().heavy()).await?;
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    for key in ["b", "d", "f", "h", "j", "l"] {
        admin.split(key).await?;
    }
    admin.wait_settled(3, MINUTE).await?;
    let writers = Writers::start(
        &cluster.client(),
        &["a", "c", "e", "g", "i", "k", "m"],
        8,
        4,
    );

    // Transfer a leader before each merge, to cover different placements of the two leaders.
    for store in 1..=3 {
        let right = &admin.ranges().await?[1];
        if right.leader_store != Some(store) {
            admin.transfer_leader(right.id, store).await?;
        }
        merge_first(&admin).await?;
    }
    // Kill the store that leads the source range in the middle of a merge.
    let ranges = admin.ranges().await?;
    let victim = cluster
        .store(ranges[1].leader_store.expect("no leader"))?
        .name;
    let merging = tokio::spawn({
        let admin = cluster.admin_avoiding(&victim);
        let id = ranges[0].id;
        async move { admin.post(&format!("/v1/ranges/{id}/merge")).await }
    });
    cluster.kill(&victim)?;
    merging.await??;
    cluster.start_member(&victim).await?;
    admin.wait_settled(3, MINUTE).await?;
    while admin.ranges().await?.len() > 1 {
        merge_first(&admin).await?;
    }

    let history = writers.stop().await?;
    history.verify(&cluster.client()).await?;
    let ranges = admin.wait_settled(3, MINUTE).await?;
    check_tiling(&ranges)?;
    ensure!(ranges.len() == 1, "{ranges:#?}");
    // Every store has removed its replicas of the merged ranges.
    admin
        .wait_until("one replica on each store", MINUTE, async || {
            let stores = admin.get("/v1/stores").await?;
            let stores = stores["items"].as_array().cloned().unwrap_or_default();
            Ok(stores.iter().all(|store| store["ranges"] == 1))
        })
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_idle_ranges_merge_across_stores_unless_split_by_hand() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(4)).await?;
    let admin = cluster.admin();
    admin.split("l").await?;
    let temporary = ["b", "d", "f", "h", "j", "n", "p", "r", "t", "v"];
    admin.presplit(&temporary.map(String::from)).await?;
    ensure!(cluster.client().put("m", "kept").await?.status == 201);
    admin.configure(json!({"merge_after_ms": 0})).await?;
    admin
        .wait_until("two ranges", MINUTE, async || {
            Ok(admin.ranges().await?.len() == 2)
        })
        .await?;
    let right = &admin.get("/v1/ranges").await?["items"][1];
    ensure!(
        right["start"] == "l" && right["manual_split"] == true,
        "{right}"
    );
    let read = cluster.client().get("m").await?;
    ensure!(read.status == 200 && read.body == b"kept", "{read:?}");
    check_tiling(&admin.wait_settled(3, MINUTE).await?)?;
    cluster.assert_no_errors()
}
