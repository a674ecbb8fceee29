//! Stores with thousands of ranges go and come back, under writes at full load.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::ensure;

use crate::probe::{Seconds, during};
use crate::steady::start_on;
use crate::{MINUTE, cluster, cut};

const RANGES: usize = 3_000;

/// From the beginning of each event.
const WATCHED: Duration = Duration::from_secs(30);

async fn around(
    event: impl Future<Output = anyhow::Result<()>>,
    done: &Arc<AtomicUsize>,
) -> anyhow::Result<Seconds> {
    let (writes, happened) = tokio::join!(during(WATCHED, done), event);
    happened.map(|()| writes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_ranges_serve_while_their_stores_are_restarted() -> anyhow::Result<()> {
    let cluster = cluster(3).await?;
    let admin = cluster.admin();
    cut(&admin, RANGES).await?;
    admin.settled(3, 5 * MINUTE).await?;
    let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let tasks = start_on(RANGES, 128, &cluster.client(), &stop, &done);
    let before = during(WATCHED, &done).await;
    println!("writes before: {before}");

    let busiest = cluster.store(admin.busiest_store().await?)?.name;
    let stopped = around(cluster.stop_member(&busiest), &done).await?;
    let back = around(cluster.start_member(&busiest), &done).await?;
    let busiest = cluster.store(admin.busiest_store().await?)?.name;
    let killed = around(async { cluster.kill(&busiest) }, &done).await?;
    let back_again = around(cluster.start_member(&busiest), &done).await?;
    let events = [
        ("a store is stopped", &stopped),
        ("it is back", &back),
        ("a store is killed", &killed),
        ("that is back", &back_again),
    ];
    for (when, writes) in events {
        println!("when {when}: {writes}");
    }
    stop.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await??;
    }
    for (when, writes) in events {
        ensure!(
            2 * writes.middle() >= before.middle(),
            "less than half of the writes go on when {when}"
        );
    }
    Ok(())
}
