//! Offers far more writes than the cluster can handle, with each server limited to 1 GiB.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, fs};

use anyhow::{Context, ensure};
use holdfast_tests::{Client, Cluster, ClusterOptions, MemberRole};
use reqwest::Method;
use tokio::task::JoinSet;

use crate::memory::{MemoryMonitor, anonymous_rss};
use crate::probe::{Throughput, ThroughputMonitor};
use crate::{MINUTE, presplit, start_cluster_with, test_duration};

const MEMORY_LIMIT: u64 = 1 << 30;
/// The servers' configured memory budget: half of the limit.
const MEMORY_BYTES: &str = "536870912";
const RANGES: usize = 8;
const VALUE_BYTES: usize = 4 << 10;
/// Number of clients that saturates the cluster, and five times as many.
const SATURATING_CLIENTS: usize = 256;
const OVERLOAD_CLIENTS: usize = 5 * SATURATING_CLIENTS;
const DURATION: Duration = Duration::from_secs(30);

/// A cgroup memory limit on a process. The kernel kills the process if it exceeds the limit.
/// Removed on drop.
struct CgroupLimit(PathBuf);

impl CgroupLimit {
    fn apply(name: &str, pid: u32) -> anyhow::Result<Self> {
        let (root, limit) = if Path::new("/sys/fs/cgroup/memory/memory.limit_in_bytes").exists() {
            ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
        } else {
            ("/sys/fs/cgroup", "memory.max")
        };
        let group = Path::new(root).join(format!("holdfast-{name}-{pid}"));
        fs::create_dir(&group).with_context(|| {
            format!("cannot create {}: this test requires root", group.display())
        })?;
        let cgroup = Self(group);
        fs::write(cgroup.0.join(limit), MEMORY_LIMIT.to_string())?;
        fs::write(cgroup.0.join("cgroup.procs"), pid.to_string())?;
        Ok(cgroup)
    }
}

impl Drop for CgroupLimit {
    fn drop(&mut self) {
        // Only an empty cgroup can be removed, so move its processes to the parent first.
        let root = self.0.parent().map(|root| root.join("cgroup.procs"));
        let members = fs::read_to_string(self.0.join("cgroup.procs")).unwrap_or_default();
        for (pid, root) in members.lines().zip(std::iter::repeat(root).flatten()) {
            let _ = fs::write(root, pid);
        }
        let _ = fs::remove_dir(&self.0);
    }
}

/// Number of responses by status code. Status 0 means no response.
type StatusCounts = BTreeMap<u16, usize>;

/// Results of one load phase.
struct WriteStats {
    statuses: StatusCounts,
    throughput: Throughput,
    /// Latency of the slowest write.
    max_latency: Duration,
    duration: Duration,
}

impl WriteStats {
    /// Returns the number of successful writes per second.
    fn rate(&self) -> f64 {
        let done = self
            .statuses
            .iter()
            .filter(|(status, _)| (200..300).contains(*status));
        done.map(|(_, count)| *count as f64).sum::<f64>() / self.duration.as_secs_f64()
    }
}

impl fmt::Display for WriteStats {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            statuses,
            throughput,
            max_latency,
            duration,
        } = self;
        write!(
            formatter,
            "{statuses:?} in {duration:?}, max latency {max_latency:.2?}; successful: {throughput}"
        )
    }
}

/// Writes with `clients` clients for `duration`. Each client has its own connection.
async fn write(
    cluster: &Cluster,
    clients: usize,
    duration: Duration,
) -> anyhow::Result<WriteStats> {
    let stop = Arc::new(AtomicBool::new(false));
    let done = Arc::<AtomicUsize>::default();
    let mut tasks = JoinSet::new();
    for number in 0..clients {
        let client = Client::new(cluster.client().url().to_owned());
        let stop = stop.clone();
        let done = done.clone();
        tasks.spawn(async move {
            let mut key_index = number;
            let mut statuses = StatusCounts::new();
            let mut max_latency = Duration::ZERO;
            while !stop.load(Ordering::Relaxed) {
                // A prime step visits all 50,000 keys. The prefix selects the range.
                key_index = (key_index + 7_919) % 50_000;
                let path = format!("/v1/kv/{:03}-{key_index:05}", key_index % RANGES);
                let request = client
                    .request(Method::PUT, &path)
                    .body(vec![b'x'; VALUE_BYTES])
                    .timeout(Duration::from_secs(10));
                let started_at = Instant::now();
                let status = client
                    .send(request)
                    .await
                    .map_or(0, |response| response.status);
                max_latency = max_latency.max(started_at.elapsed());
                *statuses.entry(status).or_default() += 1;
                done.fetch_add(usize::from((200..300).contains(&status)), Ordering::Relaxed);
                if status >= 400 || status == 0 {
                    // Back off like a real client, but for a shorter time.
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
            (statuses, max_latency)
        });
    }
    let monitor = ThroughputMonitor::start(done);
    tokio::time::sleep(duration).await;
    let throughput = monitor.throughput();
    stop.store(true, Ordering::Relaxed);
    let mut all = StatusCounts::new();
    let mut max_latency = Duration::ZERO;
    while let Some(result) = tasks.join_next().await {
        let (statuses, latency) = result?;
        max_latency = max_latency.max(latency);
        for (status, count) in statuses {
            *all.entry(status).or_default() += count;
        }
    }
    Ok(WriteStats {
        statuses: all,
        throughput,
        max_latency,
        duration,
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overload_is_shed_within_the_memory_limit() -> anyhow::Result<()> {
    let cluster = start_cluster_with(ClusterOptions {
        environment: &[("HOLDFAST_SERVER_MEMORY_BYTES", MEMORY_BYTES)],
        ..ClusterOptions::default()
    })
    .await?;
    presplit(&cluster.admin(), RANGES).await?;
    cluster.admin().wait_settled(3, MINUTE).await?;
    let members = cluster.with_role(MemberRole::Store);
    let mut cgroups = Vec::new();
    let mut monitors = Vec::new();
    for member in &members {
        cgroups.push(CgroupLimit::apply(
            &member.name,
            member.pid.context("process is not running")?,
        )?);
        monitors.push((member.name.clone(), MemoryMonitor::start(member.pid)?));
    }
    let overload_duration = test_duration(DURATION)?;

    // Warm up, measure the throughput at saturation, and then overload the cluster.
    write(&cluster, SATURATING_CLIENTS, DURATION).await?;
    let saturated = write(&cluster, SATURATING_CLIENTS, DURATION).await?;
    let overloaded = write(&cluster, OVERLOAD_CLIENTS, overload_duration).await?;
    println!("{SATURATING_CLIENTS} clients: {saturated}");
    println!("{OVERLOAD_CLIENTS} clients: {overloaded}");

    // No server may have been killed for exceeding its memory limit.
    let memory: Vec<_> = monitors
        .iter()
        .map(|(name, memory)| {
            let now = anonymous_rss(memory.pid());
            Ok((
                name.as_str(),
                now.with_context(|| format!("{name} was killed"))? >> 20,
            ))
        })
        .collect::<anyhow::Result<_>>()?;
    println!("anonymous memory, MiB: {memory:?}");
    let pids = |members: &[holdfast_tests::MemberInfo]| {
        members.iter().map(|member| member.pid).collect::<Vec<_>>()
    };
    ensure!(
        pids(&members) == pids(&cluster.with_role(MemberRole::Store)),
        "a process was killed"
    );

    // Excess writes must be rejected, and not time out or have an unknown outcome.
    let unexpected: Vec<_> = overloaded
        .statuses
        .keys()
        .filter(|status| !matches!(status, 200..300 | 429 | 503))
        .collect();
    ensure!(
        unexpected.is_empty(),
        "statuses other than 2xx, 429 and 503: {unexpected:?}"
    );
    overloaded.throughput.check_progress()?;
    let percent = 100.0 * overloaded.rate() / saturated.rate();
    println!("goodput under overload: {percent:.0} % of that at saturation");
    drop(cgroups);
    cluster.assert_no_errors()
}
