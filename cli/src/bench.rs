//! `holdfast bench`: the load generator.

use std::net::TcpStream;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use holdfast_bench::{
    Credentials, Error, Failure as RequestFailure, Target, Workload, WorkloadKind,
};
use reqwest::Url;

use crate::auth::AuthArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    #[command(flatten)]
    workload: Workload,
    /// Clients per HTTP/2 connection; 1 gives each client its own HTTP/1.1 connection
    /// [default: 1, or 256 with --etcd]
    #[arg(long)]
    clients_per_connection: Option<NonZeroUsize>,
    /// Skip writing the initial key set
    #[arg(long)]
    no_load: bool,
    /// Router URL (repeatable)
    #[arg(
        long,
        value_name = "URL",
        env = "HOLDFAST_ROUTER",
        value_delimiter = ',',
        default_value = "http://127.0.0.1:7400"
    )]
    router: Vec<String>,
    /// Use the etcd API of this etcd member (preferably the leader) or router instead of --router,
    /// without TLS or credentials (repeatable)
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    etcd: Vec<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    auth: AuthArgs,
}

/// Loads the key set, runs the workload and prints the report.
pub(crate) fn run(args: BenchArgs) -> CliResult {
    let workload = args.workload;
    let mut target = args.target()?;
    if let Some(clients) = args.clients_per_connection {
        target = target.with_clients_per_connection(clients.get());
    }

    if !args.no_load && workload.kind != WorkloadKind::Directories {
        let start = Instant::now();
        holdfast_bench::load(&workload, &target).map_err(to_cli_error)?;
        let seconds = start.elapsed().as_secs_f64();
        output::note(format!("loaded {} keys in {seconds:.1} s", workload.keys));
    }

    let report = holdfast_bench::run(&workload, &target).map_err(to_cli_error)?;
    match args.output {
        OutputFormat::Json => output::json(&report)?,
        OutputFormat::Table => output::multiline(report.to_string())?,
    }

    if report.failed_checks > 0 {
        let message = "a response or the data was wrong: see the errors in the report";
        return Err(CliError::new(ExitKind::Other, message));
    }
    // A server that is not a router returns 404 for every read, which would look like a successful
    // run. So fail if every operation ended that way.
    if report.total.operations == report.not_found {
        let message = "no key was read or written: check the report, --router and --no-load";
        return Err(CliError::new(ExitKind::Other, message));
    }
    Ok(())
}

/// Drops the routers that accept no connection, unless that leaves none. A run fails if a
/// client cannot connect at its start.
fn skip_unreachable(routers: &mut Vec<String>) {
    let is_reachable = |router: &String| {
        // Keep an invalid URL, so that `Target::holdfast` reports it.
        let Ok(url) = Url::parse(router) else {
            return true;
        };
        let mut addresses = url.socket_addrs(|| None).into_iter().flatten();
        addresses.any(|it| TcpStream::connect_timeout(&it, Duration::from_secs(2)).is_ok())
    };
    let (up, down): (Vec<_>, Vec<_>) = routers.iter().cloned().partition(is_reachable);
    if !up.is_empty() && !down.is_empty() {
        output::note(format!("warning: skipping unreachable {}", down.join(", ")));
        *routers = up;
    }
}

impl BenchArgs {
    fn target(&self) -> CliResult<Target> {
        if !self.etcd.is_empty() {
            return Target::etcd(&self.etcd).map_err(to_cli_error);
        }

        let mut routers = self.auth.urls(&self.router);
        if routers.len() > 1 {
            skip_unreachable(&mut routers);
        }
        let tls = self.auth.tls()?.map(|tls| tls.client_config(&[]));
        let credentials = Credentials {
            tls: tls.transpose()?.map(Arc::new),
            token: self.auth.token()?,
        };
        Target::holdfast(&routers, &credentials).map_err(to_cli_error)
    }
}

fn to_cli_error(error: Error) -> CliError {
    match error {
        Error::InvalidWorkload(_) | Error::InvalidTarget { .. } => CliError::usage(error),
        Error::Connect {
            failure: RequestFailure::Connect(_),
            ..
        } => CliError::new(ExitKind::Unavailable, error),
        error => CliError::from(anyhow::Error::from(error)),
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn connect_failure_and_rejection_exit_differently() {
        let exit = |failure| {
            let target = "127.0.0.1:7400".to_owned();
            super::to_cli_error(Error::Connect { target, failure }).kind()
        };
        let refused = RequestFailure::Connect(ErrorKind::ConnectionRefused);
        assert_eq!(exit(refused), ExitKind::Unavailable);
        assert_eq!(exit(RequestFailure::Status(401)), ExitKind::Other);
    }
}
