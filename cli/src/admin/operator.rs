//! `holdfast operator`: lists, shows and cancels operators.

use clap::Subcommand;
use reqwest::Method;
use serde_json::Value;

use super::cell;
use crate::args::AdminArgs;
use crate::exit::CliResult;
use crate::output::{self, OutputFormat};

#[derive(Debug, Subcommand)]
pub(crate) enum OperatorCommand {
    /// List running and recently finished operators
    Ls {
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Show an operator and its steps as JSON
    Show {
        /// Operator ID
        id: u64,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Cancel an operator
    Cancel {
        /// Operator ID
        id: u64,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// Runs an operator command.
pub(crate) async fn run(command: OperatorCommand) -> CliResult {
    match command {
        OperatorCommand::Ls { admin } => {
            let operators = admin.api()?.list("/v1/operators").await?;
            print(&admin, &operators)
        }
        OperatorCommand::Show { id, admin } => {
            output::json(&admin.api()?.get(&format!("/v1/operators/{id}")).await?)
        }
        OperatorCommand::Cancel { id, admin } => {
            let api = admin.api()?;
            let response = api
                .send(api.request(Method::DELETE, &format!("/v1/operators/{id}")))
                .await?;
            if admin.output == OutputFormat::Json {
                let operator: Value = response.json().await.map_err(anyhow::Error::from)?;
                return output::json(&operator);
            }
            output::line(format!("operator {id} cancelled"))
        }
    }
}

fn print(admin: &AdminArgs, operators: &Vec<Value>) -> CliResult {
    let header = [
        "OPERATOR", "KIND", "RANGE", "STATE", "STEP", "TRIGGER", "REASON",
    ];
    output::print(admin.output, operators, &header, |operators| {
        operators.iter().map(row).collect()
    })
}

fn row(operator: &Value) -> Vec<String> {
    ["id", "kind", "range_id", "state", "step", "why", "reason"]
        .iter()
        .map(|field| cell(&operator[*field]))
        .collect()
}
