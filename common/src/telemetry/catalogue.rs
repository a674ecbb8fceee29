//! Metric definitions. Each metric is declared once, in a table that provides its Prometheus
//! description, generates `docs/reference/metrics.md`, and lets tests verify a process's `/metrics`
//! output.

use std::fmt;

use metrics::Unit;

/// The Prometheus type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    /// Increases monotonically until the process exits.
    Counter,
    /// Can increase and decrease.
    Gauge,
    /// Counts observations in buckets.
    Histogram,
}

impl fmt::Display for MetricKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        })
    }
}

/// The possible values of a label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabelValues {
    /// A fixed set. A series exists for each value from startup.
    OneOf(&'static [&'static str]),
    /// Values known only at run time, with a description. A series is created when its value first
    /// occurs.
    Dynamic(&'static str),
}

/// The definition of a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Label {
    /// The label's name.
    pub name: &'static str,
    /// The label's possible values.
    pub values: LabelValues,
}

impl Label {
    /// Defines a label with a fixed set of values.
    pub const fn one_of(name: &'static str, values: &'static [&'static str]) -> Self {
        let values = LabelValues::OneOf(values);
        Self { name, values }
    }

    /// Defines a label whose values are known only at run time.
    pub const fn dynamic(name: &'static str, description: &'static str) -> Self {
        let values = LabelValues::Dynamic(description);
        Self { name, values }
    }
}

/// The definition of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metric {
    /// The metric's name. It ends in the unit, followed by `_total` for a counter.
    pub name: &'static str,
    /// The metric's type.
    pub kind: MetricKind,
    /// The metric's labels. Each combination of values is one series.
    pub labels: &'static [Label],
    /// Help text of one or two sentences.
    pub help: &'static str,
}

impl Metric {
    /// Defines a counter.
    pub const fn counter(name: &'static str, labels: &'static [Label], help: &'static str) -> Self {
        Self::new(MetricKind::Counter, name, labels, help)
    }

    /// Defines a gauge.
    pub const fn gauge(name: &'static str, labels: &'static [Label], help: &'static str) -> Self {
        Self::new(MetricKind::Gauge, name, labels, help)
    }

    /// Defines a histogram.
    pub const fn histogram(
        name: &'static str,
        labels: &'static [Label],
        help: &'static str,
    ) -> Self {
        Self::new(MetricKind::Histogram, name, labels, help)
    }

    const fn new(
        kind: MetricKind,
        name: &'static str,
        labels: &'static [Label],
        help: &'static str,
    ) -> Self {
        Self {
            name,
            kind,
            labels,
            help,
        }
    }

    /// Returns the unit, derived from the name's suffix.
    pub fn unit(&self) -> Unit {
        let name = self.name.strip_suffix("_total").unwrap_or(self.name);
        if name.ends_with("_seconds") {
            Unit::Seconds
        } else if name.ends_with("_bytes") {
            Unit::Bytes
        } else if name.ends_with("_per_second") {
            Unit::CountPerSecond
        } else {
            Unit::Count
        }
    }

    /// Returns the unit as human-readable text.
    pub fn unit_name(&self) -> &'static str {
        match self.unit() {
            Unit::Seconds => "seconds",
            Unit::Bytes => "bytes",
            Unit::CountPerSecond => "per second",
            _ => "count",
        }
    }

    /// Returns true if all labels have fixed values, so that every series exists from startup.
    pub fn has_fixed_labels(&self) -> bool {
        let is_fixed = |label: &Label| matches!(label.values, LabelValues::OneOf(_));
        self.labels.iter().all(is_fixed)
    }
}

/// Registers the unit and help text of each metric with the installed recorder.
pub fn describe(metrics: &[Metric]) {
    for metric in metrics {
        let (name, unit, help) = (metric.name, metric.unit(), metric.help);
        match metric.kind {
            MetricKind::Counter => metrics::describe_counter!(name, unit, help),
            MetricKind::Gauge => metrics::describe_gauge!(name, unit, help),
            MetricKind::Histogram => metrics::describe_histogram!(name, unit, help),
        }
    }
}

/// Metrics exported by every process.
pub const COMMON_METRICS: &[Metric] = &[
    Metric::gauge(
        "holdfast_wall_clock_seconds",
        &[],
        "Wall-clock time of the process when scraped, in seconds since the Unix epoch. Subtract \
         the sample's `timestamp()` to get the clock skew.",
    ),
    Metric::gauge(
        "holdfast_build_info",
        &[
            Label::dynamic("version", "the build version"),
            Label::dynamic("commit", "the commit that was built, or `unknown`"),
            Label::dynamic("role", "`placement`, `store` or `router`"),
        ],
        "Build information. The value is always 1.",
    ),
    Metric::gauge(
        "holdfast_insecure",
        &[],
        "1 if the process was started with `--insecure`, so that its traffic can be read and \
         forged; otherwise 0.",
    ),
    Metric::counter(
        "holdfast_access_decisions_total",
        &[Label::one_of("decision", &ACCESS_DECISIONS)],
        "Access control decisions: rejected requests by reason, and changes allowed by placement \
         members.",
    ),
    Metric::counter(
        "holdfast_tls_reloads_total",
        &[Label::one_of("result", &RELOAD_RESULTS)],
        "Attempts to reload changed TLS certificate files, by result.",
    ),
    Metric::gauge(
        "holdfast_tls_certificate_not_after_seconds",
        &[],
        "Expiry time of the process's certificate, in seconds since the Unix epoch; 0 without a \
         certificate.",
    ),
    Metric::counter(
        "holdfast_log_lines_dropped_total",
        &[],
        "Log lines dropped because standard error was not read fast enough.",
    ),
];

/// Values of the `decision` label.
const ACCESS_DECISIONS: [&str; 7] = [
    "allowed",
    "missing",
    "malformed",
    "unknown",
    "expired",
    "no_grant",
    "forbidden",
];

/// Values of the `result` label for certificate reloads.
const RELOAD_RESULTS: [&str; 2] = ["ok", "failed"];

/// Initializes the access, TLS and logging series to zero, so that they exist before the first
/// event.
pub(super) fn init_series() {
    for decision in ACCESS_DECISIONS {
        metrics::counter!("holdfast_access_decisions_total", "decision" => decision).absolute(0);
    }
    for result in RELOAD_RESULTS {
        metrics::counter!("holdfast_tls_reloads_total", "result" => result).absolute(0);
    }
    metrics::counter!("holdfast_log_lines_dropped_total").absolute(0);
    metrics::gauge!("holdfast_insecure").set(0.0);
    metrics::gauge!("holdfast_tls_certificate_not_after_seconds").set(0.0);
}

/// Operating system statistics for the process, under the standard names of the Prometheus client
/// libraries.
pub const PROCESS_METRICS: &[Metric] = &[
    Metric::counter(
        "process_cpu_seconds_total",
        &[],
        "Total user and system CPU time.",
    ),
    Metric::gauge(
        "process_max_fds",
        &[],
        "Maximum number of open file descriptors.",
    ),
    Metric::gauge("process_open_fds", &[], "Number of open file descriptors."),
    Metric::gauge(
        "process_resident_memory_bytes",
        &[],
        "Resident memory size.",
    ),
    Metric::gauge(
        "process_start_time_seconds",
        &[],
        "Start time of the process, in seconds since the Unix epoch.",
    ),
    Metric::gauge("process_threads", &[], "Number of threads."),
    Metric::gauge("process_virtual_memory_bytes", &[], "Virtual memory size."),
    Metric::gauge(
        "process_virtual_memory_max_bytes",
        &[],
        "Maximum virtual memory size.",
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_is_derived_from_the_name() {
        let metric = |name| Metric::counter(name, &[], "");
        assert_eq!(metric("holdfast_a_seconds").unit(), Unit::Seconds);
        assert_eq!(metric("holdfast_a_bytes_total").unit(), Unit::Bytes);
        assert_eq!(metric("holdfast_a_per_second").unit(), Unit::CountPerSecond);
        assert_eq!(metric("holdfast_a_total").unit(), Unit::Count);
    }

    #[test]
    fn dynamic_label_is_not_fixed() {
        assert!(!COMMON_METRICS[1].has_fixed_labels());
        assert!(PROCESS_METRICS.iter().all(Metric::has_fixed_labels));
    }
}
