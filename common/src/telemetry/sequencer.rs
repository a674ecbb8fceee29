//! Metrics of the sequencer client, which stores and routers use.

use super::stats::mirror_stage;
use crate::declare_metrics;
use crate::types::role::Role;
use crate::types::stats::Stage;

declare_metrics! {
    pub(crate) struct SequencerMetrics(role) {
        /// Latency of batched requests to the sequencer. Every write waits for one.
        batch_duration: Histogram = "holdfast_sequencer_batch_duration_seconds",

        /// Batched requests that no sequencer leader served in time.
        batch_failures: Counter = "holdfast_sequencer_batch_failures_total",
    }
}

impl SequencerMetrics {
    /// Registers the metrics of `role`. A store's are also a stage in the console's statistics.
    pub(crate) fn new(role: Role) -> Self {
        let mut metrics = Self::register(role);
        if role == Role::Store {
            mirror_stage(&mut metrics.batch_duration, Stage::Sequencer);
        }
        metrics
    }
}
