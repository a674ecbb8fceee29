//! Process setup shared by all roles: logging, metrics, the Tokio runtime and signal handling.

use holdfast_common::process::Process;
use holdfast_common::telemetry::{self, LogFormat, Metrics};
use rustix::process::{Resource, Signal, getrlimit, set_parent_process_death_signal, setrlimit};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use super::{ProcessArgs, settings};
use crate::exit::{CliError, CliResult, ExitKind};
use crate::signals::StopSignals;

/// The result of running a role.
pub(super) type RoleResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// Process-wide resources passed to a role.
pub(super) struct ProcessContext {
    /// The `threads` setting.
    pub threads: Option<usize>,
    /// The metrics and the readiness of the process.
    pub process: Process,
    /// Cancelled on SIGINT or SIGTERM.
    pub shutdown: CancellationToken,
}

/// Threading model of a role.
#[derive(Clone, Copy)]
pub(super) enum ThreadModel {
    /// One work-stealing runtime spans all threads.
    WorkStealing,
    /// Threads work independently. The role starts on one thread and spawns the others itself.
    ThreadPerCore,
}

impl ThreadModel {
    /// Returns the configured or the default thread count. With few CPUs, cross-thread wakeups in a
    /// shared runtime cost more than the parallelism gains, whereas independent threads do not.
    pub(super) fn count(self, configured: Option<usize>) -> usize {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        configured.unwrap_or(match (self, cpus) {
            (Self::ThreadPerCore, _) => cpus,
            (Self::WorkStealing, 0..=4) => 1,
            (Self::WorkStealing, _) => cpus / 2,
        })
    }

    pub(super) fn runtime(
        self,
        threads: Option<usize>,
    ) -> std::io::Result<tokio::runtime::Runtime> {
        let count = self.count(threads);
        let mut builder = match (self, count) {
            (Self::ThreadPerCore, _) | (_, 1) => tokio::runtime::Builder::new_current_thread(),
            (Self::WorkStealing, _) => tokio::runtime::Builder::new_multi_thread(),
        };
        builder.worker_threads(count).enable_all().build()
    }
}

/// Configures a role and runs it until it fails or is shut down. `flags` include those in
/// `process`, and `body` receives the parsed configuration.
pub(super) fn run<C, F>(
    role: &'static str,
    process: &ProcessArgs,
    flags: &impl Serialize,
    threads: ThreadModel,
    body: impl FnOnce(C, ProcessContext) -> F,
) -> CliResult
where
    C: DeserializeOwned,
    F: Future<Output = RoleResult>,
{
    if process.die_with_parent {
        set_parent_process_death_signal(Some(Signal::TERM)).map_err(std::io::Error::from)?;
    }

    // Take out the settings of the process first, because a role rejects unknown names.
    let mut settings =
        settings::merge_layers(role, process.config.as_deref(), std::env::vars_os(), flags)?;
    let format = settings::take::<LogFormat>(&mut settings, "log_format")?.unwrap_or_default();
    let count = settings::take::<usize>(&mut settings, "threads")?;
    if count == Some(0) {
        return Err(CliError::usage("threads must be at least 1"));
    }
    let insecure = settings.get("insecure").and_then(toml::Value::as_bool) == Some(true);
    let name = settings.get("name").and_then(toml::Value::as_str);
    let name = name.unwrap_or_default().to_owned();
    let config = settings::parse(settings)?;

    let metrics = Metrics::install(role, &name).map_err(anyhow::Error::from)?;
    telemetry::init_logs(format).map_err(anyhow::Error::from)?;
    raise_fd_limit();
    telemetry::report_insecure(insecure);

    threads.runtime(count)?.block_on(async {
        let shutdown = CancellationToken::new();
        tokio::spawn(cancel_on_signal(shutdown.clone()));
        let process = ProcessContext {
            threads: count,
            process: Process::new(move |audience| metrics.render(audience)),
            shutdown,
        };

        match body(config, process).await {
            Ok(()) => {
                tracing::info!("stopped");
                telemetry::flush_logs("");
                Ok(())
            }
            Err(error) => {
                tracing::error!(%error, "fatal error");
                telemetry::flush_logs(&format!("holdfast: {error}\n"));
                Err(CliError::silent(exit_for(&*error)))
            }
        }
    })
}

/// Maps a role's fatal error to an exit code.
fn exit_for(error: &(dyn std::error::Error + Send + Sync + 'static)) -> ExitKind {
    use holdfast_placement::Error as PlacementError;
    use holdfast_router::Error as RouterError;
    use holdfast_store::Error as StoreError;
    if matches!(error.downcast_ref(), Some(StoreError::Config(_)))
        || matches!(error.downcast_ref(), Some(PlacementError::Config(_)))
        || matches!(error.downcast_ref(), Some(RouterError::Config(_)))
    {
        return ExitKind::Usage;
    }
    let is_corrupt = error.downcast_ref().is_some_and(StoreError::is_corruption)
        || error
            .downcast_ref()
            .is_some_and(PlacementError::is_corruption);
    if is_corrupt {
        ExitKind::Corrupt
    } else {
        ExitKind::Other
    }
}

/// File descriptor limit below which a process logs a warning. Each connection and each open SST
/// uses one descriptor.
const RECOMMENDED_FD_LIMIT: u64 = 8_192;

/// Raises the soft file descriptor limit to the hard limit. The usual soft limit of 1,024 exists
/// for programs that use select(2).
fn raise_fd_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
    if let Some(limit) = getrlimit(Resource::Nofile)
        .current
        .filter(|limit| *limit < RECOMMENDED_FD_LIMIT)
    {
        tracing::warn!(
            limit,
            "open file limit is low: raise the hard limit (ulimit -Hn) to at least \
             {RECOMMENDED_FD_LIMIT}"
        );
    }
}

/// Starts a graceful shutdown on the first signal, and exits immediately on the second.
async fn cancel_on_signal(shutdown: CancellationToken) {
    let Ok(mut signals) = StopSignals::install() else {
        tracing::error!("failed to install signal handlers: graceful shutdown is unavailable");
        return;
    };

    signals.next().await;
    tracing::info!("stopping");
    shutdown.cancel();

    signals.next().await;
    tracing::warn!("received a second signal: exiting immediately");
    telemetry::flush_logs("");
    std::process::exit(130);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_config_is_a_usage_error_in_every_role() {
        let placement = holdfast_placement::Config::default().validate().err();
        let store = holdfast_store::Config::default().validate().err();
        let router = serde_json::json!({"http": "127.0.0.1:7400", "placement": []});
        let router: holdfast_router::Config = serde_json::from_value(router).unwrap();
        let router = router.validate().err();
        assert_eq!(
            exit_for(&holdfast_placement::Error::from(placement.unwrap())),
            ExitKind::Usage
        );
        assert_eq!(
            exit_for(&holdfast_store::Error::from(store.unwrap())),
            ExitKind::Usage
        );
        assert_eq!(
            exit_for(&holdfast_router::Error::from(router.unwrap())),
            ExitKind::Usage
        );
        assert_eq!(
            exit_for(&std::io::Error::other("disk error")),
            ExitKind::Other
        );
    }
}
