//! Computes cluster statistics for the interval between two scrapes. Performs no I/O.

use std::collections::BTreeMap;

use holdfast_common::types::ids::StoreId;
use serde_json::{Map, Value, json};

use super::exposition::{self, Series};
use super::histogram::ScrapedHistogram;

/// Name and metric of each stage of a write on a store, in pipeline order, followed by total write
/// and read latency.
const STAGES: [(&str, &str); 9] = [
    ("propose_wait", "holdfast_raft_propose_wait_seconds"),
    ("log_append", "holdfast_raft_log_append_seconds"),
    ("fsync", "holdfast_wal_fsync_seconds"),
    ("peer_rtt", "holdfast_raft_peer_rtt_seconds"),
    ("log_commit", "holdfast_raft_log_commit_seconds"),
    ("apply_wait", "holdfast_raft_apply_wait_seconds"),
    ("apply", "holdfast_raft_apply_seconds"),
    ("write", "holdfast_store_op_duration_seconds/write"),
    ("read", "holdfast_store_op_duration_seconds/get"),
];

const ROUTER_SECONDS: &str = "holdfast_router_request_duration_seconds";
const ROUTER_REQUESTS: &str = "holdfast_router_requests_total";
const ROUTER_IN: &str = "holdfast_router_request_bytes_total";
const ROUTER_OUT: &str = "holdfast_router_response_bytes_total";

/// Classes into which the console groups client operations.
const OP_CLASSES: [&str; 4] = ["read", "write", "scan", "other"];

/// A scraped process.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ScrapeTarget {
    /// A router, by address.
    Router(String),
    /// A store.
    Store(StoreId),
}

/// The cumulative counters and histograms of one process.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ScrapedMetrics {
    histograms: BTreeMap<&'static str, ScrapedHistogram>,
    counters: BTreeMap<&'static str, f64>,
}

impl ScrapedMetrics {
    /// Parses a process's `/metrics` response.
    pub(crate) fn parse(text: &str) -> Self {
        let mut metrics = Self::default();
        for series in exposition::parse_series(text, "holdfast_") {
            metrics.add_series(&series);
        }
        metrics
    }

    fn add_series(&mut self, series: &Series<'_>) {
        match series.name {
            ROUTER_REQUESTS => {
                *self.counters.entry(op_class(series)).or_default() += series.value;
                let failed = series
                    .label("code")
                    .is_some_and(|code| code.starts_with('5') || code == "429");
                if failed {
                    *self.counters.entry("failed").or_default() += series.value;
                }
            }
            ROUTER_IN => *self.counters.entry("in").or_default() += series.value,
            ROUTER_OUT => *self.counters.entry("out").or_default() += series.value,
            name => {
                let Some((metric, part)) = histogram_part(name) else {
                    return;
                };
                let Some(kind) = histogram_name(metric, series) else {
                    return;
                };
                let histogram = self.histograms.entry(kind).or_default();
                match part {
                    HistogramPart::Sum => histogram.add_sum(series.value),
                    HistogramPart::Bucket => {
                        let bound = series.label("le").and_then(|bound| bound.parse().ok());
                        histogram.add_bucket(bound.unwrap_or(f64::INFINITY), series.value);
                    }
                }
            }
        }
    }

    /// Returns the increase since `earlier`, or the full values if the process has restarted.
    fn since(&self, earlier: &Self) -> Self {
        let restarted = self.counters.iter().any(|(name, now)| {
            earlier
                .counters
                .get(name)
                .is_some_and(|before| before > now)
        });
        let empty = Self::default();
        let earlier = if restarted { &empty } else { earlier };
        let histograms = self.histograms.iter().map(|(name, now)| {
            (
                *name,
                earlier
                    .histograms
                    .get(name)
                    .map_or_else(|| now.clone(), |before| now.since(before)),
            )
        });
        let counters = self.counters.iter().map(|(name, now)| {
            (
                *name,
                now - earlier.counters.get(name).copied().unwrap_or(0.0),
            )
        });
        Self {
            histograms: histograms.collect(),
            counters: counters.collect(),
        }
    }

    fn add(&mut self, other: &Self) {
        for (name, histogram) in &other.histograms {
            self.histograms.entry(name).or_default().add(histogram);
        }
        for (name, count) in &other.counters {
            *self.counters.entry(name).or_default() += count;
        }
    }

    fn counter(&self, name: &str) -> f64 {
        self.counters.get(name).copied().unwrap_or(0.0)
    }

    fn summaries(&self, names: impl Iterator<Item = &'static str>) -> Value {
        let summary = |name: &str| {
            self.histograms
                .get(name)
                .map_or(Value::Null, ScrapedHistogram::summary)
        };
        Value::Object(
            names
                .map(|name| (name.to_owned(), summary(name)))
                .collect::<Map<_, _>>(),
        )
    }
}

enum HistogramPart {
    Bucket,
    Sum,
}

fn histogram_part(name: &str) -> Option<(&str, HistogramPart)> {
    let bucket = name
        .strip_suffix("_bucket")
        .map(|metric| (metric, HistogramPart::Bucket));
    bucket.or_else(|| {
        name.strip_suffix("_sum")
            .map(|metric| (metric, HistogramPart::Sum))
    })
}

/// Returns the stage or operation class that a histogram belongs to.
fn histogram_name(metric: &str, series: &Series<'_>) -> Option<&'static str> {
    if metric == ROUTER_SECONDS {
        return Some(op_class(series));
    }
    let matches_stage = |stage_metric: &str| match stage_metric.split_once('/') {
        Some((stage_metric, op)) => stage_metric == metric && series.label("op") == Some(op),
        None => stage_metric == metric,
    };
    STAGES
        .iter()
        .find(|(_, stage_metric)| matches_stage(stage_metric))
        .map(|(name, _)| *name)
}

fn op_class(series: &Series<'_>) -> &'static str {
    match series.label("op") {
        Some("get" | "head") => "read",
        Some("put" | "delete" | "batch" | "txn") => "write",
        Some("scan") => "scan",
        _ => "other",
    }
}

/// Computes the statistics for the `seconds` between scrapes `before` and `now`. Processes that are
/// missing from `before` are skipped.
pub(crate) fn compute_sample(
    before: &BTreeMap<ScrapeTarget, ScrapedMetrics>,
    now: &BTreeMap<ScrapeTarget, ScrapedMetrics>,
    seconds: f64,
    at_ms: u64,
) -> Value {
    let (mut clients, mut pipeline, mut stores) = (
        ScrapedMetrics::default(),
        ScrapedMetrics::default(),
        Vec::new(),
    );
    let stages = || STAGES.iter().map(|(name, _)| *name);
    let mut router_count = 0_usize;
    for (source, metrics) in now {
        let Some(before) = before.get(source) else {
            continue;
        };
        let delta = metrics.since(before);
        match source {
            ScrapeTarget::Router(_) => {
                router_count += 1;
                clients.add(&delta);
            }
            ScrapeTarget::Store(id) => {
                stores.push(json!({"id": id, "stages": delta.summaries(stages())}));
                pipeline.add(&delta);
            }
        }
    }
    let per_second = |name: &str| clients.counter(name) / seconds.max(0.001);
    json!({
        "at_ms": at_ms,
        "seconds": seconds,
        "routers": router_count,
        "traffic": {
            "reads": per_second("read"),
            "writes": per_second("write"),
            "scans": per_second("scan"),
            "failed": per_second("failed"),
            "bytes_in": per_second("in"),
            "bytes_out": per_second("out"),
        },
        "latency": clients.summaries(OP_CLASSES.into_iter()),
        "stages": pipeline.summaries(stages()),
        "stores": stores,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn router(puts: u32, failed: u32) -> ScrapedMetrics {
        ScrapedMetrics::parse(&format!(
            "holdfast_router_requests_total{{op=\"put\",code=\"201\"}} \
             {puts}\nholdfast_router_requests_total{{op=\"put\",code=\"503\"}} \
             {failed}\n\
             holdfast_router_request_duration_seconds_bucket\
             {{op=\"put\",outcome=\"ok\",le=\"0.001\"}} \
             {puts}\n\
             holdfast_router_request_duration_seconds_bucket\
             {{op=\"put\",outcome=\"ok\",le=\"+Inf\"}} \
             {puts}\n"
        ))
    }

    fn store(writes: u32) -> ScrapedMetrics {
        ScrapedMetrics::parse(&format!(
            "holdfast_store_op_duration_seconds_bucket{{op=\"write\",le=\"+Inf\"}} {writes}\n\
             holdfast_store_op_duration_seconds_bucket{{op=\"scan\",le=\"+Inf\"}} 9\n\
             holdfast_wal_fsync_seconds_bucket{{le=\"0.01\"}} {writes}\n\
             holdfast_wal_fsync_seconds_bucket{{le=\"+Inf\"}} {writes}\n\
             holdfast_wal_fsync_seconds_sum {writes}\n"
        ))
    }

    #[test]
    fn rates_cover_the_interval_and_sum_over_routers() {
        let source = |name: &str| ScrapeTarget::Router(name.to_owned());
        let before = BTreeMap::from([(source("a"), router(10, 0)), (source("b"), router(0, 0))]);
        let now = BTreeMap::from([
            (source("a"), router(20, 2)),
            (source("b"), router(10, 0)),
            (source("new"), router(999, 0)),
        ]);
        let sample = compute_sample(&before, &now, 2.0, 5);
        assert_eq!(sample["traffic"]["writes"], 11.0);
        assert_eq!(sample["traffic"]["failed"], 1.0);
        assert_eq!(sample["traffic"]["reads"], 0.0);
        assert_eq!(sample["latency"]["write"]["count"], 20.0);
        assert_eq!(sample["latency"]["read"], Value::Null);
    }

    #[test]
    fn stages_are_per_store_and_handle_restarts() {
        let before = BTreeMap::from([
            (ScrapeTarget::Store(StoreId(1)), store(5)),
            (ScrapeTarget::Store(StoreId(2)), store(50)),
        ]);
        let now = BTreeMap::from([
            (ScrapeTarget::Store(StoreId(1)), store(8)),
            (ScrapeTarget::Store(StoreId(2)), store(4)),
        ]);
        let sample = compute_sample(&before, &now, 1.0, 5);
        assert_eq!(sample["stages"]["write"]["count"], 7.0);
        assert_eq!(
            sample["stages"]["fsync"]["p99"]
                .as_f64()
                .map(|p99| p99 <= 0.01),
            Some(true)
        );
        assert_eq!(sample["stores"][0]["stages"]["fsync"]["count"], 3.0);
        assert_eq!(
            sample["stages"]["apply"],
            Value::Null,
            "no store reports this stage"
        );
    }
}
