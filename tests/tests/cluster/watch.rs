//! Watching keys while everything beneath them changes: what is written is told, of each key in order, and nothing else; until every store
//! has forgotten it.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::history::watches;
use holdfast_tests::workload::{Clocks, LETTERS, Load};
use holdfast_tests::{Admin, Block, Client, Cluster, Options, Watching};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;

use crate::cluster;
use crate::merge::merge_first;

const MINUTE: Duration = Duration::from_secs(60);

/// Stores; each range is on three of them.
const STORES: u16 = 4;

/// Splits at every letter, has each of those ranges led by another store, and merges some of them again.
async fn reshape(admin: &Admin) -> anyhow::Result<()> {
    for letter in LETTERS {
        admin.split(letter).await?;
    }
    for letter in LETTERS {
        let range = admin.range_of(letter).await?;
        let mut voters = range.voters().into_iter();
        let follower = voters.find(|store| Some(*store) != range.leader_store);
        admin
            .transfer_leader(range.id, follower.context("a follower")?)
            .await?;
    }
    for _ in 0..LETTERS.len() / 2 {
        merge_first(admin).await?;
    }
    Ok(())
}

/// Moves every replica of a store to the one that its range is not on.
async fn clear(admin: &Admin, store: u64) -> anyhow::Result<()> {
    for range in admin.settled(3, MINUTE).await? {
        let voters = range.voters();
        let free = (1..=u64::from(STORES)).find(|store| !voters.contains(store));
        if voters.contains(&store) {
            admin
                .move_replica(range.id, store, free.context("a free store")?)
                .await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_that_is_written_is_told_while_ranges_change_and_a_leader_is_killed() -> anyhow::Result<()> {
    let cluster = cluster(Options {
        stores: STORES,
        routers: 2,
        ..Options::default()
    })
    .await?;
    let admin = cluster.admin();
    admin.place_by_hand().await?;
    let members = cluster.members()?.into_iter();
    let routers = members.filter(|member| member.role == "router");
    let routers: Vec<_> = routers.map(|router| router.http).collect();
    let mut load = Load::start(routers, 8, 1, 1, Clocks::Agree);
    load.watch(1);
    load.progress(500, MINUTE).await?;

    reshape(&admin).await?;
    let id = admin.busiest_store().await?;
    let victim = cluster.store(id)?.name;
    cluster.kill(&victim)?;
    load.progress(1_000, MINUTE).await?;
    cluster.start_member(&victim).await?;
    clear(&admin, id).await?;
    load.progress(500, MINUTE).await?;

    let mut stopped = load.stop().await?;
    stopped.read_everything().await?;
    stopped.hear_out().await;
    let recorded = stopped.recorded();
    ensure!(recorded.unexpected.is_empty(), "{:?}", recorded.unexpected);
    let watches = &recorded.history.watches;
    for watch in watches {
        let (changes, connections) = (watch.changes(), watch.connections.len());
        println!(
            "{}..{}: {changes} changes over {connections} connections",
            watch.from, watch.to
        );
        ensure!(changes > 0, "nothing was told");
    }
    let wrong = watches::check(&recorded.history);
    ensure!(wrong.is_empty(), "{wrong:#?}");
    // There was always a leader that remembered, so neither of the two had to begin anew.
    ensure!(watches.len() == 2, "{} watches", watches.len());
    Ok(())
}

/// Watches the keys that begin with `k`.
async fn watch(client: &Client, behind: Option<&str>) -> anyhow::Result<Watching> {
    let answer = client.watch("prefix=k", behind).await?;
    answer.map_err(|refusal| anyhow::anyhow!("{refusal:?}"))
}

async fn next(watching: &mut Watching) -> anyhow::Result<Block> {
    timeout(MINUTE, watching.next_event()).await?
}

/// `holdfast kv watch` for these keys.
fn command(cluster: &Cluster, behind: &str) -> Command {
    let mut command = Command::new(cluster.program());
    command
        .args(["kv", "watch", "--prefix", "k", "-o", "json", "--after", behind])
        .args(["--router", cluster.client().url()]);
    command
}

/// The first two changes that it prints: what happened, the value, and the token behind it.
async fn first_two(command: Command) -> anyhow::Result<[Value; 2]> {
    let mut command = tokio::process::Command::from(command);
    let mut watching = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(watching.stdout.take().context("its output")?).lines();
    let mut line = async || {
        let line = timeout(MINUTE, lines.next_line()).await??;
        anyhow::Ok(serde_json::from_str::<Value>(&line.context("it ended")?)?)
    };
    Ok([line().await?, line().await?])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_goes_on_from_its_token_until_every_store_was_restarted() -> anyhow::Result<()> {
    let mut cluster = cluster(Options::default()).await?;
    let client = cluster.client();
    let mut watching = watch(&client, None).await?;
    client.put("k", "1").await?;
    let told = next(&mut watching).await?;
    drop(watching);
    ensure!(told.event == "put" && told.data.contains("\"1\""), "{told:?}");
    let behind = told.id.context("an id")?;

    client.put("other", "1").await?;
    client.put("k", "2").await?;
    client.delete("k").await?;
    let [put, deleted] = first_two(command(&cluster, &behind)).await?;
    ensure!(
        put["event"] == "put" && put["key"] == "k" && put["value"] == "2",
        "{put}"
    );
    ensure!(deleted["event"] == "delete", "{deleted}");
    let token = put["token"].as_str().context("a token")?;
    let told = next(&mut watch(&client, Some(token)).await?).await?;
    ensure!(told.event == "delete", "{told:?}");

    cluster.kill_everything()?;
    cluster.up()?;
    let refused = client.watch("prefix=k", Some(&behind)).await?.err();
    let refused = refused.context("what came since is not forgotten")?;
    ensure!(
        (refused.status, refused.code().as_deref()) == (410, Some("compacted")),
        "{refused:?}"
    );
    let mut command = tokio::process::Command::from(command(&cluster, &behind));
    let ended = timeout(MINUTE, command.kill_on_drop(true).output()).await??;
    ensure!(ended.status.code() == Some(4), "{ended:?}");

    let mut anew = watch(&client, None).await?;
    client.put("k", "3").await?;
    let told = next(&mut anew).await?;
    ensure!(told.event == "put" && told.data.contains("\"3\""), "{told:?}");
    Ok(())
}
