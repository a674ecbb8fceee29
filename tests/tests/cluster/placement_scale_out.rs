//! Tests growing the placement driver from one member to three.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::{Admin, Cluster, ClusterOptions, Writers};
use serde_json::Value;

use crate::placement_failover::{leader, wait_for_voters};
use crate::plaintext::KillOnDrop;
use crate::start_cluster;

const MINUTE: Duration = Duration::from_secs(60);

/// Returns the RPC port of placement member `number`. Members use consecutive ports.
fn rpc_port(cluster: &Cluster, number: u16) -> anyhow::Result<u16> {
    let first = cluster.placement_rpc();
    let (_, port) = first.rsplit_once(':').context("address has no port")?;
    Ok(port.parse::<u16>()? + number - 1)
}

/// Adds the second and third member and returns the value for `--members`.
fn add_two_members(cluster: &Cluster) -> anyhow::Result<String> {
    let (second, third) = (rpc_port(cluster, 2)?, rpc_port(cluster, 3)?);
    let new_members = [
        format!("placement-2=127.0.0.1:{second}"),
        format!("placement-3=127.0.0.1:{third}"),
    ];
    let mut command = Command::new(cluster.program());
    command.args(["placement", "add"]).args(&new_members);
    command.args(["--no-wait", "-o", "json", "--placement"]);
    let added = command.arg(cluster.member("placement-1")?.http).output()?;
    ensure!(added.status.success(), "{added:?}");
    let response: Value = serde_json::from_slice(&added.stdout)?;
    let members = response["members"]
        .as_array()
        .context("response has no members")?;
    let members: Vec<&str> = members.iter().filter_map(Value::as_str).collect();
    ensure!(members.len() == 3, "{response}");
    Ok(members.join(","))
}

/// Starts a member outside the control of `holdfast up`.
fn start_member(cluster: &Cluster, number: u16, members: &str) -> anyhow::Result<KillOnDrop> {
    let name = format!("placement-{number}");
    let rpc = rpc_port(cluster, number)?;
    let log = cluster.dir().join("logs").join(format!("{name}.log"));
    let log = File::create(log)?;
    let mut command = Command::new(cluster.program());
    command.args(["placement", "--name", &name, "--members", members]);
    command.args(["--http", &format!("127.0.0.1:{}", rpc - 40)]);
    command.args(["--rpc", &format!("127.0.0.1:{rpc}"), "--data-dir"]);
    command.arg(cluster.dir().join(&name)).stdin(Stdio::null());
    Ok(KillOnDrop(
        command.stdout(log.try_clone()?).stderr(log).spawn()?,
    ))
}

/// Waits until stores and routers, which were configured with only the first member, have
/// discovered the others.
async fn wait_until_members_known(cluster: &Cluster) -> anyhow::Result<()> {
    let members = cluster.members()?;
    let clients = members.iter().filter(|member| member.role != "placement");
    let logs: Vec<_> = clients
        .map(|member| {
            cluster
                .dir()
                .join("logs")
                .join(format!("{}.log", member.name))
        })
        .collect();
    let all_updated = async || {
        let is_updated = |log: &PathBuf| {
            fs::read_to_string(log).is_ok_and(|text| text.contains("other placement members"))
        };
        Ok(logs.iter().all(is_updated))
    };
    cluster
        .admin()
        .wait_until(
            "stores and routers have discovered the new members",
            MINUTE,
            all_updated,
        )
        .await
}

/// Waits until a member other than `failed` is the leader, then checks that it can split a range.
async fn assert_fails_over(admin: &Admin, failed: &str, split_at: &str) -> anyhow::Result<()> {
    let has_new_leader = async || Ok(leader(admin).await.is_ok_and(|leader| leader != failed));
    admin
        .wait_until("another member becomes leader", MINUTE, has_new_leader)
        .await?;
    admin.wait_settled(3, MINUTE).await?;
    admin.split(split_at).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_member_grows_to_three_and_fails_over() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::default()).await?;
    let writers = Writers::start(&cluster.client(), &["a", "z"], 8, 4);
    let members = add_two_members(&cluster)?;
    ensure!(
        add_two_members(&cluster)? == members,
        "repeating `placement add` must give the same members"
    );
    let second = start_member(&cluster, 2, &members)?;
    let _third = start_member(&cluster, 3, &members)?;
    wait_for_voters(&cluster.admin(), 3).await?;
    wait_until_members_known(&cluster).await?;

    cluster.kill("placement-1")?;
    assert_fails_over(&cluster.admin_of(3), "placement-1", "m").await?;

    // It restarts with its original arguments, which list only itself.
    cluster.start_member("placement-1").await?;
    let admin = cluster.admin_of(3);
    let is_reachable = async || {
        let status = admin.cluster().await?;
        Ok(status["members"][0]["name"] == "placement-1"
            && status["members"][0]["reachable"] == true)
    };
    admin
        .wait_until("the first member is reachable again", MINUTE, is_reachable)
        .await?;
    drop(second);
    assert_fails_over(&admin, "placement-2", "t").await?;

    let history = writers.stop().await?;
    history.verify_no_failures(&cluster.client()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_cluster_restarts_with_more_members() -> anyhow::Result<()> {
    let mut cluster = start_cluster(ClusterOptions::default()).await?;
    cluster.down()?;
    cluster.set_placements(3);
    cluster.up()?;
    let admin = cluster.admin_of(2);
    wait_for_voters(&admin, 3).await?;
    cluster.kill("placement-1")?;
    assert_fails_over(&admin, "placement-1", "m").await
}
