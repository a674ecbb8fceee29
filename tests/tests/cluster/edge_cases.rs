//! Tests edge cases of keys, values and parameters through a real router and real stores.

use anyhow::ensure;
use holdfast_tests::ClusterOptions;
use reqwest::Method;

use crate::shared::shared_cluster;
use crate::start_cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn binary_data_round_trips_and_oversize_is_rejected() -> anyhow::Result<()> {
    // The smallest and largest keys have no prefix, so this test needs its own cluster.
    let cluster = start_cluster(ClusterOptions::default()).await?;
    let client = cluster.client();

    let keys: Vec<Vec<u8>> = vec![
        b"\0".to_vec(),
        b"\xff".to_vec(),
        b"a/b".to_vec(),
        b"a/../b".to_vec(),
        b"a b+%".to_vec(),
        vec![b'k'; 4096],
    ];
    for key in &keys {
        let written = client.put(key, key.clone()).await?;
        ensure!(written.status == 201, "{key:?}: {}", written.status);
        let read = client.get(key).await?;
        ensure!(
            read.status == 200 && &read.body == key && read.revision == written.revision,
            "{key:?}: {read:?}"
        );
    }
    let scanned: Vec<_> = client
        .scan_all()
        .await?
        .into_iter()
        .map(|(key, _)| key)
        .collect();
    let mut sorted = keys.clone();
    sorted.sort();
    ensure!(scanned == sorted, "unexpected scan result: {scanned:?}");

    for length in [0, 8 * 1024 * 1024] {
        let value: Vec<u8> = (0..length).map(|i| (i % 251) as u8).collect();
        let written = client.put("value", value.clone()).await?;
        ensure!(
            matches!(written.status, 201 | 204),
            "{length}: {}",
            written.status
        );
        ensure!(
            client.get("value").await?.body == value,
            "value of {length} bytes did not round-trip"
        );
    }

    let too_long = client.put(vec![b'k'; 4097], "").await?;
    ensure!((400..500).contains(&too_long.status), "{too_long:?}");
    let too_large = client.put("value", vec![0; 8 * 1024 * 1024 + 1]).await?;
    ensure!(too_large.status == 413, "{}", too_large.status);
    for path in [
        "/v1/kv/",
        "/v1/kv/%",
        "/v1/kv/%0",
        "/v1/kv/%zz",
        "/v1/kv/a?ttl=x",
        "/v1/kv/a?colour=red",
        "/v1/kv?limit=-1",
        "/v1/kv?cursor=x",
    ] {
        let response = client.send(client.request(Method::GET, path)).await?;
        ensure!(
            (400..500).contains(&response.status) && response.status != 404,
            "{path}: {}",
            response.status
        );
        ensure!(
            response.code().is_some(),
            "{path}: not a problem document: {}",
            String::from_utf8_lossy(&response.body)
        );
    }
    cluster.assert_no_errors()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditions_are_enforced_and_revisions_increase() -> anyhow::Result<()> {
    let cluster = shared_cluster().await?;
    let client = cluster.client();
    let first = client
        .put("conditions/k", "1")
        .await?
        .revision
        .unwrap_or_default();
    ensure!(
        client
            .compare_and_set("conditions/k", first + 1, "x")
            .await?
            .status
            == 412
    );
    let second = client.compare_and_set("conditions/k", first, "2").await?;
    ensure!(
        second.status == 204 && second.revision > Some(first),
        "{second:?}"
    );
    ensure!(client.delete("conditions/k").await?.status == 204);
    ensure!(
        client.delete("conditions/k").await?.status == 204,
        "deleting a missing key must succeed"
    );
    ensure!(client.get("conditions/k").await?.status == 404);
    let recreated = client.put("conditions/k", "3").await?;
    ensure!(
        recreated.status == 201 && recreated.revision > second.revision,
        "{recreated:?}"
    );
    cluster.assert_no_errors()
}

/// Together the responses are many times larger than a store's send buffer for one router.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_value_is_read_concurrently() -> anyhow::Result<()> {
    const READERS: usize = 16;
    let cluster = shared_cluster().await?;
    let client = cluster.client();
    let value: Vec<u8> = (0..8 * 1024 * 1024_u32).map(|i| (i % 251) as u8).collect();
    ensure!(client.put("large/value", value.clone()).await?.status == 201);
    let reads =
        futures::future::try_join_all((0..READERS).map(|_| client.get("large/value"))).await?;
    for read in reads {
        ensure!(read.status == 200 && read.body == value, "{}", read.status);
    }
    let txn = serde_json::json!({"then": [{"get": {"key": "large/value"}}]});
    let send_txn = || client.send(client.request(Method::POST, "/v1/txn").json(&txn));
    for read in futures::future::try_join_all((0..READERS).map(|_| send_txn())).await? {
        ensure!(read.status == 200, "{}: {:?}", read.status, read.code());
        ensure!(read.body.len() > value.len(), "{}", read.body.len());
    }
    cluster.assert_no_errors()
}
