//! `holdfast rule ls|set|delete`: manages placement rules.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::{Args, Subcommand};
use holdfast_common::env::clock;
use indicatif::{ProgressBar, ProgressStyle};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;
use serde_json::{Value, json};

use super::{cell, key_cell, wait};
use crate::api::ApiClient;
use crate::args::{AdminArgs, ChangeArgs};
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum RuleCommand {
    /// List placement rules and their status
    Ls {
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Create or replace a placement rule, and wait until it is satisfied
    Set(SetArgs),
    /// Delete a placement rule
    Delete {
        /// Name of the rule
        name: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// Name of the rule
    name: String,
    #[command(flatten)]
    rule: RuleArgs,
    /// Check the rule without applying it
    #[arg(long)]
    dry_run: bool,
    /// Apply the rule even if the current stores cannot satisfy it
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    change: ChangeArgs,
}

/// The contents of a rule. The enclosing command must define a `name` argument.
#[derive(Debug, Args)]
#[group(requires = "name", multiple = true)]
pub(super) struct RuleArgs {
    /// Key prefix of the rule; the rule with the longest matching prefix applies to a key
    #[arg(long)]
    prefix: Option<OsString>,
    /// Apply the rule to all keys that no other rule matches
    #[arg(long, conflicts_with = "prefix")]
    all: bool,
    /// Number of replicas, 1 to 7 [default: the replication_factor setting]
    #[arg(long, value_name = "N")]
    replicas: Option<u8>,
    /// Labels that a store needs; those with the same name are alternatives: zone=a,zone=b
    #[arg(long, value_name = "LABELS", value_delimiter = ',')]
    require: Vec<String>,
    /// Labels that exclude a store
    #[arg(long, value_name = "LABELS", value_delimiter = ',')]
    forbid: Vec<String>,
    /// Labels of the leader's store, most preferred first [default: the leader_preference setting]
    #[arg(long, value_name = "LABELS", value_delimiter = ',')]
    leader_preference: Vec<String>,
}

impl RuleArgs {
    /// Returns the rule in the form of the admin API.
    pub(super) fn to_json(&self) -> CliResult<Value> {
        if self.prefix.is_none() && !self.all {
            return Err(CliError::usage("a rule needs --prefix or --all"));
        }
        let prefix = self.prefix.as_deref().unwrap_or_default();
        Ok(json!({
            "prefix_base64": BASE64.encode(prefix.as_bytes()),
            "replicas": self.replicas,
            "require": self.require,
            "forbid": self.forbid,
            "leader_preference": self.leader_preference,
        }))
    }
}

/// Runs a rule command.
pub(crate) async fn run(command: RuleCommand) -> CliResult {
    match command {
        RuleCommand::Ls { admin } => print(admin.output, &admin.api()?.list("/v1/rules").await?),
        RuleCommand::Set(args) => set(args).await,
        RuleCommand::Delete { name, admin } => {
            let api = admin.api()?;
            api.send(api.request(Method::DELETE, &path(&name))).await?;
            match admin.output {
                OutputFormat::Json => output::json(&json!({"name": name})),
                OutputFormat::Table => output::line(format!("rule {name}: deleted")),
            }
        }
    }
}

fn path(name: &str) -> String {
    format!("/v1/rules/{}", utf8_percent_encode(name, NON_ALPHANUMERIC))
}

async fn set(args: SetArgs) -> CliResult {
    let (api, path) = (args.change.admin.api()?, path(&args.name));
    let url = format!("{path}?dry_run={}&force={}", args.dry_run, args.force);
    let mut rule = api
        .send_json(Method::PUT, &url, &args.rule.to_json()?)
        .await?;
    let waits = !args.dry_run && !args.change.no_wait;
    if waits {
        rule = wait_for_rule(&api, &path, rule).await?;
    }
    let state = cell(&rule["status"]["state"]);
    match args.change.admin.output {
        OutputFormat::Json => output::json(&rule)?,
        OutputFormat::Table => print(OutputFormat::Table, &[rule])?,
    }
    if args.dry_run {
        output::note("dry run: nothing was changed");
    }
    match state.as_str() {
        _ if args.force => Ok(()),
        "unsatisfiable" if args.dry_run => Err(unsatisfiable()),
        "unsatisfiable" | "blocked" if waits => {
            let message = format!("the rule was set, but it is {state}");
            Err(CliError::new(ExitKind::Other, message))
        }
        _ => Ok(()),
    }
}

/// Returns the error of a dry run in which a rule is unsatisfiable.
pub(super) fn unsatisfiable() -> CliError {
    CliError::new(
        ExitKind::PreconditionFailed,
        "a placement rule cannot be satisfied",
    )
}

/// Polls a rule while it is converging, and returns its final state.
async fn wait_for_rule(api: &ApiClient, path: &str, mut rule: Value) -> CliResult<Value> {
    let style = ProgressStyle::with_template("{spinner} {msg} {elapsed}");
    let progress = ProgressBar::new_spinner().with_style(style.map_err(anyhow::Error::from)?);
    while rule["status"]["state"] == "converging" {
        progress.set_message(format!("ranges left: {}", rule["status"]["pending_ranges"]));
        progress.tick();
        clock::sleep(POLL_INTERVAL).await;
        rule = wait::get_with_retry(api, path).await?;
    }
    progress.finish_and_clear();
    Ok(rule)
}

fn print(format: OutputFormat, rules: &[Value]) -> CliResult {
    let header = [
        "NAME", "PREFIX", "REPLICAS", "REQUIRE", "FORBID", "LEADER", "RANGES", "PENDING", "STATE",
    ];
    output::print(format, &rules, &header, |rules| {
        rules.iter().map(row).collect()
    })?;
    for rule in rules.iter().filter(|_| format == OutputFormat::Table) {
        for problem in cells(&rule["status"]["problems"]) {
            output::line(format!("problem: {problem}"))?;
        }
        for warning in cells(&rule["status"]["warnings"]) {
            output::line(format!("warning: rule {}: {warning}", cell(&rule["name"])))?;
        }
    }
    Ok(())
}

fn row(rule: &Value) -> Vec<String> {
    let status = &rule["status"];
    vec![
        cell(&rule["name"]),
        key_cell(rule, "prefix"),
        cell(&status["replicas"]),
        cells(&rule["require"]).join(","),
        cells(&rule["forbid"]).join(","),
        cells(&rule["leader_preference"]).join(","),
        cell(&status["ranges"]),
        cell(&status["pending_ranges"]),
        cell(&status["state"]),
    ]
}

fn cells(list: &Value) -> Vec<String> {
    list.as_array().into_iter().flatten().map(cell).collect()
}
