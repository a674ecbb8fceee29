//! `holdfast range check`: runs a consistency check that compares the checksums of a range's
//! replicas.

use clap::Args;
use reqwest::Method;
use serde_json::{Value, json};

use super::cell;
use crate::args::AdminArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// Range ID
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    id: Option<u64>,
    /// Check all ranges, one at a time
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(super) async fn run(args: CheckArgs) -> CliResult {
    let api = args.admin.api()?;
    let ids: Vec<Value> = match args.id {
        Some(id) => vec![json!(id)],
        None => {
            let ranges = api.list("/v1/ranges?system=true").await?;
            ranges
                .into_iter()
                .map(|mut range| range["id"].take())
                .collect()
        }
    };
    let mut reports = Vec::with_capacity(ids.len());
    for id in ids {
        let path = format!("/v1/ranges/{}/check", cell(&id));
        match api.send_json(Method::POST, &path, &json!({})).await {
            Ok(report) => reports.push(report),
            // With --all, report a range that cannot be checked now and continue with the rest.
            Err(error) if args.all => reports.push(json!({
                "range_id": id, "verdict": "failed", "reason": error.to_string(), "replicas": [],
            })),
            Err(error) => return Err(error),
        }
    }
    let header = [
        "RANGE", "VERDICT", "INDEX", "REPLICA", "STORE", "ROWS", "BYTES", "CHECKSUM", "NOTE",
    ];
    output::print(args.admin.output, &reports, &header, |reports| {
        reports.iter().flat_map(rows).collect()
    })?;
    exit_result(&reports)
}

/// Maps the reports to an exit code. Diverged replicas take precedence over inconclusive checks,
/// which can be retried.
fn exit_result(reports: &[Value]) -> CliResult {
    let count = |verdict: &str| {
        reports
            .iter()
            .filter(|report| report["verdict"] == verdict)
            .count()
    };
    match (count("differ"), count("open") + count("failed")) {
        (0, 0) => Ok(()),
        (0, inconclusive) => Err(CliError::new(
            ExitKind::Unavailable,
            format!(
                "consistency check is incomplete for {inconclusive} of {} ranges: retry later",
                reports.len()
            ),
        )),
        (diverged, _) => Err(CliError::new(
            ExitKind::Other,
            format!(
                "replicas have diverged in {diverged} of {} ranges: see HoldfastReplicasDiverged \
                 in docs/operations/runbook.md",
                reports.len()
            ),
        )),
    }
}

fn rows(report: &Value) -> Vec<Vec<String>> {
    let replicas = report["replicas"].as_array().map_or(&[][..], Vec::as_slice);
    let range_cells = [&report["range_id"], &report["verdict"], &report["index"]].map(cell);
    if replicas.is_empty() {
        let blank = std::iter::repeat_n(String::new(), 5);
        return vec![
            range_cells
                .into_iter()
                .chain(blank)
                .chain([cell(&report["reason"])])
                .collect(),
        ];
    }
    let row = |replica: &Value| {
        let note = if replica["suspect"] == true {
            "differs from majority".to_owned()
        } else {
            cell(&replica["unknown_reason"])
        };
        let replica_cells = ["replica_id", "store_id", "rows", "bytes", "checksum"]
            .map(|name| cell(&replica[name]));
        range_cells
            .iter()
            .cloned()
            .chain(replica_cells)
            .chain([note])
            .collect()
    };
    replicas.iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn divergence_takes_precedence_over_inconclusive() {
        let exit = |verdicts: &[&str]| {
            let reports: Vec<Value> = verdicts
                .iter()
                .map(|verdict| json!({"verdict": verdict}))
                .collect();
            exit_result(&reports).map_err(|error| error.kind())
        };
        assert_eq!(exit(&["agree", "agree"]), Ok(()));
        assert_eq!(exit(&["agree", "open"]), Err(ExitKind::Unavailable));
        assert_eq!(exit(&["failed"]), Err(ExitKind::Unavailable));
        assert_eq!(exit(&["open", "differ"]), Err(ExitKind::Other));
    }

    #[test]
    fn one_row_per_replica_or_failed_range() {
        let report = json!({"range_id": 7, "verdict": "differ", "index": 40, "replicas": [
            {
                "replica_id": 1,
                "store_id": 1,
                "suspect": false,
                "rows": 2,
                "bytes": 9,
                "checksum": "0a",
            },
            {
                "replica_id": 2,
                "store_id": 2,
                "suspect": true,
                "rows": 3,
                "bytes": 9,
                "checksum": "0b",
            },
            {"replica_id": 3, "store_id": 3, "suspect": false, "unknown_reason": "away"},
        ]});
        let rows = rows(&report);
        assert_eq!(rows.iter().map(Vec::len).collect::<Vec<_>>(), [9, 9, 9]);
        assert_eq!(rows[1][8], "differs from majority");
        assert_eq!(rows[2][8], "away");
        let failed = super::rows(
            &json!({"range_id": 7, "verdict": "failed", "reason": "no leader", "replicas": []}),
        );
        assert_eq!((failed.len(), failed[0].len()), (1, 9));
    }
}
