//! Tests of a router with several worker threads.

use std::time::Duration;

use super::*;

#[tokio::test]
async fn each_worker_uses_its_own_store_connections() {
    let cluster = MockCluster::start().await;
    let router = TestRouter::start_with_threads(3, Limits::default()).await;
    router.send_map(cluster.map());
    let mut clients = Vec::new();
    for _ in 0..3 {
        clients.push(router.client().await);
    }
    // The map arrives on another thread.
    while clients[0].get("/v1/kv/0").await.status == 503 {}
    for round in 0..2 {
        for (number, client) in clients.iter_mut().enumerate() {
            let (path, value) = (format!("/v1/kv/{number}"), format!("{number} {round}"));
            client.put(&path, value.as_bytes()).await;
            assert_eq!(client.get(&path).await.text(), value);
        }
    }
    assert_eq!(cluster.state.lock().connections.len(), 3);
    router.stop().await;
}

#[tokio::test]
async fn connection_limit_is_shared_across_workers() {
    let limits = Limits {
        max_connections: 2,
        ..Limits::default()
    };
    let router = TestRouter::start_with_threads(2, limits).await;
    let (mut first, mut second) = (router.client().await, router.client().await);
    assert_eq!(first.get("/livez").await.status, 200);
    assert_eq!(second.get("/livez").await.status, 200);
    let mut third = router.client().await;
    assert_eq!(third.read_response(false).await.status, 503);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_clients_are_served_concurrently() {
    let (cluster, router, _client) = start().await;
    let clients = (0..32).map(|number| {
        let address = router.address;
        tokio::spawn(async move {
            let mut client = TestClient::connect(address).await;
            for round in 0..50 {
                let path = format!("/v1/kv/{number}-{round}");
                assert_eq!(client.put(&path, path.as_bytes()).await.status, 201);
                assert_eq!(client.get(&path).await.text(), path);
            }
        })
    });
    for client in clients.collect::<Vec<_>>() {
        tokio::time::timeout(Duration::from_secs(60), client)
            .await
            .expect("client finishes in time")
            .expect("client does not panic");
    }
    assert_eq!(cluster.state.lock().applied, 32 * 50);
}
