//! Top-level command-line definition and the arguments shared by several commands.

use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;
use holdfast_client::{Client, ClientOptions};

use crate::api::{ApiClient, AuthArgs, DEFAULT_TIMEOUT, with_default_scheme};
use crate::exit::{self, CliResult};
use crate::output::OutputFormat;
use crate::{admin, bench, cert, kv, probe, roles, up};

/// A sharded, strongly consistent key-value store. Runs `holdfast up` if no command is given.
#[derive(Debug, Parser)]
#[command(
    name = "holdfast",
    version,
    propagate_version = true,
    max_term_width = 120,
    after_help = exit::EXIT_CODES_HELP,
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
}

/// Arguments shared by data commands.
#[derive(Debug, Args)]
pub(crate) struct DataArgs {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub(crate) output: OutputFormat,
    #[command(flatten)]
    pub(crate) conn: ConnectionArgs,
}

/// Router connection arguments.
#[derive(Debug, Args)]
pub(crate) struct ConnectionArgs {
    /// Router URL
    #[arg(
        long = "router",
        value_name = "URL",
        env = "HOLDFAST_ROUTER",
        default_value = "http://127.0.0.1:7400"
    )]
    pub(crate) url: String,
    /// Request timeout, including retries; idle timeout for commands that stream many keys
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = DEFAULT_TIMEOUT.as_secs(),
        value_parser = clap::value_parser!(u64).range(1..=86_400),
    )]
    pub(crate) timeout: u64,
    #[command(flatten)]
    pub(crate) auth: AuthArgs,
}

impl ConnectionArgs {
    /// Builds a client for the router.
    pub(crate) fn client(&self) -> CliResult<Client> {
        Ok(Client::with_options(
            &with_default_scheme(&self.url),
            self.options()?,
        )?)
    }

    fn options(&self) -> CliResult<ClientOptions> {
        Ok(ClientOptions {
            timeout: Duration::from_secs(self.timeout),
            ..self.auth.client_options()?
        })
    }
}

/// Arguments shared by admin commands.
#[derive(Debug, Args)]
pub(crate) struct AdminArgs {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub(crate) output: OutputFormat,
    /// URL of any placement driver member
    #[arg(
        long = "placement",
        value_name = "URL",
        env = "HOLDFAST_PLACEMENT",
        default_value = "http://127.0.0.1:7410"
    )]
    pub(crate) url: String,
    #[command(flatten)]
    pub(crate) auth: AuthArgs,
}

impl AdminArgs {
    /// Builds a client for the admin API.
    pub(crate) fn api(&self) -> CliResult<ApiClient> {
        ApiClient::new(&self.url, &self.auth)
    }
}

/// Arguments shared by admin commands that start a long-running operation.
#[derive(Debug, Args)]
pub(crate) struct ChangeArgs {
    /// Return once the operation is accepted, without waiting for it to finish
    #[arg(long)]
    pub(crate) no_wait: bool,
    #[command(flatten)]
    pub(crate) admin: AdminArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a local cluster (placement driver, stores and routers) as separate processes
    Up(up::UpArgs),
    /// Run a placement driver member, or manage the members
    #[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    Placement(PlacementArgs),
    /// Run a store, or manage stores
    #[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    Store(StoreArgs),
    /// Run a router, or manage routers
    #[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    Router(RouterArgs),
    /// Read, write and watch keys
    #[command(subcommand)]
    Kv(kv::KvCommand),
    /// Inspect, split, merge and move ranges
    #[command(subcommand)]
    Range(admin::range::RangeCommand),
    /// Inspect and cancel operators (splits, merges and moves in progress)
    #[command(subcommand)]
    Operator(admin::operator::OperatorCommand),
    /// Simulate adding, removing or losing stores (dry run)
    Plan(admin::plan::PlanArgs),
    /// Show or change live cluster settings
    #[command(subcommand)]
    Config(admin::config::ConfigCommand),
    /// Show cluster health; exits with code 8 if it is critical
    Status(AdminArgs),
    /// Manage access tokens and client certificate grants
    #[command(subcommand)]
    Token(admin::token::TokenCommand),
    /// Create and inspect TLS certificates
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// Check the health of one process
    Probe(probe::ProbeArgs),
    /// Benchmark a cluster (overwrites keys and does not clean up)
    ///
    /// Benchmark keys are `k` followed by 15 digits. Existing values are overwritten, and the keys
    /// remain after the run. `holdfast kv delete --start k0 --end k:` deletes them, along with
    /// every other key that starts with `k` and a digit.
    Bench(bench::BenchArgs),
    /// Generate a shell completion script
    Completions {
        /// Target shell
        shell: Shell,
    },
}

impl Default for Command {
    fn default() -> Self {
        Self::Up(up::UpArgs::default())
    }
}

/// Arguments of `holdfast placement`: the server role, or an admin subcommand.
#[derive(Debug, Args)]
pub(crate) struct PlacementArgs {
    #[command(subcommand)]
    pub(crate) command: Option<admin::placement::PlacementCommand>,
    #[command(flatten)]
    pub(crate) role: roles::placement::PlacementRoleArgs,
}

/// Arguments of `holdfast store`: the server role, or an admin subcommand.
#[derive(Debug, Args)]
pub(crate) struct StoreArgs {
    #[command(subcommand)]
    pub(crate) command: Option<admin::store::StoreCommand>,
    #[command(flatten)]
    pub(crate) role: roles::store::StoreRoleArgs,
}

/// Arguments of `holdfast router`: the server role, or an admin subcommand.
#[derive(Debug, Args)]
pub(crate) struct RouterArgs {
    #[command(subcommand)]
    pub(crate) command: Option<admin::router::RouterCommand>,
    #[command(flatten)]
    pub(crate) role: roles::router::RouterRoleArgs,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn timeout_flag_sets_client_timeout() {
        #[derive(Parser)]
        struct TestCli {
            #[command(flatten)]
            conn: ConnectionArgs,
        }
        let timeout = |argv: &[&str]| {
            let cli = TestCli::try_parse_from(argv).ok()?;
            Some(cli.conn.options().ok()?.timeout)
        };
        assert_eq!(timeout(&["kv"]), Some(DEFAULT_TIMEOUT));
        assert_eq!(
            timeout(&["kv", "--timeout", "3"]),
            Some(Duration::from_secs(3))
        );
        assert_eq!(timeout(&["kv", "--timeout", "0"]), None);
    }
}
