//! Tests of the endpoints that the console uses: the live event stream and the proxy routes.

use futures::StreamExt;
use futures::stream::BoxStream;

use super::*;

/// Reader of the `/v1/live` event stream.
struct LiveStream {
    bytes: BoxStream<'static, reqwest::Result<bytes::Bytes>>,
    buffer: String,
}

impl LiveStream {
    async fn open(placement: &TestPlacement, i: usize) -> Self {
        let url = format!("http://{}/v1/live", placement.configs[i].http);
        let response = placement.http.get(url).send().await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        Self {
            bytes: response.bytes_stream().boxed(),
            buffer: String::new(),
        }
    }

    /// Returns the next `state` event, or `None` at the end of the stream.
    async fn next(&mut self) -> Option<Value> {
        loop {
            while let Some((event, rest)) = self.buffer.split_once("\n\n") {
                let event = event.to_owned();
                let rest = rest.to_owned();
                self.buffer = rest;
                if let Some(data) = event.strip_prefix("event: state\ndata: ") {
                    return Some(serde_json::from_str(data).unwrap());
                }
            }
            let chunk = clock::timeout(TIMEOUT, self.bytes.next())
                .await
                .expect("data before the timeout");
            self.buffer.push_str(str::from_utf8(&chunk?.ok()?).unwrap());
        }
    }

    /// Reads events until one satisfies `predicate`.
    async fn read_until(&mut self, description: &str, predicate: impl Fn(&Value) -> bool) {
        loop {
            let event = self.next().await;
            let event = event.unwrap_or_else(|| panic!("the stream ended before {description}"));
            if predicate(&event) {
                return;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_sends_state_then_changes_and_restarts_on_failover() {
    let mut placement = TestPlacement::started(3).await;
    let leader = placement.leader().await;
    let follower = (leader + 1) % 3;
    let mut live = LiveStream::open(&placement, follower).await;
    let first = live.next().await.unwrap();
    assert_eq!(
        (&first["first"], &first["more"]),
        (&json!(true), &json!(false))
    );
    assert_eq!(
        first["cluster"]["leader"],
        placement.configs[leader].name.as_str(),
        "the follower proxies the stream"
    );
    assert_eq!(first["config"]["replication_factor"], 3);

    placement.configure(json!({"replication_factor": 5})).await;
    live.read_until("the setting", |event| {
        assert_eq!(event["first"], false);
        event["config"]["replication_factor"] == 5
    })
    .await;

    placement.stop(leader).await;
    while live.next().await.is_some() {}
    placement.leader().await;
    let mut live = LiveStream::open(&placement, follower).await;
    let first = live.next().await.unwrap();
    assert_eq!(
        (&first["first"], &first["config"]["replication_factor"]),
        (&json!(true), &json!(5))
    );
    assert_ne!(
        first["cluster"]["leader"],
        placement.configs[leader].name.as_str()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_resets_its_state_after_a_long_pause() {
    let placement = TestPlacement::started(1).await;
    let settings = json!({
        "heartbeat_interval_ms": 100, "store_suspect_after_ms": 200, "store_down_after_ms": 1_000,
    });
    placement.configure(settings).await;
    let mut live = LiveStream::open(&placement, 0).await;
    let resume = placement.pause(0).await;
    clock::sleep(Duration::from_millis(1_100)).await;
    drop(resume);
    let drain = async { while live.next().await.is_some() {} };
    // Stay below the HTTP client's own timeout, which would also end the stream.
    let ended = clock::timeout(TIMEOUT / 2, drain).await;
    ended.expect("the leader state is reset, which ends the stream");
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
