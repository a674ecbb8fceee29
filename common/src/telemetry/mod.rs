//! What a process tells of itself: logs through `tracing`, metrics through `metrics` in Prometheus' text format.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::IsTerminal;
use std::panic::{self, PanicHookInfo};
use std::sync::Arc;
use std::thread;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::time::SystemTime;

use self::log_writer::LINES;
use self::recorder::Recorder;
use self::render_cache::Texts;
use crate::env::clock;

mod buckets;
pub mod catalogue;
pub mod disk;
pub mod exposition;
mod log_writer;
mod peers;
mod recorder;
mod render_cache;

pub use peers::peer_label;

/// How log lines look.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// One JSON object a line, for machines.
    Json,
}

/// Why telemetry could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Logging was set up before, or there is no thread for it.
    #[error("logging: {0}")]
    Logs(#[from] Box<dyn std::error::Error + Send + Sync>),
    /// The metrics recorder was set up before.
    #[error("metrics: a recorder was set up before")]
    Metrics,
}

/// What is logged unless someone asks for something else.
///
/// The audit log is named, so that only who names it turns it off.
///
/// Openraft tells at `info` what only someone debugging openraft wants to read, and warns of a peer that is down with every
/// message that it has for it; the network reports that once. A call or a heartbeat that meets a replica which is being
/// stopped, or leads no more, gets an error, and openraft shouts about it as if the group had failed: callers know what to
/// do, and what does fail a group is reported by its store.
const QUIET: &str = "info,audit=info,openraft=error,openraft::raft=off,openraft::core::heartbeat::worker=off,\
                     fjall=warn,lsm_tree=warn";

/// Says, where nobody can overlook it, that this process was told to do without encryption and authentication. To be called
/// once metrics are recorded.
pub fn tell_insecure(insecure: bool) {
    metrics::gauge!("holdfast_insecure").set(f64::from(u8::from(insecure)));
    if insecure {
        tracing::warn!(
            "INSECURE: started with --insecure; whoever can reach this process can read and change all data"
        );
    }
}

/// Lets through what is `asked` for, in `tracing`'s directives, and of what these don't name what [`QUIET`] says. One that can't be read is
/// told on standard error and left out.
fn filter(asked: &str) -> EnvFilter {
    // Of two directives for the same target the later one holds.
    EnvFilter::builder().parse_lossy(format!("{QUIET},{asked}"))
}

/// Sends log lines and panics to standard error, without whoever logs waiting for whoever reads. `HOLDFAST_LOG` filters the lines
/// (`tracing`'s directives, default `info`). Before the process ends, [`last_words`] are due.
pub fn init_logs(format: LogFormat) -> Result<(), Error> {
    let asked = std::env::var("HOLDFAST_LOG").unwrap_or_default();
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter(&asked))
        .with_timer(SystemTime)
        .with_ansi(std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none())
        .with_writer(|| &LINES);
    match format {
        LogFormat::Text => builder.try_init()?,
        LogFormat::Json => builder.json().flatten_event(true).try_init()?,
    }
    let writer = thread::Builder::new().name("log".to_owned());
    let started = writer.spawn(|| LINES.write_to(std::io::stderr()));
    started.map_err(|error| Error::Logs(error.into()))?;
    panic::set_hook(Box::new(tell_panic));
    Ok(())
}

/// Writes all that was logged and then `words`, which may be none, to standard error: for a process that is about to end. Takes two seconds
/// at most, where nobody reads.
pub fn last_words(words: &str) {
    LINES.last_words(words);
}

/// Says what the usual hook does, but after what was logged before, and without waiting for ever: a process that a panic ends has to end.
fn tell_panic(panic: &PanicHookInfo<'_>) {
    let thread = thread::current();
    let name = thread.name().unwrap_or("<unnamed>");
    let mut words = format!("\nthread '{name}' {panic}\n");
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        words += &format!("stack backtrace:\n{backtrace}\n");
    }
    last_words(&words);
}

/// Renders every metric of the process; cheap to clone.
#[derive(Clone)]
pub struct Metrics {
    recorder: Arc<Recorder>,
    process: Arc<metrics_process::Collector>,
    clock: metrics::Gauge,
    texts: Arc<Mutex<Texts>>,
}

impl Metrics {
    /// Installs the recorder, and describes the build under the name of the process's role.
    pub fn install(role: &'static str) -> Result<Self, Error> {
        let recorder = Arc::new(Recorder::new());
        metrics::set_global_recorder(recorder.clone()).map_err(|_| Error::Metrics)?;
        catalogue::describe(catalogue::EVERY_PROCESS);
        catalogue::begin_at_zero();
        let commit = option_env!("HOLDFAST_COMMIT").unwrap_or("unknown");
        metrics::gauge!("holdfast_build_info", "version" => env!("CARGO_PKG_VERSION"), "commit" => commit, "role" => role).set(1.0);
        let process = metrics_process::Collector::default();
        catalogue::describe(catalogue::OF_THE_PROCESS);
        Ok(Self {
            recorder,
            process: Arc::new(process),
            clock: metrics::gauge!("holdfast_wall_clock_seconds"),
            texts: Arc::default(),
        })
    }

    /// Prometheus' text exposition of everything, as it was a quarter of a second ago at most (longer while clients are slow to read earlier
    /// ones). Those who ask at the same time share its bytes, so that one client with many requests takes neither the processor nor the memory.
    pub fn render(&self) -> Bytes {
        self.texts.lock().share(clock::now(), || {
            self.clock.set(clock::wall_ms() as f64 / 1_000.0);
            self.process.collect();
            self.recorder.render()
        })
    }
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};

    use super::*;

    /// Whether these are logged: the audit log, a store's details, what others tell, and what openraft shouts.
    fn logged(asked: &str) -> [bool; 4] {
        let subscriber = tracing_subscriber::fmt().with_env_filter(filter(asked)).finish();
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
    fn who_asks_for_some_logs_keeps_the_audit_log() {
        assert_eq!(logged(""), [true, false, true, false]);
        assert_eq!(logged("warn,holdfast_store=debug"), [true, true, false, false]);
        assert_eq!(logged("holdfast_store=debug,=wrong="), [true, true, true, false]);
        assert_eq!(
            logged("audit=off,openraft::raft=error"),
            [false, false, true, true]
        );
    }

    #[test]
    fn buckets_are_histograms_in_order() {
        let metrics = Metrics::install("test").unwrap();
        metrics::histogram!("holdfast_example_seconds").record(0.003);
        let text = String::from_utf8(metrics.render().into()).expect("text");
        assert!(
            text.contains("holdfast_example_seconds_bucket{le=\"0.004\"} 1"),
            "{text}"
        );
        assert!(
            text.contains("holdfast_build_info{") && text.contains("process_resident_memory_bytes"),
            "{text}"
        );
    }
}
