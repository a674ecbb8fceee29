//! Large writes at full load on hundreds of ranges, while a store is away and while it catches up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::ensure;

use crate::probe::during;
use crate::steady::start_on;
use crate::{MINUTE, cluster, cut};

const RANGES: usize = 600;
const VALUE_BYTES: usize = 4 << 10;
const BEFORE: Duration = Duration::from_secs(15);
/// The others take its leaderships over meanwhile: that is for `failover` to judge.
const FAILOVER: Duration = Duration::from_secs(3);
const AWAY: Duration = Duration::from_secs(45);
const BACK: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_lacks_much_of_many_ranges_holds_nobody_up() -> anyhow::Result<()> {
    let cluster = cluster(3).await?;
    let admin = cluster.admin();
    cut(&admin, RANGES).await?;
    admin.settled(3, MINUTE).await?;
    let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let tasks = start_on(RANGES, VALUE_BYTES, &cluster.client(), &stop, &done);
    let before = during(BEFORE, &done).await;
    cluster.kill("store-3")?;
    tokio::time::sleep(FAILOVER).await;
    let away = during(AWAY, &done).await;
    cluster.start_member("store-3").await?;
    let back = during(BACK, &done).await;
    println!("writes before: {before}\nwhile it is away: {away}\nwhen it is back: {back}");

    // With the writes going on: the other two are a majority only if it has caught up.
    cluster.kill("store-2")?;
    let needed = during(BEFORE, &done).await;
    println!("when it is needed: {needed}");
    stop.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await??;
    }
    for (when, writes) in [("away", &away), ("needed", &needed)] {
        ensure!(
            2 * writes.middle() >= before.middle(),
            "less than half of the writes go on while it is {when}"
        );
    }
    // The stores share one machine, which the writes alone keep busy. What this one has missed is a third of the work of 48 s: to make up for it
    // takes more than half of the 30 s that it has.
    ensure!(
        4 * back.middle() >= before.middle(),
        "less than a quarter of the writes go on while it catches up"
    );
    ensure!(
        10 * away.least().min(back.least()) >= before.middle(),
        "a second with less than a tenth of the writes"
    );
    Ok(())
}
