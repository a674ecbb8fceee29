//! Writes at full load while each sync of one store takes seconds. Needs `strace`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::netns_cluster::{Sync, Tracer};

use crate::probe::EachSecond;
use crate::steady::{RANGES, start};
use crate::{MINUTE, cluster, cut};

const SYNC_MS: u64 = 3_000;
const BEFORE: Duration = Duration::from_secs(15);
const LENGTH: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_slow_disk_of_three_holds_nobody_up() -> anyhow::Result<()> {
    let cluster = cluster(3).await?;
    let admin = cluster.admin();
    cut(&admin, RANGES).await?;
    admin.settled(3, MINUTE).await?;
    let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let tasks = start(&cluster.client(), &stop, &done);
    let before = EachSecond::watch(done.clone());
    tokio::time::sleep(BEFORE).await;
    let before = before.seconds();

    let slow = cluster.store(admin.busiest_store().await?)?;
    let tracer = Tracer::attach(slow.pid.context("it does not run")?, Sync::Delayed(SYNC_MS))?;
    let meanwhile = EachSecond::watch(done);
    tokio::time::sleep(LENGTH).await;
    let meanwhile = meanwhile.seconds();
    let leads_most = admin.busiest_store().await?;
    drop(tracer);
    stop.store(true, Ordering::Relaxed);
    println!("writes before: {before}\nwith a slow disk: {meanwhile}");
    for task in tasks {
        task.await??;
    }
    ensure!(Some(leads_most) != slow.id, "the slow store still leads most");
    ensure!(
        2 * meanwhile.middle() >= before.middle(),
        "less than half of the writes go on"
    );
    ensure!(meanwhile.least() > 0, "a second without writes");
    Ok(())
}
