//! `compare report`: renders one or more result files as the Markdown table and chart used in the
//! documentation.

use std::path::PathBuf;

use clap::Args;
use comfy_table::Table;
use comfy_table::presets::ASCII_MARKDOWN;

use crate::chart;
use crate::results::ComparisonResults;
use crate::rounds::System;
use crate::summary::{CaseSummary, Summary, SystemSummary};

/// Print results as a Markdown table and optionally draw a chart
#[derive(Args)]
pub(crate) struct ReportArgs {
    /// Result files written by `compare --json`, in display order
    #[arg(required = true)]
    results: Vec<PathBuf>,
    /// Also write an SVG chart of relative throughput and p99 latency to this file
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

impl ReportArgs {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let results = self
            .results
            .iter()
            .map(|file| ComparisonResults::read(file))
            .collect::<anyhow::Result<Vec<_>>>()?;
        for ComparisonResults {
            date, build, host, ..
        } in &results
        {
            println!("{date}, {build}: {host}");
        }
        println!("\n{}", table(&results));
        if let Some(file) = &self.svg {
            chart::draw(&results, file)?;
        }
        Ok(())
    }
}

/// Builds a table with one row per case that was measured on both systems.
fn table(results: &[ComparisonResults]) -> Table {
    let reference = results
        .first()
        .map_or(System::Etcd, |results| results.summary.reference)
        .name();
    let mut table = Table::new();
    table.load_preset(ASCII_MARKDOWN).set_header([
        "case",
        "Holdfast ops/s (min–max)",
        "p50 / p99 ms",
        &format!("{reference} ops/s (min–max)"),
        "p50 / p99 ms",
        "ratio",
        "p99",
        &format!("servers + client, µs/op ({reference})"),
    ]);

    for (results, case, holdfast, reference) in cases(results) {
        table.add_row([
            label(results, case),
            throughput_cell(holdfast),
            latency_cell(holdfast),
            throughput_cell(reference),
            latency_cell(reference),
            format!(
                "**{:.2}**",
                holdfast.operations_per_second / reference.operations_per_second
            ),
            format!("{:.2} ×", holdfast.p99_us / reference.p99_us),
            format!("{} ({})", cpu_cell(holdfast), cpu_cell(reference)),
        ]);
    }
    table
}

/// Returns each case with the results of Holdfast and of the reference system. Skips cases measured
/// on only one system.
pub(crate) fn cases(
    results: &[ComparisonResults],
) -> impl Iterator<
    Item = (
        &ComparisonResults,
        &CaseSummary,
        &SystemSummary,
        &SystemSummary,
    ),
> {
    results.iter().flat_map(|results| {
        let Summary { cases, reference } = &results.summary;
        cases.iter().filter_map(move |case| {
            let result = |system| case.systems.get(system);
            Some((
                results,
                case,
                result(&System::Holdfast)?,
                result(reference)?,
            ))
        })
    })
}

/// Formats a case label such as `put, 64 clients, 8 ranges`. If the baseline had a different range
/// count, it comes second: `1000 and 10 ranges`. A non-default value size and an open-loop rate are
/// included: `put of 64 KiB at 500/s, …`.
pub(crate) fn label(results: &ComparisonResults, case: &CaseSummary) -> String {
    let plural = |count: usize| if count == 1 { "" } else { "s" };
    let ranges = match results.baseline_ranges {
        Some(baseline_ranges) => format!("{} and {baseline_ranges} ranges", results.ranges),
        None => format!(
            "{} range{}",
            results.ranges,
            plural(results.ranges as usize)
        ),
    };
    let (workload, clients) = (&case.workload, case.clients);
    let values = results
        .value_bytes
        .map(|bytes| format!(" of {}", format_bytes(bytes)));
    let rate = results
        .rate
        .map(|rate| format!(" at {}/s", format_thousands(rate)));
    let qualifiers: String = values.into_iter().chain(rate).collect();
    format!(
        "{workload}{qualifiers}, {clients} client{}, {ranges}",
        plural(clients)
    )
}

/// Formats a size in the largest unit that divides it exactly, such as `64 KiB`.
fn format_bytes(bytes: usize) -> String {
    let units = [(1 << 20, "MiB"), (1 << 10, "KiB")];
    let largest_unit = units
        .into_iter()
        .find(|(unit, _)| bytes >= *unit && bytes.is_multiple_of(*unit));
    let (unit, name) = largest_unit.unwrap_or((1, "bytes"));
    format!("{} {name}", bytes / unit)
}

/// Formats the throughput. It counts only successful operations, so any others are noted next to
/// it.
fn throughput_cell(result: &SystemSummary) -> String {
    let [median, min, max] = [
        result.operations_per_second,
        result.operations_per_second_min,
        result.operations_per_second_max,
    ]
    .map(format_thousands);
    match result.errors {
        0 => format!("{median} ({min}–{max})"),
        errors => format!(
            "{median} ({min}–{max}), {} failed or unsent",
            format_thousands(errors as f64)
        ),
    }
}

/// Formats a number with thousands separators, such as `12,345`.
fn format_thousands(rate: f64) -> String {
    let digits = format!("{rate:.0}");
    let groups = digits.as_bytes().rchunks(3).rev();
    groups
        .map(String::from_utf8_lossy)
        .collect::<Vec<_>>()
        .join(",")
}

fn latency_cell(result: &SystemSummary) -> String {
    format!(
        "{:.2} / {:.1}",
        result.p50_us / 1000.0,
        result.p99_us / 1000.0
    )
}

fn cpu_cell(result: &SystemSummary) -> String {
    format!(
        "{:.0} + {:.0}",
        result.all_servers_cpu_us, result.client_cpu_us
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::HostInfo;
    use crate::summary::tests::run;

    #[test]
    fn thousands_are_separated() {
        for (rate, expected) in [
            (0.4, "0"),
            (999.0, "999"),
            (1_000.0, "1,000"),
            (1_234_567.0, "1,234,567"),
        ] {
            assert_eq!(format_thousands(rate), expected);
        }
    }

    #[test]
    fn sizes_are_formatted_exactly() {
        let formatted = [0, 1_000, 1_024, 1_536, 3 << 20].map(format_bytes);
        assert_eq!(
            formatted,
            ["0 bytes", "1000 bytes", "1 KiB", "1536 bytes", "3 MiB"]
        );
    }

    #[test]
    fn written_results_render_as_table_and_chart() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let (file, svg) = (
            dir.path().join("results.json"),
            dir.path().join("results.svg"),
        );
        let runs = vec![
            run(System::Holdfast, 1, "put", 300.0),
            run(System::Etcd, 1, "put", 100.0),
            run(System::Holdfast, 1, "get", 300.0),
        ];
        let written = ComparisonResults {
            date: "2026-12-20".to_owned(),
            build: "0fef4f8".to_owned(),
            host: HostInfo::for_tests(),
            ranges: 1,
            baseline_ranges: None,
            value_bytes: Some(64 << 10),
            rate: Some(1_500.0),
            summary: Summary::from_runs(&runs),
            runs,
        };
        written.write(&file).expect("write results");

        let results = [ComparisonResults::read(&file).expect("read results")];
        let table = table(&results).to_string();
        assert!(
            table.contains(
                "| put of 64 KiB at 1,500/s, 64 clients, 1 range | 300 (300–300), 2 \
                failed or unsent"
            ) && table.contains("**3.00**"),
            "{table}"
        );
        assert!(
            !table.contains("get"),
            "case measured on only one system must be omitted: {table}"
        );

        chart::draw(&results, &svg).expect("draw chart");
        let chart_svg = std::fs::read_to_string(&svg).expect("read chart");
        assert!(
            chart_svg.contains("1,500/s, 64 clients, 1 range") && chart_svg.contains("3.00"),
            "{chart_svg}"
        );
    }
}
