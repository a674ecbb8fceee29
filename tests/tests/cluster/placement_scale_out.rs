//! A placement driver that begins with one member and gets more.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::{Admin, Cluster, Options, Writers};
use serde_json::Value;

use crate::cluster;
use crate::placement_failover::{all_vote, leader};
use crate::plaintext::Ended;

const MINUTE: Duration = Duration::from_secs(60);

/// Where the placement member with this number takes RPC: the port behind that of the one before.
fn rpc_port(cluster: &Cluster, number: u16) -> anyhow::Result<u16> {
    let first = cluster.placement_rpc();
    let (_, port) = first.rsplit_once(':').context("a port")?;
    Ok(port.parse::<u16>()? + number - 1)
}

/// Lets the second and the third member join; tells what `--members` is to be.
fn add_two(cluster: &Cluster) -> anyhow::Result<String> {
    let (second, third) = (rpc_port(cluster, 2)?, rpc_port(cluster, 3)?);
    let two = [
        format!("placement-2=127.0.0.1:{second}"),
        format!("placement-3=127.0.0.1:{third}"),
    ];
    let mut command = Command::new(cluster.program());
    command.args(["placement", "add"]).args(&two);
    command.args(["--no-wait", "-o", "json", "--placement"]);
    let added = command.arg(cluster.member("placement-1")?.http).output()?;
    ensure!(added.status.success(), "{added:?}");
    let answer: Value = serde_json::from_slice(&added.stdout)?;
    let members = answer["members"].as_array().context("members")?;
    let members: Vec<&str> = members.iter().filter_map(Value::as_str).collect();
    ensure!(members.len() == 3, "{answer}");
    Ok(members.join(","))
}

/// Starts a member that `holdfast up` does not know.
fn start(cluster: &Cluster, number: u16, members: &str) -> anyhow::Result<Ended> {
    let (name, rpc) = (format!("placement-{number}"), rpc_port(cluster, number)?);
    let log = cluster.dir().join("logs").join(format!("{name}.log"));
    let log = File::create(log)?;
    let mut command = Command::new(cluster.program());
    command.args(["placement", "--name", &name, "--members", members]);
    command.args(["--http", &format!("127.0.0.1:{}", rpc - 40)]);
    command.args(["--rpc", &format!("127.0.0.1:{rpc}"), "--data-dir"]);
    command.arg(cluster.dir().join(&name)).stdin(Stdio::null());
    Ok(Ended(command.stdout(log.try_clone()?).stderr(log).spawn()?))
}

/// Waits until stores and routers, which were told of the first member alone, know the others.
async fn all_know(cluster: &Cluster) -> anyhow::Result<()> {
    let members = cluster.members()?;
    let told = members.iter().filter(|member| member.role != "placement");
    let logs: Vec<_> = told
        .map(|member| cluster.dir().join("logs").join(format!("{}.log", member.name)))
        .collect();
    let know = async || {
        let knows = |log: &PathBuf| {
            fs::read_to_string(log).is_ok_and(|text| text.contains("other placement members"))
        };
        Ok(logs.iter().all(knows))
    };
    cluster
        .admin()
        .until("all know of the new members", MINUTE, know)
        .await
}

/// Waits until another than `gone` leads, and changes the map with it.
async fn goes_on(admin: &Admin, gone: &str, split_at: &str) -> anyhow::Result<()> {
    let led_by_another = async || Ok(leader(admin).await.is_ok_and(|leader| leader != gone));
    admin.until("another leads", MINUTE, led_by_another).await?;
    admin.settled(3, MINUTE).await?;
    admin.split(split_at).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_member_becomes_three_and_is_not_missed() -> anyhow::Result<()> {
    let cluster = cluster(Options::default()).await?;
    let writers = Writers::start(&cluster.client(), &["a", "z"], 8, 4);
    let members = add_two(&cluster)?;
    ensure!(
        add_two(&cluster)? == members,
        "it was interrupted and is done again"
    );
    let second = start(&cluster, 2, &members)?;
    let _third = start(&cluster, 3, &members)?;
    all_vote(&cluster.admin(), 3).await?;
    all_know(&cluster).await?;

    cluster.kill("placement-1")?;
    goes_on(&cluster.admin_of(3), "placement-1", "m").await?;

    // It is started as it was the first time, and is told of nobody but itself.
    cluster.start_member("placement-1").await?;
    let admin = cluster.admin_of(3);
    let answers = async || {
        let now = admin.cluster().await?;
        Ok(now["members"][0]["name"] == "placement-1" && now["members"][0]["answers"] == true)
    };
    admin.until("the first is back", MINUTE, answers).await?;
    drop(second);
    goes_on(&admin, "placement-2", "t").await?;

    let history = writers.stop().await?;
    history.verify_unharmed(&cluster.client()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_local_cluster_is_started_again_with_more_members() -> anyhow::Result<()> {
    let mut cluster = cluster(Options::default()).await?;
    cluster.down()?;
    cluster.grow(3);
    cluster.up()?;
    let admin = cluster.admin_of(2);
    all_vote(&admin, 3).await?;
    cluster.kill("placement-1")?;
    goes_on(&admin, "placement-1", "m").await
}
