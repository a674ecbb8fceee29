//! The `holdfast` command line: the local cluster launcher ([`up`]), the server and its roles
//! ([`roles`]), data commands that go through a router ([`kv`]) and admin commands that go through
//! the placement driver ([`admin`]).
#![forbid(unsafe_code)]
// These macros do not escape data. Use the `output` module.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod admin;
mod args;
mod auth;
mod backup;
mod bench;
mod cert;
mod command;
mod exit;
mod kv;
mod lease;
mod output;
mod probe;
#[cfg(test)]
mod reference;
mod roles;
mod signals;
mod up;

use std::process::ExitCode;

use crate::command::Cli;
use crate::exit::ExitKind;
#[cfg(feature = "testing")]
pub use crate::kv::import::testing;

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
    match command::run(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if !error.is_silent() {
                output::note(format!("holdfast: {error}"));
            }
            error.exit_code()
        }
    }
}
