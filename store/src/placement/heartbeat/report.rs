//! Builds the per-replica reports in a heartbeat.
//!
//! A range's *load* is the cost of its requests per second, in the *units* of `types::load`. The
//! leader of a *hot* range also *samples* the keys of its requests, to find a hot key or a key at
//! which to split the load. The placement driver sets the load from which a range is hot
//! (`docs/internals/load-balancing.md`).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::placement::{HotSpot, LeaderStats, ReplicaReport};
use holdfast_common::types::ids::{IdHash, ReplicaId};
use holdfast_common::types::load::{Load, SAMPLING_RATIO};
use holdfast_common::types::range::Descriptor;

use super::rates::LoadRates;
use crate::fsm::applied_state::AppliedState;
use crate::replica::Replica;
use crate::replica::load::{LoadTotals, analyze_sample};

/// Approximate number of requests sampled per second on a hot range.
const SAMPLES_PER_SECOND: f64 = 100.0;

/// Sampling continues until the load falls below this fraction of the threshold that started it.
const SAMPLING_HYSTERESIS: f64 = 0.8;

/// A range that spends this share of the time applying writes is sampled whatever its load.
const SAMPLING_APPLY_PERCENT: u8 = 50;

/// Builds replica reports and tracks load between them.
#[derive(Default)]
pub(super) struct Reporter {
    load_states: HashMap<ReplicaId, ReplicaLoadState, IdHash>,
    /// Replicas whose next report may change even without new requests, for example because their
    /// rates are still decaying.
    unsettled: HashSet<ReplicaId, IdHash>,
}

/// Load observed on a replica since its role or bounds last changed.
#[derive(Clone, Copy, Debug)]
struct ReplicaLoadState {
    rates: LoadRates,
    /// Time of the last observation.
    at: Instant,
    is_leader: bool,
    bounds: u64,
    /// How long the range has been hot enough to be sampled.
    hot_for: Option<Duration>,
    /// The range's load as a multiple of a store's fair share of the cluster's load. That many
    /// parts would spread it evenly.
    shares: usize,
}

impl ReplicaLoadState {
    fn new(totals: LoadTotals, (is_leader, bounds): (bool, u64), at: Instant) -> Self {
        Self {
            rates: LoadRates::new(totals),
            at,
            is_leader,
            bounds,
            hot_for: None,
            shares: 0,
        }
    }

    /// Starts, adjusts or stops request sampling according to the current load.
    fn update_sampling(&mut self, replica: &Replica, sample_above: u64, elapsed: Duration) {
        let load = self.rates.load().leader_units();
        let threshold = sample_above as f64;
        // The placement driver derives the threshold as `SAMPLING_RATIO` times a store's fair
        // share.
        self.shares = (load * SAMPLING_RATIO / threshold).round() as usize;
        let is_busy = match self.hot_for {
            None => load >= threshold,
            Some(_) => load >= threshold * SAMPLING_HYSTERESIS,
        };
        let is_busy = is_busy || self.rates.apply_percent() >= SAMPLING_APPLY_PERCENT;
        if self.is_leader && self.rates.is_measured() && is_busy && !replica.is_system() {
            self.hot_for = Some(self.hot_for.map_or(Duration::ZERO, |busy| busy + elapsed));
            let stride = self.rates.load().units() / SAMPLES_PER_SECOND;
            replica.load.sample_every(stride as u64);
        } else if self.hot_for.take().is_some() {
            replica.load.stop_sampling();
        }
    }

    fn hot_spot(&self, replica: &Replica, view: &AppliedState) -> Option<Box<HotSpot>> {
        let busy = self.hot_for?;
        let descriptor = view.descriptor.as_ref()?;
        let seconds = u32::try_from(busy.as_secs()).unwrap_or(u32::MAX);
        Some(Box::new(analyze_sample(
            &replica.load.sample(),
            &descriptor.span,
            seconds,
            self.shares,
        )))
    }
}

impl Reporter {
    /// Returns true if the replica's report may have changed, apart from events that trigger an
    /// immediate heartbeat.
    pub(super) fn may_have_changed(&self, replica: &Replica) -> bool {
        replica.is_recently_active() || self.unsettled.contains(&replica.id)
    }

    /// Drops the state of all replicas that are not in `replicas`.
    pub(super) fn retain(&mut self, replicas: &[Arc<Replica>]) {
        let present: HashSet<_, IdHash> = replicas.iter().map(|replica| replica.id).collect();
        self.load_states.retain(|id, _| present.contains(id));
        self.unsettled.retain(|id| present.contains(id));
    }

    /// Returns current reports for `replicas`. Enables sampling on ranges whose load exceeds
    /// `sample_above` units per second.
    pub(super) fn reports(
        &mut self,
        replicas: &[Arc<Replica>],
        sample_above: u64,
    ) -> Vec<ReplicaReport> {
        let now = clock::now();
        let reports = replicas.iter().map(|replica| {
            let was_active = replica.is_recently_active();
            let view = replica.shared.get();
            let load_state = self.observe(replica, &view, sample_above, now);
            if was_active
                || !load_state.rates.is_measured()
                || load_state.rates.load() != Load::default()
            {
                self.unsettled.insert(replica.id);
            } else {
                self.unsettled.remove(&replica.id);
            }
            report(replica, view, &load_state)
        });
        reports.collect()
    }

    fn observe(
        &mut self,
        replica: &Replica,
        view: &AppliedState,
        sample_above: u64,
        now: Instant,
    ) -> ReplicaLoadState {
        let bounds = view
            .descriptor
            .as_ref()
            .map_or(0, |range| range.epoch.bounds);
        let role = (replica.is_leader(), bounds);
        let totals = replica.load.totals();

        match self.load_states.get_mut(&replica.id) {
            Some(existing) if (existing.is_leader, existing.bounds) == role => {
                let elapsed = now - std::mem::replace(&mut existing.at, now);
                existing.rates.observe(totals, elapsed);
                existing.update_sampling(replica, sample_above, elapsed);
                *existing
            }
            // Load seen in another role or with other bounds does not predict future load, so start
            // again.
            existing => {
                if existing.is_some_and(|existing| existing.hot_for.is_some()) {
                    replica.load.stop_sampling();
                }
                let state = ReplicaLoadState::new(totals, role, now);
                self.load_states.insert(replica.id, state);
                state
            }
        }
    }
}

fn report(replica: &Replica, view: AppliedState, load_state: &ReplicaLoadState) -> ReplicaReport {
    let load = load_state.rates.load();
    let leading = load_state.is_leader.then(|| LeaderStats {
        size_bytes: view.size_bytes,
        history_bytes: view
            .descriptor
            .as_ref()
            .map_or(0, |it| replica.shared.history_bytes(it)),
        keys: view.keys,
        reads_per_second: load.reads,
        writes_per_second: load.writes,
        peers: replica.peers(),
        read_bytes_per_second: load.read_bytes,
        written_bytes_per_second: load.written_bytes,
        apply_percent: load_state.rates.apply_percent(),
        is_measured: load_state.rates.is_measured(),
        hot: load_state.hot_spot(replica, &view),
    });
    let descriptor = view.descriptor.map_or_else(
        || Descriptor::unknown(replica.range),
        |descriptor| (*descriptor).clone(),
    );
    let totals = replica.load.totals();
    let served = Load {
        reads: totals.reads as f64,
        writes: totals.writes as f64,
        read_bytes: totals.read_bytes as f64,
        written_bytes: totals.written_bytes as f64,
    };
    ReplicaReport {
        replica: replica.id,
        descriptor,
        term: replica.term(),
        leader_stats: leading,
        served: (served != Load::default()).then(|| Box::new(served)),
    }
}
