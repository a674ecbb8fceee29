//! Top-level command-line definition and the arguments shared by several commands.

use std::collections::HashSet;
use std::ffi::OsString;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use holdfast_client::{Client, ClientOptions};
use holdfast_common::text::units;

use crate::api::{ApiClient, AuthArgs, with_default_scheme};
use crate::exit::{self, CliError, CliResult};
use crate::output::OutputFormat;
use crate::{admin, backup, bench, cert, kv, lease, lock, probe, roles, up};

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

impl Cli {
    /// Parses a command line. Rejects empty arguments, which usually come from unset shell
    /// variables, unless [`may_be_empty`] allows them.
    pub(crate) fn parse_checked(
        argv: impl IntoIterator<Item = OsString>,
    ) -> Result<Self, clap::Error> {
        let mut root = Self::command();
        let root_matches = root.try_get_matches_from_mut(argv)?;
        let (mut command, mut matches, mut path) = (&root, &root_matches, Vec::new());
        while let Some((name, inner)) = matches.subcommand()
            && let Some(subcommand) = command.find_subcommand(name)
        {
            (command, matches) = (subcommand, inner);
            path.push(name);
        }
        for argument in command.get_arguments() {
            let id = argument.get_id().as_str();
            let mut values = matches.try_get_raw(id).ok().flatten().into_iter().flatten();
            if values.any(|value| value.is_empty())
                && matches.value_source(id) == Some(ValueSource::CommandLine)
                && !may_be_empty(&path, id)
            {
                let message = format!("'{argument}' must not be empty");
                return Err(clap::Error::raw(ErrorKind::InvalidValue, message));
            }
        }
        Self::from_arg_matches(&root_matches)
    }
}

/// Returns true if an argument may be empty: the value of a put, an argument of the command that
/// `holdfast lock` runs, or a key bound. `kv delete` checks its own bounds.
fn may_be_empty(command: &[&str], argument: &str) -> bool {
    matches!(
        (command, argument),
        (["kv", "put"], "value")
            | (
                ["kv", "scan" | "count" | "watch" | "export" | "delete"],
                "prefix" | "start" | "end"
            )
            | (["range", "ls"], "key")
            | (["lock" | "supervise"], "command")
    )
}

/// Fails if a name occurs twice, because one of its values would be ignored.
pub(crate) fn check_unique<T>(pairs: &[(String, T)]) -> CliResult {
    let mut seen = HashSet::new();
    match pairs.iter().find(|(name, _)| !seen.insert(name)) {
        Some((name, _)) => Err(CliError::usage(format!("{name} is set more than once"))),
        None => Ok(()),
    }
}

/// Parses `NAME=VALUE`, as in `--label zone=a`.
pub(crate) fn parse_pair(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once('=') {
        None => Err("expected NAME=VALUE"),
        Some(("", _) | (_, "")) => Err("name and value must not be empty"),
        Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
    }
}

/// Parses a timeout. A bare number is in seconds.
fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    let bare = text.parse().ok().map(Duration::from_secs);
    bare.or_else(|| units::parse_duration(text))
        .filter(|timeout| (1..=86_400_000).contains(&timeout.as_millis()))
        .ok_or("expected a duration from 1ms to 24h, such as 10s")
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
    /// Router URL, or a comma-separated list of routers to fail over between
    #[arg(
        long = "router",
        value_name = "URL",
        env = "HOLDFAST_ROUTER",
        default_value = "http://127.0.0.1:7400"
    )]
    pub(crate) url: String,
    /// Request timeout, including retries; idle timeout for commands that stream many keys
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_timeout)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) auth: AuthArgs,
}

impl ConnectionArgs {
    /// Builds a client for the router.
    pub(crate) fn client(&self) -> CliResult<Client> {
        Ok(Client::with_routers(
            self.url.split(',').map(with_default_scheme),
            self.options()?,
        )?)
    }

    fn options(&self) -> CliResult<ClientOptions> {
        Ok(ClientOptions {
            timeout: self.timeout,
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
    ///
    /// Text output escapes bytes that are not printable, as in `\xff`. These escapes are for
    /// display only: arguments are taken literally. Use the shell to pass such a byte, as in
    /// `$'\xff'`.
    #[command(subcommand)]
    Kv(kv::KvCommand),
    /// Create, check and restore backups
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Grant, renew, inspect and revoke leases
    #[command(subcommand)]
    Lease(lease::LeaseCommand),
    /// Run a command while holding a lock
    ///
    /// The command gets the fencing token in HOLDFAST_LOCK_TOKEN, the lock's key in
    /// HOLDFAST_LOCK_KEY and the lease ID in HOLDFAST_LOCK_LEASE. Its exit code is passed on. If
    /// the lease cannot be renewed, the command and its child processes are stopped before the
    /// lease can expire, and the exit code is 9.
    Lock(lock::LockArgs),
    #[command(hide = true)]
    Supervise(lock::supervisor::SupervisorArgs),
    /// Inspect, split, merge and move ranges
    #[command(subcommand)]
    Range(admin::range::RangeCommand),
    /// Inspect and cancel operators (splits, merges and moves in progress)
    #[command(subcommand)]
    Operator(admin::operator::OperatorCommand),
    /// Manage placement rules: replica count and location by key prefix
    #[command(subcommand)]
    Rule(admin::rule::RuleCommand),
    /// Simulate changing placement rules, or adding, removing or losing stores (dry run)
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
    /// Collect diagnostic information
    #[command(subcommand)]
    Debug(admin::debug::DebugCommand),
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
    use super::*;
    use crate::api::DEFAULT_TIMEOUT;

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

    /// Runs a command line in which `''` is an empty argument. Returns true for a usage error.
    fn is_rejected(line: &str) -> bool {
        parse(line).map_or(true, |cli| {
            crate::run(cli).is_err_and(|error| error.kind() == exit::ExitKind::Usage)
        })
    }

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        let line = format!("holdfast {line}");
        Cli::parse_checked(line.split(' ').map(|word| word.replace("''", "").into()))
    }

    #[test]
    fn mistakes_are_rejected_before_connecting() {
        for line in [
            "get ''",
            "put k v --token ''",
            "put k v --ttl 1500ms",
            "delete ''",
            "delete --prefix ''",
            "delete --start ''",
            "delete --start a --end ''",
            "delete --start '' --end z",
            "delete --all --prefix a",
            "delete --all k",
            "delete --all --if-revision 7",
            "delete --prefix a --if-revision 7",
            "scan --limit 0",
            "watch --from-revision ''",
            "watch ''",
            "watch k --prefix a",
            "history ''",
            "get k --stale --revision 7",
            "get k --at ''",
            "scan --revision 7 --at 2026-05-04T12:00:00Z",
            "export --reverse rows.tsv",
            "export rows.xml",
            "export rows.json.zst",
            "export /dev/null",
            "import /dev/null",
            "import",
            "import rows.tsv --follow",
            "import --from-etcd 127.0.0.1:1 --if-absent",
            "import --from-etcd 127.0.0.1:1 --key-field id",
            "import rows.tsv --from-etcd 127.0.0.1:1",
            "import --from-etcd https://127.0.0.1:1",
            "put k v --ttl 5 --lease 7",
            "put k v --lease 0",
            "history k --revision 7 --at 2026-05-04T12:00:00Z",
        ] {
            assert!(
                is_rejected(&format!("kv {line} --router 127.0.0.1:1")),
                "{line}"
            );
        }
        for line in [
            "token create --name a --role read-write --prefix ''",
            "range scatter --prefix ''",
            "range scatter --start b --end a",
            "range split --file /dev/null",
            "config set max_operators=1 max_operators=2",
            "plan --add-stores 1 --label zone=",
            "plan --add-stores 1 --label zone=a --label zone=b",
        ] {
            assert!(
                is_rejected(&format!("{line} --placement 127.0.0.1:1")),
                "{line}"
            );
        }
        assert!(parse("cert create-node --role store --name a --host a:7420").is_err());
    }

    #[test]
    fn units_and_meaningful_empty_arguments_are_accepted() {
        for line in [
            "kv put k '' --ttl 1h --timeout 500ms",
            "kv scan --prefix ''",
            "lock a --ttl 1m -- echo ''",
            "lease show 0x694d",
            "token create --name a --role admin --bytes-per-second 1MiB --expires-in 1h30m",
            "plan --bytes-per-second 64MiB",
            "cert create-node --role store --name a --host *.example.com,::1 --days 90d",
            "bench --seconds 1m --warm-up 500ms --value-size 4KiB",
        ] {
            parse(line).expect(line);
        }
    }
}
