//! Rolling restart of servers with thousands of ranges, under full write load.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crate::probe::{Throughput, measure_throughput};
use crate::steady::start_writers_on;
use crate::{MINUTE, presplit, start_cluster};

const RANGES: usize = 3_000;

/// Measurement duration from the start of each event.
const MEASUREMENT_WINDOW: Duration = Duration::from_secs(30);

async fn measure_during(
    event: impl Future<Output = anyhow::Result<()>>,
    done: &Arc<AtomicUsize>,
) -> anyhow::Result<Throughput> {
    let (writes, result) = tokio::join!(measure_throughput(MEASUREMENT_WINDOW, done), event);
    result.map(|()| writes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_ranges_serve_during_a_rolling_restart() -> anyhow::Result<()> {
    let cluster = start_cluster(3).await?;
    let admin = cluster.admin();
    presplit(&admin, RANGES).await?;
    admin.wait_settled(3, 5 * MINUTE).await?;
    // The writers do not fail over, so their router must outlive every server.
    let client = cluster.add_router("router").await?;
    let stop = Arc::new(AtomicBool::new(false));
    let done = Arc::new(AtomicUsize::new(0));
    let tasks = start_writers_on(RANGES, 128, &client, &stop, &done);
    let baseline = measure_throughput(MEASUREMENT_WINDOW, &done).await;
    println!("baseline writes: {baseline}");

    let busiest = cluster.store(admin.busiest_store().await?)?.name;
    let stopped = measure_during(cluster.stop_member(&busiest), &done).await?;
    let restarted = measure_during(cluster.start_member(&busiest), &done).await?;
    let busiest = cluster.store(admin.busiest_store().await?)?.name;
    let killed = measure_during(async { cluster.kill(&busiest) }, &done).await?;
    let restarted_after_kill = measure_during(cluster.start_member(&busiest), &done).await?;
    let events = [
        ("a server is stopped", &stopped),
        ("the stopped server restarts", &restarted),
        ("a server is killed", &killed),
        ("the killed server restarts", &restarted_after_kill),
    ];
    for (event, writes) in events {
        println!("when {event}: {writes}");
    }
    stop.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await??;
    }
    for (event, writes) in events {
        println!(
            "when {event}: {} % of the baseline",
            writes.percent_of(&baseline)
        );
        writes.check_progress()?;
    }
    Ok(())
}
