//! Checks that no request fails while every placement member is down for a minute or longer.

use holdfast_tests::{ClusterOptions, Writers};

use crate::probe::ForegroundLoad;
use crate::{MINUTE, prefixes, presplit, start_cluster_with, test_duration};

const RANGES: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_without_placement() -> anyhow::Result<()> {
    let cluster = start_cluster_with(ClusterOptions::separate(1, 3, 1)).await?;
    let admin = cluster.admin();
    presplit(&admin, RANGES).await?;
    admin.wait_settled(3, MINUTE).await?;
    let prefixes = prefixes(RANGES, 1);
    let prefixes: Vec<&str> = prefixes.iter().map(String::as_str).collect();
    let writers = Writers::start(&cluster.client(), &prefixes, 8, 2);
    let readers = ForegroundLoad::start(&cluster.client(), "010-read", 4);
    writers.wait_for_progress(500, MINUTE).await?;
    cluster.kill("placement-1")?;
    tokio::time::sleep(test_duration(MINUTE)?).await;
    cluster.start_member("placement-1").await?;
    admin.wait_settled(3, MINUTE).await?;
    let reads = readers.stop().await?;
    let history = writers.stop().await?;
    println!(
        "{} writes and {} other requests, none failed; slowest {:.1?}",
        history.acknowledged(),
        reads.count(),
        reads.per_mille(1_000)
    );
    history.verify_no_failures(&cluster.client()).await?;
    admin.split("zz").await?;
    Ok(())
}
