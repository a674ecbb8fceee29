//! Tests unsafe recovery: some ranges permanently lose their quorum and are recovered from the
//! surviving replicas.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::{Admin, Cluster, ClusterOptions, MemberRole};
use reqwest::Method;
use serde_json::{Value, json};

use crate::start_cluster;

const MINUTE: Duration = Duration::from_secs(60);

/// Declares stores down much sooner than a production cluster would.
async fn shorten_store_timeouts(admin: &Admin) -> anyhow::Result<()> {
    let timeouts = json!({
        "heartbeat_interval_ms": 200,
        "store_suspect_after_ms": 1_000,
        "store_down_after_ms": 3_000,
        "store_replace_after_ms": 4_000,
    });
    admin.configure(timeouts).await
}

async fn store_state(admin: &Admin, store: u64) -> anyhow::Result<String> {
    let store = admin.get(&format!("/v1/stores/{store}")).await?;
    Ok(store["state"].as_str().unwrap_or_default().to_owned())
}

async fn wait_for_state(admin: &Admin, store: u64, state: &str) -> anyhow::Result<()> {
    let description = format!("store {store} is {state}");
    admin
        .wait_until(&description, MINUTE, async || {
            Ok(store_state(admin, store).await? == state)
        })
        .await
}

/// Picks a range and returns two of its stores to kill (the leader's first), the surviving store,
/// and the range ID.
async fn choose_victims(cluster: &Cluster) -> anyhow::Result<([u64; 2], u64, u64)> {
    let admin = cluster.admin();
    let has_leader = async || Ok(admin.range_of("a").await?.leader_store.is_some());
    admin
        .wait_until("the range has a known leader", MINUTE, has_leader)
        .await?;
    let range = admin.range_of("a").await?;
    let leader = range.leader_store.unwrap_or_default();
    let voters = range.voters();
    let others: Vec<u64> = voters
        .into_iter()
        .filter(|store| *store != leader)
        .collect();
    ensure!(others.len() == 2, "{range:?}");
    Ok(([leader, others[0]], others[1], range.id))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn range_is_recovered_from_one_of_three_replicas() -> anyhow::Result<()> {
    // One placement member, five stores and one router.
    let cluster = start_cluster(ClusterOptions::separate(1, 5, 1).heavy()).await?;
    let admin = cluster.admin();
    let client = cluster.client();
    for key in ["d", "h", "l", "p", "t"] {
        admin.split(key).await?;
    }
    // Keep the replicas chosen below from being moved.
    admin
        .configure(json!({"schedulers": {"balance": false, "hot": false}}))
        .await?;
    admin.wait_settled(3, MINUTE).await?;
    shorten_store_timeouts(&admin).await?;
    let keys: Vec<String> = ["a", "e", "i", "m", "q", "u"]
        .iter()
        .flat_map(|prefix| (0..20).map(move |n| format!("{prefix}{n:02}")))
        .collect();
    for key in &keys {
        ensure!(
            client.put(key, format!("value of {key}")).await?.status < 300,
            "{key}"
        );
    }
    let (lost, survivor, range) = choose_victims(&cluster).await?;
    let body = json!({"lost_stores": lost});
    let recover = format!("/v1/ranges/{range}/recover");

    let (status, reason) = admin.post_json(&recover, &body).await?;
    ensure!(
        status == 409,
        "recovery must be rejected while the stores are up: {reason}"
    );
    // Writes that the survivor has not received when the others die would be lost.
    admin
        .wait_until("every follower has caught up", MINUTE, async || {
            caught_up(&cluster).await
        })
        .await?;
    for store in lost {
        cluster.kill(&cluster.store(store)?.name)?;
    }
    wait_for_state(&admin, lost[0], "suspect").await?;
    let (status, reason) = admin.post_json(&recover, &body).await?;
    ensure!(
        status == 409,
        "recovery must be rejected while the stores are only suspect: {reason}"
    );
    for store in lost {
        wait_for_state(&admin, store, "down").await?;
    }
    let (status, reason) = admin
        .post_json(&recover, &json!({"lost_stores": [lost[0]]}))
        .await?;
    ensure!(
        status == 409,
        "recovery must be rejected unless both stores are listed: {reason}"
    );

    // A dry run lists the affected ranges and the survivor, and changes nothing.
    let range_path = format!("/v1/ranges/{range}");
    let before = admin.get(&range_path).await?;
    let (status, plan) = admin.post_json("/v1/recover?dry_run=true", &body).await?;
    ensure!(status == 200, "{plan}");
    let recovered_ranges = |plan: &Value| -> BTreeSet<u64> {
        let items = plan["items"].as_array().cloned().unwrap_or_default();
        let recovered = items.iter().filter(|item| item["verdict"] == "recover");
        recovered
            .filter_map(|item| item["range_id"].as_u64())
            .collect()
    };
    let affected = recovered_ranges(&plan);
    ensure!(affected.contains(&range), "{plan}");
    let (one, other) = (cluster.store(lost[0])?.name, cluster.store(lost[1])?.name);
    let line = format!("range recover --dry-run --lost-store {one} --lost-store {other}");
    ensure!(crate::command_line::run(&cluster, &line, 0)?.contains(&cluster.store(survivor)?.name));
    let after = admin.get(&range_path).await?;
    ensure!(
        after["epoch"] == before["epoch"],
        "a dry run must change nothing: {before}, {after}"
    );

    // Recover all affected ranges. They must return to three replicas, and keep every key.
    let (status, result) = admin.post_json("/v1/recover?wait=true", &body).await?;
    ensure!(
        status == 200 && recovered_ranges(&result) == affected,
        "{status}: {result}"
    );
    ensure!(
        result["operators"]
            .as_array()
            .is_some_and(|all| all.iter().all(|operator| operator["state"] == "done")),
        "{result}"
    );
    let decisions = admin.get("/v1/decisions?limit=1000").await?;
    ensure!(
        decisions["items"].as_array().is_some_and(|items| items
            .iter()
            .any(|item| item["scheduler"] == "recovery" && item["range_id"] == range)),
        "the recovery is missing from the decision log: {decisions}"
    );
    let ranges = admin.wait_settled(3, MINUTE).await?;
    let recovered = ranges.iter().find(|range_path| range_path.id == range);
    ensure!(
        recovered.is_some_and(|recovered| recovered.voters().contains(&survivor)),
        "{ranges:#?}"
    );
    for key in &keys {
        let read = client.get(key).await?;
        ensure!(
            read.status == 200 && read.body == format!("value of {key}").as_bytes(),
            "{key}: {read:?}"
        );
    }

    // The lost stores return with two of the three old replicas intact. Those replicas must be
    // destroyed; the stores may get new ones.
    for store in lost {
        cluster.spawn(&cluster.store(store)?.name)?;
        wait_for_state(&admin, store, "up").await?;
    }
    admin.wait_settled(3, MINUTE).await?;
    for store in lost {
        let old_replicas_removed = async || {
            // A recovery raises the membership version of a range to at least 2^40.
            let is_old = |item: &Value| {
                item["range"]
                    .as_u64()
                    .is_some_and(|id| affected.contains(&id))
                    && item["epoch"]["membership"].as_u64().unwrap_or(u64::MAX) < 1 << 40
            };
            Ok(!replicas(&cluster, store).await?.iter().any(is_old))
        };
        admin
            .wait_until(
                "the replicas of the old Raft groups are destroyed",
                MINUTE,
                old_replicas_removed,
            )
            .await?;
    }
    for key in &keys {
        ensure!(
            client.put(key, format!("again {key}")).await?.status < 300,
            "{key}"
        );
        ensure!(
            client.get(key).await?.body == format!("again {key}").as_bytes(),
            "{key}"
        );
    }
    cluster.assert_no_errors()
}

/// Returns the replicas listed by a store's debug endpoint.
async fn replicas(cluster: &Cluster, store: u64) -> anyhow::Result<Vec<Value>> {
    let address = cluster.store(store)?.http;
    let url = format!("http://{}/debug/ranges", without_scheme(&address));
    let listing: Value = reqwest::get(&url).await?.json().await?;
    Ok(listing["items"].as_array().cloned().unwrap_or_default())
}

async fn caught_up(cluster: &Cluster) -> anyhow::Result<bool> {
    for store in 1..=5 {
        for replica in replicas(cluster, store).await? {
            let peers = replica["peers"].as_array().cloned().unwrap_or_default();
            if peers.iter().any(|peer| peer["lag_entries"] != 0) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

fn without_scheme(address: &str) -> &str {
    address.trim_start_matches("http://")
}

/// Leases are stored in the system range. If that is lost and created again empty, the keys of its
/// leases must not stay forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_of_a_lost_lease_expire() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(1, 1, 1)).await?;
    let admin = cluster.admin();
    let http = cluster.client();
    for (method, path) in [
        (Method::POST, "/v1/leases"),
        (Method::PUT, "/v1/kv/a?lease=7"),
        (Method::PUT, "/v1/kv/b"),
    ] {
        let request = http.request(method, path).body(r#"{"id":"7","ttl":600}"#);
        ensure!(http.send(request).await?.status == 201, "{path}");
    }

    // Move the keys away from the sequencer's only replica, and lose it.
    admin
        .configure(json!({"schedulers": {"repair": false}}))
        .await?;
    admin.disable_schedulers().await?;
    cluster.add_store("store-2").await?;
    wait_for_state(&admin, 2, "up").await?;
    admin
        .move_replica(admin.range_of("a").await?.id, 1, 2)
        .await?;
    shorten_store_timeouts(&admin).await?;
    cluster.kill("store-1")?;
    wait_for_state(&admin, 1, "down").await?;

    // The system range always has the ID 3.
    let body = json!({"lost_stores": [1], "create_empty": true});
    let (status, plan) = admin.post_json("/v1/ranges/3/recover", &body).await?;
    ensure!(status == 200 || status == 202, "{plan}");

    let is_deleted = async || Ok(http.get("a").await?.status == 404);
    admin
        .wait_until("the key has expired", MINUTE, is_deleted)
        .await?;
    ensure!(http.get("b").await?.status == 200);
    Ok(())
}

/// Two of three placement members are a quorum of the old cluster. If they return with their data,
/// they must not revive it beside the recovered one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn separate_members_that_were_given_up_exit_when_they_return() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(3, 3, 1)).await?;
    let cli = |line: &str| crate::command_line::run(&cluster, line, 0);
    cluster.kill_all()?;

    // Recover the cluster offline from one member and one store. The first command prints an ID
    // that the second one needs.
    let recover = |name: &str| {
        let directory = cluster.data_dir(name);
        let survivors = "--survivors placement-3,store-3";
        format!(
            "server recover --data-dir {} {survivors}",
            directory.display()
        )
    };
    let printed = cli(&recover("placement-3"))?;
    let words = printed.split_whitespace();
    let id = words.skip_while(|word| *word != "--recovery-id").nth(1);
    let id = id.with_context(|| printed.clone())?;
    cli(&format!("{} --recovery-id {id}", recover("store-3")))?;

    let router = cluster.with_role(MemberRole::Router).remove(0).name;
    for name in ["placement-3", "store-3", &router] {
        cluster.spawn(name)?;
    }
    cli("kv put k new --timeout 60s")?;

    // The lost processes return with their data.
    for name in ["placement-1", "placement-2", "store-1", "store-2"] {
        cluster.spawn(name)?;
    }
    for name in ["placement-1", "placement-2"] {
        let exit = tokio::time::timeout(MINUTE, cluster.wait_for_exit(name)).await;
        ensure!(!exit.context(name)??.success(), "{}", cluster.log(name)?);
    }

    // A router has no state, so it joins whichever cluster answers at its addresses.
    cluster.kill(&router)?;
    cluster.start_member(&router).await?;
    ensure!(cli("kv get k")?.trim() == "new");
    Ok(())
}
