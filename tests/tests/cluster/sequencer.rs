//! Tests how requests depend on the sequencer, and that it does not need the placement driver.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, Scan};
use holdfast_tests::ClusterOptions;
use reqwest::Method;

use crate::history::next_changes;
use crate::start_cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sequencer_fails_over_without_the_placement_driver() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(1, 3, 1)).await?;
    let admin = cluster.admin();
    let client = Client::new(cluster.client().url())?;
    admin.disable_schedulers().await?;
    admin.split("m").await?;
    admin.wait_settled(3, Duration::from_secs(60)).await?;
    let leader = admin.cluster().await?["sequencer"]["leader_store"].as_u64();
    let leader = cluster.store(leader.context("the sequencer has no leader")?)?;
    let mut watches = vec![client.watch(Scan::all()).await?];
    for victim in ["placement-1", &leader.name] {
        let before = client.revision().await?.current;
        cluster.kill(victim)?;
        watches.push(client.watch(Scan::all()).await?);
        for key in ["a", "z"] {
            let revision = client.put(key, victim.to_owned()).await?.revision;
            ensure!(revision > before);
            ensure!(client.get(key).await?.context("key not found")?.value == victim);
            for watch in &mut watches {
                ensure!(next_changes(watch).await?[0].revision == revision);
            }
        }
        ensure!(client.count(Scan::all()).await?.keys == 2);
    }
    cluster.assert_no_errors()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_sequencer_quorum_writes_fail_and_gets_work() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(5)).await?;
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    // Two stores are a quorum of the range's three replicas, but not of the sequencer's five.
    let survivors = admin.range_of("k").await?.voters()[..2].to_vec();
    let survivor = cluster
        .store(survivors[0])?
        .name
        .replace("server", "router");
    let http = holdfast_tests::Client::new(cluster.member(&survivor)?.http);
    let client = Client::new(http.url())?;
    let first = client.put("k", "before").await?.revision;
    let victims: Vec<_> = (1..=5).filter(|store| !survivors.contains(store)).collect();
    for store in &victims {
        cluster.kill(&cluster.store(*store)?.name)?;
    }
    let status = async |method, path: &str| {
        let request = http.request(method, &format!("{path}?timeout_ms=2000"));
        anyhow::Ok(http.send(request).await?.status)
    };
    let is_down = async || Ok(status(Method::GET, "/v1/revision").await? == 503);
    admin
        .wait_until(
            "the sequencer's lease has expired",
            Duration::from_secs(60),
            is_down,
        )
        .await?;
    ensure!(http.get("k").await?.body == b"before");
    ensure!(status(Method::PUT, "/v1/kv/k").await? == 503);
    ensure!(http.get("k").await?.body == b"before");

    cluster.spawn(&cluster.store(victims[0])?.name)?;
    ensure!(client.put("k", "after").await?.revision > first);
    let record = client.get("k").await?.context("key not found")?;
    ensure!(record.version == 2, "the rejected write was applied");
    Ok(())
}
