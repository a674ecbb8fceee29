//! Tests watches on real processes: every write is delivered once and in revision order, while
//! ranges change and across a crash of the whole cluster.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::coordination::{Coordination, SPLIT_KEYS};
use holdfast_tests::workload::{ClockMode, KEY_PREFIXES, Workload};
use holdfast_tests::{Admin, Client, Cluster, ClusterOptions, MemberRole, SseBlock, WatchStream};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;

use crate::merge::merge_first;
use crate::start_cluster;

const MINUTE: Duration = Duration::from_secs(60);

/// Number of stores. Each range has replicas on three of them.
const STORES: u16 = 4;

/// Splits at every letter, transfers the leader of each new range, and merges some of them back.
async fn reshape(admin: &Admin) -> anyhow::Result<()> {
    for letter in KEY_PREFIXES {
        admin.split(letter).await?;
    }
    for letter in KEY_PREFIXES {
        let range = admin.range_of(letter).await?;
        let mut voters = range.voters().into_iter();
        let follower = voters.find(|store| Some(*store) != range.leader_store);
        admin
            .transfer_leader(range.id, follower.context("range has no follower")?)
            .await?;
    }
    for _ in 0..KEY_PREFIXES.len() / 2 {
        merge_first(admin).await?;
    }
    Ok(())
}

/// Moves every replica off `store`, to the one store that has no replica of that range.
async fn evacuate(admin: &Admin, store: u64) -> anyhow::Result<()> {
    for range in admin.wait_settled(3, MINUTE).await? {
        let voters = range.voters();
        let spare_store = (1..=u64::from(STORES)).find(|store| !voters.contains(store));
        if voters.contains(&store) {
            admin
                .move_replica(
                    range.id,
                    store,
                    spare_store.context("no store without a replica of the range")?,
                )
                .await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_sees_all_writes_across_range_changes_and_a_crash() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(STORES).heavy()).await?;
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    let routers = cluster.with_role(MemberRole::Router).into_iter();
    let routers: Vec<_> = routers.map(|router| router.http).collect();
    admin.split(SPLIT_KEYS[0]).await?;
    // Two workloads record their operations and watch events for the checkers: one uses leases, and
    // the other has 8 clients that read and write keys. Both use seed 1 and the keys of round 1.
    let mut coordination = Coordination::open(&routers, 1, 1).await?;
    coordination.start_clients(1);
    let mut load = Workload::start(routers, 8, 1, 1, ClockMode::Synchronized);
    load.start_watchers(1);
    load.wait_for_progress(500, MINUTE).await?;

    reshape(&admin).await?;
    let id = admin.busiest_store().await?;
    let victim = cluster.store(id)?.name;
    cluster.kill(&victim)?;
    load.wait_for_progress(1_000, MINUTE).await?;
    cluster.start_member(&victim).await?;
    evacuate(&admin, id).await?;
    coordination.stop_clients();
    load.wait_for_progress(500, MINUTE).await?;

    let mut stopped = load.stop().await?;
    stopped.read_all().await?;
    stopped.drain_watchers().await;
    let recorded = stopped.into_recording();
    let mut violations = recorded.violations();
    violations.extend(coordination.close().await.violations());
    ensure!(violations.is_empty(), "{violations:#?}");
    // A watch gets 410 if its revision was compacted. The history is retained, so none may have.
    ensure!(!recorded.statuses.contains_key(&410), "{recorded}");
    Ok(())
}

/// Watches the keys with prefix `k`.
async fn watch(client: &Client, last_id: Option<&str>) -> anyhow::Result<WatchStream> {
    let response = client.watch("prefix=k&prev=true", last_id).await?;
    response.map_err(|rejection| anyhow::anyhow!("{rejection:?}"))
}

async fn next_event(watching: &mut WatchStream) -> anyhow::Result<SseBlock> {
    timeout(MINUTE, watching.next_event()).await?
}

/// Builds the `holdfast kv watch` command for the same keys.
fn watch_command(cluster: &Cluster, from: &str) -> Command {
    let mut command = Command::new(cluster.program());
    command
        .args([
            "kv",
            "watch",
            "--prefix",
            "k",
            "-o",
            "json",
            "--from-revision",
            from,
        ])
        .args(["--router", cluster.client().url()]);
    command
}

/// Returns the first two events that the command prints.
async fn first_two_events(command: Command) -> anyhow::Result<[Value; 2]> {
    let mut command = tokio::process::Command::from(command);
    let mut watching = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(watching.stdout.take().context("child has no stdout")?).lines();
    let mut line = async || {
        let line = timeout(MINUTE, lines.next_line()).await??;
        anyhow::Ok(serde_json::from_str::<Value>(
            &line.context("watch output ended")?,
        )?)
    };
    Ok([line().await?, line().await?])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_resumes_after_a_cluster_crash_and_without_placement() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(1, 3, 1)).await?;
    let client = cluster.client();
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    admin.split("k5").await?;
    let mut watching = watch(&client, None).await?;
    client.put("k9", "1").await?;
    let first = next_event(&mut watching)
        .await?
        .id
        .context("event has no ID")?;

    client.put("other", "1").await?;
    client.delete("k9").await?;
    // A store omits a value of this size when it lists changes, so the router has to read it
    // separately.
    let large = "x".repeat(100_000);
    let puts = [("k9", "2"), ("k1", &large)];
    let puts = puts.map(|(key, value)| json!({"put": {"key": key, "value": value}}));
    let txn = client
        .request(Method::POST, "/v1/txn")
        .json(&json!({"then": puts}));
    txn.send().await?.error_for_status()?;
    client.put("k1", "3").await?;
    // An event has an ID only if it is the last of its revision, so the transaction's first has
    // none.
    let mut live = Vec::new();
    for (key, value, previous, has_id) in [
        ("k9", None, Some("1"), true),
        ("k9", Some("2"), None, false),
        ("k1", Some(&*large), None, true),
        ("k1", Some("3"), Some(&*large), true),
    ] {
        let event = next_event(&mut watching).await?;
        let data: Value = serde_json::from_str(&event.data)?;
        let values = (data["value"].as_str(), data["prev"]["value"].as_str());
        ensure!(
            data["key"] == key && values == (value, previous),
            "{event:?}"
        );
        ensure!(event.id.is_some() == has_id, "{event:?}");
        live.push(event);
    }

    cluster.kill_all()?;
    cluster.up().await?;
    let [put, deleted] = first_two_events(watch_command(&cluster, &first)).await?;
    ensure!(put["event"] == "put" && put["value"] == "1", "{put}");
    ensure!(deleted["event"] == "delete", "{deleted}");

    cluster.kill("placement-1")?;
    // Without the placement driver, a watch that resumes after the first event must repeat the same
    // events, and then deliver a new write.
    let mut resumed = watch(&client, Some(&first)).await?;
    client.put("k2", "4").await?;
    for expected in live {
        let event = next_event(&mut resumed).await?;
        ensure!(event == expected, "{event:?}");
    }
    let event = next_event(&mut resumed).await?;
    ensure!(event.data.contains("\"k2\""), "{event:?}");
    Ok(())
}
