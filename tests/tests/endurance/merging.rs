//! Checks that 200 emptied ranges merge into a few under load, while leaders move and a store
//! restarts.

use std::time::Instant;

use anyhow::ensure;
use holdfast_tests::{Writers, check_tiling};
use reqwest::Method;
use serde_json::json;

use crate::{MINUTE, prefixes, presplit, start_cluster};

const RANGES: usize = 200;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_hundred_emptied_ranges_merge_into_a_few() -> anyhow::Result<()> {
    let cluster = start_cluster(3).await?;
    let admin = cluster.admin();
    let client = cluster.client();
    presplit(&admin, RANGES).await?;
    admin.wait_settled(3, 2 * MINUTE).await?;
    for prefix in prefixes(RANGES, 1) {
        for number in 0..5 {
            let response = client
                .put(format!("{prefix}{number}"), "to be removed")
                .await?;
            ensure!(response.status == 201, "{response:?}");
        }
    }
    let request = client.request(Method::DELETE, "/v1/kv?prefix=");
    let response = client.send(request).await?;
    ensure!(response.status == 200, "{response:?}");
    ensure!(
        client.scan_all().await?.is_empty(),
        "range delete left keys behind"
    );

    let writers = Writers::start(&client, &["077-"], 6, 10);
    let started_at = Instant::now();
    admin.configure(json!({"merge_after_ms": 0})).await?;
    let mut polls = 0;
    admin
        .wait_until("at most five ranges remain", 10 * MINUTE, async || {
            let ranges = admin.ranges().await?;
            // A new placement leader may not know all ranges yet.
            if ranges.is_empty() || check_tiling(&ranges).is_err() {
                return Ok(false);
            }
            let number = ranges.len();
            polls += 1;
            if polls % 20 == 0 {
                println!("{:>5.0?}: {number} ranges", started_at.elapsed());
            }
            // Keep transferring leaders. Ranges that are being merged reject the transfer.
            let range = &ranges[(polls * 7) % number];
            let voters = range.voters();
            let to = voters[polls % voters.len()];
            let _ = admin
                .post_json(
                    &format!("/v1/ranges/{}/transfer-leader", range.id),
                    &json!({"to_store": to}),
                )
                .await?;
            if polls == 40 {
                cluster.kill("server-2")?;
                cluster.start_member("server-2").await?;
                println!(
                    "{:>5.0?}: killed and restarted server-2, {number} ranges",
                    started_at.elapsed()
                );
            }
            Ok(number <= 5 && polls > 40)
        })
        .await?;
    println!(
        "{} ranges after {:.1?}",
        admin.ranges().await?.len(),
        started_at.elapsed()
    );
    writers.wait_for_progress(100, MINUTE).await?;
    let history = writers.stop().await?;
    println!(
        "{} writes acknowledged; failed: {:?}",
        history.acknowledged(),
        history.failures
    );
    history.verify(&client).await?;
    check_tiling(&admin.wait_settled(3, MINUTE).await?)?;
    Ok(())
}
