//! Kills the store with the most leaders 20 times under load, with 64 ranges and with thousands.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use holdfast_tests::Writers;
use serde_json::json;

use crate::probe::ForegroundLoad;
use crate::{MINUTE, prefixes, presplit, start_cluster, start_store};

/// The most leaders that gather on one store.
const RANGES: usize = 64;
const MANY_RANGES: usize = 3_000;
const TRIALS: usize = 20;
const WRITERS: usize = 32;
/// Time within which every range must accept writes again. With 20 trials, p99 is the slowest
/// trial.
const MAX_FAILOVER: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_within_two_seconds_of_each_kill() -> anyhow::Result<()> {
    let cluster = start_cluster(3).await?;
    let admin = cluster.admin();
    presplit(&admin, RANGES).await?;
    admin.wait_settled(3, MINUTE).await?;
    let prefixes = prefixes(RANGES, 1);
    let prefixes: Vec<&str> = prefixes.iter().map(String::as_str).collect();
    let prefix_index = |key: &str| {
        prefixes
            .iter()
            .position(|prefix| key.starts_with(prefix))
            .unwrap_or_default()
    };
    let mut slowest = Vec::new();
    let mut acknowledged = 0;
    for trial in 1..=TRIALS {
        let writers = Writers::start(&cluster.client(), &prefixes, WRITERS, 1);
        writers
            .wait_for_progress(4 * RANGES * WRITERS, MINUTE)
            .await?;
        let victim = cluster.store(admin.busiest_store().await?)?.name;
        cluster.kill(&victim)?;
        let killed = Instant::now();
        tokio::time::sleep(3 * MAX_FAILOVER).await;
        let history = writers.stop().await?;
        acknowledged += history.acknowledged();
        let resumed = history.resumed_after(killed, prefix_index, RANGES);
        let resumed: Option<Vec<Duration>> = resumed.into_iter().collect();
        let resumed = resumed.with_context(|| {
            format!(
                "trial {trial}: a range accepted no write within {:?}",
                3 * MAX_FAILOVER
            )
        })?;
        let last = resumed.into_iter().max().unwrap_or_default();
        println!("trial {trial}, {victim}: all ranges accepted writes again after {last:.2?}");
        slowest.push(last);
        history.verify(&cluster.client()).await?;
        start_store(&cluster, &victim).await?;
        admin.wait_settled(3, MINUTE).await?;
        history.verify(&cluster.client()).await?;
    }
    slowest.sort_unstable();
    println!(
        "{acknowledged} acknowledged writes; time until all ranges resumed: median {:.2?}, max \
         {:.2?}",
        slowest[TRIALS / 2],
        slowest[TRIALS - 1]
    );
    ensure!(slowest[TRIALS - 1] <= MAX_FAILOVER, "{slowest:.2?}");
    Ok(())
}

/// Thousands of elections take longer than the bound in total. The requirement is that no client
/// waits that long, whichever range it uses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_with_thousands_of_ranges_is_under_two_seconds() -> anyhow::Result<()> {
    let cluster = start_cluster(3).await?;
    let admin = cluster.admin();
    // The trials can outlast `merge_after_ms`, and the later ones would then have fewer ranges.
    admin
        .configure(json!({"schedulers": {"merge": false}}))
        .await?;
    presplit(&admin, MANY_RANGES).await?;
    admin.wait_settled(3, 5 * MINUTE).await?;
    let random_key = |client| format!("{:03}-{client}", rand::random_range(0..MANY_RANGES));
    let mut slowest = Vec::new();
    for trial in 1..=TRIALS {
        let clients = ForegroundLoad::with_key_fn(&cluster.client(), WRITERS, random_key);
        tokio::time::sleep(MAX_FAILOVER).await;
        let victim = cluster.store(admin.busiest_store().await?)?.name;
        cluster.kill(&victim)?;
        tokio::time::sleep(3 * MAX_FAILOVER).await;
        let latencies = clients.stop().await?;
        let longest = latencies.per_mille(1_000);
        println!("trial {trial}, {victim}: {latencies}, max {longest:.2?}");
        slowest.push(longest);
        // Startup takes seconds, and killing another store before it finishes would lose the
        // quorum.
        start_store(&cluster, &victim).await?;
        admin.wait_settled(3, MINUTE).await?;
    }
    slowest.sort_unstable();
    println!(
        "slowest request per trial: median {:.2?}, max {:.2?}",
        slowest[TRIALS / 2],
        slowest[TRIALS - 1]
    );
    ensure!(slowest[TRIALS - 1] <= MAX_FAILOVER, "{slowest:.2?}");
    Ok(())
}
