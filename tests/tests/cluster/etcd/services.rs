//! Tests of the JSON gateway and of the services that describe the cluster.
//!
//! The gateway encodes keys in base64: `aw==` is "k", and `Ymln` is "big".

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::{TryStreamExt, stream};
use holdfast_common::types::limits::MAX_VALUE_BYTES;
use holdfast_grpc::etcdserverpb::LeaseKeepAliveRequest;
use holdfast_grpc::etcdserverpb::kv_client::KvClient;
use holdfast_grpc::etcdserverpb::lease_client::LeaseClient;
use holdfast_grpc::holdfast_v1::cluster_client::ClusterClient;
use holdfast_grpc::holdfast_v1::{JoinClusterRequest, LeaveClusterRequest, ListStoresRequest};
use holdfast_tests::{Client, Cluster, ClusterOptions};
use reqwest::Method;
use serde_json::{Value, json};
use tonic::Code;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

use super::{assert_status, channel, put, range};
use crate::start_cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_and_cluster_services() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    gateway(&cluster.client()).await?;
    large_messages_and_bursts(&cluster).await?;
    maintenance(&cluster).await?;
    stores_and_reflection(&cluster).await?;
    // The two successful puts are those of "k" through the gateway and of "big" through gRPC.
    let line = r#"holdfast_router_grpc_calls_total{method="/etcdserverpb.KV/Put",code="OK"} 2"#;
    cluster.await_metric("router-1", line).await
}

async fn post(client: &Client, route: &str, body: Value) -> Result<(u16, Value)> {
    let request = client.request(Method::POST, &format!("/v3/{route}"));
    let response = request.json(&body).send().await?;
    Ok((response.status().as_u16(), response.json().await?))
}

async fn gateway(client: &Client) -> Result<()> {
    let watch = client.request(Method::POST, "/v3beta/watch");
    let mut watch = watch
        .json(&json!({"create_request": {"key": "aw=="}}))
        .send()
        .await?;
    let mut next = async || -> Result<Value> {
        Ok(serde_json::from_slice(
            &watch.chunk().await?.context("the watch ended")?,
        )?)
    };
    assert_eq!(next().await?["result"]["created"], true);
    post(client, "lease/grant", json!({"ID": 7, "TTL": "600"})).await?;
    // Like etcd, the gateway accepts line breaks in base64 and ignores unknown fields.
    let put = json!({"key": "aw\r\n==\n", "lease": 7, "unknown": "\\n"});
    let (_, written) = post(client, "kv/put", put).await?;
    let revision = written["header"]["revision"]
        .as_str()
        .context("no revision")?;
    let record = json!({
        "key": "aw==", "create_revision": revision, "mod_revision": revision,
        "version": "1", "lease": "7",
    });
    assert_eq!(next().await?["result"]["events"], json!([{"kv": record}]));

    let txn = json!({
        "compare": [{"key": "aw==", "target": "CREATE", "createRevision": 0}],
        "failure": [{"request_range": {"key": "aw=="}}],
    });
    let (_, failed) = post(client, "kv/txn", txn).await?;
    assert_eq!(failed.get("succeeded"), None);
    assert_eq!(
        failed["responses"][0]["response_range"]["kvs"],
        json!([record])
    );
    // Transactions can be nested up to 32 levels deep.
    for (levels, status) in [(31, 200), (60, 400)] {
        let txn = (0..levels).fold(
            json!({}),
            |txn, _| json!({"success": [{"request_txn": txn}]}),
        );
        assert_eq!(post(client, "kv/txn", txn).await?.0, status);
    }

    // One body can hold several requests of a stream. Lease 8 does not exist, so it has no TTL.
    let keep_alive = client.request(Method::POST, "/v3/lease/keepalive");
    let lines = keep_alive
        .body(r#"{"ID":7} {"ID":8}"#)
        .send()
        .await?
        .text()
        .await?;
    assert!(
        lines.contains("\"ID\":\"7\",\"TTL\":\"600\"}}\n"),
        "{lines}"
    );
    assert!(lines.contains("\"ID\":\"8\"}}\n"), "{lines}");

    let text = "etcdserver: requested lease not found";
    let error = json!({"error": text, "code": 5, "message": text});
    assert_eq!(
        post(client, "kv/lease/revoke", json!({"ID": 8})).await?,
        (404, error)
    );
    let (_, login) = post(client, "auth/authenticate", json!({"password": "p"})).await?;
    assert_eq!(login["error"], "etcdserver: authentication is not enabled");
    for (route, status) in [("kv/put", 400), ("maintenance/hash", 501), ("other", 404)] {
        assert_eq!(post(client, route, json!({"key": "!"})).await?.0, status);
    }
    // A web page of another site must not reach the gateway through a browser.
    for (name, value) in [("host", "example.com"), ("origin", "http://example.com")] {
        let request = client
            .request(Method::POST, "/v3/kv/range")
            .header(name, value);
        assert_eq!(request.send().await?.status(), 403);
    }
    for (path, field, value) in [
        ("/version", "etcdcluster", "3.7.0"),
        ("/health", "health", "true"),
    ] {
        let response = client.request(Method::GET, path).send().await?;
        assert_eq!(response.json::<Value>().await?[field], value);
    }
    Ok(())
}

async fn large_messages_and_bursts(cluster: &Cluster) -> Result<()> {
    let channel = channel(cluster).await?;
    let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let value = vec![b'v'; MAX_VALUE_BYTES];
    kv.put(put("big", value.clone())).await?;
    assert!(kv.range(range("big", "")).await?.get_ref().kvs[0].value == value);
    let (_, read) = post(&cluster.client(), "kv/range", json!({"key": "Ymln"})).await?;
    let encoded = read["kvs"][0]["value"].as_str().context("no value")?;
    assert_eq!(encoded.len(), value.len().div_ceil(3) * 4);

    // A burst of tiny messages on one stream must be served. `gateway` has granted lease 7.
    let requests = stream::iter(vec![LeaseKeepAliveRequest { id: 7 }; 3_000]);
    let responses = LeaseClient::new(channel).lease_keep_alive(requests).await?;
    assert_eq!(
        responses.into_inner().try_collect::<Vec<_>>().await?.len(),
        3_000
    );
    Ok(())
}

/// Checks the maintenance calls. The cluster must hold one value of the maximum size and little
/// else, so that the reported size is known.
async fn maintenance(cluster: &Cluster) -> Result<()> {
    let client = cluster.client();
    let admin = cluster.admin();
    let has_size = async || {
        let (_, status) = post(&client, "maintenance/status", json!({})).await?;
        let bytes = |name: &str| status[name].as_str()?.parse::<usize>().ok();
        let is_close = |size: usize| size.abs_diff(MAX_VALUE_BYTES) < 10_000;
        Ok(bytes("dbSize").is_some_and(is_close) && bytes("dbSizeQuota") > bytes("dbSize"))
    };
    let timeout = Duration::from_secs(30);
    admin
        .wait_until("Status has the size of the data", timeout, has_size)
        .await?;

    for route in ["maintenance/defragment", "maintenance/alarm"] {
        let request = json!({"action": "DEACTIVATE", "alarm": "NOSPACE"});
        assert_eq!(post(&client, route, request).await?.0, 200);
    }
    Ok(())
}

async fn stores_and_reflection(cluster: &Cluster) -> Result<()> {
    let channel = channel(cluster).await?;
    let mut client = ClusterClient::new(channel.clone());
    let store = client
        .list_stores(ListStoresRequest {})
        .await?
        .into_inner()
        .stores
        .remove(0);
    assert_eq!((&*store.name, &*store.state), ("server-1", "up"));
    let join = JoinClusterRequest {
        peer_address: store.rpc_address,
    };
    assert!(
        client
            .join_cluster(join)
            .await?
            .get_ref()
            .command
            .starts_with("holdfast store")
    );
    for (name, code) in [
        ("absent", Code::NotFound),
        ("server-1", Code::FailedPrecondition),
    ] {
        let leave = LeaveClusterRequest {
            node_id: name.to_owned(),
        };
        assert_status(client.leave_cluster(leave).await, code, "store");
    }

    let list = stream::iter([ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    }]);
    let response = ServerReflectionClient::new(channel)
        .server_reflection_info(list)
        .await?;
    let services = format!("{:?}", response.into_inner().message().await?);
    assert!(services.contains("etcdserverpb.KV"), "{services}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_listed_without_the_placement_driver() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(1, 1, 2)).await?;
    let urls = BTreeSet::from([
        cluster.member("router-1")?.http,
        cluster.member("router-2")?.http,
    ]);
    let client = cluster.client();
    let list = async || -> Result<Vec<Value>> {
        let (_, mut list) = post(&client, "cluster/member/list", json!({})).await?;
        Ok(serde_json::from_value(list["members"].take())?)
    };
    let is_complete = async || Ok(list().await?.len() == 2);
    let admin = cluster.admin();
    admin
        .wait_until(
            "both routers are listed",
            Duration::from_secs(30),
            is_complete,
        )
        .await?;

    cluster.stop_member("placement-1").await?;
    let members = list().await?;
    for (member, url) in members.iter().zip(urls) {
        assert_eq!(member["clientURLs"], json!([url]));
        assert_eq!(member["peerURLs"], json!([url]));
        let (_, alarms) = post(&Client::new(url), "maintenance/alarm", json!({})).await?;
        assert_eq!(alarms["header"]["member_id"], member["ID"]);
        assert_eq!(alarms.get("alarms"), None);
    }
    let (_, status) = post(&client, "maintenance/status", json!({})).await?;
    assert_eq!((members.len(), &status["leader"]), (2, &members[0]["ID"]));
    assert!(status["header"]["cluster_id"].is_string() && status["dbSize"].is_string());
    Ok(())
}
