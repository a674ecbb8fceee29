//! Probes for client latency and per-second throughput.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use holdfast_tests::Client;
use tokio::task::JoinHandle;

/// Time without a completed operation that neither an election nor a slow machine explains.
const STALL_SECONDS: usize = 10;

/// Foreground clients. Each alternately writes and reads its own key and records the latencies.
pub(crate) struct ForegroundLoad {
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<anyhow::Result<Vec<Duration>>>>,
}

impl ForegroundLoad {
    /// Starts `clients` clients on keys that start with `prefix`.
    pub(crate) fn start(client: &Client, prefix: &str, clients: usize) -> Self {
        let prefix = prefix.to_owned();
        Self::with_key_fn(client, clients, move |number| format!("{prefix}{number}"))
    }

    /// Starts `clients` clients. Each calls `next_key` with its number to choose its next key.
    pub(crate) fn with_key_fn(
        client: &Client,
        clients: usize,
        next_key: impl Fn(usize) -> String + Clone + Send + 'static,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let tasks = (0..clients).map(|number| {
            let client = client.clone();
            let stop = stop.clone();
            let next_key = next_key.clone();
            tokio::spawn(async move {
                let mut latencies = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let key = next_key(number);
                    let started_at = Instant::now();
                    let response = client.put(&key, "a small value").await?;
                    ensure!(response.status < 300, "{key}: {response:?}");
                    latencies.push(started_at.elapsed());
                    let started_at = Instant::now();
                    let response = client.get(&key).await?;
                    ensure!(response.status == 200, "{key}: {response:?}");
                    latencies.push(started_at.elapsed());
                }
                Ok(latencies)
            })
        });
        Self {
            tasks: tasks.collect(),
            stop,
        }
    }

    /// Stops the clients and returns their latencies. Fails if any request failed.
    pub(crate) async fn stop(self) -> anyhow::Result<Latencies> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Vec::new();
        for task in self.tasks {
            all.extend(task.await??);
        }
        all.sort_unstable();
        Ok(Latencies(all))
    }
}

/// Request latencies in ascending order.
#[derive(Default)]
pub(crate) struct Latencies(Vec<Duration>);

impl Latencies {
    /// Adds the latencies of another measurement.
    pub(crate) fn merge(&mut self, other: Self) {
        self.0.extend(other.0);
        self.0.sort();
    }

    /// Returns the number of requests.
    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the quantile `part` / 1000. For example, 990 is p99.
    pub(crate) fn per_mille(&self, part: usize) -> Duration {
        let index = (self.0.len() * part / 1_000).min(self.0.len().saturating_sub(1));
        self.0.get(index).copied().unwrap_or_default()
    }
}

impl fmt::Display for Latencies {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} requests, p50 {:.2?}, p99 {:.2?}, p99.9 {:.2?}",
            self.count(),
            self.per_mille(500),
            self.per_mille(990),
            self.per_mille(999)
        )
    }
}

/// Samples the counter `done` every second for `duration`.
pub(crate) async fn measure_throughput(duration: Duration, done: &Arc<AtomicUsize>) -> Throughput {
    let monitor = ThroughputMonitor::start(done.clone());
    tokio::time::sleep(duration).await;
    monitor.throughput()
}

/// Samples a counter of completed operations every second.
pub(crate) struct ThroughputMonitor(
    JoinHandle<()>,
    Arc<parking_lot::Mutex<Vec<ThroughputSample>>>,
);

impl ThroughputMonitor {
    /// Starts sampling `done` until dropped.
    pub(crate) fn start(done: Arc<AtomicUsize>) -> Self {
        let samples = Arc::<parking_lot::Mutex<Vec<ThroughputSample>>>::default();
        let task = tokio::spawn({
            let samples = samples.clone();
            async move {
                let mut before = done.load(Ordering::Relaxed);
                let mut cpu_ticks = CpuTicks::now();
                let mut ticks = tokio::time::interval(Duration::from_secs(1));
                ticks.tick().await;
                loop {
                    ticks.tick().await;
                    let now = done.load(Ordering::Relaxed);
                    let earlier = cpu_ticks;
                    cpu_ticks = CpuTicks::now();
                    samples.lock().push(ThroughputSample {
                        done: now - before,
                        steal_percent: cpu_ticks.steal_percent_since(earlier),
                    });
                    before = now;
                }
            }
        });
        Self(task, samples)
    }

    /// Returns the samples of all completed seconds.
    pub(crate) fn throughput(&self) -> Throughput {
        Throughput(self.1.lock().clone())
    }
}

impl Drop for ThroughputMonitor {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Operations completed in one second, and the CPU steal time during that second.
#[derive(Clone, Copy, Debug)]
struct ThroughputSample {
    done: usize,
    steal_percent: u64,
}

/// Completed operations per second over a period.
pub(crate) struct Throughput(Vec<ThroughputSample>);

impl Throughput {
    /// Returns the median number of operations per second.
    fn median(&self) -> usize {
        let mut sorted: Vec<_> = self.0.iter().map(|sample| sample.done).collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied().unwrap_or_default()
    }

    /// Returns the median in percent of the median of `baseline`.
    pub(crate) fn percent_of(&self, baseline: &Self) -> usize {
        100 * self.median() / baseline.median().max(1)
    }

    /// Fails if no operation completed in most seconds, or for several seconds in a row.
    pub(crate) fn check_progress(&self) -> anyhow::Result<()> {
        let mut stalls = self.0.split(|sample| sample.done > 0);
        let has_stalled = stalls.any(|stall| stall.len() >= STALL_SECONDS);
        ensure!(self.median() > 0 && !has_stalled, "no progress: {self}");
        Ok(())
    }

    /// Returns the number of operations in the slowest second.
    fn min(&self) -> usize {
        self.0
            .iter()
            .map(|sample| sample.done)
            .min()
            .unwrap_or_default()
    }
}

impl fmt::Display for Throughput {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let median = self.median();
        let min = self.min();
        let count = self.0.len();
        let steal: u64 = self.0.iter().map(|sample| sample.steal_percent).sum();
        let steal = steal / self.0.len().max(1) as u64;
        write!(
            formatter,
            "median {median}/s over {count} s, min {min}/s; CPU steal {steal} %; seconds below \
             half the median:"
        )?;
        let slow = self.0.iter().enumerate();
        for (at, sample) in slow.filter(|(_, sample)| 2 * sample.done < median) {
            let ThroughputSample {
                done,
                steal_percent,
            } = sample;
            write!(formatter, " {done} in second {at} ({steal_percent} %)")?;
        }
        Ok(())
    }
}

/// CPU time since boot, in kernel ticks.
#[derive(Clone, Copy, Debug, Default)]
struct CpuTicks {
    total: u64,
    steal: u64,
}

impl CpuTicks {
    /// Reads `/proc/stat`. Returns zeroes if it is unavailable.
    fn now() -> Self {
        let text = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        let line = text.lines().next().unwrap_or_default();
        // user, nice, system, idle, iowait, irq, softirq, steal. Guest time is included in user and
        // nice.
        let ticks: Vec<u64> = line
            .split_whitespace()
            .skip(1)
            .take(8)
            .flat_map(str::parse)
            .collect();
        Self {
            total: ticks.iter().sum(),
            steal: ticks.get(7).copied().unwrap_or_default(),
        }
    }

    fn steal_percent_since(self, earlier: Self) -> u64 {
        let total = self.total.saturating_sub(earlier.total).max(1);
        100 * self.steal.saturating_sub(earlier.steal) / total
    }
}
