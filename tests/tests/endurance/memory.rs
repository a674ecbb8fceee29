//! Monitors the memory of processes for its peak and for steady growth.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use holdfast_tests::Cluster;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

/// Interval between samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// Samples the resident memory of a process.
pub(crate) struct MemoryMonitor {
    pid: u32,
    /// All samples, in bytes. Never empty.
    samples: Arc<Mutex<Vec<u64>>>,
    task: JoinHandle<()>,
}

impl MemoryMonitor {
    /// Starts sampling until dropped.
    pub(crate) fn start(pid: Option<u32>) -> anyhow::Result<Self> {
        let pid = pid.context("process is not running")?;
        let samples = Arc::new(Mutex::new(vec![anonymous_rss(pid)?]));
        let task = tokio::spawn({
            let samples = samples.clone();
            async move {
                while let Ok(now) = anonymous_rss(pid) {
                    samples.lock().push(now);
                    tokio::time::sleep(SAMPLE_INTERVAL).await;
                }
            }
        });
        Ok(Self { pid, samples, task })
    }

    /// Returns the peak increase over the first sample, in bytes.
    pub(crate) fn extra(&self) -> u64 {
        let samples = self.samples.lock();
        let peak = samples.iter().max().copied().unwrap_or_default();
        peak.saturating_sub(samples.first().copied().unwrap_or_default())
    }

    /// Returns the PID of the monitored process.
    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }
}

impl Drop for MemoryMonitor {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Samples the memory of all members of a cluster.
pub(crate) struct ClusterMemoryMonitor(Vec<(String, MemoryMonitor)>);

impl ClusterMemoryMonitor {
    /// Starts sampling until dropped.
    pub(crate) fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let members = cluster.members().into_iter();
        let monitors = members.map(|member| {
            let pid = cluster.member(&member.name)?.pid;
            Ok((member.name, MemoryMonitor::start(pid)?))
        });
        Ok(Self(monitors.collect::<anyhow::Result<_>>()?))
    }

    /// Returns [`MemoryMonitor::extra`] for each member, in MiB.
    pub(crate) fn extra_mib(&self) -> Vec<(&str, u64)> {
        self.each_mib(MemoryMonitor::extra)
    }

    /// Returns [`growth`] for each member, in MiB.
    pub(crate) fn growth_mib(&self) -> Vec<(&str, u64)> {
        self.each_mib(|monitor| growth(&monitor.samples.lock()))
    }

    fn each_mib(&self, bytes: impl Fn(&MemoryMonitor) -> u64) -> Vec<(&str, u64)> {
        let monitors = self.0.iter();
        monitors
            .map(|(name, monitor)| (name.as_str(), bytes(monitor) >> 20))
            .collect()
    }
}

/// Returns the average of the last third of the samples minus that of the first third. A store's
/// memory rises and falls with memtable flushes, so the peak of each third would depend on which
/// buffers happened to be full together, and a single sample on its timing.
fn growth(samples: &[u64]) -> u64 {
    let third = samples.len() / 3;
    let average = |part: &[u64]| part.iter().sum::<u64>() / part.len().max(1) as u64;
    average(&samples[samples.len() - third..]).saturating_sub(average(&samples[..third]))
}

/// Returns the anonymous resident memory of a process, in bytes. Excludes mapped files, which the
/// kernel can reclaim.
pub(crate) fn anonymous_rss(pid: u32) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = line.and_then(|line| line.trim().strip_suffix("kB"));
    Ok(kib.context("no RssAnon")?.trim().parse::<u64>()? << 10)
}

#[test]
fn growth_distinguishes_leaks_from_flush_cycles() {
    use crate::steady::MAX_GROWTH_MIB;

    // Five minutes with one sample per second. Three buffers of a store each fill up to 64 MiB and
    // are flushed, with different periods.
    let grown_mib = |phase: u64, leak_kib_per_second: u64| {
        let fill_level = |second: u64, period: u64| {
            (second + phase * (period / 4)) % period * (64 << 20) / period
        };
        let total = |second: u64| {
            [29, 41, 60]
                .map(|period| fill_level(second, period))
                .iter()
                .sum::<u64>()
        };
        let samples = (0..300).map(|second| total(second) + second * (leak_kib_per_second << 10));
        growth(&samples.collect::<Vec<_>>()) >> 20
    };
    for phase in 0..60 {
        assert!(grown_mib(phase, 0) < MAX_GROWTH_MIB / 2, "{phase}");
        assert!(grown_mib(phase, 400) > MAX_GROWTH_MIB, "{phase}");
    }
    assert_eq!(growth(&[]), 0);
}
