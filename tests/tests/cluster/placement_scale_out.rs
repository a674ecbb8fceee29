//! Tests growing the placement driver from one member to three.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::launcher::{Member, Process};
use holdfast_tests::{Admin, Cluster, ClusterOptions, MemberRole, Writers};
use serde_json::Value;

use crate::placement_failover::{leader, wait_for_voters};
use crate::start_cluster;

const MINUTE: Duration = Duration::from_secs(60);

/// Configures placement member `number` on an unused address.
fn new_member(cluster: &Cluster, number: usize) -> Member {
    let name = format!("placement-{number}");
    Member::new(
        MemberRole::Placement,
        &name,
        cluster.host(100 + number),
        cluster.dir(),
    )
}

/// Adds the second and third member and returns the value for `--members`.
fn add_two_members(cluster: &Cluster) -> anyhow::Result<String> {
    let new_members = [2, 3].map(|number| {
        let Member {
            name, role, host, ..
        } = new_member(cluster, number);
        format!("{name}={}", role.rpc_address(&host))
    });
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

fn start_member(cluster: &Cluster, number: usize, members: &str) -> anyhow::Result<Process> {
    let mut member = new_member(cluster, number);
    member.flag(format!("--members={members}"));
    Process::spawn(&mut member.command(cluster.program()), &member.log)
}

/// Waits until stores and routers, which were configured with only the first member, have
/// discovered the others.
async fn wait_until_members_known(cluster: &Cluster) -> anyhow::Result<()> {
    let mut clients = cluster.members();
    clients.retain(|member| member.role != MemberRole::Placement);
    let all_updated = async || {
        let mut logs = clients.iter().map(|member| cluster.log(&member.name));
        Ok(logs.all(|log| log.is_ok_and(|text| text.contains("other placement members"))))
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
pub(crate) async fn assert_fails_over(
    admin: &Admin,
    failed: &str,
    split_at: &str,
) -> anyhow::Result<()> {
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
    let cluster = start_cluster(ClusterOptions::separate(1, 3, 1).heavy()).await?;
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
    let third = MemberRole::Placement.http_address(&new_member(&cluster, 3).host);
    let admin = Admin::new(format!("http://{third}"));
    assert_fails_over(&admin, "placement-1", "m").await?;

    // It restarts with its original arguments, which list only itself.
    cluster.start_member("placement-1").await?;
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
