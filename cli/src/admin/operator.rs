//! `holdfast operator`.

use clap::Subcommand;
use reqwest::Method;
use serde_json::Value;

use super::cell;
use crate::args::AdminArgs;
use crate::exit::Outcome;
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
pub(crate) enum OperatorCommand {
    /// List planned changes, those that ended lately too
    Ls {
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Print one, with its steps, as JSON
    Show {
        /// The operator
        id: u64,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Cancel one
    Cancel {
        /// The operator
        id: u64,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// Runs an operator command.
pub(crate) async fn run(command: OperatorCommand) -> Outcome {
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
            let cancelled = api
                .send(api.request(Method::DELETE, &format!("/v1/operators/{id}")))
                .await?;
            if admin.output == Format::Json {
                let operator: Value = cancelled.json().await.map_err(anyhow::Error::from)?;
                return output::json(&operator);
            }
            output::line(format!("operator {id} cancelled"))
        }
    }
}

fn print(admin: &AdminArgs, operators: &Vec<Value>) -> Outcome {
    let header = ["OPERATOR", "KIND", "RANGE", "STATE", "STEP", "WHY", "REASON"];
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
