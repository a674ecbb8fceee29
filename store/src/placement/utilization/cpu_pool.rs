//! Reads the size and the usage of this process's *CPU pool*, for the utilization that the store
//! reports in its heartbeats.
//!
//! The pool is the CPU capacity that the process may use: the cgroup with the lowest quota, or the
//! CPUs that it may run on if those are fewer. Other processes may use the same pool.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use holdfast_common::env::resources::cgroup_dirs;

/// One reading of a CPU pool.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct CpuPool {
    /// Equal for processes that share the pool.
    pub id: u64,
    /// Size of the pool, which may be a fraction of a core.
    pub cores: f64,
    /// CPU time that all processes in the pool have used, if the kernel reports it.
    pub used_seconds: Option<f64>,
}

impl CpuPool {
    /// Reads the pool from `proc` and `sys` under `root`. Returns `None` if `proc` is unavailable.
    pub(super) fn read(root: &Path) -> Option<Self> {
        // The boot ID is part of the pool's ID, so that pools on different machines differ.
        let boot_id = read(root, "proc/sys/kernel/random/boot_id");
        let status = read(root, "proc/self/status")?;
        let allowed = field(&status, "Cpus_allowed_list:")?;
        let ticks = used_ticks(&read(root, "proc/stat")?, allowed);
        let ticks_per_second = rustix::param::clock_ticks_per_second() as f64;
        let cpus = (!ticks.is_empty()).then(|| Self {
            id: hash((&boot_id, allowed)),
            cores: ticks.len() as f64,
            used_seconds: Some(ticks.iter().sum::<f64>() / ticks_per_second),
        });

        let cgroups = read(root, "proc/self/cgroup").unwrap_or_default();
        let quotas = cgroup_dirs(&cgroups, "cpu").into_iter().filter_map(|dir| {
            let dir = root.join(dir);
            Some(Self {
                cores: quota_cores(&dir)?,
                // Unlike the path, the inode does not depend on the cgroup namespace.
                id: hash((&boot_id, dir.metadata().ok()?.ino())),
                used_seconds: cgroup_used_seconds(&dir),
            })
        });

        // Choose the smallest pool. Among equals, `min_by` returns the first, so list them from the
        // outermost inward. An outer pool includes the usage of the inner ones.
        let pools = cpus.into_iter().chain(quotas.rev());
        pools.min_by(|a, b| a.cores.total_cmp(&b.cores))
    }
}

/// Returns the quota of a cgroup (v1 or v2) in cores, or `None` if it has none.
fn quota_cores(dir: &Path) -> Option<f64> {
    let v1 = || Some(read(dir, "cpu.cfs_quota_us")? + &read(dir, "cpu.cfs_period_us")?);
    let text = read(dir, "cpu.max").or_else(v1)?;
    // An unlimited quota is `max` or -1.
    let mut numbers = text.split_whitespace().map(|text| text.parse::<u64>().ok());
    let cores = numbers.next()?? as f64 / numbers.next()?? as f64;
    cores.is_normal().then_some(cores)
}

fn cgroup_used_seconds(dir: &Path) -> Option<f64> {
    match read(dir, "cpuacct.usage") {
        Some(nanos) => Some(nanos.trim().parse::<f64>().ok()? / 1e9),
        None => Some(
            field(&read(dir, "cpu.stat")?, "usage_usec")?
                .parse::<f64>()
                .ok()?
                / 1e6,
        ),
    }
}

/// Returns the used clock ticks of each CPU in `/proc/stat` that is in a list such as `0-3,8`.
fn used_ticks(stat: &str, allowed: &str) -> Vec<f64> {
    let spans = allowed.split(',').filter_map(|span| {
        let (first, last) = span.split_once('-').unwrap_or((span, span));
        Some(first.parse::<u32>().ok()?..=last.parse().ok()?)
    });
    let parse_line = |line: &str| {
        let fields: Vec<_> = line.strip_prefix("cpu")?.split(' ').collect();
        let [
            cpu,
            user,
            nice,
            system,
            _idle,
            _iowait,
            irq,
            softirq,
            steal,
            ..,
        ] = fields[..]
        else {
            return None;
        };
        let cpu = cpu.parse().ok()?;
        spans.clone().find(|span| span.contains(&cpu))?;
        let used = [user, nice, system, irq, softirq, steal];
        used.iter().map(|ticks| ticks.parse::<f64>().ok()).sum()
    };
    stat.lines().filter_map(parse_line).collect()
}

fn read(dir: &Path, file: &str) -> Option<String> {
    std::fs::read_to_string(dir.join(file)).ok()
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines()
        .find_map(|line| Some(line.strip_prefix(name)?.trim()))
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
