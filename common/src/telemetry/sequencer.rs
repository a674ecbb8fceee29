//! Metrics of the sequencer client, which stores and routers use.

use crate::declare_metrics;

declare_metrics! {
    pub(crate) struct SequencerMetrics(role) {
        /// Latency of batched requests to the sequencer. Every write waits for one.
        batch_duration: Histogram = "holdfast_sequencer_batch_duration_seconds",

        /// Batched requests that no sequencer leader served in time.
        batch_failures: Counter = "holdfast_sequencer_batch_failures_total",
    }
}
