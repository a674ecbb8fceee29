//! Tests the compatibility routes, which serve clients that were written for three other key-value
//! stores: Axon, ConsensusKV and kvstore. The command lines are exactly those in their
//! documentation, apart from host and port.

use std::process::Command;

use anyhow::{Context, ensure};
use holdfast_tests::ClusterOptions;
use serde_json::{Value, json};

use crate::start_cluster;

/// Runs a documented command line against the router at `url` and returns its stdout.
fn run(line: &str, url: &str) -> anyhow::Result<String> {
    let line = line.replace("http://HOST", url);
    let output = Command::new("sh")
        .args(["-c", &format!("{line} --silent --show-error --max-time 30")])
        .output()
        .context("sh and curl are needed for this test")?;
    ensure!(
        output.status.success(),
        "{line}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_curl_commands_run_unchanged() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::default()).await?;
    let url = cluster.client().url().to_owned();
    let json = |line: &str| -> anyhow::Result<Value> {
        let stdout = run(line, &url)?;
        serde_json::from_str(&stdout).with_context(|| format!("{line} printed {stdout:?}"))
    };

    // Axon
    json(concat!(
        r#"curl -X PUT -H "Content-Type: application/json" "#,
        r#"-d '{"value":"is a distributed systems algorithm"}' http://HOST/kv/raft"#
    ))?;
    let read = json("curl http://HOST/kv/raft")?;
    ensure!(
        (&read["key"], &read["value"])
            == (&json!("raft"), &json!("is a distributed systems algorithm")),
        "{read}"
    );
    let all = json("curl http://HOST/kv")?;
    ensure!(
        all["items"][0]["key"] == "raft" && all["next_cursor"].is_null(),
        "{all}"
    );
    ensure!(json("curl -X DELETE http://HOST/kv/raft")?["deleted"] == true);
    ensure!(json("curl http://HOST/kv/raft")?["code"] == "not_found");

    // ConsensusKV
    json(concat!(
        r#"curl -X POST http://HOST/set -H "Content-Type: application/json" "#,
        r#"-d '{"key":"foo","value":"bar"}'"#
    ))?;
    ensure!(run("curl http://HOST/get?key=foo", &url)?.trim_end() == "bar");
    let status = json("curl http://HOST/status")?;
    ensure!(
        status["health"] == "ok" && status["stores"].as_array().map(Vec::len) == Some(3),
        "{status}"
    );
    ensure!(json("curl http://HOST/join?peerAddress=127.0.0.1:9")?["message"].is_string());
    json(
        r#"curl -X POST http://HOST/delete -H "Content-Type: application/json" -d '{"key":"foo"}'"#,
    )?;
    ensure!(json("curl http://HOST/get?key=foo")?["code"] == "not_found");

    // kvstore: without a content type
    json(r#"curl -X POST "http://HOST/set" -d '{"key": "foo", "value": "bar"}'"#)?;
    ensure!(run(r#"curl "http://HOST/get?key=foo""#, &url)?.trim_end() == "bar");
    // A store can leave only once the other two suffice for the replication factor.
    let body = json!({"node_id": cluster.store(3)?.name});
    let leave = &format!("curl -X POST http://HOST/leave -d '{body}'");
    ensure!(json(leave)?["code"] == "precondition_failed");
    cluster
        .admin()
        .configure(json!({"replication_factor": 2}))
        .await?;
    ensure!(json(leave)? == json!({"id": 3, "state": "decommissioning"}));
    cluster.assert_no_errors()
}
