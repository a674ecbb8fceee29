//! `compare report`: results of one or several comparisons as the table and the picture that documents carry.

use std::path::PathBuf;

use clap::Args;
use comfy_table::Table;
use comfy_table::presets::ASCII_MARKDOWN;

use crate::chart;
use crate::results::Results;
use crate::rounds::System;
use crate::summary::{Case, Side, Summary};

/// Print results as a Markdown table, and draw them
#[derive(Args)]
pub(crate) struct Report {
    /// Files that `compare --json` wrote, in the order in which they are shown
    #[arg(required = true)]
    results: Vec<PathBuf>,
    /// Also draw throughput and p99 beside the other system's, into this file
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

impl Report {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let results = self
            .results
            .iter()
            .map(|file| Results::read(file))
            .collect::<anyhow::Result<Vec<_>>>()?;
        for Results {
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

/// A line for each case that has both systems.
fn table(results: &[Results]) -> Table {
    let rival = results
        .first()
        .map_or(System::Etcd, |results| results.summary.rival)
        .name();
    let mut table = Table::new();
    table.load_preset(ASCII_MARKDOWN).set_header([
        "case",
        "Holdfast ops/s (min–max)",
        "p50 / p99 ms",
        &format!("{rival} ops/s (min–max)"),
        "p50 / p99 ms",
        "ratio",
        "p99",
        &format!("servers + client, µs/op ({rival})"),
    ]);
    for (results, case, holdfast, rival) in cases(results) {
        table.add_row([
            label(results, case),
            rates(holdfast),
            latencies(holdfast),
            rates(rival),
            latencies(rival),
            format!(
                "**{:.2}**",
                holdfast.operations_per_second / rival.operations_per_second
            ),
            format!("{:.2} ×", holdfast.p99_us / rival.p99_us),
            format!("{} ({})", costs(holdfast), costs(rival)),
        ]);
    }
    table
}

/// Every case with its two sides, Holdfast's first; cases in which only one system was measured are left out.
pub(crate) fn cases(results: &[Results]) -> impl Iterator<Item = (&Results, &Case, &Side, &Side)> {
    results.iter().flat_map(|results| {
        let Summary { cases, rival } = &results.summary;
        cases.iter().filter_map(move |case| {
            let side = |system| case.systems.get(system);
            Some((results, case, side(&System::Holdfast)?, side(rival)?))
        })
    })
}

/// `put, 64 clients, 8 ranges`; or `1000 and 10 ranges`, where the baseline had another number, which is the second. Values of an unusual length
/// are named, and the rate of an open loop: `put of 64 KiB at 500/s, …`.
pub(crate) fn label(results: &Results, case: &Case) -> String {
    let plural = |count: usize| if count == 1 { "" } else { "s" };
    let ranges = match results.baseline_ranges {
        Some(others) => format!("{} and {others} ranges", results.ranges),
        None => format!("{} range{}", results.ranges, plural(results.ranges as usize)),
    };
    let (workload, clients) = (&case.workload, case.clients);
    let values = results
        .value_bytes
        .map(|bytes| format!(" of {}", in_units(bytes)));
    let rate = results.rate.map(|rate| format!(" at {}/s", in_thousands(rate)));
    let unusual: String = values.into_iter().chain(rate).collect();
    format!(
        "{workload}{unusual}, {clients} client{}, {ranges}",
        plural(clients)
    )
}

/// `64 KiB`: in the largest unit that leaves no fraction.
fn in_units(bytes: usize) -> String {
    let units = [(1 << 20, "MiB"), (1 << 10, "KiB")];
    let fitting = units
        .into_iter()
        .find(|(unit, _)| bytes >= *unit && bytes.is_multiple_of(*unit));
    let (unit, name) = fitting.unwrap_or((1, "bytes"));
    format!("{} {name}", bytes / unit)
}

/// Operations a second count those that succeeded, so it is said here if some did not.
fn rates(side: &Side) -> String {
    let [median, min, max] = [
        side.operations_per_second,
        side.operations_per_second_min,
        side.operations_per_second_max,
    ]
    .map(in_thousands);
    match side.errors {
        0 => format!("{median} ({min}–{max})"),
        errors => format!("{median} ({min}–{max}), {} not done", in_thousands(errors as f64)),
    }
}

/// `12,345`.
fn in_thousands(rate: f64) -> String {
    let digits = format!("{rate:.0}");
    let groups = digits.as_bytes().rchunks(3).rev();
    groups.map(String::from_utf8_lossy).collect::<Vec<_>>().join(",")
}

fn latencies(side: &Side) -> String {
    format!("{:.2} / {:.1}", side.p50_us / 1000.0, side.p99_us / 1000.0)
}

fn costs(side: &Side) -> String {
    format!("{:.0} + {:.0}", side.all_servers_cpu_us, side.client_cpu_us)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::Host;
    use crate::summary::tests::run;

    #[test]
    fn thousands_are_set_apart() {
        for (rate, expected) in [
            (0.4, "0"),
            (999.0, "999"),
            (1_000.0, "1,000"),
            (1_234_567.0, "1,234,567"),
        ] {
            assert_eq!(in_thousands(rate), expected);
        }
    }

    #[test]
    fn lengths_are_told_exactly() {
        let told = [0, 1_000, 1_024, 1_536, 3 << 20].map(in_units);
        assert_eq!(told, ["0 bytes", "1000 bytes", "1 KiB", "1536 bytes", "3 MiB"]);
    }

    #[test]
    fn what_was_written_is_shown() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (file, svg) = (dir.path().join("results.json"), dir.path().join("results.svg"));
        let runs = vec![
            run(System::Holdfast, 1, "put", 300.0),
            run(System::Etcd, 1, "put", 100.0),
            run(System::Holdfast, 1, "get", 300.0),
        ];
        let measured = Results {
            date: "2026-12-20".to_owned(),
            build: "0fef4f8".to_owned(),
            host: Host::for_tests(),
            ranges: 1,
            baseline_ranges: None,
            value_bytes: Some(64 << 10),
            rate: Some(1_500.0),
            summary: Summary::of(&runs),
            runs,
        };
        measured.write(&file).expect("a file");

        let results = [Results::read(&file).expect("the same file")];
        let table = table(&results).to_string();
        assert!(
            table.contains("| put of 64 KiB at 1,500/s, 64 clients, 1 range | 300 (300–300), 2 not done")
                && table.contains("**3.00**"),
            "{table}"
        );
        assert!(!table.contains("get"), "measured on one system: {table}");

        chart::draw(&results, &svg).expect("a picture");
        let picture = std::fs::read_to_string(&svg).expect("the picture");
        assert!(
            picture.contains("1,500/s, 64 clients, 1 range") && picture.contains("3.00"),
            "{picture}"
        );
    }
}
