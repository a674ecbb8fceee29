//! Checks that the metrics each process exposes match the documentation, both at startup and after
//! some load.

use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::metrics::exposition::Exposition;
use holdfast_tests::metrics::role_metrics;
use holdfast_tests::{Cluster, ClusterOptions, MemberRole};

use crate::start_cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn processes_expose_exactly_the_documented_metrics() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(3, 3, 1)).await?;
    check_against_docs(&cluster).await?;
    let client = cluster.client();
    let admin = cluster.admin();
    for key in 0..50 {
        ensure!(client.put(format!("k{key:02}"), "v").await?.status < 300);
        ensure!(client.get(format!("k{key:02}")).await?.status < 300);
    }
    admin.split("k25").await?;
    ensure!(
        client
            .request(reqwest::Method::PATCH, "/v1/kv/k01")
            .send()
            .await?
            .status()
            == 405
    );
    let expected_line = "holdfast_router_requests_total{op=\"put\",code=\"201\"} 50";
    cluster.await_metric("router-1", expected_line).await?;
    for stage in [
        "propose_wait",
        "log_append",
        "log_commit",
        "apply_wait",
        "apply",
    ] {
        let count = format!("holdfast_raft_{stage}_seconds_count");
        let has_samples = |line: &str| {
            line.strip_prefix(&count)
                .is_some_and(|count| !count.ends_with(" 0"))
        };
        // Poll, because a process briefly caches its rendered metrics.
        let is_observed = async || {
            let stores = scrape(&cluster, MemberRole::Store).await?;
            Ok(stores.iter().flat_map(|text| text.lines()).any(has_samples))
        };
        let description = format!("a write is recorded for stage {stage}");
        admin
            .wait_until(&description, Duration::from_secs(30), is_observed)
            .await?;
    }
    check_against_docs(&cluster).await?;
    cluster.assert_no_errors()
}

/// Returns the `/metrics` output of every process with this role.
async fn scrape(cluster: &Cluster, role: MemberRole) -> anyhow::Result<Vec<String>> {
    let mut texts = Vec::new();
    for member in cluster.with_role(role) {
        let response = reqwest::get(format!("{}/metrics", member.http)).await?;
        texts.push(response.error_for_status()?.text().await?);
    }
    Ok(texts)
}

async fn check_against_docs(cluster: &Cluster) -> anyhow::Result<()> {
    for role in [MemberRole::Router, MemberRole::Store, MemberRole::Placement] {
        let texts = scrape(cluster, role).await?;
        let role = role.as_str();
        ensure!(!texts.is_empty(), "no {role}");
        for text in texts {
            let exposition = Exposition::parse(&text);
            let differences = exposition.differences(&role_metrics(role));
            ensure!(differences.is_empty(), "{role}: {differences:#?}");
            println!("{role}: {} series", exposition.samples());
        }
    }
    Ok(())
}
