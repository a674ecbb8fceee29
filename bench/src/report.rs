//! Results of a run, as JSON and as a table.

use std::collections::BTreeMap;
use std::fmt;

use comfy_table::presets::UTF8_FULL_CONDENSED;
use comfy_table::{CellAlignment, Table};
use hdrhistogram::Histogram;
use serde::Serialize;

use crate::recorder::Recorder;
use crate::session::Target;
use crate::workload::Workload;

/// The results of one run.
#[derive(Clone, Debug, Serialize)]
pub struct RunReport {
    /// Name of the system under test, such as `holdfast` or `etcd API`.
    pub target: &'static str,
    /// Name of the workload.
    pub workload: String,
    /// Number of concurrent clients.
    pub clients: usize,
    /// Target rate in requests per second. `None` for a closed loop.
    pub rate: Option<f64>,
    /// Value size, in bytes.
    pub value_bytes: usize,
    /// Number of keys in the key set.
    pub keys: usize,
    /// Length of the measurement window, in seconds.
    pub seconds: f64,
    /// The successful operations that were scheduled within the window.
    #[serde(flatten)]
    pub total: OperationReport,
    /// Results for each kind of operation: `read`, `update` or `scan`.
    pub by_operation: BTreeMap<&'static str, OperationReport>,
    /// Successful reads of missing keys. Included in `operations`.
    pub not_found: u64,
    /// Failed operations and checks of the whole run, by message. Not included in `operations`.
    pub errors: BTreeMap<String, u64>,
    /// Number of `errors` that are failed checks of a response or of the data.
    pub failed_checks: u64,
    /// Operations scheduled but never sent, because the target fell behind (open loop only).
    pub unsent: u64,
    /// Successful operations of the whole run, including the warm-up.
    pub total_operations: u64,
}

/// Results for a set of successful operations.
#[derive(Clone, Debug, Serialize)]
pub struct OperationReport {
    /// Number of operations.
    pub operations: u64,
    /// Operations per second.
    pub operations_per_second: f64,
    /// Latency of those operations.
    pub latency: Latency,
}

/// A latency distribution, in microseconds. All zero if there were no operations.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Latency {
    /// Arithmetic mean.
    pub mean_us: f64,
    /// Median.
    pub p50_us: u64,
    /// 90th percentile.
    pub p90_us: u64,
    /// 99th percentile.
    pub p99_us: u64,
    /// 99.9th percentile.
    pub p999_us: u64,
    /// Maximum.
    pub max_us: u64,
}

impl RunReport {
    pub(crate) fn new(workload: &Workload, target: &Target, recorder: Recorder) -> Self {
        let seconds = workload.duration.as_secs_f64();
        let summarize = |histogram: &Histogram<u64>| OperationReport {
            operations: histogram.len(),
            operations_per_second: histogram.len() as f64 / seconds,
            latency: Latency::from_histogram(histogram),
        };
        let latencies = recorder.latencies.iter();
        let by_operation = latencies.map(|(kind, histogram)| (*kind, summarize(histogram)));

        Self {
            target: target.name(),
            workload: workload.kind.to_string(),
            clients: workload.clients,
            rate: workload.rate,
            value_bytes: workload.value_bytes,
            keys: workload.keys,
            seconds,
            total: summarize(&recorder.total()),
            by_operation: by_operation.collect(),
            not_found: recorder.not_found,
            errors: recorder.errors,
            failed_checks: recorder.failed_checks,
            unsent: recorder.unsent,
            total_operations: recorder.total_operations,
        }
    }

    /// Returns the total number of failed operations.
    pub fn error_count(&self) -> u64 {
        self.errors.values().sum()
    }

    /// Formats the report as a table, with a row for each kind of operation and one for the total.
    fn table(&self) -> Table {
        let mut table = Table::new();
        table.load_preset(UTF8_FULL_CONDENSED);
        table.set_header([
            "operation",
            "count",
            "ops/s",
            "p50 ms",
            "p90 ms",
            "p99 ms",
            "p99.9 ms",
            "max ms",
        ]);
        table
            .column_iter_mut()
            .skip(1)
            .for_each(|column| column.set_cell_alignment(CellAlignment::Right));

        if self.by_operation.len() > 1 {
            for (name, operation) in &self.by_operation {
                table.add_row(row(name, operation));
            }
        }
        table.add_row(row(&self.workload, &self.total));
        table
    }
}

impl fmt::Display for RunReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = match self.rate {
            Some(rate) => format!("open loop, target {rate} ops/s"),
            None => "closed loop".to_owned(),
        };
        writeln!(
            formatter,
            "{}: {}, {} clients, {mode}, {} keys of {} bytes, {} s",
            self.target, self.workload, self.clients, self.keys, self.value_bytes, self.seconds
        )?;
        writeln!(formatter, "{}", self.table())?;

        if self.not_found > 0 {
            writeln!(formatter, "reads of missing keys: {}", self.not_found)?;
        }
        if self.unsent > 0 {
            writeln!(
                formatter,
                "unsent requests (target fell behind): {}",
                self.unsent
            )?;
        }
        write!(formatter, "errors: {}", self.error_count())?;
        self.errors
            .iter()
            .try_for_each(|(kind, count)| write!(formatter, "\n  {kind}: {count}"))
    }
}

impl Latency {
    fn from_histogram(histogram: &Histogram<u64>) -> Self {
        Self {
            mean_us: histogram.mean(),
            p50_us: histogram.value_at_quantile(0.5),
            p90_us: histogram.value_at_quantile(0.9),
            p99_us: histogram.value_at_quantile(0.99),
            p999_us: histogram.value_at_quantile(0.999),
            max_us: histogram.max(),
        }
    }
}

fn row(name: &str, report: &OperationReport) -> [String; 8] {
    let latency = report.latency;
    let millis = |micros: u64| format!("{:.2}", micros as f64 / 1000.0);
    [
        name.to_owned(),
        report.operations.to_string(),
        format!("{:.0}", report.operations_per_second),
        millis(latency.p50_us),
        millis(latency.p90_us),
        millis(latency.p99_us),
        millis(latency.p999_us),
        millis(latency.max_us),
    ]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    fn target() -> Target {
        Target::etcd(&["127.0.0.1:1"]).expect("valid address")
    }

    use clap::Parser;

    use super::*;
    use crate::error::Failure;
    use crate::recorder::Outcome;

    fn report() -> RunReport {
        let mut workload = Workload::parse_from(["bench"]);
        workload.duration = Duration::from_secs(2);
        let mut recorder = Recorder::default();
        for micros in 1..=100 {
            recorder.record(Outcome::Read, Duration::from_micros(micros));
            recorder.record(Outcome::Updated, Duration::from_millis(micros));
        }
        recorder.record_error(&Failure::Status(503).into());
        RunReport::new(&workload, &target(), recorder)
    }

    #[test]
    fn report_has_per_operation_and_total_results() {
        let report = report();
        assert_eq!(
            (
                report.total.operations,
                report.total.operations_per_second,
                report.error_count()
            ),
            (200, 100.0, 1)
        );
        let read = &report.by_operation["read"];
        assert_eq!(
            (
                read.operations,
                read.latency.p50_us,
                read.latency.p99_us,
                read.latency.max_us
            ),
            (100, 50, 99, 100)
        );
        let update = report.by_operation["update"].latency.p50_us;
        assert!(
            (50_000..50_100).contains(&update),
            "expected 50 ms to three significant digits: {update}"
        );
    }

    #[test]
    fn json_field_names_include_units() {
        let json = serde_json::to_value(report()).expect("serializable");
        assert_eq!(json["operations"], 200);
        assert_eq!(json["workload"], "mixed");
        assert_eq!(json["errors"]["status 503"], 1);
        assert_eq!(json["by_operation"]["read"]["latency"]["p99_us"], 99);
    }

    #[test]
    fn table_has_a_row_per_operation() {
        let text = report().to_string();
        for expected in [
            "read",
            "update",
            "mixed",
            "p99.9 ms",
            "errors: 1",
            "status 503: 1",
        ] {
            assert!(text.contains(expected), "{expected} in\n{text}");
        }
    }

    #[test]
    fn empty_run_reports_zeroes() {
        let report = RunReport::new(
            &Workload::parse_from(["bench"]),
            &target(),
            Recorder::default(),
        );
        assert_eq!(
            (
                report.total.operations,
                report.total.latency.p99_us,
                report.total.latency.mean_us
            ),
            (0, 0, 0.0)
        );
        assert!(report.to_string().contains("errors: 0"));
    }
}
