//! Tests of the endpoints that the console uses: recent statistics and the proxy routes.

use super::fake_store::{FakeStore, SharedMockStores};
use super::*;

/// After a pause of more than `store_down_after_ms`, every store would seem to be down. So the
/// leader discards the reports that it has in memory, and waits for new heartbeats.
#[tokio::test(flavor = "multi_thread")]
async fn leader_resets_its_state_after_a_long_pause() {
    let placement = TestPlacement::started(1).await;
    let settings = json!({
        "heartbeat_interval_ms": 100, "store_suspect_after_ms": 200, "store_down_after_ms": 1_000,
    });
    placement.configure(settings).await;

    // The leader keeps the last report of a store that has stopped, until it resets its state.
    let store = FakeStore::start(&placement, &SharedMockStores::default(), 1).await;
    let has_report = async || {
        let (_, store) = placement
            .request(0, Method::GET, "/v1/stores/1", None)
            .await?;
        store["id"].as_u64().map(|_| store["capacity"].is_object())
    };
    wait_until("a report", async || has_report().await == Some(true)).await;
    drop(store);
    wait_until("the store to be down", async || {
        placement.get(0, "/v1/stores/1").await["state"] == "down"
    })
    .await;

    let resume = placement.pause(0).await;
    clock::sleep(Duration::from_millis(1_100)).await;
    drop(resume);
    wait_until("the reset", async || has_report().await == Some(false)).await;
    placement.wait_until_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cross_site_mutation_is_rejected() {
    let placement = TestPlacement::started(1).await;
    let url = format!("http://{}/v1/config", placement.configs[0].http);
    let patch = |origin: &str| {
        let patch = placement.http.patch(&url).header("origin", origin);
        patch.body(r#"{"replication_factor":5}"#).send()
    };
    let rejected = patch("http://elsewhere.example").await.unwrap();
    assert_eq!(rejected.status(), StatusCode::FORBIDDEN);
    assert_eq!(rejected.json::<Value>().await.unwrap()["code"], "forbidden");
    assert_eq!(
        placement.get(0, "/v1/config").await["replication_factor"],
        3
    );
    let own = format!("http://{}", placement.configs[0].http);
    assert_eq!(patch(&own).await.unwrap().status(), StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_routes_report_a_missing_upstream() {
    let placement = TestPlacement::started(1).await;
    for (path, expected_status, expected) in [
        ("/router/v1/kv/a", 503, "no router is registered"),
        ("/api/control/nodes", 404, "no launcher"),
    ] {
        let (status, problem) = placement.request(0, Method::GET, path, None).await.unwrap();
        assert_eq!(status, expected_status);
        assert!(
            problem["detail"].as_str().unwrap().contains(expected),
            "{problem}"
        );
    }
}
