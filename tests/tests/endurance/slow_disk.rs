//! Writes at full load while every fsync on one store takes seconds. Requires `strace`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::netns_cluster::{SyncFault, SyncFaultInjector};

use crate::probe::ThroughputMonitor;
use crate::steady::{RANGES, start_writers};
use crate::{MINUTE, presplit, start_cluster};

const SYNC_MS: u64 = 3_000;
const BASELINE: Duration = Duration::from_secs(15);
const DURATION: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_slow_disk_of_three_does_not_stall_writes() -> anyhow::Result<()> {
    let cluster = start_cluster(3).await?;
    let admin = cluster.admin();
    presplit(&admin, RANGES).await?;
    admin.wait_settled(3, MINUTE).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let done = Arc::new(AtomicUsize::new(0));
    // Tracing slows the whole process, so the clients use another server.
    let slow = cluster.store(admin.busiest_store().await?)?;
    let tasks = start_writers(&cluster.client_avoiding(&slow.name), &stop, &done);
    let baseline = ThroughputMonitor::start(done.clone());
    tokio::time::sleep(BASELINE).await;
    let baseline = baseline.throughput();

    let tracer = SyncFaultInjector::attach(
        slow.pid.context("process is not running")?,
        SyncFault::Delayed(SYNC_MS),
    )?;
    let degraded = ThroughputMonitor::start(done);
    tokio::time::sleep(DURATION).await;
    let degraded = degraded.throughput();
    let busiest = admin.busiest_store().await?;
    drop(tracer);
    stop.store(true, Ordering::Relaxed);
    println!("baseline writes: {baseline}\nwith a slow disk: {degraded}");
    for task in tasks {
        task.await??;
    }
    ensure!(
        Some(busiest) != slow.id,
        "the slow store still has the most leaders"
    );
    println!("{} % of the baseline", degraded.percent_of(&baseline));
    degraded.check_progress()
}
