//! Tests a placement driver that loses its data directory, either temporarily or permanently.
//!
//! After a permanent loss, a new placement driver is started with `--adopt` and the old cluster ID.
//! This *adoption* rebuilds the range map from the stores' reports. The settings are lost, so all
//! schedulers stay off until an administrator sets them again.

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_client::{Client, ClientOptions, TlsOptions, Token};
use holdfast_tests::{Admin, ClusterOptions, TlsCluster};
use serde_json::json;

use crate::{PROGRAM, start_cluster};

const MINUTE: Duration = Duration::from_secs(60);

/// The only placement member.
const PLACEMENT: &str = "placement-1";

/// Waits until the placement driver reports a healthy cluster with `ranges` ranges. Repair may be
/// off, as it is after an adoption.
async fn wait_until_healthy(admin: &Admin, ranges: usize) -> anyhow::Result<()> {
    let is_healthy = async || {
        let Ok(status) = admin.cluster().await else {
            return Ok(false);
        };
        let mut problems = status["problems"].as_array().into_iter().flatten();
        Ok(
            problems.all(|problem| problem["check"] == "repair_disabled")
                && status["counts"]["ranges"] == ranges,
        )
    };
    admin
        .wait_until(
            "the cluster is healthy and all ranges are known",
            MINUTE,
            is_healthy,
        )
        .await
}

/// The placement driver restarts without its data and bootstraps a new cluster. Stores must not
/// conclude that they were removed and stop serving, and routers must keep their ranges and tokens.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_placement_driver_does_not_disrupt_the_cluster() -> anyhow::Result<()> {
    let cluster = TlsCluster::start_with(PROGRAM, ClusterOptions::separate(1, 3, 2)).await?;
    let admin = cluster.admin();
    admin.wait_settled(3, MINUTE).await?;
    let (_, token) = cluster.create_token("root", "admin").await?;
    let options = ClientOptions {
        tls: Some(TlsOptions::from_ca(cluster.ca()?)),
        token: Some(Token::new(&token)?),
        ..ClientOptions::default()
    };
    let client = Client::with_options(&cluster.url("router-1")?, options)?;
    let can_write = async || Ok(client.put("a", "before").await.is_ok());
    admin
        .wait_until("the router accepts the token", MINUTE, can_write)
        .await?;

    let old_id = admin.cluster().await?["id"].take();
    let dir = cluster.data_dir(PLACEMENT);
    let backup_dir = cluster.data_dir("aside");
    cluster.kill(PLACEMENT)?;
    std::fs::rename(&dir, &backup_dir)?;

    // Repeat the first command line, like a script that bootstraps whenever it finds no data.
    cluster.spawn_with(PLACEMENT, &["--bootstrap"])?;
    let has_noticed = async || {
        let Ok(status) = admin.cluster().await else {
            return Ok(false);
        };
        ensure!(status["id"] != old_id, "the new cluster has the old ID");
        let reasons = status["reasons"].to_string();
        let logs = cluster.logs()?;
        let mut routers = logs.iter().filter(|(name, _)| name.starts_with("router"));
        Ok(
            (1..=3).all(|store| reasons.contains(&format!("store-{store} (ID")))
                && routers.all(|(_, log)| log.contains("bootstrapped separately")),
        )
    };
    admin
        .wait_until(
            "stores and routers have contacted the empty placement driver",
            MINUTE,
            has_noticed,
        )
        .await?;
    for n in 0..100 {
        let value = format!("meanwhile {n}");
        client.put("a", value.clone()).await?;
        let read = client.get("a").await?.context("key not found")?;
        ensure!(read.value == value.as_bytes(), "{n}: {read:?}");
    }

    cluster.kill(PLACEMENT)?;
    std::fs::remove_dir_all(&dir)?;
    std::fs::rename(&backup_dir, &dir)?;
    cluster.start_member(PLACEMENT).await?;
    wait_until_healthy(&admin, 1).await?;
    admin.split("m").await?;
    client.put("z", "after").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_placement_driver_adopts_the_surviving_stores() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(1, 3, 1)).await?;
    let admin = cluster.admin();
    let client = cluster.client();
    admin.split("m").await?;
    admin.wait_settled(3, MINUTE).await?;
    for key in ["a", "z"] {
        ensure!(client.put(key, key).await?.status == 201, "{key}");
    }
    let id = admin.cluster().await?["id"]
        .as_str()
        .context("cluster has no ID")?
        .to_owned();
    let member = cluster.member(PLACEMENT)?;
    let dir = member.data_dir.context("member has no data directory")?;
    cluster.kill(PLACEMENT)?;
    std::fs::remove_dir_all(&dir)?;

    cluster.spawn_with(PLACEMENT, &["--bootstrap", "--adopt", &id])?;
    wait_until_healthy(&admin, 2).await?;
    cluster.kill(PLACEMENT)?;
    cluster.start_member(PLACEMENT).await?;
    wait_until_healthy(&admin, 2).await?;

    // The new placement driver must be able to split a range, register a store and move a replica.
    admin.split("t").await?;
    cluster.add_store("store-4").await?;
    let new_store = cluster
        .member("store-4")?
        .id
        .context("store has not registered")?;
    let range = admin.range_of("z").await?;
    let from = *range.voters().first().context("range has no voter")?;
    admin.move_replica(range.id, from, new_store).await?;
    let schedulers = [
        "repair",
        "split",
        "merge",
        "balance",
        "balance_leaders",
        "split_by_load",
        "hot",
    ];
    let schedulers: serde_json::Map<_, _> = schedulers
        .map(|name| (name.to_owned(), json!(true)))
        .into_iter()
        .collect();
    // A backup must not save the defaults in place of the lost settings, so it gets no
    // configuration until an administrator has set one.
    ensure!(admin.get("/v1/backup/config").await.is_err());
    admin.configure(json!({"schedulers": schedulers})).await?;
    admin.get("/v1/backup/config").await?;
    admin.wait_settled(3, MINUTE).await?;
    for key in ["a", "z"] {
        let read = client.get(key).await?;
        ensure!(
            read.status == 200 && read.body == key.as_bytes(),
            "{read:?}"
        );
    }
    Ok(())
}
