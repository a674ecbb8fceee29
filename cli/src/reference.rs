//! Generates `docs/reference/cli.md` from the command tree. Only tests compile this module.

use std::fmt::Write;

use clap::{Arg, Command, CommandFactory};

use crate::command::Cli;
use crate::exit::EXIT_CODES_HELP;

const COMMITTED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/cli.md");

const INTRODUCTION: &str = "# Command line

<!-- Generated from the command definitions by `just reference`. Do not edit. -->

Add `--help` to any command for the same information. Without a command, `holdfast` runs
[`holdfast up`](#holdfast-up). The [configuration reference](configuration.md) has the settings of
the processes.
";

fn document() -> Result<String, std::fmt::Error> {
    let mut root = Cli::command();
    root.build();
    let mut text = INTRODUCTION.to_owned();

    // Nearly every command connects to one of the two APIs, so those options are listed once.
    let options_of = |name: &str, subcommand: &str| {
        let command = root.find_subcommand(name);
        let command = command.and_then(|it| it.find_subcommand(subcommand));
        rows(command.expect("the command exists"))
    };
    let (data, admin) = (options_of("kv", "revision"), options_of("store", "ls"));
    let shared = [("data", data), ("admin", admin)];
    for (name, rows) in &shared {
        writeln!(text, "\n## Options of {name} commands")?;
        write_table(&mut text, rows)?;
    }
    writeln!(
        text,
        "\n## Exit codes\n\n```text\n{}\n```",
        EXIT_CODES_HELP.trim_end()
    )?;

    for command in subcommands(&root) {
        write_command(&mut text, command, "##", &shared)?;
    }
    Ok(text)
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    let all = command.get_subcommands();
    all.filter(|it| !it.is_hide_set() && it.get_name() != "help")
}

fn write_command(
    text: &mut String,
    command: &Command,
    heading: &str,
    shared: &[(&str, Vec<String>)],
) -> std::fmt::Result {
    let name = command.get_bin_name().unwrap_or_default();
    let about = command.get_long_about().or(command.get_about());
    let about = about.map(ToString::to_string).unwrap_or_default();
    writeln!(text, "\n{heading} `{name}`\n\n{about}")?;
    for alias in command.get_visible_aliases() {
        writeln!(text, "\nAlias: `{alias}`.")?;
    }

    let mut rows = rows(command);
    if !rows.is_empty() {
        let usage = command.clone().render_usage().to_string();
        let usage = usage.lines().next().unwrap_or_default();
        writeln!(
            text,
            "\n```text\n{}\n```",
            usage.trim_start_matches("Usage: ")
        )?;
    }
    for (name, options) in shared {
        if options.iter().all(|option| rows.contains(option)) {
            rows.retain(|row| !options.contains(row));
            writeln!(
                text,
                "\nTakes the [{name} options](#options-of-{name}-commands)."
            )?;
        }
    }
    write_table(text, &rows)?;

    subcommands(command).try_for_each(|it| write_command(text, it, "###", shared))
}

fn write_table(text: &mut String, rows: &[String]) -> std::fmt::Result {
    if rows.is_empty() {
        return Ok(());
    }
    writeln!(
        text,
        "\n| Argument | Description |\n|---|---|\n{}",
        rows.join("\n")
    )
}

/// Returns a table row for each argument of `command`.
fn rows(command: &Command) -> Vec<String> {
    let is_listed =
        |it: &&Arg| !it.is_hide_set() && !matches!(it.get_long(), Some("help" | "version"));
    command.get_arguments().filter(is_listed).map(row).collect()
}

fn row(argument: &Arg) -> String {
    let help = argument.get_help().map(ToString::to_string);
    let mut parts = vec![help.unwrap_or_default()];
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let values = Vec::from_iter(values.iter().map(|it| format!("`{}`", it.get_name())));
        if !values.is_empty() {
            parts.push(format!("One of {}", values.join(", ")));
        }
        let defaults = argument.get_default_values().iter();
        parts.extend(defaults.map(|it| format!("Default: `{}`", it.display())));
    }
    let aliases = argument.get_visible_aliases().unwrap_or_default();
    parts.extend(aliases.iter().map(|alias| format!("Alias: `--{alias}`")));
    parts.extend(
        argument
            .get_env()
            .map(|it| format!("Environment: `{}`", it.display())),
    );

    let cells = [format!("`{argument}`"), parts.join(". ")];
    let [name, description] = cells.map(|cell| cell.replace('|', "\\|"));
    format!("| {name} | {description}. |")
}

#[test]
fn cli_reference_is_up_to_date() {
    let text = document().unwrap();
    if std::env::var_os("HOLDFAST_BLESS").is_some() {
        std::fs::write(COMMITTED, &text).unwrap();
    }
    assert!(
        std::fs::read_to_string(COMMITTED).unwrap_or_default() == text,
        "docs/reference/cli.md is out of date: run `just reference` and commit it"
    );
}
