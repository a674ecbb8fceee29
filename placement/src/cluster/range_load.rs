//! Per-range load, as measured by range leaders. Part of the store reports; performs no I/O.
//!
//! A new leader's rates are unreliable for its first seconds, so the previous leader's measurement
//! is used until then. Otherwise a range would look idle after every leader transfer, and the
//! schedulers would move more load to its new store. Likewise, each half of a split is assumed to
//! have half of the load until it is measured, so that the cluster's total load does not appear to
//! drop.

use std::collections::HashMap;

use bytes::Bytes;
use holdfast_common::proto::placement::ReplicaReport;
use holdfast_common::types::ids::{IdHash, RangeId};
use holdfast_common::types::load::Load;

/// Maximum number of right halves of splits tracked until their first report. Beyond that, they
/// count as idle until they are measured.
const MAX_PENDING_SPLITS: usize = 1_024;

/// Measured or estimated load of each range.
#[derive(Clone, Debug, Default)]
pub(crate) struct RangeLoads {
    entries: HashMap<RangeId, LoadEntry, IdHash>,
    /// Estimated load of the right halves of splits, by start key. The left half may be reported
    /// first.
    pending_splits: HashMap<Bytes, Load>,
}

#[derive(Clone, Debug)]
struct LoadEntry {
    /// Bounds version that the load refers to.
    bounds: u64,
    /// End key of the range at that version.
    end: Bytes,
    load: Load,
    is_measured: bool,
}

impl RangeLoads {
    /// Updates a range's load from its leader's report.
    pub(crate) fn update(&mut self, report: &ReplicaReport) {
        let Some(stats) = &report.leader_stats else {
            return;
        };
        let range = report.descriptor.id;
        let span = &report.descriptor.span;
        let bounds = report.descriptor.epoch.bounds;
        let new_entry = |load, is_measured| LoadEntry {
            bounds,
            end: span.end().clone(),
            load,
            is_measured,
        };

        if stats.is_measured {
            self.entries.insert(range, new_entry(stats.load(), true));
            return;
        }

        match self.entries.get(&range) {
            // The range was split. Its end key is the start key of the right half.
            Some(entry) if entry.bounds < bounds && is_before(span.end(), &entry.end) => {
                let half = entry.load.scaled(0.5);
                if self.pending_splits.len() >= MAX_PENDING_SPLITS {
                    self.pending_splits.clear();
                }
                self.pending_splits.insert(span.end().clone(), half);
                self.entries.insert(range, new_entry(half, false));
            }
            // The range was merged, so it has at least its previous load.
            Some(entry) if entry.bounds < bounds => {
                let load = entry.load;
                self.entries.insert(range, new_entry(load, false));
            }
            Some(_) => {}
            None => {
                if let Some(load) = self.pending_splits.remove(span.start()) {
                    self.entries.insert(range, new_entry(load, false));
                }
            }
        }
    }

    /// Returns the load of a range, or `None` if it is unknown.
    pub(crate) fn get(&self, range: RangeId) -> Option<Load> {
        self.entries.get(&range).map(|entry| entry.load)
    }

    /// Returns true if the load was measured with the range's current bounds.
    pub(crate) fn is_measured(&self, range: RangeId) -> bool {
        self.entries
            .get(&range)
            .is_some_and(|entry| entry.is_measured)
    }

    /// Removes the ranges that no longer exist.
    pub(crate) fn retain(&mut self, exists: impl Fn(RangeId) -> bool) {
        self.entries.retain(|range, _| exists(*range));
    }
}

/// Returns true if end key `one` is before end key `other`. An empty key is the end of the key
/// space.
fn is_before(one: &Bytes, other: &Bytes) -> bool {
    !one.is_empty() && (other.is_empty() || one < other)
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::placement::LeaderStats;
    use holdfast_common::types::ids::ReplicaId;
    use holdfast_common::types::key::Span;
    use holdfast_common::types::range::{Descriptor, Epoch};

    use super::*;

    fn report(bounds: u64, reads: f64, is_measured: bool) -> ReplicaReport {
        report_for(1, Span::everything(), bounds, reads, is_measured)
    }

    fn report_for(
        range: u64,
        span: Span,
        bounds: u64,
        reads: f64,
        is_measured: bool,
    ) -> ReplicaReport {
        let epoch = Epoch {
            bounds,
            membership: 1,
        };
        ReplicaReport {
            replica: ReplicaId(1),
            descriptor: Descriptor {
                id: RangeId(range),
                span,
                epoch,
                replicas: Vec::new(),
            },
            term: 1,
            leader_stats: Some(LeaderStats {
                size_bytes: 0,
                history_bytes: 0,
                keys: 0,
                reads_per_second: reads,
                writes_per_second: 0.0,
                peers: Vec::new(),
                read_bytes_per_second: 0.0,
                written_bytes_per_second: 0.0,
                apply_percent: 0,
                is_measured,
                hot: None,
            }),
            served: None,
        }
    }

    fn reads(loads: &RangeLoads) -> Option<f64> {
        loads.get(RangeId(1)).map(|load| load.reads)
    }

    #[test]
    fn new_leader_inherits_load_until_measured() {
        let mut loads = RangeLoads::default();
        loads.update(&report(1, 7.0, false));
        assert_eq!(reads(&loads), None);
        loads.update(&report(1, 100.0, true));
        loads.update(&report(1, 0.0, false));
        assert_eq!(reads(&loads), Some(100.0));
        loads.update(&report(1, 90.0, true));
        assert_eq!(reads(&loads), Some(90.0));
    }

    #[test]
    fn split_halves_share_load_until_measured() {
        let mut loads = RangeLoads::default();
        loads.update(&report(1, 100.0, true));
        let (left, right) = (Span::new("", "m").unwrap(), Span::new("m", "").unwrap());
        loads.update(&report_for(1, left.clone(), 2, 0.0, false));
        assert_eq!(reads(&loads), Some(50.0));
        assert!(!loads.is_measured(RangeId(1)));
        loads.update(&report_for(9, right.clone(), 1, 0.0, false));
        assert_eq!(loads.get(RangeId(9)).unwrap().reads, 50.0);
        loads.update(&report_for(9, right, 1, 70.0, true));
        assert_eq!(loads.get(RangeId(9)).unwrap().reads, 70.0);
        assert!(loads.is_measured(RangeId(9)));
        // A repeated report does not halve the load again.
        loads.update(&report_for(1, left, 2, 0.0, false));
        assert_eq!(reads(&loads), Some(50.0));
    }

    #[test]
    fn removed_range_is_dropped() {
        let mut loads = RangeLoads::default();
        loads.update(&report(1, 100.0, true));
        loads.retain(|_| false);
        assert_eq!(reads(&loads), None);
    }
}
