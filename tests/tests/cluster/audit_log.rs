//! Checks that the audit log names the object of each admin action and records range deletes.

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_common::security::acl::key_tag;
use holdfast_tests::{Client, Cluster, ClusterOptions, MemberRole};
use reqwest::Method;
use serde_json::{Value, json};

use crate::start_cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_log_names_objects_and_no_secrets() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::default()).await?;
    let client = cluster.client();
    for key in ["private/1", "private/2"] {
        ensure!(client.put(key, "value").await?.status == 201);
    }

    // The log must not contain keys. It identifies a key or a prefix by its tag instead.
    client
        .send(client.request(Method::DELETE, "/v1/kv?prefix=private/"))
        .await?;
    let tag = key_tag(b"private/");
    await_line(&cluster, "server-1", &["delete_range", "anyone", &tag]).await?;
    await_line(&cluster, "server-1", &["range delete ended", "deleted=2"]).await?;

    // Send admin actions to a placement follower, which forwards them to the leader. Both must log
    // each action with its object.
    let state = cluster.admin().cluster().await?;
    let leader = state["leader"].as_str().context("no leader")?;
    let members = cluster.with_role(MemberRole::Placement);
    let follower = members
        .iter()
        .find(|member| member.name != leader)
        .context("no follower")?;
    let api = Client::new(follower.http.clone());
    let follower = follower.name.as_str();
    let post = |path, body: Value| api.request(Method::POST, path).json(&body);
    let store = cluster.store(1)?.name;
    let root = json!({"name": "root", "role": "admin"});
    let mut response = Value::Null;
    for (path, body, object) in [
        ("/v1/ranges/split", json!({"key": "private/"}), tag.as_str()),
        ("/v1/stores/1/resume", json!({}), store.as_str()),
        ("/v1/placement/remove", json!({"name": "absent"}), "absent"),
        ("/v1/tokens", root, r#""name":"root","role":"admin""#),
    ] {
        response = post(path, body).send().await?.json().await?;
        for member in [follower, leader] {
            await_line(&cluster, member, &[path, object]).await?;
        }
    }

    // The last action created a token. Try to revoke it with the secret in place of its ID, as an
    // admin might by mistake, and then with the ID. No audit line may contain the secret.
    let token = response["token"].as_str().context("no token")?;
    for id in [token, &response["id"].to_string()] {
        let revoke = api.request(Method::DELETE, &format!("/v1/tokens/{id}"));
        api.send(revoke.bearer_auth(token)).await?;
    }
    await_line(&cluster, leader, &["DELETE", r#""name":"root""#]).await?;
    for member in ["server-1", follower, leader] {
        for line in audit_lines(&cluster, member)? {
            ensure!(!line.contains(token) && !line.contains("private"), "{line}");
        }
    }
    Ok(())
}

fn audit_lines(cluster: &Cluster, member: &str) -> anyhow::Result<Vec<String>> {
    let log = cluster.log(member)?;
    let lines = log.lines().filter(|line| line.contains("audit"));
    Ok(lines.map(str::to_owned).collect())
}

/// Waits until `member` has written an audit line that contains all of `parts`.
async fn await_line(cluster: &Cluster, member: &str, parts: &[&str]) -> anyhow::Result<()> {
    let matches = |line: &String| parts.iter().all(|part| line.contains(part));
    let is_logged = async || Ok(audit_lines(cluster, member)?.iter().any(matches));
    let description = format!("{member} logs {parts:?}");
    cluster
        .admin()
        .wait_until(&description, Duration::from_secs(30), is_logged)
        .await
}
