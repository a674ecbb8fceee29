//! Generates the metrics reference, `docs/reference/metrics.md`, from the metric tables of each
//! crate. A test checks that the committed file is up to date.

use std::fmt::Write as _;

use holdfast_common::telemetry::catalogue::{Label, LabelValues, Metric};
use holdfast_common::telemetry::{process, resources, sequencer};

pub mod exposition;

/// A section of the reference: its title and its metrics.
type Section = (&'static str, &'static [Metric]);

const SECTIONS: [Section; 6] = [
    ("All processes", process::DEFINITIONS),
    ("Router", holdfast_router::metrics::DEFINITIONS),
    ("Store", holdfast_store::metrics::DEFINITIONS),
    (
        "Raft log, network and disk (stores and placement members)",
        holdfast_raft::metrics::DEFINITIONS,
    ),
    (
        "Sequencer client (stores and routers)",
        sequencer::DEFINITIONS,
    ),
    ("Placement driver", holdfast_placement::metrics::DEFINITIONS),
];

const INTRODUCTION: &str = "# Metrics

Every process exposes metrics in the Prometheus text format at `GET /metrics` on its HTTP address.
`just reference` generates this page from the metric tables in the code, which also provide the help
text for Prometheus. Tests check the page against the code and against running processes.

* Names end in their unit (seconds, bytes, or the thing counted). Counters end in `_total`.
* Every series is initialized to zero at startup, so dashboards are not empty on an idle cluster.
  The exceptions have a label whose values are only known at run time, such as a store's name.
  The tables describe those values instead of listing them.
* A server exposes the metrics of all three roles. Those that roles share have a `role` label.
* No label contains a key, and only the hottest ranges have series. Other per-range statistics are
  in the admin API. The series of a store disappear when it is removed.
* Latency histograms have buckets from 0.1 ms to 10 s, or from 10 ms to 1 h for operators and
  snapshots.
* Cluster-wide `holdfast_placement_*` metrics are reported by the placement leader and are NaN or
  absent on followers. Aggregate them with `max`.

Each stage of the write path has a histogram. In order: `holdfast_raft_propose_wait_seconds` →
`holdfast_raft_log_append_seconds` (concurrent with replication) →
`holdfast_raft_log_commit_seconds` → `holdfast_raft_apply_wait_seconds` →
`holdfast_raft_apply_seconds`. Write latency on the leader is the sum of all stages except the log
append.

Dashboards, recording rules and alerts are in [`grafana/`](../../grafana). The
[runbook](../operations/runbook.md) explains how to respond to each alert.
";

/// Returns the tables of all metrics that a process with this role exports.
///
/// # Panics
/// Panics if `role` is not `server`, `router`, `store` or `placement`.
pub fn role_metrics(role: &str) -> Vec<&'static [Metric]> {
    let role_tables = match role {
        "router" => vec![
            holdfast_router::metrics::DEFINITIONS,
            sequencer::DEFINITIONS,
        ],
        "store" => vec![
            holdfast_store::metrics::DEFINITIONS,
            sequencer::DEFINITIONS,
            holdfast_raft::metrics::DEFINITIONS,
        ],
        "placement" => vec![
            holdfast_placement::metrics::DEFINITIONS,
            holdfast_raft::metrics::DEFINITIONS,
        ],
        "server" => SECTIONS.map(|(_, metrics)| metrics).to_vec(),
        other => panic!("unknown role {other}"),
    };
    [
        vec![process::DEFINITIONS, resources::DEFINITIONS],
        role_tables,
    ]
    .concat()
}

/// Renders the contents of `docs/reference/metrics.md`.
pub fn render_reference() -> String {
    let mut text = INTRODUCTION.to_owned();
    for (title, metrics) in SECTIONS
        .into_iter()
        .chain([("Process resources", resources::DEFINITIONS)])
    {
        let _ = write!(
            text,
            "\n## {title}\n\n| metric | type | unit | labels | description \
             |\n|---|---|---|---|---|\n"
        );
        metrics
            .iter()
            .for_each(|metric| write_row(&mut text, metric));
    }
    text
}

fn write_row(text: &mut String, metric: &Metric) {
    let labels: Vec<_> = metric.labels.iter().map(format_label).collect();
    let labels = if labels.is_empty() {
        "–".to_owned()
    } else {
        labels.join("; ")
    };
    let Metric {
        name, kind, help, ..
    } = metric;
    let unit = metric.unit().as_str().replace("count_per_", "per ");
    let _ = writeln!(text, "| `{name}` | {kind} | {unit} | {labels} | {help} |");
}

fn format_label(label: &Label) -> String {
    match label.values {
        LabelValues::OneOf(values) if values.len() > 12 => {
            let ends = values.first().zip(values.last());
            let (first, last) = ends.unwrap_or((&"", &""));
            format!(
                "`{}`: {} values, `{first}` to `{last}`",
                label.name,
                values.len()
            )
        }
        LabelValues::OneOf(values) => {
            let values: Vec<_> = values.iter().map(|value| format!("`{value}`")).collect();
            format!("`{}`: {}", label.name, values.join(", "))
        }
        LabelValues::Dynamic(description) => format!("`{}`: {description}", label.name),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use holdfast_common::telemetry::catalogue::MetricKind;

    use super::*;

    const COMMITTED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");

    #[test]
    fn metrics_reference_is_up_to_date() {
        if std::env::var_os("HOLDFAST_BLESS").is_some() {
            std::fs::write(COMMITTED, render_reference()).expect("write the file");
        }
        let committed = std::fs::read_to_string(COMMITTED).unwrap_or_default();
        assert!(
            committed == render_reference(),
            "docs/reference/metrics.md is out of date: run `just reference` and commit it"
        );
    }

    #[test]
    fn names_are_unique_and_follow_prometheus_conventions() {
        let all: Vec<_> = SECTIONS
            .iter()
            .flat_map(|(_, metrics)| metrics.iter())
            .collect();
        let names: BTreeSet<_> = all.iter().map(|metric| metric.name).collect();
        assert_eq!(names.len(), all.len());
        for metric in all {
            let is_counter = metric.kind.to_string() == "counter";
            assert_eq!(
                is_counter,
                metric.name.ends_with("_total"),
                "{}",
                metric.name
            );
            assert!(metric.name.starts_with("holdfast_"), "{}", metric.name);
            assert!(metric.help.ends_with('.'), "{}", metric.name);
            let by_range =
                |label: &Label| matches!(label.name, "range" | "range_id" | "key" | "le");
            let is_bounded = metric.kind == MetricKind::ScopedGauge;
            assert!(
                is_bounded || !metric.labels.iter().any(by_range),
                "{}",
                metric.name
            );
        }
    }
}
