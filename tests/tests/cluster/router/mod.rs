//! Tests of the router's transactions and watches against real stores.
//!
//! Each test runs a placement member, stores and routers in its own thread, on the simulation's
//! network, disks and clock ([`cluster`]). A timeout therefore takes no real time, and does not
//! depend on the load of the machine. A [`proxy`] in front of each store records the requests of
//! the router under test, and injects faults into them.

mod cluster;
mod cross_range_txn;
mod etcd_watches;
mod parallel_locking;
mod proxy;
mod stores;
mod txn_faults;
mod watch_limits;
mod watches;

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_router::Limits;
use holdfast_router::testing::http_client::{TestClient, TestResponse};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use self::cluster::{TestCluster, TestRouter, simulate, simulate_stores};

/// Polls `condition` on each tick of the simulation until it holds.
async fn wait_until(mut condition: impl FnMut() -> bool) {
    while !condition() {
        clock::sleep(Duration::from_millis(1)).await;
    }
}

async fn post(client: &mut TestClient, path: &str, headers: &[&str], body: &Value) -> TestResponse {
    let body = body.to_string();
    client.send("POST", path, headers, body.as_bytes()).await
}

/// Returns the status of each operation of a successful transaction or batch.
fn statuses(response: &TestResponse) -> Vec<u64> {
    assert_eq!(response.status, 200, "{}", response.text());
    let body = response.json();
    let results = body["results"].as_array().expect("JSON array").iter();
    results.filter_map(|it| it["status"].as_u64()).collect()
}

/// Parses a revision, which JSON bodies have as a string.
fn revision_of(object: &Value) -> u64 {
    let text = object["revision"].as_str().expect("a revision");
    text.parse().expect("numeric revision")
}
