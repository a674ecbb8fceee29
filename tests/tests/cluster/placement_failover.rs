//! Tests the placement driver as a replicated service: leader transfer, member replacement, and the
//! loss of all members.

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::{Admin, Cluster, ClusterOptions, MemberRole, Writers};
use serde_json::{Value, json};

use crate::start_cluster;

const MINUTE: Duration = Duration::from_secs(60);

/// Returns the name, role and ID of each member.
async fn members(admin: &Admin) -> anyhow::Result<Vec<(String, String, u64)>> {
    let cluster = admin.cluster().await?;
    let members = cluster["members"].as_array().cloned().unwrap_or_default();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    Ok(members
        .iter()
        .map(|member| {
            (
                text(&member["name"]),
                text(&member["role"]),
                member["id"].as_u64().unwrap_or(0),
            )
        })
        .collect())
}

pub(crate) async fn leader(admin: &Admin) -> anyhow::Result<String> {
    let cluster = admin.cluster().await?;
    Ok(cluster["leader"].as_str().context("no leader")?.to_owned())
}

/// Waits until there are `count` voting members.
pub(crate) async fn wait_for_voters(admin: &Admin, count: usize) -> anyhow::Result<()> {
    admin
        .wait_until("every member is a voter", MINUTE, async || {
            let Ok(members) = members(admin).await else {
                return Ok(false);
            };
            let is_voter = |role: &str| role == "leader" || role == "follower";
            Ok(members.iter().filter(|(_, role, _)| is_voter(role)).count() == count)
        })
        .await
}

/// Returns the name of a running member other than `excluded`, and an admin client that does not
/// depend on `excluded` either. With an empty name, no member is excluded.
fn other_member(cluster: &Cluster, excluded: &str) -> anyhow::Result<(String, Admin)> {
    let mut members = cluster.with_role(MemberRole::Placement).into_iter();
    let member = members
        .find(|member| member.name != excluded && member.pid.is_some())
        .context("no other member is running")?;
    Ok((member.name, cluster.admin_avoiding(excluded)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_members_transfer_leadership_and_survive_two_crashes() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(5, 3, 1)).await?;
    let admin = cluster.admin();
    wait_for_voters(&admin, 5).await?;
    cluster.expect_elections();
    for _ in 0..3 {
        let (to, _) = other_member(&cluster, &leader(&admin).await?)?;
        let (status, response) = admin
            .post_json("/v1/placement/transfer-leader", &json!({"to": to}))
            .await?;
        ensure!(status == 200, "{response}");
        admin
            .wait_until("leadership is transferred", MINUTE, async || {
                Ok(leader(&admin).await.is_ok_and(|leader| leader == to))
            })
            .await?;
    }
    // The placement driver keeps accepting changes with two of five members down.
    for _ in 0..2 {
        let (_, survivor) = other_member(&cluster, &current_leader(&cluster).await?)?;
        let name = leader(&survivor).await?;
        cluster.kill(&name)?;
        survivor
            .wait_until("another member becomes leader", MINUTE, async || {
                Ok(leader(&survivor).await.is_ok_and(|now| now != name))
            })
            .await?;
        survivor.wait_settled(3, MINUTE).await?;
    }
    let (_, survivor) = other_member(&cluster, "")?;
    survivor.split("m").await?;
    Ok(())
}

async fn current_leader(cluster: &Cluster) -> anyhow::Result<String> {
    let (_, any) = other_member(cluster, "")?;
    leader(&any).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_lost_its_directory_is_replaced() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(3, 3, 1)).await?;
    wait_for_voters(&cluster.admin(), 3).await?;
    let first = leader(&cluster.admin()).await?;
    let (victim, _) = other_member(&cluster, &first)?;
    let (_, admin) = other_member(&cluster, &victim)?;
    let before = member_id(&admin, &victim).await?;
    cluster.kill(&victim)?;
    let dir = cluster
        .member(&victim)?
        .data_dir
        .context("member has no data directory")?;
    std::fs::remove_dir_all(&dir)?;
    let url = cluster.member(&first)?.http;
    crate::command_line::run(
        &cluster,
        &format!("placement remove {victim} --placement {url}"),
        0,
    )?;
    cluster.start_member(&victim).await?;
    wait_for_voters(&admin, 3).await?;
    ensure!(
        member_id(&admin, &victim).await? != before,
        "the replacement must not reuse the old member's ID"
    );
    // The new member counts toward the quorum, which survives the loss of another member.
    let (third, _) = other_member(&cluster, &victim)?;
    cluster.kill(&third)?;
    let (_, admin) = other_member(&cluster, &third)?;
    admin
        .wait_until("a leader is elected", MINUTE, async || {
            Ok(leader(&admin).await.is_ok_and(|now| now != third))
        })
        .await?;
    admin.wait_settled(3, MINUTE).await?;
    admin.split("m").await?;
    Ok(())
}

async fn member_id(admin: &Admin, name: &str) -> anyhow::Result<u64> {
    let members = members(admin).await?;
    let member = members
        .into_iter()
        .find(|(member_name, _, _)| member_name == name);
    Ok(member.context("member not found")?.2)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_moves_nothing_before_store_heartbeats() -> anyhow::Result<()> {
    // One more store than the replication factor, so that seemingly lost replicas could be moved.
    let cluster = start_cluster(ClusterOptions::separate(3, 4, 1).heavy()).await?;
    let admin = cluster.admin();
    for key in ["d", "h", "l", "p", "t"] {
        admin.split(key).await?;
    }
    // With these short timeouts, a new leader that mistook "no heartbeat yet" for "down" would
    // immediately move every replica.
    let timeouts = json!({
        "heartbeat_interval_ms": 500,
        "store_suspect_after_ms": 1_000,
        "store_down_after_ms": 2_000,
        "store_replace_after_ms": 2_000,
    });
    admin.configure(timeouts).await?;
    admin.wait_settled(3, MINUTE).await?;
    // This leaves only repair on, so any new operator is the mistake described above.
    admin.disable_schedulers().await?;
    let before = newest_operator_id(&admin).await?;
    let mut current_admin = admin.clone();
    for _ in 0..3 {
        let name = leader(&current_admin).await?;
        let (_, survivor) = other_member(&cluster, &name)?;
        cluster.kill(&name)?;
        survivor
            .wait_until(
                "the new leader has heartbeats from all stores",
                MINUTE,
                async || {
                    let Ok(now) = survivor.cluster().await else {
                        return Ok(false);
                    };
                    Ok(now["settled"] == true
                        && now["leader"] != name.as_str()
                        && now["stores"]
                            .as_object()
                            .is_some_and(|states| states.keys().eq(["up"]))
                        && now["health"] == "degraded")
                },
            )
            .await?;
        ensure!(
            newest_operator_id(&survivor).await? == before,
            "the new leader started an operator"
        );
        cluster.start_member(&name).await?;
        wait_for_voters(&survivor, 3).await?;
        current_admin = survivor;
    }
    Ok(())
}

async fn newest_operator_id(admin: &Admin) -> anyhow::Result<u64> {
    let operators = admin.get("/v1/operators?limit=1").await?;
    Ok(operators["items"][0]["id"].as_u64().unwrap_or(0))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_succeed_with_all_placement_members_down() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(3, 3, 1).heavy()).await?;
    let admin = cluster.admin();
    let client = cluster.client();
    for key in ["g", "n", "t"] {
        admin.split(key).await?;
    }
    admin.wait_settled(3, MINUTE).await?;
    let writers = Writers::start(&client, &["a", "h", "p", "w"], 6, 4);
    writers.wait_for_progress(200, MINUTE).await?;
    let members: Vec<String> = cluster
        .with_role(MemberRole::Placement)
        .into_iter()
        .map(|member| member.name)
        .collect();
    for name in &members {
        cluster.kill(name)?;
    }
    for _ in 0..10 {
        writers.wait_for_progress(300, MINUTE).await?;
        for key in ["a000-00", "h001-01", "p002-02", "w003-03"] {
            let read = client.get(key).await?;
            ensure!(read.status == 200, "{key}: {read:?}");
        }
    }
    for name in &members {
        cluster.spawn(name)?;
    }
    wait_for_voters(&admin, 3).await?;
    writers.wait_for_progress(200, MINUTE).await?;
    let history = writers.stop().await?;
    history.verify_no_failures(&client).await?;
    admin.split("k").await?;
    Ok(())
}
