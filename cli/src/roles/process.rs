//! What all roles have in common once they are configured: logs, metrics, the runtime, signals.

use std::ffi::OsString;

use holdfast_common::telemetry::{self, LogFormat, Metrics};
use rustix::process::{Resource, Signal, getrlimit, set_parent_process_death_signal, setrlimit};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::{ProcessArgs, settings};
use crate::exit::{Exit, Failure, Outcome};

/// What a role has from its process.
pub(super) struct Process {
    /// Threads that it may have.
    pub threads: usize,
    /// All that the process measures.
    pub metrics: Metrics,
    /// Cancelled by SIGINT and SIGTERM.
    pub shutdown: CancellationToken,
}

/// How a role uses its threads.
#[derive(Clone, Copy)]
pub(super) enum Threads {
    /// One runtime is over all, and moves work to whichever is free.
    Together,
    /// Each does its own work. The role begins on one of them and starts the others.
    Apart,
}

impl Threads {
    /// Where nobody says how many. Threads that wake each other cost more than they bring on few processors; those that don't cost
    /// little (docs/measurements.md).
    fn default_count(self) -> usize {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        match (self, processors) {
            (Self::Apart, _) => processors,
            (Self::Together, 0..=4) => 1,
            (Self::Together, _) => processors / 2,
        }
    }

    fn runtime(self, count: usize) -> Outcome<tokio::runtime::Runtime> {
        let mut builder = match (self, count) {
            (_, 0) => return Err(Failure::usage("threads must not be zero")),
            (Self::Apart, _) | (_, 1) => tokio::runtime::Builder::new_current_thread(),
            (Self::Together, _) => tokio::runtime::Builder::new_multi_thread(),
        };
        Ok(builder.worker_threads(count).enable_all().build()?)
    }
}

/// Configures and runs a role until it ends or is told to. `flags` are the role's own; `body` gets its configuration.
pub(super) fn run<C, F>(
    role: &'static str,
    process: &ProcessArgs,
    flags: &(impl Serialize + ?Sized),
    threads: Threads,
    body: impl FnOnce(C, Process) -> F,
) -> Outcome
where
    C: DeserializeOwned,
    F: Future<Output = Result<(), Box<dyn std::error::Error + Send + Sync>>>,
{
    if process.die_with_parent {
        set_parent_process_death_signal(Some(Signal::TERM)).map_err(std::io::Error::from)?;
    }
    let mut settings = settings::layered(
        role,
        process.config.as_deref(),
        environment(),
        &Flags { process, flags },
    )?;
    let format = settings::take::<LogFormat>(&mut settings, "log_format")?.unwrap_or_default();
    let count = settings::take::<usize>(&mut settings, "threads")?;
    let count = count.unwrap_or_else(|| threads.default_count());
    let insecure = settings.get("insecure").and_then(toml::Value::as_bool) == Some(true);
    let config = settings::parse(settings)?;
    telemetry::init_logs(format).map_err(anyhow::Error::from)?;
    raise_descriptor_limit();
    let metrics = Metrics::install(role).map_err(anyhow::Error::from)?;
    telemetry::tell_insecure(insecure);
    threads.runtime(count)?.block_on(async {
        let shutdown = CancellationToken::new();
        tokio::spawn(cancel_on_signal(shutdown.clone()));
        let process = Process {
            threads: count,
            metrics,
            shutdown,
        };
        match body(config, process).await {
            Ok(()) => {
                tracing::info!("stopped");
                telemetry::last_words("");
                Ok(())
            }
            Err(error) => {
                tracing::error!(%error, "ended");
                telemetry::last_words(&format!("holdfast: {error}\n"));
                Err(Failure::told(exit_for(&*error)))
            }
        }
    })
}

/// The exit code of a role that ended so.
fn exit_for(error: &(dyn std::error::Error + Send + Sync + 'static)) -> Exit {
    use holdfast_placement::Error as Placement;
    use holdfast_router::Error as Router;
    use holdfast_store::Error as Store;
    let is_misconfigured = matches!(error.downcast_ref::<Store>(), Some(Store::Config(_)))
        || matches!(error.downcast_ref::<Placement>(), Some(Placement::Config(_)))
        || matches!(error.downcast_ref::<Router>(), Some(Router::Config(_)));
    if is_misconfigured {
        return Exit::Usage;
    }
    match error.downcast_ref::<Store>() {
        Some(error) if error.is_damage() => Exit::Damaged,
        _ => Exit::Other,
    }
}

/// A role's flags together with those of every role.
#[derive(Serialize)]
struct Flags<'a, T: ?Sized> {
    #[serde(flatten)]
    process: &'a ProcessArgs,
    #[serde(flatten)]
    flags: &'a T,
}

/// File descriptors with which a process warns: each connection and each open table takes one.
const FEW_DESCRIPTORS: u64 = 8_192;

/// Takes as many file descriptors as it may have: the usual soft limit of 1,024 is for programs that call select(2).
fn raise_descriptor_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "the limit of open files can't be raised");
    }
    if let Some(limit) = getrlimit(Resource::Nofile)
        .current
        .filter(|limit| *limit < FEW_DESCRIPTORS)
    {
        tracing::warn!(
            limit,
            "few files may be open; raise the limit (ulimit -Hn) to {FEW_DESCRIPTORS} or more"
        );
    }
}

fn environment() -> impl Iterator<Item = (OsString, OsString)> {
    std::env::vars_os()
}

/// The first signal asks for an ordered end; a second one does not wait for it.
async fn cancel_on_signal(shutdown: CancellationToken) {
    let (Ok(mut interrupt), Ok(mut terminate)) =
        (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        tracing::error!("no signal handlers: this process can only be killed");
        return;
    };
    for cancel in [true, false] {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        if !cancel {
            tracing::warn!("second signal: ending at once");
            telemetry::last_words("");
            std::process::exit(130);
        }
        tracing::info!("stopping");
        shutdown.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_configuration_is_the_users_mistake_in_every_role() {
        let placement = holdfast_placement::Config::default().validate().err();
        let store = holdfast_store::Config::default().validate().err();
        let router = serde_json::json!({"http": "127.0.0.1:7400", "placement": []});
        let router: holdfast_router::Config = serde_json::from_value(router).unwrap();
        let router = router.validate().err();
        assert_eq!(
            exit_for(&holdfast_placement::Error::from(placement.unwrap())),
            Exit::Usage
        );
        assert_eq!(
            exit_for(&holdfast_store::Error::from(store.unwrap())),
            Exit::Usage
        );
        assert_eq!(
            exit_for(&holdfast_router::Error::from(router.unwrap())),
            Exit::Usage
        );
        assert_eq!(exit_for(&std::io::Error::other("a disk")), Exit::Other);
    }
}
