//! `holdfast router ls|remove`: manages the routers that are registered with the placement driver.

use clap::Subcommand;

use super::print::{self, cells};
use crate::args::AdminArgs;
use crate::exit::CliResult;

#[derive(Debug, Subcommand)]
pub(crate) enum RouterCommand {
    /// List registered routers
    Ls(AdminArgs),
    /// Remove a router that is permanently down; one that shuts down cleanly removes itself
    Remove {
        /// Address of the router, as shown by `holdfast router ls`
        address: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// Runs a router command.
pub(crate) async fn run(command: RouterCommand) -> CliResult {
    match command {
        RouterCommand::Ls(admin) => {
            let routers = admin.api()?.cluster().await?.routers;
            print::table(&admin, &routers, &["ADDRESS", "STATE", "NAME"], |router| {
                cells![router.address, router.state, router.name]
            })
        }
        RouterCommand::Remove { address, admin } => {
            let removed = admin.api()?.remove_router(&address).await?;
            print::line(&admin, &removed, format!("{address}: removed"))
        }
    }
}
