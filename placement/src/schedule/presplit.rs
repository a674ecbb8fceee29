//! Pre-splitting at many keys: job progress and the choice of the next splits. Performs no I/O; the
//! admin API runs the jobs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use holdfast_api::operator::OperatorState;
use holdfast_api::range::Presplit;
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::key::Key;

use crate::fsm::range_map::RangeMap;

/// Number of recent jobs retained.
const MAX_JOBS: usize = 32;

/// The most recent pre-split jobs, by ID.
#[derive(Debug, Default)]
pub struct PresplitJobs {
    jobs: VecDeque<Presplit>,
    last_id: u64,
}

impl PresplitJobs {
    /// Creates an empty list whose job IDs start after `last`.
    pub fn starting_after(last: u64) -> Self {
        Self {
            jobs: VecDeque::new(),
            last_id: last,
        }
    }

    /// Adds a job with `keys` split keys and returns its ID.
    pub fn start(&mut self, keys: usize) -> u64 {
        self.last_id += 1;
        self.jobs.push_back(Presplit {
            id: self.last_id,
            state: OperatorState::Running,
            keys,
            split: 0,
            ranges: 0,
            scattered: 0,
            failed: Vec::new(),
        });
        if self.jobs.len() > MAX_JOBS {
            self.jobs.pop_front();
        }
        self.last_id
    }

    /// Updates a job's progress, if the job is still retained.
    pub fn update(&mut self, id: u64, change: impl FnOnce(&mut Presplit)) {
        if let Some(progress) = self.jobs.iter_mut().find(|job| job.id == id) {
            change(progress);
        }
    }

    /// Returns a job's progress, if the job is still retained.
    pub fn get(&self, id: u64) -> Option<&Presplit> {
        self.jobs.iter().find(|job| job.id == id)
    }
}

/// Returns the splits to start now: for each range, the median of the requested keys inside it, so
/// that both halves can then be split concurrently.
///
/// Skips keys that are already range boundaries. Keys in a hole of the range map wait.
pub fn next_splits(keys: &BTreeSet<Key>, map: &RangeMap) -> Vec<(RangeId, Key)> {
    let mut split_keys: BTreeMap<RangeId, Vec<&Key>> = BTreeMap::new();
    for key in keys {
        if let Some(range) = map.find(key.as_bytes())
            && range.span.start() != key.as_bytes()
        {
            split_keys.entry(range.id).or_default().push(key);
        }
    }
    split_keys
        .into_iter()
        .map(|(range, keys)| (range, keys[keys.len() / 2].clone()))
        .collect()
}

/// Returns how many of `keys` are range boundaries.
pub fn count_done(keys: &BTreeSet<Key>, map: &RangeMap) -> usize {
    let is_boundary = |key: &&Key| {
        map.find(key.as_bytes())
            .is_some_and(|range| range.span.start() == key.as_bytes())
    };
    keys.iter().filter(is_boundary).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::OperatorKind;
    use crate::tests::mock_cluster::MockCluster;

    fn keys(names: &[&'static str]) -> BTreeSet<Key> {
        names.iter().map(|name| Key::new(*name).unwrap()).collect()
    }

    #[test]
    fn halves_are_split_concurrently() {
        let mut cluster = MockCluster::new(&["a"]);
        let split_keys = keys(&["a", "b", "c", "d", "e", "f", "g"]);
        let mut rounds = Vec::new();
        loop {
            let next = next_splits(&split_keys, &cluster.state.map);
            if next.is_empty() {
                break;
            }
            rounds.push(next.len());
            for (range, key) in next {
                cluster
                    .start(range.0, OperatorKind::Split { at: Some(key) })
                    .unwrap();
            }
            cluster.run();
            cluster.heartbeats();
        }
        assert_eq!(rounds, [1, 2, 4]);
        assert_eq!(count_done(&split_keys, &cluster.state.map), 7);
        assert_eq!(cluster.state.map.len(), 8);
    }

    #[test]
    fn old_jobs_are_evicted() {
        let mut jobs = PresplitJobs::starting_after(70);
        let first = jobs.start(3);
        assert_eq!(first, 71);
        jobs.update(first, |job| job.split = 2);
        assert_eq!(
            jobs.get(first).map(|job| (job.split, job.state.name())),
            Some((2, "running"))
        );
        for _ in 0..MAX_JOBS {
            jobs.start(1);
        }
        assert_eq!(jobs.get(first), None);
    }
}
