//! Where the process's metrics are kept, and what they read like: counters and gauges are the exporter's, histograms are [`Buckets`].

use std::collections::BTreeMap;
use std::sync::Arc;

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, SharedString, Unit};
use metrics_exporter_prometheus::formatting::{write_help_line, write_type_line};
use metrics_exporter_prometheus::{LabelSet, PrometheusBuilder, PrometheusRecorder};
use parking_lot::Mutex;

use super::buckets::Buckets;

/// All metrics of a process.
pub(super) struct Recorder {
    exporter: PrometheusRecorder,
    /// By name. Locked to look a handle up and to tell them all, not to record.
    histograms: Mutex<BTreeMap<String, Family>>,
}

/// A histogram with all its series.
#[derive(Default)]
struct Family {
    help: Option<SharedString>,
    series: Vec<(Key, Arc<Buckets>)>,
}

impl Recorder {
    pub(super) fn new() -> Self {
        Self {
            exporter: PrometheusBuilder::new().build_recorder(),
            histograms: Mutex::default(),
        }
    }

    /// Prometheus' text exposition of everything.
    pub(super) fn render(&self) -> String {
        let mut text = self.exporter.handle().render();
        for (name, family) in self.histograms.lock().iter() {
            family.write(&mut text, name);
        }
        text
    }
}

impl Family {
    /// Of equal keys there is one series, whatever the order of their labels.
    fn series(&mut self, key: &Key) -> Arc<Buckets> {
        let known = self.series.iter().find(|(known, _)| known == key);
        let known = known.map(|(_, buckets)| buckets.clone());
        known.unwrap_or_else(|| {
            let buckets = Arc::new(Buckets::new(key.name()));
            self.series.push((key.clone(), buckets.clone()));
            buckets
        })
    }

    /// Writes what the exporter would, had it kept the values.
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

impl metrics::Recorder for Recorder {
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

    /// Values whose sum is exact, so that it does not matter in which order they are added.
    fn measure() {
        describe_histogram!("holdfast_example_seconds", Unit::Seconds, "An \"example\"\n\\.");
        let measured = histogram!("holdfast_example_seconds", "op" => "a \"b\"", "path" => "c\\d");
        for value in [0.0, 0.25, 0.5, 1.0, 1.0, 20.0] {
            measured.record(value);
        }
    }

    #[test]
    fn a_histogram_reads_like_the_exporters_own() {
        let builder = PrometheusBuilder::new().set_buckets(bounds("_seconds"));
        let exporter = builder.expect("there are buckets").build_recorder();
        let recorder = Recorder::new();
        with_local_recorder(&exporter, measure);
        with_local_recorder(&recorder, measure);
        let text = recorder.render();
        assert!(text.contains("le=\"1\"} 5\n"), "{text}");
        assert_eq!(text, exporter.handle().render());
    }

    #[test]
    fn a_family_is_told_once_and_in_one_block() {
        let recorder = Recorder::new();
        with_local_recorder(&recorder, || {
            describe_histogram!("holdfast_unused_seconds", "Without a series, and so not told.");
            let begin = |name: &'static str, op: &'static str| histogram!(name, "op" => op).record(1.0);
            begin("holdfast_a_seconds", "put");
            begin("holdfast_b_seconds", "put");
            begin("holdfast_a_seconds", "get");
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
    fn handles_of_a_series_share_it_and_threads_lose_nothing() {
        let recorder = Recorder::new();
        let handle = || with_local_recorder(&recorder, || histogram!("holdfast_example_entries"));
        thread::scope(|scope| {
            for _ in 0..4 {
                let entries = handle();
                scope.spawn(move || (0..10_000).for_each(|_| entries.record(3.0)));
            }
        });
        let text = recorder.render();
        for told in ["bucket{le=\"4\"} 40000", "sum 120000", "count 40000"] {
            let line = format!("holdfast_example_entries_{told}\n");
            assert!(text.contains(&line), "{text}");
        }
    }
}
