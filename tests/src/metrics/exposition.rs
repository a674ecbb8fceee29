//! Checks a process's Prometheus exposition against its metric definitions.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::telemetry::catalogue::{Label, LabelValues, Metric, MetricKind};

/// Maximum number of series that a process may expose. Prometheus storage and scrape time grow with
/// this number.
pub const MAX_SERIES: usize = 3_000;

/// The labels of a series, excluding the bucket label `le`.
type Labels = BTreeMap<String, String>;

/// A parsed exposition in the Prometheus text format.
#[derive(Debug, Default)]
pub struct Exposition {
    kinds: BTreeMap<String, String>,
    helps: BTreeMap<String, String>,
    /// Series by metric name. Histogram names have no `_bucket`, `_sum` or `_count` suffix.
    series: BTreeMap<String, BTreeSet<Labels>>,
    samples: usize,
}

impl Exposition {
    /// Parses an exposition. Malformed lines are skipped, so their metrics are later reported as
    /// missing.
    pub fn parse(text: &str) -> Self {
        let mut parsed = Self::default();
        for line in text.lines().filter(|line| !line.is_empty()) {
            if let Some(comment) = line.strip_prefix("# ") {
                parsed.parse_comment(comment);
            } else {
                parsed.parse_sample(line);
            }
        }
        parsed
    }

    fn parse_comment(&mut self, comment: &str) {
        let mut words = comment.splitn(3, ' ');
        let keyword = words.next();
        let name = words.next();
        let text = words.next();
        let (Some(name), Some(text)) = (name, text) else {
            return;
        };
        let entries = match keyword {
            Some("TYPE") => &mut self.kinds,
            Some("HELP") => &mut self.helps,
            _ => return,
        };
        entries.insert(name.to_owned(), text.to_owned());
    }

    fn parse_sample(&mut self, line: &str) {
        let Some((series, _value)) = line.rsplit_once(' ') else {
            return;
        };
        let (name, labels) = series.split_once('{').map_or((series, ""), |(name, rest)| {
            (name, rest.trim_end_matches('}'))
        });
        let mut labels: Labels = labels
            .split(',')
            .filter_map(|label| label.split_once('='))
            .map(|(name, value)| (name.to_owned(), value.trim_matches('"').to_owned()))
            .collect();
        labels.remove("le");
        self.samples += 1;
        let name = self.metric_name(name).to_owned();
        self.series.entry(name).or_default().insert(labels);
    }

    fn metric_name<'a>(&self, sample: &'a str) -> &'a str {
        ["_bucket", "_sum", "_count"]
            .iter()
            .filter_map(|suffix| sample.strip_suffix(suffix))
            .find(|name| {
                self.kinds
                    .get(*name)
                    .is_some_and(|kind| kind == "histogram")
            })
            .unwrap_or(sample)
    }

    /// Returns the number of samples, each of which is one series in Prometheus.
    pub fn samples(&self) -> usize {
        self.samples
    }

    /// Returns every mismatch between the exposition and `tables`. A metric with dynamic labels may
    /// be absent. Every exposed metric must be defined, and fixed labels must use their declared
    /// values.
    pub fn differences(&self, tables: &[&[Metric]]) -> Vec<String> {
        let definitions: BTreeMap<_, _> = tables
            .iter()
            .flat_map(|table| table.iter())
            .map(|metric| (metric.name, metric))
            .collect();
        let unknown = self
            .series
            .keys()
            .filter(|name| !definitions.contains_key(name.as_str()));
        let mut problems: Vec<_> = unknown
            .map(|name| format!("{name} is not described"))
            .collect();
        for metric in definitions.values() {
            match self.series.get(metric.name) {
                Some(series) => self.compare(metric, series, &mut problems),
                None if has_fixed_labels(metric) => {
                    problems.push(format!("{} is missing", metric.name))
                }
                None => {}
            }
        }
        if self.samples > MAX_SERIES {
            problems.push(format!("{} series, more than {MAX_SERIES}", self.samples));
        }
        problems
    }

    fn compare(&self, metric: &Metric, series: &BTreeSet<Labels>, problems: &mut Vec<String>) {
        let name = metric.name;
        let kind = self.kinds.get(name).map(String::as_str);
        if kind != Some(metric.kind.to_string().as_str()) {
            problems.push(format!(
                "{name} has type {kind:?}, expected {}",
                metric.kind
            ));
        }
        if !self.helps.contains_key(name) {
            problems.push(format!("{name} has no help"));
        }
        for labels in series.iter().filter(|labels| !allows(metric, labels)) {
            problems.push(format!("{name} has unexpected labels {labels:?}"));
        }
        let expected = combinations(metric);
        if has_fixed_labels(metric) && series.len() < expected {
            problems.push(format!("{name} has {} of {expected} series", series.len()));
        }
    }
}

/// Returns true if every series of the metric exists from startup. That needs labels with fixed
/// values. The role label counts as one, because the roles of a process never change. The series of
/// a scoped gauge come and go whatever its labels.
fn has_fixed_labels(metric: &Metric) -> bool {
    let is_fixed =
        |label: &Label| matches!(label.values, LabelValues::OneOf(_)) || *label == Label::ROLE;
    metric.kind != MetricKind::ScopedGauge && metric.labels.iter().all(is_fixed)
}

fn allows(metric: &Metric, labels: &Labels) -> bool {
    let allowed = |label: &Label| match (labels.get(label.name), label.values) {
        (None, _) => false,
        (Some(value), LabelValues::OneOf(values)) => values.contains(&value.as_str()),
        (Some(_), LabelValues::Dynamic(_)) => true,
    };
    labels.len() == metric.labels.len() && metric.labels.iter().all(allowed)
}

fn combinations(metric: &Metric) -> usize {
    let values = metric.labels.iter().map(|label| match label.values {
        LabelValues::OneOf(values) => values.len(),
        LabelValues::Dynamic(_) => 1,
    });
    values.product()
}

#[cfg(test)]
mod tests {
    use holdfast_common::telemetry::{process, resources};

    use super::*;

    const TABLE: &[Metric] = &[
        Metric {
            name: "a_total",
            kind: MetricKind::Counter,
            labels: &[Label {
                name: "way",
                values: LabelValues::OneOf(&["in", "out"]),
            }],
            help: "A.",
        },
        Metric {
            name: "b_seconds",
            kind: MetricKind::Histogram,
            labels: &[],
            help: "B.",
        },
        Metric {
            name: "c",
            kind: MetricKind::Gauge,
            labels: &[Label {
                name: "store",
                values: LabelValues::Dynamic("a store"),
            }],
            help: "C.",
        },
    ];

    const GOOD: &str = "# HELP a_total A.\n# TYPE a_total counter\na_total{way=\"in\"} \
        1\na_total{way=\"out\"} 0\n\n# HELP b_seconds B.\n# TYPE b_seconds \
        histogram\nb_seconds_bucket{le=\"+Inf\"} 0\nb_seconds_sum 0\nb_seconds_count 0\n";

    fn differences(text: &str) -> Vec<String> {
        Exposition::parse(text).differences(&[TABLE])
    }

    #[test]
    fn dynamic_label_is_not_fixed() {
        assert!(!has_fixed_labels(&process::DEFINITIONS[1]));
        assert!(resources::DEFINITIONS.iter().all(has_fixed_labels));
    }

    #[test]
    fn matching_exposition_has_no_differences() {
        assert_eq!(differences(GOOD), Vec::<String>::new());
        assert_eq!(Exposition::parse(GOOD).samples(), 5);
        let with_more = format!("{GOOD}# HELP c C.\n# TYPE c gauge\nc{{store=\"7\"}} 1\n");
        assert_eq!(differences(&with_more), Vec::<String>::new());
    }

    #[test]
    fn missing_and_unexpected_series_are_reported() {
        assert_eq!(
            differences(&GOOD.replace("a_total{way=\"out\"} 0\n", "")),
            ["a_total has 1 of 2 series"]
        );
        assert_eq!(
            differences(&GOOD.replace("b_seconds", "d_seconds")),
            ["d_seconds is not described", "b_seconds is missing"]
        );
        assert_eq!(
            differences(&GOOD.replace("# HELP b_seconds B.\n", "")),
            ["b_seconds has no help"]
        );
        let bad_label = GOOD.replace("way=\"out\"", "way=\"sideways\"");
        assert_eq!(differences(&bad_label).len(), 1);
        let gauge = GOOD.replace("# TYPE a_total counter", "# TYPE a_total gauge");
        assert_eq!(differences(&gauge).len(), 1);
    }
}
