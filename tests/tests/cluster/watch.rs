//! Tests watches while ranges change: every write is delivered, in order per key, with no spurious
//! events. A watch can resume until every store has lost its change history.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::history::watches;
use holdfast_tests::workload::{ClockMode, KEY_PREFIXES, Workload};
use holdfast_tests::{Admin, Client, Cluster, ClusterOptions, SseBlock, WatchStream};
use serde_json::Value;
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
    let cluster = start_cluster(ClusterOptions {
        stores: STORES,
        routers: 2,
        ..ClusterOptions::default()
    })
    .await?;
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    let members = cluster.members()?.into_iter();
    let routers = members.filter(|member| member.role == "router");
    let routers: Vec<_> = routers.map(|router| router.http).collect();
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
    load.wait_for_progress(500, MINUTE).await?;

    let mut stopped = load.stop().await?;
    stopped.read_all().await?;
    stopped.drain_watchers().await;
    let recorded = stopped.into_recording();
    ensure!(recorded.unexpected.is_empty(), "{:?}", recorded.unexpected);
    let watches = &recorded.history.watches;
    for watch in watches {
        let (changes, connections) = (watch.event_count(), watch.connections.len());
        println!(
            "{}..{}: {changes} changes over {connections} connections",
            watch.from, watch.to
        );
        ensure!(changes > 0, "watch received no events");
    }
    let violations = watches::check(&recorded.history);
    ensure!(violations.is_empty(), "{violations:#?}");
    // Some leader always had the history, so neither watch had to start over.
    ensure!(watches.len() == 2, "{} watches", watches.len());
    Ok(())
}

/// Watches the keys with prefix `k`.
async fn watch(client: &Client, cursor: Option<&str>) -> anyhow::Result<WatchStream> {
    let response = client.watch("prefix=k", cursor).await?;
    response.map_err(|rejection| anyhow::anyhow!("{rejection:?}"))
}

async fn next_event(watching: &mut WatchStream) -> anyhow::Result<SseBlock> {
    timeout(MINUTE, watching.next_event()).await?
}

/// Builds the `holdfast kv watch` command for the same keys.
fn watch_command(cluster: &Cluster, cursor: &str) -> Command {
    let mut command = Command::new(cluster.program());
    command
        .args([
            "kv", "watch", "--prefix", "k", "-o", "json", "--after", cursor,
        ])
        .args(["--router", cluster.client().url()]);
    command
}

/// Returns the first two events that the command prints. Each has the event type, value and resume
/// cursor.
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
async fn watch_resumes_from_its_cursor_until_all_stores_restart() -> anyhow::Result<()> {
    let mut cluster = start_cluster(ClusterOptions::default()).await?;
    let client = cluster.client();
    let mut watching = watch(&client, None).await?;
    client.put("k", "1").await?;
    let event = next_event(&mut watching).await?;
    drop(watching);
    ensure!(
        event.event == "put" && event.data.contains("\"1\""),
        "{event:?}"
    );
    let cursor = event.id.context("event has no ID")?;

    client.put("other", "1").await?;
    client.put("k", "2").await?;
    client.delete("k").await?;
    let [put, deleted] = first_two_events(watch_command(&cluster, &cursor)).await?;
    ensure!(
        put["event"] == "put" && put["key"] == "k" && put["value"] == "2",
        "{put}"
    );
    ensure!(deleted["event"] == "delete", "{deleted}");
    let next_cursor = put["cursor"].as_str().context("event has no cursor")?;
    let event = next_event(&mut watch(&client, Some(next_cursor)).await?).await?;
    ensure!(event.event == "delete", "{event:?}");

    cluster.kill_all()?;
    cluster.up()?;
    let rejected = client.watch("prefix=k", Some(&cursor)).await?.err();
    let rejected = rejected.context("watch resumed although the history was lost")?;
    ensure!(
        (rejected.status, rejected.code().as_deref()) == (410, Some("compacted")),
        "{rejected:?}"
    );
    let mut command = tokio::process::Command::from(watch_command(&cluster, &cursor));
    let output = timeout(MINUTE, command.kill_on_drop(true).output()).await??;
    ensure!(output.status.code() == Some(4), "{output:?}");

    let mut fresh_watch = watch(&client, None).await?;
    client.put("k", "3").await?;
    let event = next_event(&mut fresh_watch).await?;
    ensure!(
        event.event == "put" && event.data.contains("\"3\""),
        "{event:?}"
    );
    Ok(())
}
