//! Consistency check metrics.

use std::sync::LazyLock;

use holdfast_common::proto::consistency_check::CheckOutcome;
use metrics::{Counter, Gauge, counter, gauge};

pub(super) const CHECK_RESULTS: [&str; 4] = ["agree", "open", "differ", "failed"];

struct Handles {
    checks: [Counter; 4],
    bytes: Counter,
    divergence: Counter,
    divergent: Gauge,
}

static HANDLES: LazyLock<Handles> = LazyLock::new(|| Handles {
    checks: CHECK_RESULTS.map(|result| counter!("holdfast_store_checks_total", "result" => result)),
    bytes: counter!("holdfast_store_check_bytes_total"),
    divergence: counter!("holdfast_store_divergence_total"),
    divergent: gauge!("holdfast_store_divergent_ranges"),
});

pub(super) fn init() {
    LazyLock::force(&HANDLES);
}

/// Counts a consistency check of a range that this store leads. `None` means that the check failed
/// to run.
pub(crate) fn record_consistency_check(verdict: Option<&CheckOutcome>) {
    let result = match verdict {
        Some(CheckOutcome::Consistent) => 0,
        Some(CheckOutcome::Inconclusive) => 1,
        Some(CheckOutcome::Diverged { .. }) => 2,
        None => 3,
    };
    HANDLES.checks[result].increment(1);
}

/// Counts bytes read to compute a replica's checksum.
pub(crate) fn record_checksum_bytes(bytes: u64) {
    HANDLES.bytes.increment(bytes);
}

/// Counts a check that found diverged replicas in a range with a replica on this store.
pub(crate) fn record_divergence() {
    HANDLES.divergence.increment(1);
}

/// Sets the number of local ranges whose replicas have diverged.
pub(crate) fn set_divergent_ranges(ranges: usize) {
    HANDLES.divergent.set(ranges as f64);
}
