//! Description of the benchmark machine. Results mean little without it, especially without the
//! fsync latency.

use std::io::Write;
use std::path::Path;
use std::time::Instant;
use std::{fmt, fs};

use serde::Serialize;

/// Number of fsyncs to time.
const FSYNC_PROBES: usize = 200;
/// Bytes appended before each fsync.
const PROBE_BYTES: usize = 4096;
/// File system type that `statfs` reports for tmpfs.
const TMPFS_MAGIC: i64 = 0x0102_1994;

/// The machine and its disk.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct HostInfo {
    cpu_model: String,
    cores: usize,
    memory_gib: f64,
    kernel: String,
    /// Median time to append 4 KiB and `fdatasync`, in microseconds.
    sync_p50_us: u128,
    /// p99 of the same measurement.
    sync_p99_us: u128,
    /// True if the directory is on tmpfs, where fsync is free and the results do not reflect the
    /// cost of durability.
    in_memory: bool,
}

impl HostInfo {
    /// Describes this machine and the disk that holds `directory`.
    pub(crate) fn describe(directory: &Path) -> anyhow::Result<Self> {
        let mut latencies = measure_fsyncs(&directory.join("sync-probe"))?;
        latencies.sort_unstable();
        Ok(Self {
            cpu_model: proc_field("/proc/cpuinfo", "model name")
                .unwrap_or_else(|| "unknown CPU".to_owned()),
            cores: std::thread::available_parallelism()?.get(),
            memory_gib: memory_kib().unwrap_or_default() / (1 << 20) as f64,
            kernel: fs::read_to_string("/proc/sys/kernel/osrelease")?
                .trim()
                .to_owned(),
            sync_p50_us: latencies[FSYNC_PROBES / 2],
            sync_p99_us: latencies[FSYNC_PROBES * 99 / 100],
            in_memory: rustix::fs::statfs(directory)?.f_type as i64 == TMPFS_MAGIC,
        })
    }
}

impl fmt::Display for HostInfo {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} cores of {}, {:.1} GiB, Linux {}; 4 KiB append and fdatasync {} µs (p99 {} µs)",
            self.cores,
            self.cpu_model,
            self.memory_gib,
            self.kernel,
            self.sync_p50_us,
            self.sync_p99_us
        )?;
        if self.in_memory {
            write!(
                formatter,
                "\nwarning: data is on tmpfs, where fsync is free; use --dir to select a disk"
            )?;
        }
        Ok(())
    }
}

/// Times [`FSYNC_PROBES`] appends with `fdatasync`, in microseconds.
fn measure_fsyncs(path: &Path) -> std::io::Result<Vec<u128>> {
    let mut file = fs::File::create(path)?;
    let mut latencies = Vec::with_capacity(FSYNC_PROBES);
    for _ in 0..FSYNC_PROBES {
        let start = Instant::now();
        file.write_all(&[0x5a; PROBE_BYTES])?;
        file.sync_data()?;
        latencies.push(start.elapsed().as_micros());
    }
    fs::remove_file(path)?;
    Ok(latencies)
}

fn memory_kib() -> Option<f64> {
    proc_field("/proc/meminfo", "MemTotal")?
        .split(' ')
        .next()?
        .parse()
        .ok()
}

/// Returns the value of the first `NAME : VALUE` line in `file`.
fn proc_field(file: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    let line = text.lines().find(|line| line.starts_with(name))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}
