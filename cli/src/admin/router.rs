//! `holdfast router ls|remove`: manages the routers that are registered with the placement driver.

use clap::Subcommand;
use reqwest::Method;
use serde_json::{Value, json};

use super::cell;
use crate::args::AdminArgs;
use crate::exit::CliResult;
use crate::output::{self, OutputFormat};

#[derive(Debug, Subcommand)]
pub(crate) enum RouterCommand {
    /// List registered routers
    Ls {
        #[command(flatten)]
        admin: AdminArgs,
    },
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
        RouterCommand::Ls { admin } => {
            let cluster = admin.api()?.get("/v1/cluster").await?;
            let routers = cluster["routers"].as_array().cloned().unwrap_or_default();
            let row = |router: &Value| vec![cell(&router["address"]), cell(&router["state"])];
            output::print(admin.output, &routers, &["ADDRESS", "STATE"], |routers| {
                routers.iter().map(row).collect()
            })
        }
        RouterCommand::Remove { address, admin } => {
            let (api, body) = (admin.api()?, json!({"address": address}));
            let removed = api
                .send_json(Method::POST, "/v1/routers/remove", &body)
                .await?;
            match admin.output {
                OutputFormat::Json => output::json(&removed),
                OutputFormat::Table => output::line(format!("{address}: removed")),
            }
        }
    }
}
