//! `holdfast placement ls|transfer-leader|add|remove|replace`.

use std::time::Duration;

use clap::Subcommand;
use holdfast_common::env::clock;
use indicatif::ProgressBar;
use reqwest::Method;
use serde_json::{Value, json};

use super::cell;
use super::wait::look;
use crate::api::Api;
use crate::args::{AdminArgs, ChangeArgs};
use crate::exit::{Exit, Failure, Outcome};
use crate::output::{self, Format};

/// How often a successor is looked for.
const LOOK_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum PlacementCommand {
    /// List the members
    Ls {
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Hand the leadership to another member
    TransferLeader {
        /// The member that takes it
        #[arg(long)]
        to: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Let more members join, and wait until they vote
    Add {
        /// The name and RPC address of each; with them there must be 3 or 5
        #[arg(required = true, value_name = "NAME=RPC", value_delimiter = ',')]
        members: Vec<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Take a member's vote away for good; one that starts under its name with an empty directory is a new one
    Remove {
        /// The member
        name: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Remove a member that has lost its directory, and wait until one with an empty directory votes in its place
    Replace {
        /// The member
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// Runs a placement command.
pub(crate) async fn run(command: PlacementCommand) -> Outcome {
    match command {
        PlacementCommand::Ls { admin } => {
            let cluster = admin.api()?.get("/v1/cluster").await?;
            let members = cluster["members"].as_array().cloned().unwrap_or_default();
            output::print(
                admin.output,
                &members,
                &["NAME", "ROLE", "ANSWERS", "HTTP", "RPC"],
                |members| members.iter().map(row).collect(),
            )
        }
        PlacementCommand::Add { members, change } => add(&members, &change).await,
        PlacementCommand::Remove { name, admin } => {
            let removed = remove(&admin.api()?, &name).await?;
            tell(admin.output, &removed, format!("{name}: removed"))
        }
        PlacementCommand::Replace { name, change } => replace(&name, &change).await,
        PlacementCommand::TransferLeader { to, change } => {
            let (api, body) = (change.admin.api()?, json!({"to": to}));
            let moved = api
                .change(Method::POST, "/v1/placement/transfer-leader", &body)
                .await?;
            tell(change.admin.output, &moved, format!("{to} leads"))
        }
    }
}

/// Prints what the placement driver answered, or the same in words.
fn tell(format: Format, answer: &Value, words: String) -> Outcome {
    match format {
        Format::Json => output::json(answer),
        Format::Table => output::line(words),
    }
}

async fn remove(api: &Api, name: &str) -> Outcome<Value> {
    api.change(Method::POST, "/v1/placement/remove", &json!({"name": name}))
        .await
}

/// Has places kept for more members, and follows them until all of them vote.
async fn add(members: &[String], args: &ChangeArgs) -> Outcome {
    let (api, body) = (args.admin.api()?, json!({"members": members}));
    let added = api.change(Method::POST, "/v1/placement/add", &body).await?;
    let all = added["members"].as_array().into_iter().flatten();
    let all: Vec<&str> = all.filter_map(Value::as_str).collect();
    eprintln!(
        "holdfast: start each of them with an empty data directory and --members {}",
        all.join(",")
    );
    let named = members.iter().filter_map(|member| member.split_once('='));
    let names: Vec<&str> = named.map(|(name, _)| name).collect();
    if args.no_wait {
        return tell(
            args.admin.output,
            &added,
            format!("{}: may join", names.join(", ")),
        );
    }
    let all_vote = |cluster: &Value| names.iter().all(|name| votes(member(cluster, name)));
    watch(&api, "waiting for them", all_vote).await?;
    tell(
        args.admin.output,
        &added,
        format!("{}: may vote", names.join(", ")),
    )
}

/// Removes the member as it was, and follows its successor until that votes.
async fn replace(name: &str, args: &ChangeArgs) -> Outcome {
    let api = args.admin.api()?;
    let cluster = api.get("/v1/cluster").await?;
    let before = member(&cluster, name)["id"].clone();
    if before.is_null() {
        return Err(Failure::new(Exit::NotFound, format!("there is no member {name}")));
    }
    let removed = remove(&api, name).await?;
    eprintln!(
        "holdfast: {name} votes no more: start it with the same command line and an empty data directory"
    );
    if args.no_wait {
        return tell(args.admin.output, &removed, format!("{name}: removed"));
    }
    let has_come = |cluster: &Value| {
        let now = member(cluster, name);
        now["id"] != before && votes(now)
    };
    let cluster = watch(&api, "waiting for its successor", has_come).await?;
    let now = member(&cluster, name);
    let words = format!("{name} votes again, as member {}", cell(&now["id"]));
    tell(args.admin.output, now, words)
}

/// Looks at the cluster, with a spinner, until it is as it is to be.
async fn watch(api: &Api, waits: &'static str, is_so: impl Fn(&Value) -> bool) -> Outcome<Value> {
    let progress = ProgressBar::new_spinner();
    progress.set_message(waits);
    loop {
        progress.tick();
        clock::sleep(LOOK_EVERY).await;
        let cluster = look(api, "/v1/cluster").await?;
        if is_so(&cluster) {
            progress.finish_and_clear();
            return Ok(cluster);
        }
    }
}

fn votes(member: &Value) -> bool {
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
        if member["answers"] == true { "yes" } else { "no" }.to_owned(),
        cell(&member["http"]),
        cell(&member["rpc"]),
    ]
}
