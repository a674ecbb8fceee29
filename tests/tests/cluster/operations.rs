//! Tests idempotency keys, batches, transactions and range deletes on a real cluster across splits,
//! moves and restarts.

use anyhow::{Context, ensure};
use holdfast_tests::{Client, ClusterOptions};
use reqwest::Method;
use serde_json::{Value, json};

use crate::shared::shared_cluster;
use crate::start_cluster;

async fn post(
    client: &Client,
    path: &str,
    idempotency_key: Option<&str>,
    body: &Value,
) -> anyhow::Result<(u16, Value)> {
    let mut request = client.request(Method::POST, path).body(body.to_string());
    if let Some(idempotency_key) = idempotency_key {
        request = request.header("idempotency-key", idempotency_key);
    }
    let response = request.send().await?;
    Ok((response.status().as_u16(), response.json().await?))
}

/// Sends a PUT with an idempotency key and returns the status and revision.
async fn put(
    client: &Client,
    key: &str,
    value: &str,
    idempotency_key: &str,
) -> anyhow::Result<(u16, Option<String>)> {
    let request = client.request(Method::PUT, &format!("/v1/kv/{key}"));
    let response = request
        .body(value.to_owned())
        .header("idempotency-key", idempotency_key)
        .send()
        .await?;
    let revision = response
        .headers()
        .get("etag")
        .map(|etag| etag.to_str().map(str::to_owned));
    Ok((response.status().as_u16(), revision.transpose()?))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotency_key_survives_split_move_and_restart() -> anyhow::Result<()> {
    let options = ClusterOptions::servers(4);
    let cluster = start_cluster(options).await?;
    cluster.admin().disable_schedulers().await?;
    let client = cluster.client();

    // Put two keys under the idempotency key `name`, and overwrite them. From then on, each retry
    // must return the recorded status and revision.
    let mut first = Vec::new();
    for key in ["a", "z"] {
        first.push(put(&client, key, "1", "name").await?);
        ensure!(
            first.last().is_some_and(|(status, _)| *status == 201),
            "{first:?}"
        );
        client.put(key, "2").await?;
    }

    // Both halves of a split know the outcome, and reject a different request with the same key.
    cluster.admin().split("m").await?;
    for (key, expected) in ["a", "z"].iter().zip(&first) {
        ensure!(
            put(&client, key, "1", "name").await? == *expected,
            "{key} after the split"
        );
        ensure!(put(&client, key, "other", "name").await?.0 == 422, "{key}");
    }

    // So does a leader that has received the range as a Raft snapshot.
    let range = cluster.admin().range_of("a").await?;
    let voters = range.voters();
    let new_store = (1..=4)
        .find(|store| !voters.contains(store))
        .context("no store without a replica of the range")?;
    let old_store = voters
        .iter()
        .copied()
        .find(|store| Some(*store) != range.leader_store)
        .context("range has no follower")?;
    cluster
        .admin()
        .move_replica(range.id, old_store, new_store)
        .await?;
    cluster.admin().transfer_leader(range.id, new_store).await?;
    ensure!(
        put(&client, "a", "1", "name").await? == first[0],
        "on a replica created from a snapshot"
    );

    // Run a transaction within one range and another across both, to retry them after the restart.
    let transfer = json!({
        "if": [{"key": "a", "value_equals": "2"}, {"key": "b", "exists": false}],
        "then": [{"put": {"key": "a", "value": "1"}}, {"put": {"key": "b", "value": "1"}}],
        "else": [{"get": {"key": "a"}}],
    });
    let (status, transfer_result) = post(&client, "/v1/txn", Some("pay"), &transfer).await?;
    ensure!(
        status == 200 && transfer_result["succeeded"] == true,
        "{transfer_result}"
    );
    let cross_range = json!({
        "if": [{"key": "a", "value_equals": "1"}, {"key": "z", "value_equals": "2"}],
        "then": [{"put": {"key": "c", "value": "x"}}, {"put": {"key": "y", "value": "x"}}],
    });
    let (status, cross_range_result) =
        post(&client, "/v1/txn", Some("across"), &cross_range).await?;
    ensure!(
        status == 200 && cross_range_result["succeeded"] == true,
        "{cross_range_result}"
    );
    for (index, key) in ["c", "y"].into_iter().enumerate() {
        let revision = client
            .get(key)
            .await?
            .revision
            .context("key was not written")?;
        ensure!(
            cross_range_result["results"][index]["revision"].as_str()
                == Some(&*revision.to_string()),
            "{key}: {cross_range_result}"
        );
    }

    // All outcomes survive a crash of the whole cluster.
    cluster.kill_all()?;
    cluster.up().await?;
    let client = cluster.client();
    for (key, expected) in ["a", "z"].iter().zip(&first) {
        ensure!(
            put(&client, key, "1", "name").await? == *expected,
            "{key} after the restart"
        );
    }
    let (status, replayed) = post(&client, "/v1/txn", Some("pay"), &transfer).await?;
    ensure!(status == 200 && replayed == transfer_result, "{replayed}");
    // The transaction is not applied again, although its condition still holds.
    let (status, replayed) = post(&client, "/v1/txn", Some("across"), &cross_range).await?;
    ensure!(
        status == 200 && replayed == cross_range_result,
        "{replayed}"
    );
    let revision = client
        .get("y")
        .await?
        .revision
        .map(|revision| revision.to_string());
    ensure!(
        revision.as_deref() == cross_range_result["results"][1]["revision"].as_str(),
        "{revision:?}: {cross_range_result}"
    );

    // Without its idempotency key, the first transaction runs again, and its condition now fails.
    let (_, else_result) = post(&client, "/v1/txn", None, &transfer).await?;
    ensure!(
        else_result["succeeded"] == false && else_result["results"][0]["value"] == "1",
        "{else_result}"
    );
    cluster.assert_no_errors()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_count_and_range_delete_span_ranges() -> anyhow::Result<()> {
    let cluster = shared_cluster().await?;
    let client = cluster.client();
    cluster.admin().presplit(&["key/0500".into()]).await?;
    let puts: Vec<Value> = (0..1_000)
        .map(|key| json!({"put": {"key": format!("key/{key:04}"), "value": "v"}}))
        .collect();
    let (status, response) = post(&client, "/v1/batch", None, &json!({"ops": puts})).await?;
    let results = response["results"]
        .as_array()
        .context("response has no results")?;
    ensure!(status == 200 && results.len() == 1_000, "{status}");
    ensure!(
        results.iter().all(|result| result["status"] == 201),
        "{response}"
    );

    let count = |span: &'static str| {
        let request = client.request(Method::GET, &format!("/v1/kv?count=true&{span}"));
        async move { anyhow::Ok(request.send().await?.json::<Value>().await?["count"].clone()) }
    };
    ensure!(count("prefix=key/").await? == 1_000);
    let output = std::process::Command::new(cluster.program())
        .args([
            "kv",
            "delete",
            "--start",
            "key/0100",
            "--end",
            "key/0900",
            "--router",
            client.url(),
        ])
        .output()?;
    ensure!(
        output.status.success()
            && String::from_utf8_lossy(&output.stdout).contains("800 keys deleted"),
        "{output:?}"
    );
    ensure!(count("prefix=key/").await? == 200);

    let explained: Value = client
        .request(Method::GET, "/v1/explain/key%2F0001")
        .send()
        .await?
        .json()
        .await?;
    ensure!(
        explained["found"] == true
            && explained["range"]["replicas"].as_array().map(Vec::len) == Some(3),
        "{explained}"
    );
    cluster.assert_no_errors()
}
