//! `holdfast store ls|show|drain|decommission|resume|compact|verify`: manages stores.

use std::path::PathBuf;

use clap::Subcommand;
use holdfast_client::admin::store::Store;

use super::decommission::{self, Action};
use super::names::StoreNames;
use super::print::{self, cells, optional};
use super::{compact, verify};
use crate::args::{AdminArgs, ChangeArgs};
use crate::exit::CliResult;
use crate::output::{self, OutputFormat};

#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// List stores
    Ls(AdminArgs),
    /// Show a store
    Show {
        /// Store name or ID
        store: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Transfer all leaders off a store
    Drain {
        /// Store name or ID
        store: String,
        /// Show the work required and whether it is feasible, without draining
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Move all replicas off a store and remove it permanently
    Decommission {
        /// Store name or ID
        store: String,
        /// Show the planned moves and whether they are feasible, without decommissioning
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Cancel a drain or decommission and return the store to service
    Resume {
        /// Store name or ID
        store: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Free the disk space of deleted and overwritten data now
    ///
    /// Rewrites the files that contain dead data, a few at a time, while the store serves. It needs
    /// little free space. An interrupted command does not stop it.
    Compact {
        /// Store name or ID
        store: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Check a stopped store's data directory for corruption
    Verify {
        /// Data directory of the store or server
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
        StoreCommand::Ls(admin) => print(&admin, &admin.api()?.stores().await?),
        StoreCommand::Show { store, admin } => {
            let api = admin.api()?;
            let id = StoreNames::fetch(&api).await?.id(&store)?;
            print(&admin, &[api.store(id).await?])
        }
        StoreCommand::Drain {
            store,
            dry_run,
            change,
        } => decommission::run(&change, &store, Action::Drain, dry_run).await,
        StoreCommand::Decommission {
            store,
            dry_run,
            change,
        } => decommission::run(&change, &store, Action::Decommission, dry_run).await,
        StoreCommand::Resume { store, admin } => decommission::resume(&admin, &store).await,
        StoreCommand::Compact { store, change } => compact::run(&change, &store).await,
        StoreCommand::Verify { data_dir, output } => verify::run(&data_dir, output).await,
    }
}

fn print(admin: &AdminArgs, stores: &[Store]) -> CliResult {
    let header = [
        "STORE",
        "NAME",
        "STATE",
        "RANGES",
        "LEADERS",
        "SEQUENCER",
        "USED",
        "AVAILABLE",
        "LABELS",
        "HTTP",
    ];
    print::table(admin, stores, &header, row)
}

fn row(store: &Store) -> Vec<String> {
    let capacity = store.capacity.as_ref();
    let labels = store.labels.iter();
    let role = if store.sequencer_leader {
        "leader"
    } else {
        "follower"
    };
    cells![
        store.id,
        store.name,
        store.state,
        store.ranges,
        store.leaders,
        optional(store.sequencer_replica.then_some(role)),
        optional(capacity.map(|capacity| output::bytes(capacity.used))),
        optional(capacity.map(|capacity| output::bytes(capacity.available))),
        Vec::from_iter(labels.map(|(name, value)| format!("{name}={value}"))).join(","),
        store.http
    ]
}
