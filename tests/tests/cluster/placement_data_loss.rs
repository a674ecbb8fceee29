//! The placement driver without its directory: while that is away, and when it is lost for good.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_client::{Client, Options as Access, Tls, Token};
use holdfast_tests::{Admin, Options, Secured};
use serde_json::json;

use crate::{PROGRAM, cluster};

const MINUTE: Duration = Duration::from_secs(60);

/// The only member.
const DRIVER: &str = "placement-1";

/// Waits until the driver finds nothing wrong with a cluster of so many ranges.
async fn sound(admin: &Admin, ranges: usize) -> anyhow::Result<()> {
    let is_sound = async || {
        let Ok(now) = admin.cluster().await else {
            return Ok(false);
        };
        Ok(now["health"] == "ok" && now["counts"]["ranges"] == ranges)
    };
    admin
        .until("everything is known and well", MINUTE, is_sound)
        .await
}

/// Stores took themselves for removed and served nothing any more, and routers forgot every range and every token.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_driver_without_its_directory_harms_nobody_until_that_is_put_back() -> anyhow::Result<()> {
    let mut cluster = Secured::start(PROGRAM).await?;
    let admin = cluster.admin()?;
    admin.settled(3, MINUTE).await?;
    let (_, token) = cluster.create_token("root", "admin").await?;
    let access = Access {
        tls: Some(Tls::trusting(cluster.ca()?)),
        token: Some(Token::new(&token)?),
        ..Access::default()
    };
    let client = Client::with(&cluster.url("router-1")?, access)?;
    let written = async || Ok(client.put("a", "before").await.is_ok());
    admin.until("the router knows the token", MINUTE, written).await?;

    let (dir, aside) = (cluster.data_dir(DRIVER), cluster.data_dir("aside"));
    cluster.kill(DRIVER)?;
    std::fs::rename(&dir, &aside)?;
    cluster.start_again(DRIVER).await?;
    let heard = async || {
        let Ok(now) = admin.cluster().await else {
            return Ok(false);
        };
        let reasons = now["reasons"].to_string();
        let logs = cluster.logs()?;
        let mut routers = logs.iter().filter(|(name, _)| name.starts_with("router"));
        Ok((1..=3).all(|store| reasons.contains(&format!("(store-{store})")))
            && routers.all(|(_, log)| log.contains("has forgotten who may do what")))
    };
    admin
        .until("stores and routers have heard the new one", MINUTE, heard)
        .await?;
    for n in 0..100 {
        let value = format!("meanwhile {n}");
        client.put("a", value.clone()).await?;
        let read = client.get("a").await?.context("a record")?;
        ensure!(read.value == value.as_bytes(), "{n}: {read:?}");
    }

    cluster.kill(DRIVER)?;
    std::fs::remove_dir_all(&dir)?;
    std::fs::rename(&aside, &dir)?;
    cluster.start_again(DRIVER).await?;
    sound(&admin, 1).await?;
    admin.split("m").await?;
    client.put("z", "after").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_driver_that_is_lost_for_good_is_founded_anew_for_its_stores() -> anyhow::Result<()> {
    let cluster = cluster(Options::default()).await?;
    let (admin, client) = (cluster.admin(), cluster.client());
    admin.split("m").await?;
    admin.settled(3, MINUTE).await?;
    for key in ["a", "z"] {
        ensure!(client.put(key, key).await?.status == 201, "{key}");
    }
    let id = admin.cluster().await?["id"].as_str().context("an id")?.to_owned();
    let member = cluster.member(DRIVER)?;
    let dir = member.data_dir.context("a directory")?;
    cluster.kill(DRIVER)?;
    std::fs::remove_dir_all(&dir)?;

    // The launcher founds nothing where there are stores.
    let rpc = cluster.placement_rpc();
    let http = member.http.trim_start_matches("http://");
    let mut founder = Command::new(cluster.program())
        .args(["placement", "--name", DRIVER, "--http", http, "--rpc", &rpc])
        .args(["--members", &format!("{DRIVER}={rpc}")])
        .args(["--bootstrap", "--adopt", &id, "--die-with-parent"])
        .arg("--data-dir")
        .arg(&dir)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    sound(&admin, 2).await?;
    founder.kill()?;
    founder.wait()?;
    cluster.start_member(DRIVER).await?;
    sound(&admin, 2).await?;

    admin.split("t").await?;
    cluster.add_store("store-4").await?;
    let newcomer = cluster.member("store-4")?.id.context("it has registered")?;
    let range = admin.range_of("z").await?;
    let from = *range.voters().first().context("a voter")?;
    admin.move_replica(range.id, from, newcomer).await?;
    let on = [
        "repair",
        "split",
        "merge",
        "balance",
        "balance_leaders",
        "split_by_load",
        "hot",
    ];
    let on: serde_json::Map<_, _> = on
        .map(|name| (name.to_owned(), json!(true)))
        .into_iter()
        .collect();
    admin.configure(json!({"schedulers": on})).await?;
    admin.settled(3, MINUTE).await?;
    for key in ["a", "z"] {
        let read = client.get(key).await?;
        ensure!(read.status == 200 && read.body == key.as_bytes(), "{read:?}");
    }
    Ok(())
}
