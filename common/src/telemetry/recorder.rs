//! The metrics recorder. Counters and gauges use the Prometheus exporter, and histograms use
//! [`BucketHistogram`].

use std::collections::BTreeMap;
use std::sync::Arc;

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, SharedString, Unit};
use metrics_exporter_prometheus::formatting::{write_help_line, write_type_line};
use metrics_exporter_prometheus::{LabelSet, PrometheusBuilder, PrometheusRecorder};
use parking_lot::Mutex;

use super::buckets::BucketHistogram;

/// All metrics of a process.
pub(super) struct MetricsRecorder {
    exporter: PrometheusRecorder,
    /// Histograms by name. Locked to look up a handle and to render, but not to record a value.
    histograms: Mutex<BTreeMap<String, HistogramFamily>>,
}

/// A histogram with all its series.
#[derive(Default)]
struct HistogramFamily {
    help: Option<SharedString>,
    series: Vec<(Key, Arc<BucketHistogram>)>,
}

impl MetricsRecorder {
    pub(super) fn new() -> Self {
        Self {
            exporter: PrometheusBuilder::new().build_recorder(),
            histograms: Mutex::default(),
        }
    }

    /// Renders all metrics in the Prometheus text format.
    pub(super) fn render(&self) -> String {
        // The `metrics` crate has only integer counters, and whole seconds are too coarse for
        // short-term CPU usage. CPU time is therefore recorded as a gauge.
        let mut text = self.exporter.handle().render().replace(
            "# TYPE process_cpu_seconds_total gauge",
            "# TYPE process_cpu_seconds_total counter",
        );
        for (name, family) in self.histograms.lock().iter() {
            family.write(&mut text, name);
        }
        text
    }
}

impl HistogramFamily {
    /// Returns the series for `key`, creating it if needed. Equal keys share a series, regardless
    /// of label order.
    fn series(&mut self, key: &Key) -> Arc<BucketHistogram> {
        let existing = self.series.iter().find(|(existing, _)| existing == key);
        let existing = existing.map(|(_, buckets)| buckets.clone());
        existing.unwrap_or_else(|| {
            let buckets = Arc::new(BucketHistogram::new(key.name()));
            self.series.push((key.clone(), buckets.clone()));
            buckets
        })
    }

    /// Writes the same text that the exporter would produce for these values.
    fn write(&self, text: &mut String, name: &str) {
        if self.series.is_empty() {
            return;
        }
        if let Some(help) = &self.help {
            write_help_line(text, name, None, None, help);
        }
        write_type_line(text, name, None, None, "histogram");
        for (key, buckets) in &self.series {
            let labels = LabelSet::from_key_and_global(key, &Default::default());
            buckets.write(text, name, &labels);
        }
        text.push('\n');
    }
}

impl metrics::Recorder for MetricsRecorder {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_counter(name, unit, help);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_gauge(name, unit, help);
    }

    fn describe_histogram(&self, name: KeyName, _unit: Option<Unit>, help: SharedString) {
        let mut histograms = self.histograms.lock();
        histograms.entry(name.as_str().to_owned()).or_default().help = Some(help);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        self.exporter.register_counter(key, metadata)
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        self.exporter.register_gauge(key, metadata)
    }

    fn register_histogram(&self, key: &Key, _metadata: &Metadata<'_>) -> Histogram {
        let mut histograms = self.histograms.lock();
        let family = histograms.entry(key.name().to_owned()).or_default();
        Histogram::from_arc(family.series(key))
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use metrics::{describe_histogram, histogram, with_local_recorder};

    use super::*;
    use crate::telemetry::buckets::bounds;

    /// Records values whose sum is exact, so that the order of addition does not matter.
    fn record_values() {
        describe_histogram!(
            "holdfast_example_seconds",
            Unit::Seconds,
            "An \"example\"\n\\."
        );
        let example = histogram!("holdfast_example_seconds", "op" => "a \"b\"", "path" => "c\\d");
        for value in [0.0, 0.25, 0.5, 1.0, 1.0, 20.0] {
            example.record(value);
        }
    }

    #[test]
    fn histogram_output_matches_the_exporter() {
        let builder = PrometheusBuilder::new().set_buckets(bounds("_seconds"));
        let exporter = builder.expect("set the buckets").build_recorder();
        let recorder = MetricsRecorder::new();
        with_local_recorder(&exporter, record_values);
        with_local_recorder(&recorder, record_values);
        let text = recorder.render();
        assert!(text.contains("le=\"1\"} 5\n"), "{text}");
        assert_eq!(text, exporter.handle().render());
    }

    #[test]
    fn family_is_rendered_once_in_one_block() {
        let recorder = MetricsRecorder::new();
        with_local_recorder(&recorder, || {
            describe_histogram!(
                "holdfast_unused_seconds",
                "Has no series, so it is not rendered."
            );
            let record =
                |name: &'static str, op: &'static str| histogram!(name, "op" => op).record(1.0);
            record("holdfast_a_seconds", "put");
            record("holdfast_b_seconds", "put");
            record("holdfast_a_seconds", "get");
        });
        let text = recorder.render();
        let blocks: Vec<_> = text.split_terminator("\n\n").collect();
        assert_eq!(blocks.len(), 2, "{text}");
        for (block, (name, series)) in blocks.iter().zip([("a", 2), ("b", 1)]) {
            let head = format!("# TYPE holdfast_{name}_seconds histogram\n");
            assert!(block.starts_with(&head), "{text}");
            assert_eq!(block.matches("# TYPE").count(), 1, "{text}");
            assert_eq!(block.matches("_count{").count(), series, "{text}");
        }
    }

    #[test]
    fn handles_share_a_series_and_lose_no_updates() {
        let recorder = MetricsRecorder::new();
        let handle = || with_local_recorder(&recorder, || histogram!("holdfast_example_entries"));
        thread::scope(|scope| {
            for _ in 0..4 {
                let entries = handle();
                scope.spawn(move || (0..10_000).for_each(|_| entries.record(3.0)));
            }
        });
        let text = recorder.render();
        for suffix in ["bucket{le=\"4\"} 40000", "sum 120000", "count 40000"] {
            let line = format!("holdfast_example_entries_{suffix}\n");
            assert!(text.contains(&line), "{text}");
        }
    }
}
