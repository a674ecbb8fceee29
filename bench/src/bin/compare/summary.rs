//! Aggregates the rounds of each case into medians, spread, and the ratio between the two systems.

use std::collections::BTreeMap;

use comfy_table::presets::UTF8_FULL_CONDENSED;
use comfy_table::{CellAlignment, Table};
use serde::{Deserialize, Serialize};

use crate::rounds::{RunResult, System};

/// Summaries of all cases, in the order in which they first ran.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) cases: Vec<CaseSummary>,
    /// The system that Holdfast is compared with.
    pub(crate) reference: System,
}

/// Summary of one workload at one client count.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CaseSummary {
    pub(crate) workload: String,
    pub(crate) clients: usize,
    pub(crate) systems: BTreeMap<System, SystemSummary>,
    /// Holdfast's median throughput divided by the reference system's. `None` if either was not
    /// measured.
    ratio: Option<f64>,
    /// The same ratio computed per round, which is less sensitive to drift in the machine's speed.
    ratio_of_rounds: Option<Spread>,
}

/// Median, minimum and maximum of a value over all rounds.
#[derive(Debug, Serialize, Deserialize)]
struct Spread {
    median: f64,
    min: f64,
    max: f64,
}

/// Results of one system in one case. Medians over the rounds are computed separately for each
/// field.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SystemSummary {
    pub(crate) operations_per_second: f64,
    pub(crate) operations_per_second_min: f64,
    pub(crate) operations_per_second_max: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    p999_us: f64,
    /// Total operations over all rounds that failed, or were scheduled but never sent.
    pub(crate) errors: u64,
    pub(crate) client_cpu_us: f64,
    server_cpu_us: BTreeMap<String, f64>,
    pub(crate) all_servers_cpu_us: f64,
    other_cores: f64,
}

impl Summary {
    pub(crate) fn from_runs(runs: &[RunResult]) -> Self {
        let mut keys: Vec<(&str, usize)> = Vec::new();
        for run in runs {
            let key = (run.report.workload.as_str(), run.report.clients);
            if !keys.contains(&key) {
                keys.push(key);
            }
        }
        let was_measured = |system: &System| runs.iter().any(|run| run.system == *system);
        let reference = System::REFERENCES
            .into_iter()
            .find(was_measured)
            .unwrap_or(System::Etcd);
        Self {
            reference,
            cases: keys
                .into_iter()
                .map(|(workload, clients)| {
                    CaseSummary::from_runs(runs, workload, clients, reference)
                })
                .collect(),
        }
    }

    /// Returns a table of throughput and latency, with one row per case.
    pub(crate) fn throughput_table(&self) -> Table {
        let mut table = new_table([
            "case",
            "clients",
            "Holdfast ops/s",
            "(min–max)",
            "p50 ms",
            "p99 ms",
            &format!("{} ops/s", self.reference.name()),
            "(min–max)",
            "p50 ms",
            "p99 ms",
            "ratio",
            "by round",
            "errors",
        ]);

        for case in &self.cases {
            let mut row = vec![case.workload.clone(), case.clients.to_string()];
            for system in [System::Holdfast, self.reference] {
                row.extend(
                    case.systems
                        .get(&system)
                        .map_or_else(|| [const { String::new() }; 4], SystemSummary::cells),
                );
            }
            row.push(
                case.ratio
                    .map(|ratio| format!("{ratio:.2}"))
                    .unwrap_or_default(),
            );
            let by_round = case.ratio_of_rounds.as_ref().map(Spread::cell);
            row.push(by_round.unwrap_or_default());
            row.push(
                case.systems
                    .values()
                    .map(|result| result.errors)
                    .sum::<u64>()
                    .to_string(),
            );
            table.add_row(row);
        }
        table
    }

    /// Returns a table of CPU time per operation, with one row per case and system.
    pub(crate) fn cpu_table(&self) -> Table {
        let mut table = new_table([
            "case",
            "clients",
            "system",
            "client",
            "servers",
            "per process",
            "other cores",
        ]);

        for case in &self.cases {
            for (system, result) in &case.systems {
                let per_process: Vec<_> = result
                    .server_cpu_us
                    .iter()
                    .map(|(name, cpu_time)| format!("{name} {cpu_time:.1}"))
                    .collect();
                table.add_row([
                    case.workload.clone(),
                    case.clients.to_string(),
                    system.name().to_owned(),
                    format!("{:.1}", result.client_cpu_us),
                    format!("{:.1}", result.all_servers_cpu_us),
                    per_process.join(", "),
                    format!("{:.2}", result.other_cores),
                ]);
            }
        }
        table
    }
}

impl CaseSummary {
    fn from_runs(runs: &[RunResult], workload: &str, clients: usize, reference: System) -> Self {
        let runs: Vec<_> = runs
            .iter()
            .filter(|run| run.report.workload == workload && run.report.clients == clients)
            .collect();
        let mut systems = BTreeMap::new();
        for system in [System::Holdfast, reference] {
            let system_runs: Vec<_> = runs
                .iter()
                .copied()
                .filter(|run| run.system == system)
                .collect();
            if !system_runs.is_empty() {
                systems.insert(system, SystemSummary::from_runs(&system_runs));
            }
        }

        let rate = |system| {
            systems
                .get(&system)
                .map(|result: &SystemSummary| result.operations_per_second)
        };
        let ratio = match (rate(System::Holdfast), rate(reference)) {
            (Some(holdfast), Some(reference)) if reference > 0.0 => Some(holdfast / reference),
            _ => None,
        };

        Self {
            workload: workload.to_owned(),
            clients,
            systems,
            ratio,
            ratio_of_rounds: Spread::from_values(ratios(&runs, reference)),
        }
    }
}

/// Returns Holdfast's throughput divided by the reference system's, for each round that measured
/// both.
fn ratios(runs: &[&RunResult], reference: System) -> Vec<f64> {
    let rates = |system: System| -> BTreeMap<u32, f64> {
        let system_runs = runs.iter().filter(|run| run.system == system);
        system_runs
            .map(|run| (run.round, run.report.operations_per_second))
            .collect()
    };
    let (holdfast, reference) = (rates(System::Holdfast), rates(reference));
    holdfast
        .into_iter()
        .filter_map(|(round, rate)| {
            Some(
                rate / reference
                    .get(&round)
                    .filter(|reference| **reference > 0.0)?,
            )
        })
        .collect()
}

impl Spread {
    fn from_values(values: Vec<f64>) -> Option<Self> {
        let min = values.iter().copied().reduce(f64::min)?;
        let max = values.iter().copied().reduce(f64::max)?;
        let median = median(values);
        Some(Self { median, min, max })
    }

    fn cell(&self) -> String {
        let Self { median, min, max } = self;
        format!("{median:.2} ({min:.2}–{max:.2})")
    }
}

impl SystemSummary {
    fn from_runs(runs: &[&RunResult]) -> Self {
        let median_of = |metric: &dyn Fn(&RunResult) -> f64| {
            median(runs.iter().map(|run| metric(run)).collect())
        };
        let rates = || runs.iter().map(|run| run.report.operations_per_second);
        let names = runs.iter().flat_map(|run| run.server_cpu_us.keys());
        let cpu_time = |name: &String| {
            median_of(&|run| run.server_cpu_us.get(name).copied().unwrap_or_default())
        };
        Self {
            operations_per_second: median(rates().collect()),
            operations_per_second_min: rates().fold(f64::INFINITY, f64::min),
            operations_per_second_max: rates().fold(0.0, f64::max),
            p50_us: median_of(&|run| run.report.latency.p50_us as f64),
            p99_us: median_of(&|run| run.report.latency.p99_us as f64),
            p999_us: median_of(&|run| run.report.latency.p999_us as f64),
            errors: runs
                .iter()
                .map(|run| run.report.error_count() + run.report.unsent)
                .sum(),
            client_cpu_us: median_of(&|run| run.client_cpu_us),
            server_cpu_us: names.map(|name| (name.clone(), cpu_time(name))).collect(),
            all_servers_cpu_us: median_of(&|run| run.server_cpu_us.values().sum()),
            other_cores: median_of(&|run| run.other_cores),
        }
    }

    fn cells(&self) -> [String; 4] {
        [
            format!("{:.0}", self.operations_per_second),
            format!(
                "{:.0}–{:.0}",
                self.operations_per_second_min, self.operations_per_second_max
            ),
            format!("{:.2}", self.p50_us / 1000.0),
            format!("{:.2}", self.p99_us / 1000.0),
        ]
    }
}

/// Returns the median, or zero if `values` is empty.
fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => 0.0,
        count if count % 2 == 1 => values[middle],
        _ => f64::midpoint(values[middle - 1], values[middle]),
    }
}

fn new_table<const COLUMNS: usize>(header: [&str; COLUMNS]) -> Table {
    let mut table = Table::new();
    table.load_preset(UTF8_FULL_CONDENSED).set_header(header);
    table
        .column_iter_mut()
        .skip(1)
        .for_each(|column| column.set_cell_alignment(CellAlignment::Right));
    table
}

#[cfg(test)]
pub(crate) mod tests {
    use holdfast_bench::{Latency, RunReport};

    use super::*;

    pub(crate) fn run(system: System, round: u32, workload: &str, rate: f64) -> RunResult {
        let latency = Latency {
            mean_us: 1.0,
            p50_us: 500,
            p90_us: 1,
            p99_us: 1500,
            p999_us: 1,
            max_us: 1,
        };
        let report = RunReport {
            target: system.name(),
            workload: workload.to_owned(),
            clients: 64,
            rate: None,
            value_bytes: 128,
            keys: 10,
            seconds: 1.0,
            operations: rate as u64,
            operations_per_second: rate,
            latency,
            by_operation: BTreeMap::new(),
            not_found: 0,
            errors: BTreeMap::from([("timeout".to_owned(), 1)]),
            unsent: 1,
            total_operations: rate as u64,
        };
        let server_cpu_us = BTreeMap::from([("a".to_owned(), 10.0), ("b".to_owned(), 5.0)]);
        RunResult {
            system,
            round,
            report,
            client_cpu_us: 8.0,
            server_cpu_us,
            other_cores: 0.1,
        }
    }

    #[test]
    fn median_of_empty_odd_and_even_inputs() {
        assert_eq!(median(vec![]), 0.0);
        assert_eq!(median(vec![3.0]), 3.0);
        assert_eq!(median(vec![9.0, 1.0, 5.0]), 5.0);
        assert_eq!(median(vec![4.0, 1.0, 2.0, 9.0]), 3.0);
    }

    #[test]
    fn cases_keep_their_order_and_compare_medians() {
        let mut runs = Vec::new();
        for (round, holdfast, etcd) in [(1, 300.0, 90.0), (2, 200.0, 100.0), (3, 100.0, 110.0)] {
            runs.push(run(System::Etcd, round, "put", etcd));
            runs.push(run(System::Holdfast, round, "put", holdfast));
            runs.push(run(System::Etcd, round, "get", etcd));
        }
        let summary = Summary::from_runs(&runs);
        let [put, get] = &summary.cases[..] else {
            panic!("expected two cases: {summary:?}")
        };
        assert_eq!(
            (
                put.workload.as_str(),
                put.ratio,
                get.workload.as_str(),
                get.ratio
            ),
            ("put", Some(2.0), "get", None)
        );
        let by_round = put.ratio_of_rounds.as_ref().map(Spread::cell);
        assert_eq!(by_round.as_deref(), Some("2.00 (0.91–3.33)"));
        assert!(get.ratio_of_rounds.is_none());
        let result = &put.systems[&System::Holdfast];
        assert_eq!(
            (
                result.operations_per_second_min,
                result.operations_per_second_max
            ),
            (100.0, 300.0)
        );
        assert_eq!((result.errors, result.all_servers_cpu_us), (6, 15.0));
    }

    #[test]
    fn tables_show_every_case() {
        let summary = Summary::from_runs(&[
            run(System::Holdfast, 1, "put", 300.0),
            run(System::Etcd, 1, "put", 100.0),
        ]);
        let text = summary.throughput_table().to_string();
        assert!(
            text.contains("3.00") && text.contains("300–300") && text.contains("1.50"),
            "{text}"
        );
        let text = summary.cpu_table().to_string();
        assert!(
            text.contains("a 10.0, b 5.0") && text.contains("15.0"),
            "{text}"
        );
    }
}
