//! The resources that a cluster has used: CPU time and disk writes from `/proc`, and Raft entries
//! from its metrics.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::supervisor::SETUP_TIMEOUT;

/// A cluster is idle if it uses less than this share of a core during one interval.
const IDLE_CORES: f64 = 0.2;
const IDLE_INTERVAL: Duration = Duration::from_millis(200);
const MAX_IDLE_INTERVALS: usize = 25;

/// The processes of a cluster.
pub(crate) struct Servers {
    pub(crate) pids: Vec<u32>,
    /// The HTTP URLs of the processes that each have a replica of all data.
    pub(crate) replica_urls: Vec<String>,
    /// The metric with which they count Raft entries.
    pub(crate) entries_metric: &'static str,
}

/// Cumulative counters. CPU times are in seconds.
pub(crate) struct Usage {
    pub(crate) at: Instant,
    pub(crate) server_cpu: f64,
    pub(crate) client_cpu: f64,
    pub(crate) machine_cpu: f64,
    pub(crate) disk_bytes: f64,
    /// The average over the replicas.
    pub(crate) raft_entries: f64,
}

impl Servers {
    /// Waits up to five seconds for background work to end, and reads the counters. Deferred work
    /// then counts toward the round that caused it, and does not slow down the other system.
    pub(crate) async fn usage_when_idle(&self) -> Result<Usage> {
        for _ in 0..MAX_IDLE_INTERVALS {
            let before = self.cpu_seconds()?;
            tokio::time::sleep(IDLE_INTERVAL).await;
            if self.cpu_seconds()? - before < IDLE_CORES * IDLE_INTERVAL.as_secs_f64() {
                break;
            }
        }

        let http = reqwest::Client::builder().no_proxy().timeout(SETUP_TIMEOUT);
        let http = http.build()?;
        let metric = self.entries_metric;
        let mut entries = 0.0;
        for url in &self.replica_urls {
            let response = http.get(format!("{url}/metrics")).send().await?;
            entries += counter(&response.text().await?, metric)
                .with_context(|| format!("{url} has no metric {metric}"))?;
        }

        let written = |pid| read_proc(&format!("{pid}/io"), |io| counter(io, "write_bytes:"));
        Ok(Usage {
            at: Instant::now(),
            server_cpu: self.cpu_seconds()?,
            client_cpu: to_seconds(read_proc("self/stat", process_ticks)?),
            machine_cpu: to_seconds(read_proc("stat", busy_ticks)?),
            disk_bytes: self.pids.iter().map(written).sum::<Result<_>>()?,
            raft_entries: entries / self.replica_urls.len() as f64,
        })
    }

    fn cpu_seconds(&self) -> Result<f64> {
        let ticks = |pid| read_proc(&format!("{pid}/stat"), process_ticks);
        Ok(to_seconds(self.pids.iter().map(ticks).sum::<Result<_>>()?))
    }
}

fn read_proc<T>(file: &str, parse: impl Fn(&str) -> Option<T>) -> Result<T> {
    let path = format!("/proc/{file}");
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    parse(&text).with_context(|| format!("cannot parse {path}"))
}

/// Returns the number at the end of the first line that starts with `name`. Skips the series of a
/// server's placement member, which has a Raft log of its own.
fn counter(text: &str, name: &str) -> Option<f64> {
    let mut lines = text.lines().filter(|line| !line.contains("\"placement\""));
    let line = lines.find(|line| line.starts_with(name))?;
    line.rsplit(' ').next()?.parse().ok()
}

fn to_seconds(ticks: u64) -> f64 {
    ticks as f64 / rustix::param::clock_ticks_per_second() as f64
}

/// Sums the busy ticks in the first line of `/proc/stat`: user, nice, system, irq, softirq and
/// steal. Skips idle and iowait.
fn busy_ticks(stat: &str) -> Option<u64> {
    let mut fields = stat
        .lines()
        .next()?
        .strip_prefix("cpu ")?
        .split_ascii_whitespace();
    let mut sum = 0;
    for position in 0..8 {
        let ticks: u64 = fields.next()?.parse().ok()?;
        if !matches!(position, 3 | 4) {
            sum += ticks;
        }
    }
    Some(sum)
}

/// Returns user plus system time from a `/proc/PID/stat` line, in clock ticks. The second field,
/// the process name, may contain spaces and parentheses, so fields are counted from the last
/// closing parenthesis.
fn process_ticks(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_ascii_whitespace();
    // The next field is number 3; user time is number 14.
    let user: u64 = fields.nth(11)?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    user.checked_add(system)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_parsed_for_any_process_name() {
        let fields = "S 1 10 10 0 -1 4194560 900 0 3 0 250 50 7 8 20 0 9 0 1234 1000 200";
        assert_eq!(process_ticks(&format!("10 (etcd) {fields}")), Some(300));
        assert_eq!(process_ticks(&format!("10 (a) b (c)) {fields}")), Some(300));
        assert_eq!(process_ticks("10 (etcd) S 1 2"), None);
        assert_eq!(process_ticks(""), None);
    }

    #[test]
    fn busy_ticks_exclude_idle_and_iowait() {
        assert_eq!(
            busy_ticks("cpu  10 20 30 4000 5000 1 2 3 0 0\ncpu0 1 2 3 4 5 6 7 8 0 0\n"),
            Some(66)
        );
        assert_eq!(busy_ticks("cpu0 10 20 30 4000 5000 1 2 3 0 0"), None);
    }
}
