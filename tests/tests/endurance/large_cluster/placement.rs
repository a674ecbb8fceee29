//! Measures heartbeats, scheduler passes, the map stream and failover on three placement members.
//!
//! The placement members are real processes. The test simulates the stores, which report a fixed
//! set of replicas, and the routers, which subscribe to the *map stream*: the range map followed by
//! its changes.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::BoxStream;
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::proto;
use holdfast_common::proto::placement::MapEvent;
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::role::Role;
use holdfast_tests::{Cluster, ClusterOptions, MemberRole};
use parking_lot::Mutex;
use serde_json::json;

use super::stores::{self, Phase};
use super::{ClusterSize, Endpoints, percentiles, running};
use crate::idle::cpu_time;
use crate::memory::anonymous_rss;
use crate::{MINUTE, start_cluster_with, test_duration};

const TIMEOUT: Duration = Duration::from_secs(300);
const WORK_METRIC: &str = "holdfast_placement_work_duration_seconds";
const WORK_KINDS: [&str; 3] = ["heartbeat", "schedule", "stats"];

/// The settings that `docs/operations/sizing.md` requires above 50,000 ranges.
const LONG_ELECTION_TIMEOUT: [(&str, &str); 1] =
    [("HOLDFAST_PLACEMENT_RAFT_ELECTION_MAX_MS", "5000")];

/// Cumulative usage of all placement members, which stays valid across a leader change.
#[derive(Default)]
struct Usage {
    cpu: Duration,
    /// Number of runs of each of the [`WORK_KINDS`].
    runs: [f64; 3],
    /// Total duration of those runs.
    seconds: [f64; 3],
}

async fn usage(cluster: &Cluster) -> anyhow::Result<Usage> {
    let mut usage = Usage::default();
    for (member, pid) in running(cluster, MemberRole::Placement) {
        let text = reqwest::get(format!("{}/metrics", member.http))
            .await?
            .text()
            .await?;
        let read = |suffix: &str, kind: &str| -> anyhow::Result<f64> {
            let series = format!("{WORK_METRIC}_{suffix}{{kind=\"{kind}\"}} ");
            let value = text.lines().find_map(|line| line.strip_prefix(&series));
            Ok(value.with_context(|| format!("no {series}"))?.parse()?)
        };
        usage.cpu += cpu_time(pid)?;
        for (index, kind) in WORK_KINDS.into_iter().enumerate() {
            usage.runs[index] += read("count", kind)?;
            usage.seconds[index] += read("sum", kind)?;
        }
    }
    Ok(usage)
}

/// Returns the number of times that any member has become leader.
fn elections(cluster: &Cluster) -> anyhow::Result<usize> {
    let mut count = 0;
    for entry in std::fs::read_dir(cluster.dir().join("logs"))? {
        let log = std::fs::read_to_string(entry?.path())?;
        count += log.matches("became placement leader").count();
    }
    Ok(count)
}

/// Prints the heartbeats since the last call, and the state of the members.
fn end_phase(cluster: &Cluster, phase: &Mutex<Phase>) -> anyhow::Result<()> {
    let ended = std::mem::take(&mut *phase.lock());
    let count = ended.latencies.len();
    println!(
        "  {count} heartbeats ({} failed), {} KiB: {}",
        ended.failures,
        ended.bytes >> 10,
        percentiles(ended.latencies)
    );
    for (member, pid) in running(cluster, MemberRole::Placement) {
        println!("  {}: {} MiB", member.name, anonymous_rss(pid)? >> 20);
    }
    println!("  elections so far: {}", elections(cluster)?);
    Ok(())
}

/// Prints the members' usage over a period that includes every kind of work.
async fn measure_usage(cluster: &Cluster) -> anyhow::Result<()> {
    let before = usage(cluster).await?;
    let started_at = Instant::now();
    tokio::time::sleep(test_duration(Duration::from_secs(20))?).await;
    let mut polls = tokio::time::interval(Duration::from_secs(1));
    let after = loop {
        polls.tick().await;
        let after = usage(cluster).await?;
        if after
            .runs
            .iter()
            .zip(before.runs)
            .all(|(now, then)| *now > then)
        {
            break after;
        }
        ensure!(started_at.elapsed() < TIMEOUT, "the leader stopped working");
    };
    let elapsed = started_at.elapsed();
    let percent = 100.0 * (after.cpu - before.cpu).div_duration_f64(elapsed);
    println!("  all members: {percent:.1} % of a core for {elapsed:.0?}");
    for (index, kind) in WORK_KINDS.into_iter().enumerate() {
        let runs = after.runs[index] - before.runs[index];
        let mean_ms = 1_000.0 * (after.seconds[index] - before.seconds[index]) / runs;
        println!("  {kind}: {runs} runs, mean {mean_ms:.3} ms");
    }
    Ok(())
}

/// Reads until all user ranges and the system range have arrived with a leader. Returns the bytes
/// read.
async fn read_map(
    events: &mut BoxStream<'static, MapEvent>,
    ranges: usize,
) -> anyhow::Result<usize> {
    let mut led = HashSet::<RangeId>::new();
    let mut bytes = 0;
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    // `ranges` does not count the system range.
    while led.len() <= ranges {
        let Ok(Some(event)) = tokio::time::timeout_at(deadline, events.next()).await else {
            bail!("only {} of {ranges} ranges arrived", led.len());
        };
        bytes += proto::encoded_len(&event);
        if event.full {
            led.clear();
        }
        for id in &event.removed_ranges {
            led.remove(id);
        }
        for route in event.ranges {
            match route.leader {
                Some(_) => led.insert(route.descriptor.id),
                None => led.remove(&route.descriptor.id),
            };
        }
    }
    Ok(bytes)
}

/// Reads the map on all streams concurrently, and prints the time and size.
async fn read_maps(
    streams: &mut [BoxStream<'static, MapEvent>],
    ranges: usize,
) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let bytes = try_join_all(streams.iter_mut().map(|events| read_map(events, ranges))).await?;
    println!(
        "  map complete on {} subscribers after {:.2?}, {} KiB in total",
        bytes.len(),
        started_at.elapsed(),
        bytes.iter().sum::<usize>() >> 10
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn placement_driver_serves_all_stores_and_fails_over() -> anyhow::Result<()> {
    let size = ClusterSize::from_env()?;
    let cluster = start_cluster_with(ClusterOptions {
        environment: if size.ranges > 50_000 {
            &LONG_ELECTION_TIMEOUT
        } else {
            &[]
        },
        ..ClusterOptions::separate(3, 1, 1)
    })
    .await?;
    let admin = cluster.admin();
    let placement = Endpoints::of(&cluster, MemberRole::Placement).await?;
    let subscribe = || {
        let client = placement.client(Role::Router, "router");
        PlacementClient::new(placement.addresses.clone(), client).watch_map()
    };
    // These schedulers would act on the partly loaded map.
    let schedulers = |on: bool| json!({"repair": on, "balance": on, "balance_leaders": on});
    admin
        .configure(json!({"schedulers": schedulers(false)}))
        .await?;

    // The real store and router were only needed to create the cluster. The simulated stores
    // advertise that store's address, and the first takes over its identity.
    let address = cluster.member("store-1")?.rpc.context("no RPC address")?;
    cluster.stop_member("router-1").await?;
    cluster.kill("store-1")?;
    let initial_elections = elections(&cluster)?;

    println!("loading {size:?}; elections so far: {initial_elections}");
    let phase = Arc::new(Mutex::new(Phase::default()));
    let _stores = stores::start(&placement, size, &address, &phase).await?;
    let have_reported = async || Ok(phase.lock().fully_reported.len() == size.stores);
    read_maps(&mut [subscribe()], size.ranges).await?;
    admin
        .wait_until("all stores have reported", MINUTE, have_reported)
        .await?;
    admin
        .configure(json!({"schedulers": schedulers(true)}))
        .await?;
    end_phase(&cluster, &phase)?;

    for percent in [0, size.active_percent] {
        println!("{percent} % of the ranges active");
        phase.lock().active_percent = percent;
        measure_usage(&cluster).await?;
        end_phase(&cluster, &phase)?;
    }

    println!("map stream");
    read_maps(&mut [subscribe()], size.ranges).await?;
    let mut routers: Vec<_> = std::iter::repeat_with(subscribe)
        .take(size.routers)
        .collect();
    read_maps(&mut routers, size.ranges).await?;
    let started_at = Instant::now();
    let status = admin.cluster().await?;
    println!(
        "  GET /v1/cluster: {:.2?}, {}",
        started_at.elapsed(),
        status["counts"]
    );
    ensure!(status["ranges"]["ok"] == size.ranges, "{status}");
    end_phase(&cluster, &phase)?;

    let leader = status["leader"].as_str().context("no leader")?;
    println!("failover from {leader}");
    let killed_at = Instant::now();
    cluster.kill(leader)?;
    let reports = async {
        for count in [1, size.stores] {
            let have_reported = async || Ok(phase.lock().fully_reported.len() >= count);
            admin
                .wait_until("stores have reported", TIMEOUT, have_reported)
                .await?;
            println!("  {count} full reports after {:.2?}", killed_at.elapsed());
        }
        anyhow::Ok(())
    };
    tokio::try_join!(reports, read_maps(&mut routers, size.ranges))?;
    end_phase(&cluster, &phase)?;

    // Only the failover may have caused an election.
    let count = elections(&cluster)? - initial_elections;
    println!("unplanned elections: {}", count.saturating_sub(1));
    ensure!(count == 1, "{count} elections instead of one");
    Ok(())
}
