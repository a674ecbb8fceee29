//! Load phase: writes every key of the key set once, so that a run finds existing keys.
//!
//! Workloads on the HTTP API use *plain keys*, which are evenly spaced numbers. Those on the etcd
//! API use a separate set of keys, the *objects*. The `keys` module defines both.

use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::try_join_all;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::time::{sleep, timeout};

use crate::error::{Error, Failure};
use crate::etcd;
use crate::keys::{OBJECTS, plain_key, value};
use crate::session::{Api, Session, Target};
use crate::workload::Workload;

/// Maximum number of attempts per request.
const MAX_ATTEMPTS: u64 = 50;
/// Delay after a failed attempt. 50 attempts take longer than a leader election.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Writes the plain keys through the HTTP API, or the objects through the etcd API, and blocks
/// until done. Returns an error if one request fails 50 times.
#[tokio::main(flavor = "current_thread")]
pub async fn load(workload: &Workload, target: &Target) -> Result<(), Error> {
    workload.validate(target.api)?;
    let mut sessions = target.connect(workload.clients).await?;

    if target.api == Api::Etcd {
        let mut rng = SmallRng::from_os_rng();
        for keys in etcd::batches(OBJECTS, workload.keys, workload.value_bytes) {
            let put = |key| etcd::put(key, value(&mut rng, workload.value_bytes), 0);
            let puts = Vec::from_iter(keys.into_iter().map(put));
            retry(workload, async || {
                sessions[0].put_if(&[], puts.clone()).await
            })
            .await?;
        }
        return Ok(());
    }

    // Each client writes every n-th key, starting at its own index.
    let load_share = async |(first, mut session): (usize, Session)| {
        let mut rng = SmallRng::from_os_rng();
        for index in (first..workload.keys).step_by(workload.clients) {
            let key = plain_key(index, workload.keys);
            let value = value(&mut rng, workload.value_bytes);
            retry(workload, async || {
                session.http_put(&key, value.clone()).await
            })
            .await?;
        }
        anyhow::Ok(())
    };
    try_join_all(sessions.into_iter().enumerate().map(&load_share)).await?;
    Ok(())
}

async fn retry<T>(workload: &Workload, mut write: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let mut attempts = 0;
    loop {
        let result = timeout(workload.timeout, write()).await;
        let result = result.unwrap_or_else(|_| Err(Failure::Timeout.into()));
        attempts += 1;
        if result.is_ok() || attempts == MAX_ATTEMPTS {
            return result.context("cannot load the keys");
        }
        sleep(RETRY_DELAY).await;
    }
}
