//! Checks that `docs/reference/configuration.md` is up to date. Its tables are generated from the
//! config types, their defaults and the command line.

use std::fmt::Write;
use std::path::Path;

use clap::{Command, CommandFactory};
use holdfast_client::admin::settings::Settings;
use serde_json::{Value, json};

use crate::command::Cli;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const DOCUMENT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../docs/reference/configuration.md"
);

/// Settings shared by all roles that are not in a role's config type. Their descriptions come from
/// the flag help.
const SHARED_SETTINGS: [&str; 2] = ["log_format", "threads"];

/// A public field and its doc comment.
struct DocumentedField {
    name: String,
    description: String,
    /// True for a `#[doc(hidden)]` setting. Only tests change these, so the reference omits them.
    is_hidden: bool,
}

/// Parses a struct's fields from its source code, since their descriptions exist only as doc
/// comments.
fn fields(source: &str, name: &str) -> Vec<DocumentedField> {
    let body = source
        .split_once(&format!(" struct {name} {{\n"))
        .expect("struct is defined in the source file")
        .1;
    let mut parsed = Vec::new();
    let mut description = Vec::new();
    let mut is_hidden = false;
    for line in body
        .lines()
        .take_while(|line| !matches!(line.trim(), "}" | "#[serde(skip)]"))
    {
        let line = line.trim();
        if let Some(text) = line.strip_prefix("///") {
            description.push(text.trim());
        } else if line == "#[doc(hidden)]" {
            is_hidden = true;
        } else if let Some((name, _)) = line
            .strip_prefix("pub ")
            .and_then(|rest| rest.split_once(':'))
        {
            parsed.push(DocumentedField {
                name: name.to_owned(),
                description: strip_links(&description.join(" ")),
                is_hidden: std::mem::take(&mut is_hidden),
            });
            description.clear();
        }
    }
    parsed
}

/// Converts a doc comment to Markdown table text without rustdoc links.
fn strip_links(comment: &str) -> String {
    let max_value_bytes = holdfast_common::types::limits::MAX_VALUE_BYTES.to_string();
    comment
        .replace("[`MAX_VALUE_BYTES`]", &max_value_bytes)
        .replace("[`Config::", "`")
        .replace("[`Limits::", "`")
        .replace("`]", "`")
        .replace('|', "\\|")
}

/// Formats a default value as it would be written in the config file.
fn format_default(name: &str, value: &Value) -> String {
    let is_empty = match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(items) => items.is_empty(),
        _ => false,
    };
    if is_empty {
        return String::new();
    }
    let bytes = value
        .as_u64()
        .filter(|bytes| name.contains("bytes") && *bytes >= 1 << 20);
    match bytes.map(|bytes| (bytes, bytes >> 20)) {
        Some((bytes, mib)) if mib << 20 == bytes => format!("`{value}` ({mib} MiB)"),
        _ => format!("`{value}`"),
    }
}

/// Returns the flag for a setting, if it has one.
fn flag(command: &Command, setting: &str) -> Option<String> {
    let matches_setting = |id: &str| id == setting || format!("{id}s") == setting;
    command
        .get_arguments()
        .find(|argument| !argument.is_hide_set() && matches_setting(argument.get_id().as_str()))
        .and_then(|argument| argument.get_long().map(|long| format!("`--{long}`")))
}

/// Renders the table for `fields`, with `prefix` before each name. `defaults` must have exactly the
/// same fields.
fn table(
    command: Option<&Command>,
    prefix: &str,
    fields: &[DocumentedField],
    defaults: &Value,
) -> String {
    let names =
        |object: &serde_json::Map<String, Value>| object.keys().cloned().collect::<Vec<_>>();
    let mut listed: Vec<String> = fields.iter().map(|field| field.name.clone()).collect();
    listed.sort();
    assert_eq!(
        listed,
        names(defaults.as_object().expect("defaults are a JSON object"))
    );
    let mut text = match command {
        Some(_) => "| setting | flag | default | description |\n|---|---|---|---|\n".to_owned(),
        None => "| setting | default | description |\n|---|---|---|\n".to_owned(),
    };
    for DocumentedField {
        name,
        description,
        is_hidden,
    } in fields
    {
        if *is_hidden
            || defaults[name]
                .as_object()
                .is_some_and(|inner| !inner.is_empty())
        {
            continue;
        }
        let default = format_default(name, &defaults[name]);
        let flag = command.map(|command| format!(" {} |", flag(command, name).unwrap_or_default()));
        let flag = flag.unwrap_or_default();
        writeln!(
            text,
            "| `{prefix}{name}` |{flag} {default} | {description} |"
        )
        .expect("write to a string");
    }
    text
}

fn source(path: &str) -> String {
    std::fs::read_to_string(Path::new(ROOT).join(path)).expect("read the source file")
}

fn role_command(name: &str) -> Command {
    let mut cli = Cli::command();
    cli.find_subcommand_mut(name)
        .expect("role has a subcommand")
        .clone()
}

/// Returns every generated section of the document, with its marker name.
fn sections() -> Vec<(&'static str, String)> {
    let placement =
        serde_json::to_value(holdfast_placement::Config::default()).expect("serialize to JSON");
    let store = serde_json::to_value(holdfast_store::Config::default()).expect("serialize to JSON");
    let settings = serde_json::to_value(Settings::default()).expect("serialize to JSON");
    let minimal: holdfast_router::Config =
        serde_json::from_value(json!({"http": "127.0.0.1:7400", "placement": []}))
            .expect("parse the router config");
    let mut router = serde_json::to_value(minimal).expect("serialize to JSON");
    router["http"] = Value::Null;
    let fields_of = |path: &str, name: &str| fields(&source(path), name);
    let process: String = SHARED_SETTINGS
        .into_iter()
        .map(|name| {
            let command = role_command("store");
            let argument = command
                .get_arguments()
                .find(|argument| argument.get_id() == name);
            let help = argument
                .and_then(|argument| argument.get_help())
                .expect("flag has help text")
                .to_string();
            let flag = flag(&command, name).expect("setting has a flag");
            format!("| `{name}` | {flag} | {help} |\n")
        })
        .collect();
    // The server's other settings are described with its roles.
    let servers = fields_of("cli/src/roles/server_config.rs", "Config");
    let mut server = json!(super::server_config::Config::default());
    let defaults = server.as_object_mut().expect("a JSON object");
    defaults.retain(|name, _| servers.iter().any(|field| field.name == *name));

    let routers = fields_of("router/src/config.rs", "Config");
    let limits = fields_of("router/src/config.rs", "Limits");
    let live = fields_of("common/api/src/settings.rs", "Settings");
    let schedulers = fields_of("common/api/src/settings.rs", "Schedulers");
    vec![
        (
            "every role",
            format!("| setting | flag | description |\n|---|---|---|\n{process}"),
        ),
        (
            "server",
            table(Some(&role_command("server")), "", &servers, &server),
        ),
        (
            "placement",
            table(
                Some(&role_command("placement")),
                "",
                &fields_of("placement/src/config.rs", "Config"),
                &placement,
            ),
        ),
        (
            "store",
            table(
                Some(&role_command("store")),
                "",
                &fields_of("store/src/server/config.rs", "Config"),
                &store,
            ),
        ),
        (
            "router",
            table(Some(&role_command("router")), "", &routers, &router),
        ),
        (
            "router limits",
            table(None, "limits.", &limits, &router["limits"]),
        ),
        ("live", table(None, "", &live, &settings)),
        (
            "schedulers",
            table(None, "schedulers.", &schedulers, &settings["schedulers"]),
        ),
    ]
}

/// Returns the document with its generated sections regenerated.
fn regenerate(committed: &str) -> String {
    let mut text = committed.to_owned();
    for (name, section) in sections() {
        let begin = format!("<!-- begin: {name} -->\n");
        let end = format!("<!-- end: {name} -->");
        let (before, rest) = text
            .split_once(&begin)
            .unwrap_or_else(|| panic!("missing marker {begin}"));
        let (_, after) = rest
            .split_once(&end)
            .unwrap_or_else(|| panic!("missing marker {end}"));
        text = format!("{before}{begin}\n{section}\n{end}{after}");
    }
    text
}

#[test]
fn config_reference_is_up_to_date() {
    let committed = std::fs::read_to_string(DOCUMENT).expect("docs/reference/configuration.md");
    let generated = regenerate(&committed);
    if std::env::var_os("HOLDFAST_BLESS").is_some() {
        std::fs::write(DOCUMENT, &generated).expect("write the file");
        return;
    }
    assert!(
        committed == generated,
        "docs/reference/configuration.md is out of date: run `just reference` and commit it"
    );
}

#[test]
fn role_help_shows_default_addresses() {
    let placement =
        serde_json::to_value(holdfast_placement::Config::default()).expect("serialize to JSON");
    let store = serde_json::to_value(holdfast_store::Config::default()).expect("serialize to JSON");
    for (name, defaults) in [("placement", placement), ("store", store)] {
        let command = role_command(name);
        for setting in ["http", "rpc"] {
            let argument = command
                .get_arguments()
                .find(|argument| argument.get_id() == setting);
            let help = argument
                .and_then(|argument| argument.get_help())
                .expect("flag has help text");
            let default = defaults[setting]
                .as_str()
                .expect("default address is a string");
            assert!(
                help.to_string().ends_with(&format!("[default: {default}]")),
                "{name}: {help}"
            );
        }
    }
}
