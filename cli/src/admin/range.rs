//! `holdfast range`: inspects and changes ranges.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::{Args, Subcommand};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Value, json};

use super::wait::run_operator;
use super::{cell, heat, key_cell, replicas_cell};
use crate::args::{AdminArgs, ChangeArgs};
use crate::exit::CliResult;
use crate::output;

#[derive(Debug, Subcommand)]
pub(crate) enum RangeCommand {
    /// List ranges in key order
    Ls(LsArgs),
    /// List the hottest ranges by load
    Heat {
        /// Number of ranges to list
        #[arg(long, default_value_t = 20)]
        top: usize,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Show a range
    Show {
        /// Range ID
        id: u64,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Split a range at a key or at the midpoint of its data, or pre-split at many keys
    Split(SplitArgs),
    /// Merge a range with its right neighbor
    Merge {
        /// ID of the left range
        id: u64,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Move a replica from one store to another
    Move {
        /// Range ID
        id: u64,
        /// Source store ID
        #[arg(long)]
        from: u64,
        /// Target store ID
        #[arg(long)]
        to: u64,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Transfer a range's leadership to another store
    TransferLeader {
        /// Range ID
        id: u64,
        /// Target store ID
        #[arg(long)]
        to: u64,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Check that the replicas of a range are consistent
    Check(super::check::CheckArgs),
    /// Redistribute a range's replicas and leader randomly across the least loaded stores
    Scatter(super::presplit::ScatterArgs),
    /// Recover ranges that have permanently lost quorum (unsafe, see
    /// docs/operations/unsafe-recovery.md)
    Recover(super::recover::RecoverArgs),
}

#[derive(Debug, Args)]
pub(crate) struct LsArgs {
    /// Show only the range that contains this key
    #[arg(long)]
    key: Option<OsString>,
    /// Also list the system range (the sequencer)
    #[arg(long, conflicts_with = "key")]
    system: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, Args)]
pub(crate) struct SplitArgs {
    /// Split key, which becomes the first key of the right range
    #[arg(long, required_unless_present_any = ["id", "keys", "file"], conflicts_with = "id")]
    at: Option<OsString>,
    /// ID of a range to split at the midpoint of its data
    id: Option<u64>,
    #[command(flatten)]
    presplit: super::presplit::PresplitArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Runs a range command.
pub(crate) async fn run(command: RangeCommand) -> CliResult {
    match command {
        RangeCommand::Ls(args) => list(args).await,
        RangeCommand::Heat { top, admin } => heat::run(&admin, top).await,
        RangeCommand::Show { id, admin } => {
            let range = admin.api()?.get(&format!("/v1/ranges/{id}")).await?;
            print(&admin, &vec![range])
        }
        RangeCommand::Split(args) if args.presplit.has_keys() => {
            super::presplit::split(&args.presplit, &args.change).await
        }
        RangeCommand::Split(args) => {
            run_operator(&args.change, "/v1/ranges/split", &split_body(&args)).await
        }
        RangeCommand::Merge { id, change: args } => {
            run_operator(&args, &format!("/v1/ranges/{id}/merge"), &json!({})).await
        }
        RangeCommand::Move {
            id,
            from,
            to,
            change: args,
        } => {
            run_operator(
                &args,
                &format!("/v1/ranges/{id}/move"),
                &json!({"from_store": from, "to_store": to}),
            )
            .await
        }
        RangeCommand::TransferLeader {
            id,
            to,
            change: args,
        } => {
            run_operator(
                &args,
                &format!("/v1/ranges/{id}/transfer-leader"),
                &json!({"to_store": to}),
            )
            .await
        }
        RangeCommand::Check(args) => super::check::run(args).await,
        RangeCommand::Scatter(args) => super::presplit::scatter(args).await,
        RangeCommand::Recover(args) => super::recover::run(args).await,
    }
}

async fn list(args: LsArgs) -> CliResult {
    let api = args.admin.api()?;
    let path = match &args.key {
        Some(key) => format!(
            "/v1/ranges?key={}",
            percent_encode(key.as_bytes(), NON_ALPHANUMERIC)
        ),
        None if args.system => "/v1/ranges?system=true".to_owned(),
        None => "/v1/ranges".to_owned(),
    };
    print(&args.admin, &api.list(&path).await?)
}

fn split_body(args: &SplitArgs) -> Value {
    match (&args.at, args.id) {
        (Some(key), _) => match key.to_str() {
            Some(text) => json!({"key": text}),
            None => json!({"key_base64": BASE64.encode(key.as_bytes())}),
        },
        (None, id) => json!({"range_id": id}),
    }
}

fn print(admin: &AdminArgs, ranges: &Vec<Value>) -> CliResult {
    let header = [
        "RANGE", "START", "END", "EPOCH", "LEADER", "STORES", "SIZE", "KEYS", "STATE",
    ];
    output::print(admin.output, ranges, &header, |ranges| {
        ranges.iter().map(row).collect()
    })
}

fn row(range: &Value) -> Vec<String> {
    vec![
        cell(&range["id"]),
        if range["system"] == true {
            "(sequencer)".to_owned()
        } else {
            key_cell(range, "start")
        },
        key_cell(range, "end"),
        format!(
            "{}.{}",
            cell(&range["epoch"]["bounds"]),
            cell(&range["epoch"]["membership"])
        ),
        cell(&range["leader_store"]),
        replicas_cell(&range["replicas"]),
        range["size_bytes"]
            .as_u64()
            .map(output::bytes)
            .unwrap_or_default(),
        cell(&range["keys"]),
        cell(&range["state"]),
    ]
}
