//! Liveness checks: the cluster must recover on its own after all faults end.

use std::time::Duration;

use anyhow::ensure;
use tokio::time::Instant;

use crate::workload::{KEY_PREFIXES, probe_key};
use crate::{Admin, Client};

/// Maximum time after the last fault until every range accepts writes.
const WRITABLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum time after the last fault until every range is fully replicated.
const REPLICATED_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until a write under every key prefix succeeds through every router. Returns the elapsed
/// time.
///
/// # Errors
/// Fails on timeout.
pub async fn wait_writable(routers: &[String]) -> anyhow::Result<Duration> {
    let started = Instant::now();
    for router in routers {
        let client = Client::new(router.clone());
        for prefix in KEY_PREFIXES {
            let key = probe_key(prefix);
            while !matches!(client.put(&key, "alive").await, Ok(response) if response.status < 300)
            {
                ensure!(
                    started.elapsed() < WRITABLE_TIMEOUT,
                    "{key} is still not writable {WRITABLE_TIMEOUT:?} after the last fault"
                );
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    let elapsed = started.elapsed();
    ensure!(
        elapsed < WRITABLE_TIMEOUT,
        "writes took {elapsed:?} to resume after the last fault"
    );
    Ok(elapsed)
}

/// Resumes drained stores and waits until every range is fully replicated. Returns the elapsed
/// time.
///
/// # Errors
/// Fails on timeout.
pub async fn wait_replicated(admin: &Admin) -> anyhow::Result<Duration> {
    let started = Instant::now();
    while !resume_drained_stores(admin).await {
        ensure!(
            started.elapsed() < REPLICATED_TIMEOUT,
            "a store is still drained, down or lost"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    admin.wait_settled(3, REPLICATED_TIMEOUT).await?;
    Ok(started.elapsed())
}

/// Resumes the stores that an admin operation left drained. Returns true if all stores are up or
/// removed.
pub async fn resume_drained_stores(admin: &Admin) -> bool {
    let Ok(stores) = admin.get("/v1/stores").await else {
        return false;
    };
    let mut all_up = true;
    for store in stores["items"].as_array().into_iter().flatten() {
        all_up &= store["state"] == "up" || store["state"] == "removed";
        if store["state"] == "draining" || store["state"] == "drained" {
            let _ = admin
                .post(&format!("/v1/stores/{}/resume", store["id"]))
                .await;
        }
    }
    all_up
}
