//! Process telemetry: logging through `tracing`, and Prometheus metrics through `metrics`.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::IsTerminal;
use std::panic::{self, PanicHookInfo};
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use metrics_exporter_prometheus::{BuildError, PrometheusHandle};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::time::SystemTime;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use self::log_escape::{EscapedFields, EscapedJson};
use self::log_repeats::RepeatLimit;
use self::log_writer::LOG_WRITER;
use self::process::{METRICS, ProcessMetrics};
use self::render_cache::RenderCache;
use crate::env::clock;
use crate::text::escape;

mod buckets;
pub mod catalogue;
pub mod declare;
mod log_escape;
mod log_limit;
mod log_repeats;
mod log_writer;
pub mod process;
mod render_cache;
pub mod resources;
pub mod scoped;
pub mod sequencer;
pub mod stats;

pub use log_limit::LogLimit;

/// The format of log output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// A failure to initialize telemetry.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Logging is already initialized, or the writer thread could not be started.
    #[error("failed to initialize logging: {0}")]
    Logs(#[from] Box<dyn std::error::Error + Send + Sync>),
    /// A metrics recorder is already installed.
    #[error("failed to initialize metrics: {0}")]
    Metrics(#[from] BuildError),
    /// The thread that aggregates histograms could not be started.
    #[error("failed to start the metrics thread: {0}")]
    MetricsThread(std::io::Error),
}

/// Interval at which histogram samples are aggregated into buckets. The recorder keeps every sample
/// until then, so this bounds its memory when there are no scrapes.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The limit on repeated log lines in this process.
static REPEAT_LIMIT: LazyLock<RepeatLimit> = LazyLock::new(RepeatLimit::default);

/// The default log filter.
///
/// The `audit` target is listed explicitly, so that only a directive that names it can turn it off.
///
/// Openraft's `info` output is useful only for debugging openraft, and it warns on every message to
/// a peer that is down, which the network layer reports once. It also logs an error, as if the
/// group had failed, when a call or heartbeat reaches a replica that is stopping or is no longer
/// the leader. Callers handle those errors, and the store reports real group failures.
///
/// lsm-tree likewise logs a compaction as failed when the store cancels it. It also returns every
/// error that it logs there, and the store reports the real ones. It warns if a compacted SST is
/// already gone, which is normal after the store has removed unreferenced SSTs. That removal also
/// covers any SST that lsm-tree failed to delete.
const DEFAULT_FILTER: &str = "info,audit=info,openraft=error,openraft::raft=off,\
    openraft::core::heartbeat::worker=off,fjall=warn,lsm_tree=warn,\
    lsm_tree::compaction::worker=off,lsm_tree::table::inner=error";

/// Sets the `holdfast_insecure` gauge, and logs a prominent warning if the process runs without
/// encryption and authentication. Call it after the metrics recorder is installed.
pub fn report_insecure(insecure: bool) {
    METRICS.insecure.set(u8::from(insecure));
    if insecure {
        tracing::warn!(
            "INSECURE: started with --insecure; anyone who can reach this process can read and \
             modify all data"
        );
    }
}

/// Builds a filter from `tracing` directives, using [`DEFAULT_FILTER`] for targets that they do not
/// name. Invalid directives are reported on standard error and ignored.
fn filter(directives: &str) -> EnvFilter {
    // For the same target, the later directive wins.
    EnvFilter::builder().parse_lossy(format!("{DEFAULT_FILTER},{directives}"))
}

/// Sends logs and panics to standard error without blocking the logging thread. `HOLDFAST_LOG` sets
/// the filter as `tracing` directives (default `info`). Call [`flush_logs`] before the process
/// exits.
pub fn init_logs(format: LogFormat) -> Result<(), Error> {
    let directives = std::env::var("HOLDFAST_LOG").unwrap_or_default();
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter(&directives))
        .with_timer(SystemTime)
        .with_ansi(std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none())
        .with_writer(|| &LOG_WRITER);
    let installed = match format {
        LogFormat::Text => {
            let text = builder.fmt_fields(EscapedFields);
            text.finish().with(&*REPEAT_LIMIT).try_init()
        }
        LogFormat::Json => {
            let json = builder.json().flatten_event(true);
            let json = json.with_writer(|| EscapedJson(&LOG_WRITER));
            json.finish().with(&*REPEAT_LIMIT).try_init()
        }
    };
    installed.map_err(|error| Error::Logs(error.into()))?;

    let spawn = |name: &str, work: fn()| {
        let started = thread::Builder::new().name(name.to_owned()).spawn(work);
        started.map_err(|error| Error::Logs(error.into()))
    };
    spawn("log", || LOG_WRITER.write_to(std::io::stderr()))?;
    spawn("log-limit", || {
        loop {
            thread::sleep(log_repeats::INTERVAL);
            REPEAT_LIMIT.end_interval();
        }
    })?;
    panic::set_hook(Box::new(panic_hook));
    Ok(())
}

/// Flushes buffered logs to standard error, followed by `message`, which may be empty. Call it
/// before the process exits. Waits at most two seconds if standard error is not being read.
pub fn flush_logs(message: &str) {
    REPEAT_LIMIT.end_interval();
    LOG_WRITER.flush_with(&escape::multiline(message));
}

/// Prints what the default panic hook would, but after the buffered logs and with a timeout, so
/// that a fatal panic cannot hang the process.
fn panic_hook(panic: &PanicHookInfo<'_>) {
    let thread = thread::current();
    let name = thread.name().unwrap_or("<unnamed>");
    let mut message = format!("\nthread '{name}' {panic}\n");
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        message += &format!("stack backtrace:\n{backtrace}\n");
    }
    flush_logs(&message);
}

/// A handle for rendering all metrics of the process. Cheap to clone.
#[derive(Clone)]
pub struct Metrics {
    recorder: PrometheusHandle,
    process: Arc<metrics_process::Collector>,
    clock: metrics::Gauge,
    /// By [`Audience`].
    render_cache: Arc<[Mutex<RenderCache>; 2]>,
}

impl Metrics {
    /// Installs the global recorder and publishes the build information, labeled with the
    /// process's `role` and `name`. Call it first, because handles that are registered earlier
    /// record nothing.
    pub fn install(role: &'static str, name: &str) -> Result<Self, Error> {
        let recorder = buckets::recorder_builder()?.install_recorder()?;
        let upkeep = recorder.clone();
        thread::Builder::new()
            .name("metrics".to_owned())
            .spawn(move || {
                loop {
                    thread::sleep(UPKEEP_INTERVAL);
                    upkeep.run_upkeep();
                }
            })
            .map_err(Error::MetricsThread)?;

        let metrics = ProcessMetrics::register();
        let version = env!("CARGO_PKG_VERSION");
        let commit = option_env!("HOLDFAST_COMMIT").unwrap_or("unknown");
        let build_info = metrics.build_info.with(version).with(commit).with(role);
        build_info.with(name.to_owned()).set(1);
        catalogue::describe(resources::DEFINITIONS);

        Ok(Self {
            recorder,
            process: Arc::default(),
            clock: metrics.wall_clock,
            render_cache: Arc::default(),
        })
    }

    /// Renders the metrics for `audience` in the Prometheus text format. The result is cached for
    /// 250 ms, or longer while slow clients are still reading earlier results. Concurrent scrapes
    /// share one buffer, so a client that sends many requests cannot exhaust CPU or memory.
    pub fn render(&self, audience: Audience) -> Bytes {
        self.render_cache[audience as usize]
            .lock()
            .get_or_render(clock::now(), || {
                self.clock.set(clock::wall_ms() as f64 / 1_000.0);
                self.process.collect();
                // The `metrics` crate has only integer counters, and whole seconds are too coarse
                // for short-term CPU usage. CPU time is therefore recorded as a gauge.
                let text = self.recorder.render().replace(
                    "# TYPE process_cpu_seconds_total gauge",
                    "# TYPE process_cpu_seconds_total counter",
                ) + &scoped::render();
                let lines = text.split_inclusive('\n');
                lines.filter(|line| audience.may_see(line)).collect()
            })
    }
}

/// The readers of a scrape.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// Anyone. Placement rules are often named after tenants, so their series are omitted.
    Public,
    /// A client that may see the names of users and rules.
    Trusted,
}

impl Audience {
    fn may_see(self, line: &str) -> bool {
        self == Self::Trusted || !(line.contains("{rule=\"") || line.contains(",rule=\""))
    }
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};

    use super::*;

    /// Returns whether each is enabled: the audit log, store debug logs, other crates' info logs
    /// and openraft's errors.
    fn logged(directives: &str) -> [bool; 4] {
        let subscriber = tracing_subscriber::fmt()
            .with_env_filter(filter(directives))
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            [
                enabled!(target: "audit", Level::INFO),
                enabled!(target: "holdfast_store", Level::DEBUG),
                enabled!(target: "holdfast_router", Level::INFO),
                enabled!(target: "openraft::raft", Level::ERROR),
            ]
        })
    }

    #[test]
    fn custom_filter_keeps_the_audit_log() {
        assert_eq!(logged(""), [true, false, true, false]);
        assert_eq!(
            logged("warn,holdfast_store=debug"),
            [true, true, false, false]
        );
        assert_eq!(
            logged("holdfast_store=debug,=wrong="),
            [true, true, true, false]
        );
        assert_eq!(
            logged("audit=off,openraft::raft=error"),
            [false, false, true, true]
        );
    }

    #[test]
    fn render_includes_histograms_and_process_metrics() {
        let metrics = Metrics::install("test", "a").unwrap();
        metrics::histogram!("holdfast_example_seconds").record(0.003);
        let text = String::from_utf8(metrics.render(Audience::Public).into()).expect("valid UTF-8");
        assert!(
            text.contains("holdfast_example_seconds_bucket{le=\"0.004\"} 1"),
            "{text}"
        );
        assert!(
            text.contains("holdfast_build_info{") && text.contains("process_resident_memory_bytes"),
            "{text}"
        );
        assert!(text.contains("# TYPE process_cpu_seconds_total counter"));
    }
}
