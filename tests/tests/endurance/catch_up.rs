//! Large writes at full load on hundreds of ranges, while a store is down and while it catches up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crate::probe::measure_throughput;
use crate::steady::start_writers_on;
use crate::{MINUTE, presplit, start_cluster};

const RANGES: usize = 600;
const VALUE_BYTES: usize = 4 << 10;
const BASELINE: Duration = Duration::from_secs(15);
/// Time for the other stores to take over leadership. Not measured here; the `failover` test covers
/// it.
const FAILOVER: Duration = Duration::from_secs(3);
const DOWNTIME: Duration = Duration::from_secs(45);
const CATCH_UP: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_store_does_not_stall_writes() -> anyhow::Result<()> {
    let cluster = start_cluster(3).await?;
    let admin = cluster.admin();
    presplit(&admin, RANGES).await?;
    admin.wait_settled(3, MINUTE).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let done = Arc::new(AtomicUsize::new(0));
    let tasks = start_writers_on(RANGES, VALUE_BYTES, &cluster.client(), &stop, &done);
    let baseline = measure_throughput(BASELINE, &done).await;
    cluster.kill("server-3")?;
    tokio::time::sleep(FAILOVER).await;
    let while_down = measure_throughput(DOWNTIME, &done).await;
    cluster.spawn("server-3")?;
    let catching_up = measure_throughput(CATCH_UP, &done).await;
    println!(
        "baseline writes: {baseline}\nstore down: {while_down}\nstore catching up: {catching_up}"
    );

    // Kill another store under load. The remaining two form a quorum only if the restarted store
    // has caught up.
    cluster.kill("server-2")?;
    let in_quorum = measure_throughput(BASELINE, &done).await;
    println!("store required for quorum: {in_quorum}");
    stop.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await??;
    }
    for (phase, writes) in [
        ("down", &while_down),
        ("catching up", &catching_up),
        ("required for quorum", &in_quorum),
    ] {
        println!(
            "store {phase}: {} % of the baseline",
            writes.percent_of(&baseline)
        );
        writes.check_progress()?;
    }
    Ok(())
}
