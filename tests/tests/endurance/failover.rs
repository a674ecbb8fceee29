//! Kills the server with the most leaders 20 times under load, with 64 ranges and with thousands.

use std::time::{Duration, Instant};

use anyhow::Context;
use holdfast_tests::Writers;
use serde_json::json;

use crate::probe::ForegroundLoad;
use crate::{MINUTE, prefixes, presplit, start_cluster};

/// Few enough that the scheduler may gather all their leaders on one store. `just compare zones
/// --failovers` measures a failover at that scheduler's limit.
const RANGES: usize = 64;
const MANY_RANGES: usize = 3_000;
const TRIALS: usize = 20;
const WRITERS: usize = 32;
/// Duration of the load before and after a kill, with thousands of ranges.
const WARM_UP: Duration = Duration::from_secs(2);
const AFTER_KILL: Duration = Duration::from_secs(6);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_after_each_kill() -> anyhow::Result<()> {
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
        let victim = cluster.store(admin.busiest_store().await?)?.name;
        let client = cluster.client_avoiding(&victim);
        let writers = Writers::start(&client, &prefixes, WRITERS, 1);
        writers
            .wait_for_progress(4 * RANGES * WRITERS, MINUTE)
            .await?;
        cluster.kill(&victim)?;
        let killed = Instant::now();
        writers
            .wait_for_progress(4 * RANGES * WRITERS, MINUTE)
            .await?;
        let history = writers.stop().await?;
        acknowledged += history.acknowledged();
        let resumed = history.resumed_after(killed, prefix_index, RANGES);
        let resumed: Option<Vec<Duration>> = resumed.into_iter().collect();
        let resumed =
            resumed.with_context(|| format!("trial {trial}: a range accepted no write"))?;
        let last = resumed.into_iter().max().unwrap_or_default();
        println!("trial {trial}, {victim}: all ranges accepted writes again after {last:.2?}");
        slowest.push(last);
        history.verify(&client).await?;
        cluster.start_member(&victim).await?;
        admin.wait_settled(3, MINUTE).await?;
        history.verify(&client).await?;
    }
    slowest.sort_unstable();
    println!(
        "{acknowledged} acknowledged writes; time until all ranges resumed: median {:.2?}, max \
         {:.2?}",
        slowest[TRIALS / 2],
        slowest[TRIALS - 1]
    );
    Ok(())
}

/// Thousands of elections take seconds in total, but a client waits only for that of its range.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_in_a_failover_of_thousands_of_ranges() -> anyhow::Result<()> {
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
        let victim = cluster.store(admin.busiest_store().await?)?.name;
        let client = cluster.client_avoiding(&victim);
        let clients = ForegroundLoad::with_key_fn(&client, WRITERS, random_key);
        tokio::time::sleep(WARM_UP).await;
        cluster.kill(&victim)?;
        tokio::time::sleep(AFTER_KILL).await;
        let latencies = clients.stop().await?;
        let longest = latencies.per_mille(1_000);
        println!("trial {trial}, {victim}: {latencies}, max {longest:.2?}");
        slowest.push(longest);
        // Startup takes seconds, and killing another store before it finishes would lose the
        // quorum.
        cluster.start_member(&victim).await?;
        admin.wait_settled(3, MINUTE).await?;
    }
    slowest.sort_unstable();
    println!(
        "slowest request per trial: median {:.2?}, max {:.2?}",
        slowest[TRIALS / 2],
        slowest[TRIALS - 1]
    );
    Ok(())
}
