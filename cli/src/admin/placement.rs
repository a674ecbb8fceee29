//! `holdfast placement ls|transfer-leader|add|remove|replace`: manages placement driver membership.

use std::time::Duration;

use clap::Subcommand;
use holdfast_common::env::clock;
use indicatif::ProgressBar;
use reqwest::Method;
use serde_json::{Value, json};

use super::cell;
use super::wait::get_with_retry;
use crate::api::ApiClient;
use crate::args::{AdminArgs, ChangeArgs};
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

/// Interval between polls while waiting for a member to become a voter.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum PlacementCommand {
    /// List placement driver members
    Ls {
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Transfer placement leadership to another member
    TransferLeader {
        /// Name of the new leader
        #[arg(long)]
        to: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Add members and wait until they are voters
    Add {
        /// Name and RPC address of each new member; the resulting total must be 3 or 5
        #[arg(required = true, value_name = "NAME=RPC", value_delimiter = ',')]
        members: Vec<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Permanently remove a member; restarting it with an empty data directory joins it as a new
    /// member
    Remove {
        /// Member name
        name: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Remove a member that lost its data and wait until its replacement is a voter
    Replace {
        /// Member name
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// Runs a placement command.
pub(crate) async fn run(command: PlacementCommand) -> CliResult {
    match command {
        PlacementCommand::Ls { admin } => {
            let cluster = admin.api()?.get("/v1/cluster").await?;
            let members = cluster["members"].as_array().cloned().unwrap_or_default();
            output::print(
                admin.output,
                &members,
                &["NAME", "ROLE", "REACHABLE", "HTTP", "RPC"],
                |members| members.iter().map(row).collect(),
            )
        }
        PlacementCommand::Add { members, change } => add(&members, &change).await,
        PlacementCommand::Remove { name, admin } => {
            let removed = remove(&admin.api()?, &name).await?;
            print_result(admin.output, &removed, format!("{name}: removed"))
        }
        PlacementCommand::Replace { name, change } => replace(&name, &change).await,
        PlacementCommand::TransferLeader { to, change } => {
            let (api, body) = (change.admin.api()?, json!({"to": to}));
            let response = api
                .send_json(Method::POST, "/v1/placement/transfer-leader", &body)
                .await?;
            print_result(
                change.admin.output,
                &response,
                format!("leadership transferred to {to}"),
            )
        }
    }
}

/// Prints the API response as JSON, or a one-line summary.
fn print_result(format: OutputFormat, response: &Value, summary: String) -> CliResult {
    match format {
        OutputFormat::Json => output::json(response),
        OutputFormat::Table => output::line(summary),
    }
}

async fn remove(api: &ApiClient, name: &str) -> CliResult<Value> {
    api.send_json(Method::POST, "/v1/placement/remove", &json!({"name": name}))
        .await
}

/// Reserves slots for new members and waits until all of them are voters.
async fn add(members: &[String], args: &ChangeArgs) -> CliResult {
    let (api, body) = (args.admin.api()?, json!({"members": members}));
    let added = api
        .send_json(Method::POST, "/v1/placement/add", &body)
        .await?;
    let all_members = added["members"].as_array().into_iter().flatten();
    let all_members: Vec<&str> = all_members.filter_map(Value::as_str).collect();
    output::note(format!(
        "holdfast: start each new member with an empty data directory and --members {}",
        all_members.join(",")
    ));
    let pairs = members.iter().filter_map(|member| member.split_once('='));
    let names: Vec<&str> = pairs.map(|(name, _)| name).collect();
    if args.no_wait {
        return print_result(
            args.admin.output,
            &added,
            format!("{}: allowed to join", names.join(", ")),
        );
    }
    let all_are_voters = |cluster: &Value| names.iter().all(|name| is_voter(member(cluster, name)));
    wait_until(&api, "waiting for the new members to join", all_are_voters).await?;
    print_result(
        args.admin.output,
        &added,
        format!("{}: joined as voters", names.join(", ")),
    )
}

/// Removes the member and waits until a replacement with the same name is a voter.
async fn replace(name: &str, args: &ChangeArgs) -> CliResult {
    let api = args.admin.api()?;
    let cluster = api.get("/v1/cluster").await?;
    let old_id = member(&cluster, name)["id"].clone();
    if old_id.is_null() {
        return Err(CliError::new(
            ExitKind::NotFound,
            format!("member {name} not found"),
        ));
    }
    let removed = remove(&api, name).await?;
    output::note(format!(
        "holdfast: {name} was removed: start it with the same name and an empty data \
         directory, at any address"
    ));
    if args.no_wait {
        return print_result(args.admin.output, &removed, format!("{name}: removed"));
    }
    let is_replaced = |cluster: &Value| {
        let current = member(cluster, name);
        current["id"] != old_id && is_voter(current)
    };
    let cluster = wait_until(&api, "waiting for the replacement to join", is_replaced).await?;
    let current = member(&cluster, name);
    let summary = format!(
        "{name} rejoined as a voter with member ID {}",
        cell(&current["id"])
    );
    print_result(args.admin.output, current, summary)
}

/// Polls `/v1/cluster`, showing a spinner, until `predicate` holds.
async fn wait_until(
    api: &ApiClient,
    message: &'static str,
    predicate: impl Fn(&Value) -> bool,
) -> CliResult<Value> {
    let progress = ProgressBar::new_spinner();
    progress.set_message(message);
    loop {
        progress.tick();
        clock::sleep(POLL_INTERVAL).await;
        let cluster = get_with_retry(api, "/v1/cluster").await?;
        if predicate(&cluster) {
            progress.finish_and_clear();
            return Ok(cluster);
        }
    }
}

fn is_voter(member: &Value) -> bool {
    matches!(member["role"].as_str(), Some("follower" | "leader"))
}

fn member<'a>(cluster: &'a Value, name: &str) -> &'a Value {
    let mut members = cluster["members"].as_array().into_iter().flatten();
    members
        .find(|member| member["name"] == name)
        .unwrap_or(&Value::Null)
}

fn row(member: &Value) -> Vec<String> {
    vec![
        cell(&member["name"]),
        cell(&member["role"]),
        if member["reachable"] == true {
            "yes"
        } else {
            "no"
        }
        .to_owned(),
        cell(&member["http"]),
        cell(&member["rpc"]),
    ]
}
