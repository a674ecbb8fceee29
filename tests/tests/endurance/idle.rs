//! Measures the CPU and memory cost of 3,000 idle ranges, with all stores up and with one down.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use holdfast_tests::{Cluster, MemberInfo, MemberRole};

use crate::memory::anonymous_rss;
use crate::{MINUTE, presplit, start_cluster};

const RANGES: usize = 3_000;
/// Time for all ranges to hibernate, including after the ranges of a killed store elect new
/// leaders.
const HIBERNATE_WAIT: Duration = Duration::from_secs(30);
const SAMPLE_WINDOW: Duration = Duration::from_secs(10);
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

/// Waits for hibernation, then prints the CPU usage of each server, in percent of one core.
async fn report_cpu(cluster: &Cluster, phase: &str) -> anyhow::Result<()> {
    tokio::time::sleep(HIBERNATE_WAIT).await;
    let stores = stores(cluster);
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
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_thousand_idle_ranges_use_little_memory() -> anyhow::Result<()> {
    let cluster = start_cluster(3).await?;
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    let baseline_bytes = anonymous_rss(stores(&cluster).first().context("no store")?.1)?;
    let started_at = Instant::now();
    presplit(&admin, RANGES).await?;
    println!("{RANGES} ranges after {:.0?}", started_at.elapsed());
    admin.wait_settled(3, 5 * MINUTE).await?;

    report_cpu(&cluster, "idle").await?;
    let mut max_kib = 0;
    for (store, pid) in stores(&cluster) {
        let kib = anonymous_rss(pid)?.saturating_sub(baseline_bytes) / 1024 / RANGES as u64;
        println!("{}: {kib} KiB per replica", store.name);
        max_kib = max_kib.max(kib);
    }
    cluster.kill("server-3")?;
    report_cpu(&cluster, "one store down").await?;
    ensure!(max_kib < MAX_KIB_PER_REPLICA, "{max_kib} KiB per replica");
    Ok(())
}
