//! `holdfast operator`: lists, shows and cancels operators.

use clap::Subcommand;
use holdfast_client::admin::operator::Operator;

use super::print::{self, cells, optional};
use crate::args::AdminArgs;
use crate::exit::CliResult;

#[derive(Debug, Subcommand)]
pub(crate) enum OperatorCommand {
    /// List running and recently finished operators
    Ls(AdminArgs),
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
        OperatorCommand::Ls(admin) => {
            let header = [
                "OPERATOR", "KIND", "RANGE", "STATE", "STEP", "TRIGGER", "REASON",
            ];
            print::table(&admin, &admin.api()?.operators().await?, &header, row)
        }
        OperatorCommand::Show { id, admin } => print::json(&admin.api()?.operator(id).await?),
        OperatorCommand::Cancel { id, admin } => {
            let operator = admin.api()?.cancel_operator(id).await?;
            print::line(&admin, &operator, format!("operator {id} cancelled"))
        }
    }
}

fn row(operator: &Operator) -> Vec<String> {
    cells![
        operator.id,
        operator.kind,
        operator.range_id,
        operator.state,
        optional(operator.step),
        operator.why,
        optional(operator.reason.as_ref())
    ]
}
