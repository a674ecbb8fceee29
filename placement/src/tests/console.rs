//! Tests of the endpoints that the console uses: recent statistics and the proxy routes.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn leader_resets_its_state_after_a_long_pause() {
    let placement = TestPlacement::started(1).await;
    let settings = json!({
        "heartbeat_interval_ms": 100, "store_suspect_after_ms": 200, "store_down_after_ms": 1_000,
    });
    placement.configure(settings).await;
    let oldest_sample = async || {
        let response = placement.request(0, Method::GET, "/v1/stats/recent", None);
        response.await?.1["items"][0]["at_ms"].as_u64()
    };
    wait_until("a sample", async || oldest_sample().await.is_some()).await;
    let before = oldest_sample().await.unwrap();

    let resume = placement.pause(0).await;
    clock::sleep(Duration::from_millis(1_100)).await;
    drop(resume);
    wait_until("the samples to start over", async || {
        oldest_sample().await > Some(before)
    })
    .await;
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
