//! Measures the store's [`Utilization`] for its heartbeats.
//!
//! The store's *pool* is the CPU capacity that it may use, and that other processes may share: the
//! cgroup with the lowest quota, or else the CPUs that it may run on. The meter keeps three moving
//! averages, each between 0 and 1:
//!
//! * `cpu`: the store's own use of the pool. A single thread can be the bottleneck, so this is
//!   instead the busy time of the runtime's workers or of a writer thread, if that is higher.
//! * `disk`: the share of the time in which the Raft log was behind or flow control limited writes.
//! * `pool`: the use of the pool by all processes, including this one.

mod cpu_pool;

use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::placement::Utilization;
use holdfast_common::types::load::{read_units, write_units};
use rustix::time::{ClockId, clock_gettime};

use self::cpu_pool::CpuPool;
use crate::context::flow::WriteLimit;
use crate::host::Host;

/// Minimum time between two readings. It spans several periods of a cgroup quota.
const MIN_INTERVAL: Duration = Duration::from_millis(500);

/// Time constant of the moving averages.
const TIME_CONSTANT: Duration = Duration::from_secs(3);

/// Utilization from which the store counts as saturated, and prefers large batches to low latency.
const SATURATED_PERCENT: f64 = 80.0;

/// The disk counts as busy while a log write has been pending for this long. The time spent in
/// fsync would not do: with group commit, a single client keeps the log syncing continuously.
const BUSY_LOG_DELAY: Duration = Duration::from_millis(50);

/// Prefixes of the names of a server's other roles' threads. Moving ranges does not move their
/// work, so it counts only toward the pool, as it would in separate processes.
const OTHER_ROLES: [&str; 2] = ["router", "placement"];

/// The threads that all writes pass through. Either can limit a store whose other cores are idle.
const WRITERS: [&str; 2] = ["raft-log", "holdfast-data"];

/// Moving averages of the store's resource use.
#[derive(Default)]
pub(crate) struct UtilizationMeter {
    /// If not 0, the CPU use is computed from the served load instead of measured, so that tests do
    /// not depend on the machine. See
    /// [`Config::modeled_capacity`](crate::Config::modeled_capacity).
    modeled_capacity: u64,
    last: Option<(Instant, Reading)>,
    cpu: f64,
    disk: f64,
    pool: f64,
}

/// Cumulative CPU times, and the current state of the disk.
#[derive(Clone, Copy, Default)]
struct Reading {
    process_seconds: f64,
    /// The part of `process_seconds` that the other roles of a server used.
    other_roles_seconds: f64,
    /// Mean busy time of the runtime's worker threads.
    worker_seconds: f64,
    /// CPU time of each of the [`WRITERS`].
    writer_seconds: [f64; 2],
    pool: Option<CpuPool>,
    is_disk_busy: bool,
}

impl UtilizationMeter {
    /// Creates a meter. It measures the CPU if `modeled_capacity` is 0.
    pub(crate) fn new(modeled_capacity: u64) -> Self {
        Self {
            modeled_capacity,
            ..Self::default()
        }
    }

    /// Takes a reading if one is due.
    pub(super) fn update(&mut self, host: &Host, now: Instant) {
        if self.last.is_some_and(|(at, _)| now < at + MIN_INTERVAL) {
            return;
        }
        let mut reading = match self.modeled_capacity {
            0 => measure_cpu(),
            capacity => model_cpu(host, capacity),
        };
        let log_delay = host.ctx.hibernation.log_progress.oldest_append_age(now);
        reading.is_disk_busy =
            log_delay >= BUSY_LOG_DELAY || host.ctx.flow.limit() != WriteLimit::None;
        self.observe(reading, now);

        let is_saturated = self.get().total() >= SATURATED_PERCENT;
        host.ctx.is_saturated.store(is_saturated, Ordering::Relaxed);
    }

    /// Returns the current averages.
    pub(super) fn get(&self) -> Utilization {
        let percent = |share: f64| (100.0 * share).round() as u8;
        Utilization {
            cpu_percent: percent(self.cpu),
            disk_percent: percent(self.disk),
            pool_percent: percent(self.pool),
            pool: self.last.and_then(|(_, last)| Some(last.pool?.id)),
        }
    }

    fn observe(&mut self, new: Reading, now: Instant) {
        let Some((at, old)) = self.last.replace((now, new)) else {
            return;
        };
        let seconds = (now - at).as_secs_f64();
        let weight = 1.0 - (-seconds / TIME_CONSTANT.as_secs_f64()).exp();
        let add = |average: &mut f64, busy_seconds: f64| {
            *average += weight * ((busy_seconds / seconds).clamp(0.0, 1.0) - *average);
        };

        let cores = new.pool.map_or(f64::INFINITY, |pool| pool.cores);
        let process = new.process_seconds - old.process_seconds;
        let workers = new.worker_seconds - old.worker_seconds;
        let other_roles = (new.other_roles_seconds - old.other_roles_seconds).max(0.0);
        let writers = std::iter::zip(new.writer_seconds, old.writer_seconds);
        let busiest = writers.map(|(new, old)| new - old).fold(workers, f64::max);
        add(&mut self.cpu, busiest.max((process - other_roles) / cores));
        add(&mut self.disk, if new.is_disk_busy { seconds } else { 0.0 });

        // The process may have been moved to another pool.
        let pools = old.pool.zip(new.pool).filter(|(old, new)| old.id == new.id);
        let used = pools.and_then(|(old, new)| Some(new.used_seconds? - old.used_seconds?));
        add(&mut self.pool, used.unwrap_or(process) / cores);
    }
}

/// Returns the number of cores that this process may use, which is infinite if it is unknown.
pub(crate) fn cpu_allowance() -> f64 {
    CpuPool::read(Path::new("/")).map_or(f64::INFINITY, |pool| pool.cores)
}

/// Reads the CPU times. The files are generated by the kernel, so this does not wait for a disk.
fn measure_cpu() -> Reading {
    let runtime = tokio::runtime::Handle::current().metrics();
    let workers = runtime.num_workers();
    let busy = (0..workers).map(|worker| runtime.worker_total_busy_duration(worker));
    let process = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime));
    let threads = thread_seconds(Path::new("/proc/self/task"));
    let seconds_of = |prefix: &str| -> f64 {
        let named = threads.iter().filter(|(name, _)| name.starts_with(prefix));
        named.map(|(_, seconds)| seconds).sum()
    };
    Reading {
        process_seconds: process.unwrap_or_default().as_secs_f64(),
        other_roles_seconds: OTHER_ROLES.map(seconds_of).iter().sum(),
        writer_seconds: WRITERS.map(seconds_of),
        worker_seconds: busy.sum::<Duration>().as_secs_f64() / workers as f64,
        pool: CpuPool::read(Path::new("/")),
        ..Reading::default()
    }
}

/// Returns the name and the CPU time of each thread in `tasks`.
fn thread_seconds(tasks: &Path) -> Vec<(String, f64)> {
    let ticks_per_second = rustix::param::clock_ticks_per_second() as f64;
    let threads = fs::read_dir(tasks).into_iter().flatten().flatten();
    let times = threads.filter_map(|thread| {
        let stat = fs::read_to_string(thread.path().join("stat")).ok()?;
        let (name, fields) = stat.split_once('(')?.1.rsplit_once(") ")?;
        let user_and_system = fields.split(' ').skip(11).take(2);
        let ticks: f64 = user_and_system.flat_map(str::parse::<f64>).sum();
        Some((name.to_owned(), ticks / ticks_per_second))
    });
    times.collect()
}

/// Returns the CPU time of a store that can serve `capacity` load units per second.
fn model_cpu(host: &Host, capacity: u64) -> Reading {
    let mut units = 0;
    for replica in host.replicas().iter() {
        let totals = replica.load.totals();
        units += read_units(totals.reads, totals.read_bytes);
        units += write_units(totals.writes, totals.written_bytes);
    }
    Reading {
        worker_seconds: units as f64 / capacity as f64,
        ..Reading::default()
    }
}

#[cfg(test)]
mod tests;
