//! Five minutes of writes at full load.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::Client;
use tokio::task::JoinHandle;

use crate::memory::ClusterMemoryMonitor;
use crate::probe::ThroughputMonitor;
use crate::{MINUTE, presplit, start_cluster_with_fixed_memory};

const CLIENTS: usize = 64;
const KEYS: usize = 50_000;
pub(crate) const RANGES: usize = 8;
const DURATION: Duration = Duration::from_secs(300);
/// Time for the caches and memtables to fill.
const WARM_UP: Duration = Duration::from_secs(60);
/// Maximum growth of a process's average memory from the first to the last third of the
/// measurement.
pub(crate) const MAX_GROWTH_MIB: u64 = 64;

/// Starts clients that write to [`RANGES`] ranges until `stop` is set. No write may fail.
pub(crate) fn start_writers(
    client: &Client,
    stop: &Arc<AtomicBool>,
    done: &Arc<AtomicUsize>,
) -> Vec<JoinHandle<anyhow::Result<()>>> {
    start_writers_on(RANGES, 128, client, stop, done)
}

/// Like [`start_writers`], with a custom number of ranges and value size.
pub(crate) fn start_writers_on(
    ranges: usize,
    value_bytes: usize,
    client: &Client,
    stop: &Arc<AtomicBool>,
    done: &Arc<AtomicUsize>,
) -> Vec<JoinHandle<anyhow::Result<()>>> {
    let tasks = (0..CLIENTS).map(|number| {
        let client = client.clone();
        let stop = stop.clone();
        let done = done.clone();
        tokio::spawn(async move {
            // Use random values. SSTs are compressed, so repetitive ones would cause little disk
            // I/O.
            let value: Vec<u8> = (0..value_bytes).map(|_| rand::random()).collect();
            let mut key_index = number;
            while !stop.load(Ordering::Relaxed) {
                // A step coprime with the number of keys visits all of them.
                key_index = (key_index + 7_919) % KEYS;
                let key = format!("{:03}-{key_index:05}", key_index % ranges);
                let response = client.put(&key, value.clone()).await?;
                ensure!(response.status < 300, "{key}: {response:?}");
                done.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        })
    });
    tasks.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_is_stable_for_five_minutes_of_writes() -> anyhow::Result<()> {
    let cluster = start_cluster_with_fixed_memory(3).await?;
    presplit(&cluster.admin(), RANGES).await?;
    cluster.admin().wait_settled(3, MINUTE).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let done = Arc::new(AtomicUsize::new(0));
    let tasks = start_writers(&cluster.client(), &stop, &done);
    tokio::time::sleep(WARM_UP).await;
    let monitor = ClusterMemoryMonitor::start(&cluster)?;
    let writes = ThroughputMonitor::start(done);
    tokio::time::sleep(DURATION).await;
    let writes = writes.throughput();
    stop.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await??;
    }
    println!("writes: {writes}");
    let growth = monitor.growth_mib();
    println!("average memory growth from the first to the last third, MiB: {growth:?}");
    writes.check_progress()?;
    ensure!(
        growth.iter().all(|(_, growth)| *growth < MAX_GROWTH_MIB),
        "{growth:?} MiB"
    );
    cluster.assert_no_errors()
}
