//! Tests the state that `holdfast up` keeps across restarts: removed stores stay removed, and a
//! name refers to the store that currently has it.

use anyhow::{Context, ensure};
use holdfast_tests::{Cluster, ClusterOptions, TlsCluster};

use crate::{PROGRAM, start_cluster};

fn stores(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    let members = cluster.members()?.into_iter();
    let stores = members.filter(|member| member.role == "store");
    let mut names: Vec<String> = stores.map(|store| store.name).collect();
    names.sort();
    Ok(names)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_restarts_without_removed_stores() -> anyhow::Result<()> {
    let options = ClusterOptions {
        stores: 4,
        ..ClusterOptions::default()
    };
    let mut cluster = start_cluster(options).await?;
    let admin = cluster.admin();
    ensure!(cluster.client().put("k", "kept").await?.status == 201);
    let fourth = cluster
        .member("store-4")?
        .id
        .context("store ID is unknown")?;
    let path = format!("/v1/stores/{fourth}/decommission?wait=true");
    let (status, store) = admin.post(&path).await?;
    ensure!(status == 200 && store["state"] == "removed", "{store}");

    // The store's directory still exists, and the requested store count still includes it.
    cluster.down()?;
    cluster.up()?;
    ensure!(stores(&cluster)? == ["store-1", "store-2", "store-3"]);

    cluster.add_store("node5").await?;
    let (status, response) = admin.post("/api/control/delete/node5").await?;
    ensure!(status == 200, "{response}");
    cluster.add_store("node5").await?;
    let id = cluster.member("node5")?.id.context("store ID is unknown")?;
    let store = admin.get(&format!("/v1/stores/{id}")).await?;
    ensure!(
        store["state"] != "removed",
        "the name still refers to the removed store: {store}"
    );

    let (status, response) = admin.post("/api/control/delete/store-2").await?;
    ensure!(status == 200, "{response}");
    cluster.down()?;
    cluster.up()?;
    ensure!(stores(&cluster)? == ["node5", "store-1", "store-3"]);
    let read = cluster.client().get("k").await?;
    ensure!(read.status == 200 && read.body == b"kept", "{read:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_admins_add_and_delete_the_stores_of_a_tls_cluster() -> anyhow::Result<()> {
    let cluster = TlsCluster::start(PROGRAM)?;
    let ca = cluster.ca()?;
    let anonymous = reqwest::Client::builder()
        .add_root_certificate(reqwest::Certificate::from_pem(&ca)?)
        .no_proxy()
        .build()?;
    let address = cluster.control_address();
    let stop = anonymous.post(format!("https://{address}/api/control/stop/store-1"));
    ensure!(stop.send().await?.status() == 403);

    cluster.cert_command(&["create-client", "--name", "app"])?;
    for name in ["ca", "admin", "app", "store-1-key"] {
        let error = cluster.add_store(name).await.err().context(name)?;
        ensure!(error.to_string().contains("is reserved"), "{error}");
    }
    ensure!(cluster.ca()? == ca);

    cluster.add_store("node4").await?;
    ensure!(cluster.member("node4")?.id.is_some(), "did not register");
    let (status, response) = cluster.admin()?.post("/api/control/delete/node4").await?;
    ensure!(status == 200, "{response}");
    Ok(())
}
