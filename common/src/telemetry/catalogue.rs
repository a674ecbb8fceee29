//! Metric definitions, as produced by [`declare_metrics!`](crate::declare_metrics). They provide
//! the Prometheus descriptions. Tests generate `docs/reference/metrics.md` from them, and check a
//! process's `/metrics` output against them.

use metrics::Unit;

/// The Prometheus type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum MetricKind {
    /// Increases monotonically until the process exits.
    Counter,
    /// Can increase and decrease.
    Gauge,
    /// A gauge whose series exist only [while a guard is held](super::scoped), for labels that come
    /// and go, such as stores.
    #[strum(serialize = "gauge")]
    ScopedGauge,
    /// Like `ScopedGauge`, but exposed as a counter.
    #[strum(serialize = "counter")]
    ScopedCounter,
    /// Counts observations in buckets.
    Histogram,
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
    /// The label of metrics that several roles of a server record.
    pub const ROLE: Self = Self {
        name: "role",
        values: LabelValues::Dynamic("the role that recorded it"),
    };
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
}

/// Registers the unit and help text of each metric with the installed recorder.
pub fn describe(metrics: &[Metric]) {
    for metric in metrics {
        let name = metric.name;
        let unit = metric.unit();
        let help = metric.help;
        match metric.kind {
            MetricKind::Counter => metrics::describe_counter!(name, unit, help),
            MetricKind::Gauge => metrics::describe_gauge!(name, unit, help),
            // These bypass the recorder, which cannot remove a series.
            MetricKind::ScopedGauge | MetricKind::ScopedCounter => {}
            MetricKind::Histogram => metrics::describe_histogram!(name, unit, help),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_is_derived_from_the_name() {
        let metric = |name| Metric {
            name,
            kind: MetricKind::Counter,
            labels: &[],
            help: "",
        };
        assert_eq!(metric("holdfast_a_seconds").unit(), Unit::Seconds);
        assert_eq!(metric("holdfast_a_bytes_total").unit(), Unit::Bytes);
        assert_eq!(metric("holdfast_a_per_second").unit(), Unit::CountPerSecond);
        assert_eq!(metric("holdfast_a_total").unit(), Unit::Count);
    }
}
