//! Tests of the readiness probe and of the endpoints that follow it.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::kv;

use super::*;

/// Waits until `/readyz` returns `status`.
pub(super) async fn await_readiness(client: &mut TestClient, status: u16) {
    let polling = async {
        while client.get("/readyz").await.status != status {
            clock::sleep(Duration::from_millis(20)).await;
        }
    };
    let result = clock::timeout(Duration::from_secs(30), polling).await;
    assert!(result.is_ok(), "/readyz never returned {status}");
}

async fn start_ready(cluster: &MockCluster) -> (TestRouter, TestClient) {
    let router = TestRouter::start_probing().await;
    router.send_map(cluster.map());
    let mut client = router.client().await;
    await_readiness(&mut client, 200).await;
    (router, client)
}

#[tokio::test]
async fn readiness_needs_the_sequencer() {
    let cluster = MockCluster::start().await;
    let (_router, mut client) = start_ready(&cluster).await;
    cluster.state.lock().sequencer.is_down = true;
    await_readiness(&mut client, 503).await;
    assert_eq!(client.get("/status").await.json()["health"], "critical");

    let failed = "[-]linearizable_read failed: the sequencer is unreachable or has no quorum\n";
    let verbose = "[+]data_corruption ok\n[+]serializable_read ok\nok\n";
    for (path, status, text) in [
        ("/readyz/linearizable_read", 503, failed),
        ("/readyz/serializable_read", 200, "ok\n"),
        (
            "/readyz?exclude=linearizable_read&verbose&exclude=non_learner",
            200,
            verbose,
        ),
        ("/livez?verbose=1", 200, "[+]serializable_read ok\nok\n"),
    ] {
        let response = client.get(path).await;
        assert_eq!((response.status, response.text()), (status, text));
    }
    assert_eq!(client.get("/livez/linearizable_read").await.status, 404);
}

#[tokio::test]
async fn readiness_needs_one_range_but_leases_do_not() {
    let cluster = MockCluster::start().await;
    cluster.split("m", 2);
    cluster.set_leader(0, None);
    let (_router, mut client) = start_ready(&cluster).await;

    cluster.set_leader(1, None);
    await_readiness(&mut client, 503).await;
    for (path, status) in [
        ("/v3/cluster/member/list", 503),
        ("/v3/lease/keepalive", 200),
    ] {
        let response = client.send("POST", path, &["hasleader: true"], b"{}").await;
        assert_eq!(response.status, status, "{path}: {}", response.text());
    }

    cluster.set_leader(0, Some(3));
    await_readiness(&mut client, 200).await;
}

#[tokio::test]
async fn router_is_ready_while_the_stores_are_overloaded() {
    let cluster = MockCluster::start().await;
    cluster.state.lock().probe_rejection = Some(kv::Error::Busy { retry_after_ms: 1 });
    start_ready(&cluster).await;
}
