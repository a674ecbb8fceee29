//! `holdfast bench`: the load generator.

use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use holdfast_bench::{
    Credentials, Error, EtcdTarget, Failure as RequestFailure, LibraryTarget, LoadArgs, Target,
    Workload, WorkloadKind,
};
use holdfast_client::{Client, ClientOptions};
use reqwest::Url;

use crate::auth::AuthArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    #[command(flatten)]
    load: LoadArgs,
    /// Router URL (repeatable)
    #[arg(
        long,
        value_name = "URL",
        env = "HOLDFAST_ROUTER",
        value_delimiter = ',',
        default_value = "http://127.0.0.1:7400"
    )]
    router: Vec<String>,
    /// Client implementation that sends the requests
    #[arg(long, value_enum, default_value_t)]
    via: Transport,
    /// Use the etcd API of this etcd member (preferably the leader) or router instead of --router,
    /// without TLS or credentials
    #[arg(long, value_name = "URL")]
    #[arg(conflicts_with_all = ["via", "watch", "clients_per_connection"])]
    etcd: Option<String>,
    /// Measure the latency from each write of the put workload to its watch event, through the
    /// client library
    #[arg(long, conflicts_with_all = ["via", "threads"])]
    watch: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    auth: AuthArgs,
}

/// Client implementation that sends the requests.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
enum Transport {
    /// Raw HTTP connections with minimal client overhead; measures cluster capacity
    #[default]
    Wire,
    /// The client library, with retries and idempotency keys; measures what an application sees
    Client,
}

/// Loads the key set, runs the workload and prints the report.
pub(crate) fn run(mut args: BenchArgs) -> CliResult {
    let workload = args.load.workload().map_err(CliError::usage)?;
    if args.watch {
        return measure_watch(&args, &workload);
    }
    if args.router.len() > 1 && args.etcd.is_none() {
        args.router = args.auth.urls(&args.router);
        skip_unreachable(&mut args.router);
    }
    let target = args.target()?;
    if !args.load.no_load {
        let loaded = holdfast_bench::load(&workload, &target).map_err(to_cli_error)?;
        output::note(format!(
            "loaded {} keys in {:.1} s",
            loaded.keys, loaded.seconds
        ));
    }
    let report = holdfast_bench::run(&workload, &target).map_err(to_cli_error)?;
    match args.output {
        OutputFormat::Json => output::json(&report)?,
        OutputFormat::Table => output::multiline(report.to_string())?,
    }
    // A server that is not a router returns 404 for every read.
    if report.operations == report.not_found {
        let message = "no key was read or written: check the report, --router and --no-load";
        return Err(CliError::new(ExitKind::Other, message));
    }
    Ok(())
}

/// Drops the routers that accept no connection, unless that leaves none. Raw connections do not
/// fail over.
fn skip_unreachable(routers: &mut Vec<String>) {
    let is_reachable = |router: &String| {
        // The target reports an invalid URL.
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

fn measure_watch(args: &BenchArgs, workload: &Workload) -> CliResult {
    if workload.kind != WorkloadKind::Put {
        return Err(CliError::usage("--watch requires the put workload"));
    }
    let target = args.library_target()?;
    let client = Client::with_routers(target.addresses, target.options)?;
    let report = holdfast_bench::measure_watch(workload, &client)?;
    match args.output {
        OutputFormat::Json => output::json(&report),
        OutputFormat::Table => output::multiline(report.to_string()),
    }
}

impl BenchArgs {
    fn library_target(&self) -> CliResult<LibraryTarget> {
        Ok(LibraryTarget {
            addresses: self.auth.urls(&self.router),
            options: ClientOptions {
                http2: self.load.clients_per_connection > 1,
                ..self.auth.client_options()?
            },
            clients_per_connection: self.load.clients_per_connection,
        })
    }

    fn target(&self) -> CliResult<Target> {
        if let Some(url) = &self.etcd {
            return EtcdTarget::new(url).map(Target::Etcd).map_err(to_cli_error);
        }

        let target = match self.via {
            Transport::Wire => {
                let credentials = Credentials {
                    tls: self.auth.tls_config()?.map(Arc::new),
                    token: self.auth.token()?,
                };
                let routers = self.auth.urls(&self.router);
                Target::holdfast_with_access(routers, &credentials).map(|target| {
                    target.with_clients_per_connection(self.load.clients_per_connection)
                })
            }
            Transport::Client => Target::library(self.library_target()?),
        };
        target.map_err(to_cli_error)
    }
}

fn to_cli_error(error: Error) -> CliError {
    match error {
        Error::InvalidWorkload(_) | Error::InvalidTarget { .. } => CliError::usage(error),
        Error::Connect {
            failure: RequestFailure::Connect(_) | RequestFailure::Unavailable,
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
