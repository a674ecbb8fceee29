//! The latencies and errors of the current sample and of the current stage.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

pub(crate) static SAMPLE: LazyLock<Mutex<Period>> = LazyLock::new(Mutex::default);
pub(crate) static STAGE: LazyLock<Mutex<Period>> = LazyLock::new(Mutex::default);

static IS_OUTAGE_EXPECTED: LazyLock<watch::Sender<bool>> = LazyLock::new(Default::default);

#[derive(Default)]
pub(crate) struct Period {
    /// Microseconds, by operation.
    latencies: BTreeMap<&'static str, Histogram<u64>>,
    /// Failed attempts, by message.
    errors: BTreeMap<String, u64>,
}

impl Period {
    /// Returns the report of the period, in milliseconds, and starts the next period.
    pub(crate) fn take_report(&mut self, kind: &str) -> Value {
        let Self { latencies, errors } = std::mem::take(self);
        let mut report = json!({"kind": kind, "errors": errors});
        for (operation, histogram) in latencies {
            let [p50, p99, max] =
                [0.5, 0.99, 1.0].map(|it| histogram.value_at_quantile(it) as f64 / 1000.0);
            report[operation] =
                json!({"count": histogram.len(), "p50": p50, "p99": p99, "max": max});
        }
        report
    }
}

/// Starts or ends an outage that the test causes on purpose, which only the samples then show.
pub(crate) fn expect_outage(is_expected: bool) {
    IS_OUTAGE_EXPECTED.send_replace(is_expected);
}

pub(crate) fn is_outage_expected() -> bool {
    *IS_OUTAGE_EXPECTED.borrow()
}

/// Waits until no outage is expected.
pub(crate) async fn end_of_outage() {
    let _ = IS_OUTAGE_EXPECTED.subscribe().wait_for(|it| !it).await;
}

/// Returns the periods that count a request now.
fn periods() -> impl Iterator<Item = &'static Mutex<Period>> {
    let stage = (!is_outage_expected()).then_some(&*STAGE);
    [&*SAMPLE].into_iter().chain(stage)
}

pub(crate) fn record(operation: &'static str, latency: Duration) {
    let empty = || Histogram::new_with_max(3_600_000_000, 2).expect("the bounds are valid");
    for period in periods() {
        let mut period = period.lock();
        let histogram = period.latencies.entry(operation).or_insert_with(empty);
        histogram.saturating_record(latency.as_micros() as u64);
    }
}

pub(crate) fn record_error(status: &Status) {
    // Without their numbers, the messages fall into few groups.
    let message = status.message().replace(char::is_numeric, "");
    for period in periods() {
        *period.lock().errors.entry(message.clone()).or_default() += 1;
    }
}

/// Returns the microseconds since the first call. Values start with it, to time their events.
pub(crate) fn timestamp() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_micros() as u64
}
