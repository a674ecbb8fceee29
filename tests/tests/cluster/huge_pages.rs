//! Checks which stores may use transparent huge pages (THP) for their heap, as reported by Linux.
//!
//! Huge pages cost about 100 MiB, so a store disables them if its memory budget is below 1 GiB.

use anyhow::{Context, ensure};
use holdfast_tests::ClusterOptions;

use crate::start_cluster;

/// Starts a store with this environment and returns its `/proc/PID/status`.
async fn store_proc_status(
    environment: &'static [(&'static str, &'static str)],
) -> anyhow::Result<String> {
    let options = ClusterOptions {
        environment,
        ..ClusterOptions::separate(1, 1, 1)
    };
    let cluster = start_cluster(options).await?;
    let pid = cluster
        .member("store-1")?
        .pid
        .context("process is not running")?;
    Ok(std::fs::read_to_string(format!("/proc/{pid}/status"))?)
}

fn thp_enabled(status: &str) -> bool {
    status.lines().any(|line| line == "THP_enabled:\t1")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_with_little_memory_disables_huge_pages() -> anyhow::Result<()> {
    let status = store_proc_status(&[("HOLDFAST_STORE_MEMORY_BYTES", "536870912")]).await?;
    ensure!(!thp_enabled(&status));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_with_one_gib_keeps_the_system_thp_setting() -> anyhow::Result<()> {
    let status = store_proc_status(&[("HOLDFAST_STORE_MEMORY_BYTES", "1073741824")]).await?;
    let system_default = thp_enabled(&std::fs::read_to_string("/proc/self/status")?);
    ensure!(thp_enabled(&status) == system_default);
    Ok(())
}
