//! Which stores may have their heap in huge pages, as Linux tells.

use anyhow::{Context, ensure};
use holdfast_tests::Options;

use crate::cluster;

/// What the kernel says of a store that is started with this environment.
async fn status_of_store(environment: &'static [(&'static str, &'static str)]) -> anyhow::Result<String> {
    let options = Options {
        stores: 1,
        environment,
        ..Options::default()
    };
    let cluster = cluster(options).await?;
    let pid = cluster.member("store-1")?.pid.context("it does not run")?;
    Ok(std::fs::read_to_string(format!("/proc/{pid}/status"))?)
}

fn may_have_huge_pages(status: &str) -> bool {
    status.lines().any(|line| line == "THP_enabled:\t1")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_with_little_memory_keeps_to_small_pages() -> anyhow::Result<()> {
    let status = status_of_store(&[("HOLDFAST_STORE_MEMORY_BYTES", "536870912")]).await?;
    ensure!(!may_have_huge_pages(&status));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_with_a_gibibyte_may_have_huge_pages_where_others_may() -> anyhow::Result<()> {
    let status = status_of_store(&[("HOLDFAST_STORE_MEMORY_BYTES", "1073741824")]).await?;
    let others_may = may_have_huge_pages(&std::fs::read_to_string("/proc/self/status")?);
    ensure!(may_have_huge_pages(&status) == others_may);
    Ok(())
}
