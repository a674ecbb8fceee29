//! `holdfast range check`: runs a consistency check that compares the checksums of a range's
//! replicas.

use clap::Args;
use holdfast_client::admin::range::{CheckReport, CheckVerdict, ReplicaCheck};
use serde_json::{Value, json};

use super::names::StoreNames;
use super::print::{cells, optional};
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

/// A report, or the ID of a range that could not be checked and the reason.
type Outcome = Result<CheckReport, (u64, String)>;

pub(super) async fn run(args: CheckArgs) -> CliResult {
    let api = args.admin.api()?;
    let names = StoreNames::fetch(&api).await?;
    let mut reports = Vec::new();
    if let Some(id) = args.id {
        reports.push(Ok(api.check(id).await?));
    } else {
        // Report a range that cannot be checked now, and continue with the rest.
        for range in api.ranges(true).await? {
            let failed = |error| (range.id, CliError::from(error).to_string());
            reports.push(api.check(range.id).await.map_err(failed));
        }
    }

    let document = Value::from_iter(reports.iter().map(|report| match report {
        Ok(report) => json!(report),
        Err((id, reason)) => {
            json!({"range_id": id, "verdict": "failed", "reason": reason, "replicas": []})
        }
    }));
    let header = [
        "RANGE", "VERDICT", "INDEX", "REPLICA", "STORE", "ROWS", "BYTES", "CHECKSUM", "NOTE",
    ];
    output::print(args.admin.output, &document, &header, |_| {
        reports.iter().flat_map(|it| rows(it, &names)).collect()
    })?;
    exit_result(&reports)
}

/// Maps the reports to an exit code. Diverged replicas take precedence over inconclusive checks,
/// which can be retried.
fn exit_result(reports: &[Outcome]) -> CliResult {
    let checked = || reports.iter().flatten();
    let count = |verdict| checked().filter(|report| report.verdict == verdict).count();
    let unconfirmed = reports.len() - count(CheckVerdict::Agree);
    match (count(CheckVerdict::Differ), unconfirmed) {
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

fn rows(outcome: &Outcome, names: &StoreNames) -> Vec<Vec<String>> {
    let report = match outcome {
        Ok(report) => report,
        Err((id, reason)) => return vec![cells![id, "failed", "", "", "", "", "", "", reason]],
    };
    let id = report.range_id;
    let verdict = report.verdict;
    let index = report.index;
    if report.replicas.is_empty() {
        return vec![cells![id, verdict, index, "", "", "", "", "", ""]];
    }

    let row = |replica: &ReplicaCheck| {
        let suspect = replica.suspect.then_some("differs from majority");
        cells![
            id,
            verdict,
            index,
            replica.replica_id,
            names.name(replica.store_id),
            optional(replica.rows),
            optional(replica.bytes),
            optional(replica.checksum.as_ref()),
            optional(suspect.or(replica.unknown_reason.as_deref()))
        ]
    };
    report.replicas.iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn divergence_takes_precedence_over_inconclusive() {
        let exit = |verdicts: &[&str]| {
            let reports: Vec<Outcome> = verdicts
                .iter()
                .map(|verdict| match *verdict {
                    "failed" => Err((7, String::new())),
                    _ => Ok(CheckReport {
                        range_id: 7,
                        verdict: serde_json::from_value(json!(verdict)).unwrap(),
                        index: 1,
                        replicas: Vec::new(),
                    }),
                })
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
        let rows = rows(
            &Ok(serde_json::from_value(report).unwrap()),
            &StoreNames::default(),
        );
        assert_eq!(rows.iter().map(Vec::len).collect::<Vec<_>>(), [9, 9, 9]);
        assert_eq!(rows[1][8], "differs from majority");
        assert_eq!(rows[2][8], "away");
        let failed = super::rows(&Err((7, "no leader".to_owned())), &StoreNames::default());
        assert_eq!((failed.len(), failed[0].len()), (1, 9));
    }
}
