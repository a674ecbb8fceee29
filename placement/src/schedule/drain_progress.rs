//! Measured rate and ETA of store drains and decommissions. Performs no I/O.

use std::collections::BTreeMap;

use holdfast_common::types::ids::StoreId;

use crate::cluster::view::{ClusterView, Millis};
use crate::fsm::state::{StoreIntent, StoreRecord};

/// Progress of each draining or decommissioning store, since this member first saw it in that
/// state.
#[derive(Debug, Default)]
pub struct DrainTracker(BTreeMap<StoreId, DrainProgress>);

#[derive(Clone, Copy, Debug)]
struct DrainProgress {
    intent: StoreIntent,
    started_at: Millis,
    initial: RemainingWork,
    now: Millis,
    remaining: RemainingWork,
}

/// What remains to be moved off a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RemainingWork {
    /// Number of leaders for a drain, or of replicas for a decommission.
    count: u64,
    /// Approximate size of those replicas, in bytes.
    bytes: u64,
}

/// Rate and ETA of a drain or decommission.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DrainEstimate {
    /// Mean rate so far, in bytes per second.
    pub bytes_per_second: f64,
    /// Seconds until completion at this rate, or `None` if nothing has moved yet.
    pub seconds_left: Option<f64>,
}

impl DrainTracker {
    /// Updates the progress of every draining or decommissioning store.
    pub fn observe(&mut self, view: &ClusterView<'_>) {
        let stores = Vec::from_iter(view.state.stores.values().filter(|it| it.is_evacuating()));
        self.0
            .retain(|id, _| stores.iter().any(|store| store.id == *id));
        for store in stores {
            let remaining = remaining_work(store, view);
            let progress = self
                .0
                .entry(store.id)
                .or_insert_with(|| DrainProgress::new(store.intent, remaining, view.now));
            // Restart the measurement if the intent changed or the remaining work grew.
            if progress.intent != store.intent || remaining.count > progress.remaining.count {
                *progress = DrainProgress::new(store.intent, remaining, view.now);
            }
            (progress.now, progress.remaining) = (view.now, remaining);
        }
    }

    /// Returns the estimate for a store, if it is draining or decommissioning.
    pub fn estimate(&self, store: StoreId) -> Option<DrainEstimate> {
        self.0.get(&store).map(DrainProgress::estimate)
    }
}

impl DrainProgress {
    fn new(intent: StoreIntent, remaining: RemainingWork, now: Millis) -> Self {
        Self {
            intent,
            started_at: now,
            initial: remaining,
            now,
            remaining,
        }
    }

    fn estimate(&self) -> DrainEstimate {
        let seconds = (self.now.saturating_sub(self.started_at)) as f64 / 1_000.0;
        let moved = |first: u64, remaining: u64| first.saturating_sub(remaining) as f64;
        let bytes = moved(self.initial.bytes, self.remaining.bytes);
        let count = moved(self.initial.count, self.remaining.count);
        // Extrapolate from bytes, or from the count if no bytes have moved.
        let remaining_ratio = if bytes > 0.0 {
            self.remaining.bytes as f64 / bytes
        } else {
            self.remaining.count as f64 / count
        };
        DrainEstimate {
            bytes_per_second: if seconds > 0.0 { bytes / seconds } else { 0.0 },
            seconds_left: (count > 0.0 && remaining_ratio.is_finite())
                .then_some(remaining_ratio * seconds),
        }
    }
}

fn remaining_work(store: &StoreRecord, view: &ClusterView<'_>) -> RemainingWork {
    let mut remaining = RemainingWork::default();
    for range in view.state.map.iter_with_system() {
        let is_remaining = match store.intent {
            StoreIntent::Draining => view.leader_store(range.id) == Some(store.id),
            _ => range.replica_on(store.id).is_some(),
        };
        if is_remaining {
            remaining.count += 1;
            // A leader transfer moves no data.
            if store.intent == StoreIntent::Decommissioning {
                remaining.bytes += view.size_bytes(range.id);
            }
        }
    }
    remaining
}

#[cfg(test)]
mod tests {
    use super::*;

    fn estimate_after(
        initial: RemainingWork,
        remaining: RemainingWork,
        seconds: u64,
    ) -> DrainEstimate {
        let mut progress = DrainProgress::new(StoreIntent::Decommissioning, initial, 5_000);
        (progress.now, progress.remaining) = (5_000 + seconds * 1_000, remaining);
        progress.estimate()
    }

    #[test]
    fn eta_is_extrapolated_from_progress() {
        let all = RemainingWork {
            count: 10,
            bytes: 1_000,
        };
        let partial = RemainingWork {
            count: 9,
            bytes: 750,
        };
        let estimate = estimate_after(all, partial, 10);
        assert_eq!(estimate.bytes_per_second, 25.0);
        assert_eq!(estimate.seconds_left, Some(30.0));
        // Empty ranges have no bytes, but still take time to move.
        let estimate = estimate_after(
            RemainingWork {
                count: 10,
                bytes: 0,
            },
            RemainingWork { count: 6, bytes: 0 },
            8,
        );
        assert_eq!(estimate.seconds_left, Some(12.0));
        assert_eq!(
            estimate_after(all, all, 10).seconds_left,
            None,
            "nothing has moved yet"
        );
        let done = estimate_after(all, RemainingWork::default(), 10);
        assert_eq!(done.seconds_left, Some(0.0));
    }
}
