//! Collects the [`ProcessStats`] of this process.
//!
//! The console charts a few of the Prometheus metrics, but the recorder can only render its values
//! as text. So a role *mirrors* those metrics when it registers them. The handle then also records
//! into the totals here, and the code that uses it does not change.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};

use metrics::{Counter, CounterFn, Histogram, HistogramFn};
use parking_lot::Mutex;
use strum::VariantArray;

use super::process::METRICS;
use crate::env::clock;
use crate::types::stats::{
    Count, LATENCY_BOUNDS, LATENCY_BUCKETS, Latencies, ProcessStats, RequestClass, Stage,
    UsageLabel, UserTotals,
};

static TOTALS: LazyLock<Totals> = LazyLock::new(Totals::default);

#[derive(Default)]
struct Totals {
    counts: [AtomicU64; Count::VARIANTS.len()],
    requests: [AtomicLatencies; RequestClass::VARIANTS.len()],
    stages: [AtomicLatencies; Stage::VARIANTS.len()],
    users: Mutex<BTreeMap<UsageLabel, UserTotals>>,
}

/// Makes `counter` also add to `count`.
pub fn mirror_counter(counter: &mut Counter, count: Count) {
    let mirrored = Mirrored(counter.clone(), &TOTALS.counts[count as usize]);
    *counter = Counter::from_arc(Arc::new(mirrored));
}

/// Makes `histogram`, which is in seconds, also record into the latencies of `class`.
pub fn mirror_requests(histogram: &mut Histogram, class: RequestClass) {
    let mirrored = Mirrored(histogram.clone(), &TOTALS.requests[class as usize]);
    *histogram = Histogram::from_arc(Arc::new(mirrored));
}

/// Makes `histogram`, which is in seconds, also record into the latencies of `stage`.
pub fn mirror_stage(histogram: &mut Histogram, stage: Stage) {
    let mirrored = Mirrored(histogram.clone(), &TOTALS.stages[stage as usize]);
    *histogram = Histogram::from_arc(Arc::new(mirrored));
}

/// Replaces the totals of the clients.
pub fn set_users(users: BTreeMap<UsageLabel, UserTotals>) {
    *TOTALS.users.lock() = users;
}

/// Returns the current totals. Blocks while it reads from `/proc`.
pub fn collect() -> ProcessStats {
    static INCARNATION: LazyLock<u64> = LazyLock::new(clock::random_id);
    let counts = TOTALS.counts.iter().map(|count| count.load(Relaxed));
    let mut counts = BTreeMap::from_iter(Count::VARIANTS.iter().copied().zip(counts));
    let resources = metrics_process::collector::collect();
    let cpu_seconds = resources.cpu_seconds_total.unwrap_or_default();
    counts.insert(Count::CpuMicros, (cpu_seconds * 1e6) as u64);

    let expiry_seconds = METRICS.certificate_not_after.value();
    ProcessStats {
        incarnation: *INCARNATION,
        counts,
        requests: observed(&TOTALS.requests),
        stages: observed(&TOTALS.stages),
        users: TOTALS.users.lock().clone(),
        memory_bytes: resources.resident_memory_bytes.unwrap_or_default(),
        certificate_expiry_ms: expiry_seconds.map(|seconds| (seconds * 1e3) as u64),
    }
}

/// Returns the `histograms` that have observations, by the variant with the same position.
fn observed<K: VariantArray + Copy + Ord>(
    histograms: &[AtomicLatencies],
) -> BTreeMap<K, Latencies> {
    let loaded = histograms.iter().map(|histogram| Latencies {
        buckets: histogram.buckets.each_ref().map(|it| it.load(Relaxed)),
        sum_nanos: histogram.sum_nanos.load(Relaxed),
    });
    let named = K::VARIANTS.iter().copied().zip(loaded);
    named
        .filter(|(_, it)| *it != Latencies::default())
        .collect()
}

#[derive(Default)]
struct AtomicLatencies {
    buckets: [AtomicU64; LATENCY_BUCKETS],
    sum_nanos: AtomicU64,
}

/// A handle of the recorder, and the total that it also records into.
struct Mirrored<H, T: 'static>(H, &'static T);

impl CounterFn for Mirrored<Counter, AtomicU64> {
    fn increment(&self, value: u64) {
        self.0.increment(value);
        self.1.fetch_add(value, Relaxed);
    }

    fn absolute(&self, value: u64) {
        self.0.absolute(value);
        self.1.fetch_max(value, Relaxed);
    }
}

impl HistogramFn for Mirrored<Histogram, AtomicLatencies> {
    fn record(&self, seconds: f64) {
        self.0.record(seconds);
        let bucket = LATENCY_BOUNDS.partition_point(|bound| *bound < seconds);
        self.1.buckets[bucket].fetch_add(1, Relaxed);
        self.1.sum_nanos.fetch_add((seconds * 1e9) as u64, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrored_handles_add_to_the_totals() {
        let (mut first, mut second) = (Counter::noop(), Counter::noop());
        mirror_counter(&mut first, Count::Scans);
        mirror_counter(&mut second, Count::Scans);
        first.increment(2);
        second.increment(3);
        let mut histogram = Histogram::noop();
        mirror_requests(&mut histogram, RequestClass::Scan);
        [0.0001, 0.00011, 11.0]
            .into_iter()
            .for_each(|it| histogram.record(it));

        let stats = collect();
        assert_eq!(stats.counts[&Count::Scans], 5);
        let buckets = stats.requests[&RequestClass::Scan].buckets;
        assert_eq!([buckets[0], buckets[1], buckets[16]], [1; 3]);
        assert!(stats.memory_bytes > 0 && !stats.requests.contains_key(&RequestClass::Read));
    }
}
