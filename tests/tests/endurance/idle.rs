//! Checks that 3,000 idle ranges hibernate and then cost few messages and little memory, with all
//! stores up and with one down.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use holdfast_tests::{Cluster, MemberInfo, MemberRole};

use crate::memory::anonymous_rss;
use crate::{MINUTE, cluster_metric, presplit, start_cluster};

const RANGES: usize = 3_000;
const SAMPLE_WINDOW: Duration = Duration::from_secs(10);
/// Raft messages allowed for each range in [`SAMPLE_WINDOW`]. The system range and the placement
/// driver never hibernate, and send about a third of this.
const MAX_MESSAGES_PER_RANGE: f64 = 0.5;
const MESSAGES: &str = "holdfast_raft_messages_sent_total{";
const HIBERNATED: &str = "holdfast_raft_hibernating{";
const HIBERNATED_LEADERS: &str = r#"holdfast_raft_hibernating{state="leader"}"#;
const WAKES: &str = "holdfast_raft_wakes_total{";
const MAX_KIB_PER_REPLICA: u64 = 200;

/// Returns the cumulative CPU time of a process.
pub(crate) fn cpu_time(pid: u32) -> anyhow::Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, fields) = stat
        .rsplit_once(')')
        .context("stat line has no process name")?;
    let fields: Vec<&str> = fields.split_whitespace().collect();
    let ticks = |index: usize| {
        Ok::<u64, anyhow::Error>(
            fields
                .get(index)
                .context("stat line is too short")?
                .parse()?,
        )
    };
    // User and system time, in hundredths of a second.
    Ok(Duration::from_millis(10 * (ticks(11)? + ticks(12)?)))
}

fn stores(cluster: &Cluster) -> Vec<(MemberInfo, u32)> {
    let stores = cluster.with_role(MemberRole::Store).into_iter();
    stores
        .filter_map(|store| store.pid.map(|pid| (store, pid)))
        .collect()
}

/// Waits until every replica on a running store has hibernated, and checks that the ranges then
/// stay silent. Also prints the CPU usage of each server, in percent of one core.
async fn check_idle(cluster: &Cluster, phase: &str) -> anyhow::Result<()> {
    let stores = stores(cluster);

    // One message carries the heartbeats of many ranges, so few messages alone prove little.
    let is_hibernated = async || {
        Ok(
            cluster_metric(cluster, HIBERNATED_LEADERS).await? == RANGES as f64
                && cluster_metric(cluster, HIBERNATED).await? == (stores.len() * RANGES) as f64,
        )
    };
    let admin = cluster.admin();
    admin
        .wait_until("all replicas hibernate", 5 * MINUTE, is_hibernated)
        .await?;

    let messages_before = cluster_metric(cluster, MESSAGES).await?;
    let wakes_before = cluster_metric(cluster, WAKES).await?;
    let before = stores
        .iter()
        .map(|(_, pid)| cpu_time(*pid))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let started_at = Instant::now();
    tokio::time::sleep(SAMPLE_WINDOW).await;
    let elapsed = started_at.elapsed().as_secs_f64();
    for ((store, pid), before) in stores.iter().zip(before) {
        let percent = 100.0 * (cpu_time(*pid)? - before).as_secs_f64() / elapsed;
        println!("{phase}, {}: {percent:.1} % of a core", store.name);
    }

    let messages = (cluster_metric(cluster, MESSAGES).await? - messages_before) / RANGES as f64;
    let wakes = cluster_metric(cluster, WAKES).await? - wakes_before;
    println!("{phase}: {messages:.3} messages per range, {wakes} wakes");
    ensure!(
        messages < MAX_MESSAGES_PER_RANGE,
        "{phase}: {messages:.3} messages per range"
    );
    ensure!(wakes < RANGES as f64 / 10.0, "{phase}: {wakes} wakes");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_thousand_idle_ranges_use_few_messages_and_little_memory() -> anyhow::Result<()> {
    let cluster = start_cluster(3).await?;
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    let baseline_bytes = anonymous_rss(stores(&cluster).first().context("no store")?.1)?;
    let started_at = Instant::now();
    presplit(&admin, RANGES).await?;
    println!("{RANGES} ranges after {:.0?}", started_at.elapsed());
    admin.wait_settled(3, 5 * MINUTE).await?;

    check_idle(&cluster, "idle").await?;
    let mut max_kib = 0;
    for (store, pid) in stores(&cluster) {
        let kib = anonymous_rss(pid)?.saturating_sub(baseline_bytes) / 1024 / RANGES as u64;
        println!("{}: {kib} KiB per replica", store.name);
        max_kib = max_kib.max(kib);
    }
    cluster.kill("server-3")?;
    check_idle(&cluster, "one store down").await?;
    ensure!(max_kib < MAX_KIB_PER_REPLICA, "{max_kib} KiB per replica");
    Ok(())
}
