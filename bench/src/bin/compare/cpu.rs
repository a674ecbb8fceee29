//! CPU time per process, from `/proc/PID/stat`, and for the whole machine, from `/proc/stat`.

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fs, io};

use anyhow::Context;

/// PIDs of the processes to measure, by name.
#[derive(Clone, Debug, Default)]
pub(crate) struct Processes(pub(crate) BTreeMap<String, u32>);

/// Cumulative CPU time, by process name.
#[derive(Clone, Debug)]
pub(crate) struct CpuUsage(BTreeMap<String, Duration>);

impl Processes {
    /// Returns the CPU time of each process since it started.
    pub(crate) fn usage(&self) -> anyhow::Result<CpuUsage> {
        let cpu_time = self.0.iter().map(|(name, pid)| {
            let cpu_time = process_cpu_time(&pid.to_string())
                .with_context(|| format!("cannot read CPU time of {name} (pid {pid})"))?;
            Ok((name.clone(), cpu_time))
        });
        cpu_time.collect::<anyhow::Result<_>>().map(CpuUsage)
    }
}

impl CpuUsage {
    /// Returns the CPU time that each process used since `earlier`.
    pub(crate) fn since(&self, earlier: &Self) -> BTreeMap<String, Duration> {
        let delta = |(name, cpu_time): (&String, &Duration)| {
            (
                name.clone(),
                cpu_time.saturating_sub(earlier.0.get(name).copied().unwrap_or_default()),
            )
        };
        self.0.iter().map(delta).collect()
    }
}

/// Returns the CPU time of this process, including threads that have exited.
pub(crate) fn self_cpu_time() -> anyhow::Result<Duration> {
    Ok(process_cpu_time("self")?)
}

/// Returns the machine's CPU time since boot, including kernel time not attributed to any process.
pub(crate) fn machine_cpu_time() -> anyhow::Result<Duration> {
    let stat = fs::read_to_string("/proc/stat")?;
    Ok(from_ticks(
        busy_ticks(&stat).context("cannot parse /proc/stat")?,
    ))
}

fn process_cpu_time(pid: &str) -> io::Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let ticks = process_ticks(&stat)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, stat.clone()))?;
    Ok(from_ticks(ticks))
}

fn from_ticks(ticks: u64) -> Duration {
    Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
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
        assert!(machine_cpu_time().expect("read /proc") >= self_cpu_time().expect("read /proc"));
    }

    #[test]
    fn own_cpu_time_advances() {
        let before = self_cpu_time().expect("read /proc");
        let mut sum = 0u64;
        while self_cpu_time().expect("read /proc") == before {
            sum = (0..100_000).fold(sum, |sum, number| {
                std::hint::black_box(sum.wrapping_add(number))
            });
        }
    }

    #[test]
    fn since_returns_the_difference() {
        let usage = |millis| {
            CpuUsage(BTreeMap::from([(
                "store".to_owned(),
                Duration::from_millis(millis),
            )]))
        };
        assert_eq!(
            usage(500).since(&usage(200))["store"],
            Duration::from_millis(300)
        );
    }
}
