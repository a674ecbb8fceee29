//! Checks memory use under the default budget, which grows with the machine.
//!
//! No short test can fill caches of that size, so the limits follow from the amount of data.

use anyhow::ensure;

use crate::fairness::read_everything;
use crate::memory::ClusterMemoryMonitor;
use crate::preload::fill;
use crate::start_cluster;

const DATA_MIB: u64 = 64;
const VALUE_BYTES: usize = 2 << 10;
const ROWS: usize = (DATA_MIB << 20) as usize / VALUE_BYTES;
const SCANS: usize = 20;
/// Memory growth allowed for a server's requests: 64 MiB each for its store and its router.
const REQUESTS_MIB: u64 = 2 * 64;
/// A row can be in the Raft log's cache and memtable, and in the data engine's overlay, memtable,
/// row cache and block cache.
const COPIES: u64 = 6;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_follows_the_data_under_the_default_budget() -> anyhow::Result<()> {
    let cluster = start_cluster(3).await?;
    let client = cluster.client();
    let scan = async || {
        let rows = read_everything(&client).await?;
        ensure!(rows == ROWS, "{rows} of {ROWS} rows");
        Ok(())
    };

    let monitor = ClusterMemoryMonitor::start(&cluster)?;
    let row = |number| (format!("row/{number:06}"), vec![b'x'; VALUE_BYTES]);
    fill(&client, ROWS, 64, row).await?;
    scan().await?;
    check(&monitor, "loading", COPIES * DATA_MIB + REQUESTS_MIB)?;

    // The caches now hold all that they can get, however much room they have left.
    let monitor = ClusterMemoryMonitor::start(&cluster)?;
    for _ in 0..SCANS {
        scan().await?;
    }
    check(&monitor, "scanning", REQUESTS_MIB)?;
    cluster.assert_no_errors()
}

fn check(monitor: &ClusterMemoryMonitor, phase: &str, max_mib: u64) -> anyhow::Result<()> {
    let extras = monitor.extra_mib();
    println!("extra memory while {phase}, MiB: {extras:?}");
    ensure!(
        extras.iter().all(|(_, extra)| *extra < max_mib),
        "{extras:?} MiB while {phase}"
    );
    Ok(())
}
