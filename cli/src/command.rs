//! The command tree: parses the command line and dispatches to the module of each command.

use std::ffi::OsString;
use std::io::Write;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use tokio::runtime::Runtime;

use crate::admin::placement::PlacementCommand;
use crate::admin::router::RouterCommand;
use crate::admin::store::StoreCommand;
use crate::args::AdminArgs;
use crate::exit::{self, CliResult};
use crate::roles::server_dir;
use crate::{admin, backup, bench, cert, kv, lease, output, probe, roles, up};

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
        let root_matches = root.try_get_matches_from_mut(move_endpoints(argv))?;
        let mut command = &root;
        let mut matches = &root_matches;
        let mut path = Vec::new();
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

/// Moves `--endpoints` from before the command, where users of `etcdctl` put it, to its options.
fn move_endpoints(argv: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut argv = Vec::from_iter(argv);
    let words = match argv.get(1).and_then(|word| word.to_str()) {
        Some("--endpoints") => 2,
        Some(word) if word.starts_with("--endpoints=") => 1,
        _ => return argv,
    };
    let options_end = argv.iter().position(|word| word == "--");
    let options_end = options_end.unwrap_or(argv.len());
    if words < options_end {
        argv[1..options_end].rotate_left(words);
    }
    argv
}

/// Returns true if an argument may be empty: the value of a put, or a key bound. `kv delete` checks
/// its own bounds.
fn may_be_empty(command: &[&str], argument: &str) -> bool {
    matches!(
        (command, argument),
        (["backup", "create"], "exclude_span")
            | (["kv", "put"] | ["put"], "value")
            | (["kv", "scan"], "key_prefix")
            | (
                ["kv", "scan" | "count" | "watch" | "export" | "delete"],
                "prefix" | "start" | "end"
            )
            | (["range", "ls"], "key")
    )
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a server (a placement member, a store and a router in one process), or manage servers
    #[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    Server(RunOrManage<roles::server::ServerRoleArgs, ServerCommand>),
    /// Run a local cluster (placement driver, stores and routers) as separate processes
    Up(up::UpArgs),
    /// Run a placement driver member, or manage the members
    #[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    Placement(RunOrManage<roles::placement::PlacementRoleArgs, PlacementCommand>),
    /// Run a store, or manage stores
    #[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    Store(RunOrManage<roles::store::StoreRoleArgs, StoreCommand>),
    /// Run a router, or manage routers
    #[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    Router(RunOrManage<roles::router::RouterRoleArgs, RouterCommand>),
    /// Read, write and watch keys
    ///
    /// Text output escapes bytes that are not printable, as in `\xff`. These escapes are for
    /// display only: arguments are taken literally. Use the shell to pass such a byte, as in
    /// `$'\xff'`.
    #[command(subcommand)]
    Kv(kv::KvCommand),
    /// Get the value of a key; short for `kv get`
    Get(kv::GetArgs),
    /// Set the value of a key; short for `kv put`
    Put(kv::PutArgs),
    /// Delete keys; short for `kv delete`
    Del(kv::DeleteArgs),
    /// Create, check and restore backups
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Grant, renew, inspect and revoke leases
    #[command(subcommand)]
    Lease(lease::LeaseCommand),
    /// Inspect, split, merge and move ranges
    #[command(subcommand)]
    Range(admin::range::RangeCommand),
    /// Inspect and cancel operators (splits, merges and moves in progress)
    #[command(subcommand)]
    Operator(admin::operator::OperatorCommand),
    /// Manage placement rules: replica count and location by key prefix
    #[command(subcommand)]
    Rule(admin::rule::RuleCommand),
    /// Show or change live cluster settings
    #[command(subcommand)]
    Config(admin::config::ConfigCommand),
    /// Show cluster health; exits with code 8 if it is critical
    Status(admin::status::StatusArgs),
    /// Show or finalize a rolling upgrade
    #[command(subcommand)]
    Upgrade(admin::upgrade::UpgradeCommand),
    /// Manage users, their passwords and their roles
    #[command(subcommand)]
    User(admin::user::UserCommand),
    /// Manage roles and their permissions
    #[command(subcommand)]
    Role(admin::role::RoleCommand),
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
    /// Print the version of this binary; `upgrade status` shows those of the cluster
    Version,
    /// Generate a shell completion script
    Completions {
        /// Target shell
        shell: Shell,
    },
    /// Run a program that stops when its parent does; for `up --monitoring`
    #[command(hide = true)]
    ExecChild {
        program: PathBuf,
        args: Vec<OsString>,
    },
}

/// Arguments of a command that either runs a process or has an admin subcommand.
#[derive(Debug, Args)]
pub(crate) struct RunOrManage<R: Args, C: Subcommand> {
    #[command(subcommand)]
    pub(crate) command: Option<C>,
    #[command(flatten)]
    pub(crate) role: R,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ServerCommand {
    /// List servers
    Ls(AdminArgs),
    /// Let a single server found a new cluster; run it once, before or after the first start
    Init(server_dir::InitArgs),
    /// Continue a cluster from its survivors after a permanent loss of quorum; can lose writes
    Recover(server_dir::RecoverArgs),
    /// Move all replicas off a running or dead server, and remove it permanently
    ///
    /// A running server then exits with code 0. If this command is interrupted, the removal
    /// continues: run it again to wait, or cancel with `holdfast store resume NAME`.
    Remove(admin::server::RemoveArgs),
}

/// Runs a parsed command line.
pub(crate) fn run(cli: Cli) -> CliResult {
    let default = || Command::Up(up::UpArgs::default());
    match cli.command.unwrap_or_else(default) {
        Command::Server(args) => match args.command {
            Some(ServerCommand::Ls(args)) => run_client(admin::server::list(args)),
            Some(ServerCommand::Init(args)) => server_dir::init(args),
            Some(ServerCommand::Recover(args)) => run_client(server_dir::recover(args)),
            Some(ServerCommand::Remove(args)) => run_client(admin::server::remove(args)),
            None => roles::server::run(args.role),
        },
        Command::Up(args) => run_client(up::run(args)),
        Command::Placement(args) => match args.command {
            Some(command) => run_client(admin::placement::run(command)),
            None => roles::placement::run(args.role),
        },
        Command::Store(args) => match args.command {
            Some(command) => run_client(admin::store::run(command)),
            None => roles::store::run(args.role),
        },
        Command::Router(args) => match args.command {
            Some(command) => run_client(admin::router::run(command)),
            None => roles::router::run(args.role),
        },
        Command::Kv(command) => run_client(kv::run(command)),
        Command::Get(args) => run_client(kv::run(kv::KvCommand::Get(args))),
        Command::Put(args) => run_client(kv::run(kv::KvCommand::Put(args))),
        Command::Del(args) => run_client(kv::run(kv::KvCommand::Delete(args))),
        // Several threads encode and decode the rows.
        Command::Backup(command) => Runtime::new()?.block_on(backup::run(command)),
        Command::Lease(command) => run_client(lease::run(command)),
        Command::Range(command) => run_client(admin::range::run(command)),
        Command::Operator(command) => run_client(admin::operator::run(command)),
        Command::Rule(command) => run_client(admin::rule::run(command)),
        Command::Config(command) => run_client(admin::config::run(command)),
        Command::Status(args) => run_client(admin::status::run(args)),
        Command::Upgrade(command) => run_client(admin::upgrade::run(command)),
        Command::User(command) => run_client(admin::user::run(command)),
        Command::Role(command) => run_client(admin::role::run(command)),
        Command::Token(command) => run_client(admin::token::run(command)),
        Command::Cert(command) => run_client(cert::run(command)),
        Command::Debug(command) => run_client(admin::debug::run(command)),
        Command::Probe(args) => run_client(probe::run(args)),
        Command::Bench(args) => bench::run(args),
        Command::Version => output::line(Cli::command().render_version().trim_end()),
        Command::ExecChild { program, args } => up::exec_child(&program, &args),
        Command::Completions { shell } => print_completions(shell),
    }
}

/// Runs a client command to completion on the calling thread.
fn run_client(command: impl Future<Output = CliResult>) -> CliResult {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(command)
}

fn print_completions(shell: Shell) -> CliResult {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "holdfast", &mut script);
    output::check_write(std::io::stdout().write_all(&script))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }

    /// Runs a command line in which `''` is an empty argument. Returns true for a usage error.
    fn is_rejected(line: &str) -> bool {
        parse(line).map_or(true, |cli| {
            run(cli).is_err_and(|error| error.kind() == exit::ExitKind::Usage)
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
            "scan a --prefix b",
            "get --prefix k --stale",
            "du --separator ab",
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
        ] {
            assert!(
                is_rejected(&format!("{line} --placement 127.0.0.1:1")),
                "{line}"
            );
        }
        assert!(parse("cert create-node --role store --name a --host a:7420").is_err());
    }

    #[test]
    fn commands_quoted_in_messages_exist() {
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let crates = ["cli", "client", "common", "placement", "router", "store"];
        let mut paths = Vec::from(crates.map(|name| root.join(name)));
        let mut checked = 0;
        paths.push(root.join("docs/operations/runbook.md"));
        while let Some(path) = paths.pop() {
            paths.extend(
                path.read_dir()
                    .into_iter()
                    .flatten()
                    .map(|it| it.unwrap().path()),
            );
            let text = std::fs::read_to_string(&path).unwrap_or_default();
            let lines = text.lines().filter(|line| !line.trim().starts_with("//"));
            let words = lines.flat_map(|line| line.trim_end_matches('\\').split_whitespace());
            let text = Vec::from_iter(words).join(" ");

            for rest in text.split(concat!('`', "holdfast ")).skip(1) {
                // A message may omit arguments, or have placeholders for them.
                let line = rest.split('`').next().unwrap();
                let is_wrong = parse(line).is_err_and(|error| {
                    use ErrorKind::{ArgumentConflict, InvalidSubcommand, UnknownArgument};
                    matches!(
                        error.kind(),
                        ArgumentConflict | InvalidSubcommand | UnknownArgument
                    )
                });
                assert!(!is_wrong, "{}: {line}", path.display());
                checked += 1;
            }
        }
        assert!(checked > 30, "{checked}");
    }

    #[test]
    fn habits_from_etcdctl_are_accepted() {
        for line in [
            "get k",
            "get k --prefix",
            "put k ''",
            "version",
            "server ls",
            "kv ls",
            "del k",
            "kv del k",
            "kv set k v",
            "kv get --prefix k",
            "kv scan k",
            "get k --endpoints a:1,b:2",
            "--endpoints a:1 put -- -k v",
            "--endpoints=a:1 kv scan",
        ] {
            parse(line).expect(line);
        }
        assert!(parse("--endpoints").is_err());
    }

    #[test]
    fn units_and_meaningful_empty_arguments_are_accepted() {
        for line in [
            "kv put k '' --ttl 1h --timeout 500ms",
            "kv scan --prefix ''",
            "lease show 0x694d",
            "token create --name a --role admin --bytes-per-second 1MiB --expires-in 1h30m",
            "cert create-node --role store --name a --host *.example.com,::1 --days 90d",
            "bench --seconds 1m --warm-up 500ms --value-size 4KiB",
        ] {
            parse(line).expect(line);
        }
    }
}
