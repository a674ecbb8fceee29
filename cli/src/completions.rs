//! `holdfast completions SHELL`: shell completion scripts.

use std::io::Write;

use clap::CommandFactory;
use clap_complete::Shell;

use crate::args::Cli;
use crate::exit::CliResult;
use crate::output;

/// Prints the completion script.
pub(crate) fn run(shell: Shell) -> CliResult {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "holdfast", &mut script);
    output::check_write(std::io::stdout().write_all(&script))
}
