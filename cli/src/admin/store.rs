//! `holdfast store ls|show|drain|decommission|resume|compact|verify`: manages stores.

use std::path::PathBuf;

use clap::Subcommand;
use serde_json::Value;

use super::{cell, compact, decommission, labels_cell, verify};
use crate::args::{AdminArgs, ChangeArgs};
use crate::exit::CliResult;
use crate::output::{self, OutputFormat};

#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// List stores
    Ls {
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Show a store
    Show {
        /// Store ID
        id: u64,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Transfer all leaders off a store
    Drain {
        /// Store ID
        id: u64,
        /// Show the work required and whether it is feasible, without draining
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Move all replicas off a store and remove it permanently
    Decommission {
        /// Store ID
        id: u64,
        /// Show the planned moves and whether they are feasible, without decommissioning
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Cancel a drain or decommission and return the store to service
    Resume {
        /// Store ID
        id: u64,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Free the disk space of deleted and overwritten data now
    ///
    /// Rewrites all data of the store, which needs free space for a copy of its live data and can
    /// throttle heavy writes. Compact one store at a time.
    Compact {
        /// Store ID
        id: u64,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Check a stopped store's data directory for corruption
    Verify {
        /// Data directory of the store
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// Output format
        #[arg(short, long, value_enum, default_value_t)]
        output: OutputFormat,
    },
}

/// Runs a store command.
pub(crate) async fn run(command: StoreCommand) -> CliResult {
    match command {
        StoreCommand::Ls { admin } => {
            let stores = admin.api()?.list("/v1/stores").await?;
            print(&admin, &stores)
        }
        StoreCommand::Show { id, admin } => {
            let store = admin.api()?.get(&format!("/v1/stores/{id}")).await?;
            print(&admin, &vec![store])
        }
        StoreCommand::Drain {
            id,
            dry_run,
            change,
        } => drain_or_decommission(id, dry_run, &change, "drain").await,
        StoreCommand::Decommission {
            id,
            dry_run,
            change,
        } => drain_or_decommission(id, dry_run, &change, "decommission").await,
        StoreCommand::Resume { id, admin } => decommission::resume(&admin, id).await,
        StoreCommand::Compact { id, change } => compact::run(&change, id).await,
        StoreCommand::Verify { data_dir, output } => verify::run(&data_dir, output).await,
    }
}

async fn drain_or_decommission(
    id: u64,
    dry_run: bool,
    change: &ChangeArgs,
    action: &str,
) -> CliResult {
    if dry_run {
        decommission::dry_run(&change.admin, id, action).await
    } else {
        decommission::run(change, id, action).await
    }
}

fn print(admin: &AdminArgs, stores: &Vec<Value>) -> CliResult {
    let header = [
        "STORE",
        "NAME",
        "STATE",
        "RANGES",
        "LEADERS",
        "USED",
        "AVAILABLE",
        "LABELS",
        "HTTP",
    ];
    output::print(admin.output, stores, &header, |stores| {
        stores.iter().map(row).collect()
    })
}

fn row(store: &Value) -> Vec<String> {
    let space = |field: &str| {
        store["capacity"][field]
            .as_u64()
            .map(output::bytes)
            .unwrap_or_default()
    };
    vec![
        cell(&store["id"]),
        cell(&store["name"]),
        cell(&store["state"]),
        cell(&store["ranges"]),
        cell(&store["leaders"]),
        space("used"),
        space("available"),
        labels_cell(&store["labels"]),
        cell(&store["http"]),
    ]
}
