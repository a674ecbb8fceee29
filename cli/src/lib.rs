//! The `holdfast` command line: the local cluster launcher ([`up`]), the three server roles
//! ([`roles`]), data commands that go through a router ([`kv`]) and admin commands that go through
//! the placement driver ([`admin`]).
#![forbid(unsafe_code)]
// These macros do not escape data. Use the `output` module.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod admin;
mod api;
mod args;
mod backup;
mod bench;
mod cert;
mod completions;
mod exit;
mod kv;
mod lease;
mod lock;
pub mod metrics;
mod output;
mod probe;
mod roles;
mod signals;
mod up;

use std::process::ExitCode;

use crate::args::{Cli, Command};
use crate::exit::{CliResult, ExitKind};

/// Parses the process arguments, runs the command and returns its exit code.
pub fn main() -> ExitCode {
    let cli = match Cli::parse_checked(std::env::args_os()) {
        Ok(cli) => cli,
        // Clap would print the invalid argument without escaping it.
        Err(error) if error.use_stderr() => {
            output::note(error.to_string().trim_end());
            return ExitCode::from(ExitKind::Usage as u8);
        }
        Err(help) => help.exit(),
    };
    match run(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if !error.is_silent() {
                output::note(format!("holdfast: {error}"));
            }
            error.exit_code()
        }
    }
}

fn run(cli: Cli) -> CliResult {
    match cli.command.unwrap_or_default() {
        Command::Up(args) => up::run(args),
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
        Command::Backup(command) => run_client(backup::run(command)),
        Command::Lease(command) => run_client(lease::run(command)),
        Command::Lock(args) => run_client(lock::run(args)),
        Command::Supervise(args) => run_client(lock::supervisor::run(args)),
        Command::Range(command) => run_client(admin::range::run(command)),
        Command::Operator(command) => run_client(admin::operator::run(command)),
        Command::Rule(command) => run_client(admin::rule::run(command)),
        Command::Plan(args) => run_client(admin::plan::run(args)),
        Command::Config(command) => run_client(admin::config::run(command)),
        Command::Status(args) => run_client(admin::status::run(args)),
        Command::Token(command) => run_client(admin::token::run(command)),
        Command::Cert(command) => cert::run(command),
        Command::Debug(command) => run_client(admin::debug::run(command)),
        Command::Probe(args) => run_client(probe::run(args)),
        Command::Bench(args) => bench::run(args),
        Command::Completions { shell } => completions::run(shell),
    }
}

/// Runs a client command to completion on a single-threaded runtime.
fn run_client(command: impl Future<Output = CliResult>) -> CliResult {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(anyhow::Error::from)?;
    runtime.block_on(command)
}
