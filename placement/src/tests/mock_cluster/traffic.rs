//! Simulated load for the mock cluster, and the load stats that leaders report for it.

use std::collections::BTreeMap;
use std::ops::Bound;

use holdfast_common::proto::placement::{HotKey, HotSpot, LoadSplit, Utilization};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Key;

use super::stores::MockRange;

/// Number of heartbeats until a leader's rates count as measured.
const WARM_UP_HEARTBEATS: u32 = 5;

/// Read rates by key, and how long each range has been measured.
#[derive(Default)]
pub(crate) struct MockTraffic {
    /// Reads per second, by key.
    pub(crate) reads: BTreeMap<Key, f64>,
    /// Remote calls per second to the sequencer.
    pub(crate) sequencer_calls: f64,
    /// Number of writes that accompany each read.
    pub(crate) writes_per_read: f64,
    /// Reads per second that fully utilize a leader's store. A store without an entry is idle.
    pub(crate) capacity: BTreeMap<StoreId, f64>,
    /// Apply time, in percent, for each read per second.
    pub(crate) apply_cost: f64,
    /// Utilization of the machine, if all stores share one.
    pub(crate) shared_percent: Option<u8>,
    /// For each range, the leader and bounds version being measured, and the number of heartbeats
    /// since they changed.
    measurements: BTreeMap<RangeId, ((Option<ReplicaId>, u64), u32)>,
}

impl MockTraffic {
    /// Advances the measurements by one heartbeat interval.
    pub(crate) fn tick(&mut self, ranges: &BTreeMap<RangeId, MockRange>) {
        for (range, mock_range) in ranges {
            let current = (mock_range.leader, mock_range.descriptor.epoch.bounds);
            let measurement = self.measurements.entry(*range).or_insert((current, 0));
            *measurement = if measurement.0 == current {
                (current, measurement.1 + 1)
            } else {
                (current, 0)
            };
        }
    }

    /// Returns a store's utilization. With writes, a follower does a third of a leader's work.
    pub(crate) fn utilization(
        &self,
        store: StoreId,
        ranges: &BTreeMap<RangeId, MockRange>,
    ) -> Utilization {
        let work = ranges.values().filter_map(|range| {
            let is_leader = range.leader == Some(range.descriptor.replica_on(store)?.id);
            let share = if is_leader {
                1.0
            } else {
                self.writes_per_read.min(1.0) / 3.0
            };
            Some(share * self.reads_of(range))
        });
        let capacity = self.capacity.get(&store);
        let share = capacity.map_or(0.0, |capacity| work.sum::<f64>() / capacity);
        Utilization {
            cpu_percent: (100.0 * share.min(1.0)) as u8,
            disk_percent: 0,
            pool_percent: self.shared_percent.unwrap_or(0),
            pool: self.shared_percent.map(|_| 1),
        }
    }

    pub(crate) fn reads_of(&self, mock_range: &MockRange) -> f64 {
        self.keys_in(mock_range).map(|(_, reads)| reads).sum()
    }

    pub(crate) fn is_measured(&self, range: RangeId) -> bool {
        self.heartbeats_measured(range) >= WARM_UP_HEARTBEATS
    }

    fn heartbeats_measured(&self, range: RangeId) -> u32 {
        self.measurements
            .get(&range)
            .map_or(0, |measurement| measurement.1)
    }

    fn keys_in<'a>(&'a self, mock_range: &'a MockRange) -> impl Iterator<Item = (&'a Key, f64)> {
        let span = &mock_range.descriptor.span;
        let end = match span.end() {
            end if end.is_empty() => Bound::Unbounded,
            end => Bound::Excluded(&end[..]),
        };
        let keys_in = self
            .reads
            .range::<[u8], _>((Bound::Included(&span.start()[..]), end));
        keys_in.map(|(key, reads)| (key, *reads))
    }

    /// Returns the hot spot that exact sampling would report.
    pub(crate) fn hot_spot(&self, mock_range: &MockRange) -> Option<Box<HotSpot>> {
        let total = self.reads_of(mock_range);
        let percent = |part: f64| (100.0 * part / total).round() as u8;
        let hottest = self
            .keys_in(mock_range)
            .max_by(|a, b| a.1.total_cmp(&b.1))?;
        // Each key is a candidate for a split. Pair it with the reads of all keys before it.
        let mut left = 0.0;
        let mut splits = Vec::new();
        for (key, reads) in self.keys_in(mock_range) {
            splits.push((left, key));
            left += reads;
        }
        let larger_side = |left: f64| left.max(total - left);
        // Count how many stores' shares of the cluster's load this range has, and find the keys
        // that divide it into that many equal parts. They are reported for three parts or more.
        let shares = total / self.reads.values().sum::<f64>() * self.capacity.len() as f64;
        let parts = shares.round() as u32;
        let quantiles = (1..parts).filter_map(|part| {
            let goal = total * f64::from(part) / f64::from(parts);
            let (_, key) = splits.iter().find(|(left, _)| *left >= goal - 1e-6)?;
            Some((*key).clone())
        });
        let mut quantiles = Vec::from_iter(quantiles);
        quantiles.dedup();
        if quantiles.len() < 2 {
            quantiles.clear();
        }
        // The best split has the smallest larger side. It is reported if that side has at most 70%.
        let split = splits
            .into_iter()
            .min_by(|a, b| larger_side(a.0).total_cmp(&larger_side(b.0)))?;
        let range = mock_range.descriptor.id;
        Some(Box::new(HotSpot {
            duration_seconds: self
                .heartbeats_measured(range)
                .saturating_sub(WARM_UP_HEARTBEATS),
            is_conclusive: true,
            split: (larger_side(split.0) <= 0.7 * total).then(|| LoadSplit {
                at: split.1.clone(),
                left_percent: percent(split.0),
                right_percent: percent(total - split.0),
                quantiles,
            }),
            key: (hottest.1 >= 0.5 * total).then(|| HotKey {
                key: hottest.0.clone(),
                percent: percent(hottest.1),
            }),
        }))
    }
}
