//! The recent past that load decisions depend on, and the choice between gathering and spreading
//! leaders. Performs no I/O.
//!
//! Under a light load, writes are cheapest if their leaders are *gathered* on the sequencer's
//! store. Under a heavy load that store is the bottleneck, and leaders must be *spread*. If the
//! choice followed the present utilization, every burst would move leaders back and forth. So the
//! cluster is in one of two modes, and changes it only after a delay:
//!
//! * It starts to spread once a store has been *saturated* for `split_load_after_ms`: the store is
//!   busy, and another store has clearly more headroom. Stores that exhaust one shared machine
//!   never qualify, because they all report its utilization, and moving leaders would not help.
//! * It gathers again once all stores have been quiet for the *hold time*. If the load returns
//!   after a pause, the hold time becomes twice that pause, so a periodic load stays spread.
//!
//! A store's `own` utilization is what it causes itself. Its `total` also includes other processes
//! on its CPUs. See `docs/internals/load-balancing.md`.

use std::collections::{BTreeMap, HashMap};

use holdfast_common::types::ids::{IdHash, RangeId, StoreId};

use super::view::{ClusterView, Millis, StoreHealth};
use crate::operator::source;

/// A store is busy from this utilization, in percent.
pub(crate) const BUSY_PERCENT: f64 = 80.0;

/// A store is quiet while it causes less than this utilization itself.
pub(crate) const QUIET_PERCENT: f64 = 40.0;

/// Difference in utilization from which a store has clearly more headroom than another.
const HEADROOM_PERCENT: f64 = 35.0;

/// Rate at which a store's recent peak utilization is forgotten. While a compaction slows a leader,
/// its followers have less to do, but they have no more headroom than before.
const PEAK_DECAY_PERCENT_PER_MS: f64 = 0.000_5;

/// Initial hold time.
const MIN_HOLD_MS: Millis = 60_000;

/// Maximum hold time, and the longest pause after which load counts as periodic.
const MAX_HOLD_MS: Millis = 3_600_000;

/// Time for which a store must lead the sequencer before other leaders follow.
const SEQUENCER_STABLE_MS: Millis = 10_000;

/// Time until a store's utilization reflects most of a change in its load.
const MEASURE_MS: Millis = 4_000;

/// Time for which a range is remembered as written.
const WRITTEN_MS: Millis = 600_000;

/// The state that the placement leader derives from successive views.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadHistory {
    /// Time of the last observation, in milliseconds since the Unix epoch. 0 before the first.
    pub(crate) wall_ms: u64,
    is_spreading: bool,
    /// The last time at which the cluster was spreading and not quiet.
    loaded_at: Option<Millis>,
    hold_ms: Millis,
    observed_at: Millis,
    stores: BTreeMap<StoreId, StoreHistory>,
    /// The store that leads the sequencer, and since when.
    sequencer: Option<(StoreId, Millis)>,
    /// The first and last time at which each recently written range reported writes.
    written: HashMap<RangeId, (Millis, Millis), IdHash>,
}

#[derive(Clone, Copy, Debug)]
struct StoreHistory {
    /// Number of leaders on the store, and the time since which that number has not changed.
    leaders: usize,
    leaders_since: Millis,
    /// The recent peak of the utilization that the store itself causes.
    peak_percent: f64,
    /// The time since which the store is saturated. It restarts when the store loses a leader,
    /// which may have relieved it.
    saturated_since: Option<Millis>,
}

impl LoadHistory {
    /// Returns the history of `view`, extended to the present.
    pub(crate) fn observe(view: &ClusterView<'_>, wall_ms: u64) -> Self {
        let old = &view.reports.history;
        let now = view.now;

        // Keep the time since which the sequencer is on its store, unless it has moved.
        let sequencer = view.sequencer_store().map(|store| {
            let unchanged = old.sequencer.filter(|(previous, _)| *previous == store);
            unchanged.unwrap_or((store, now))
        });

        // Extend each range's period of writes, and forget periods that ended long ago.
        let written = view.state.map.iter().filter_map(|range| {
            let mut times = old.written.get(&range.id).copied();
            let stats = view.reports.leader_stats(range.id);
            if stats.is_some_and(|stats| stats.writes_per_second > 0.0) {
                times.get_or_insert((now, now)).1 = now;
            }
            Some((range.id, times.filter(|(_, last)| now < last + WRITTEN_MS)?))
        });

        let mut new = Self {
            wall_ms,
            observed_at: now,
            stores: old.observe_stores(view),
            sequencer,
            written: written.collect(),
            ..*old
        };

        // A new placement leader has no history, and would gather the leaders that its predecessor
        // has just spread. So it takes the mode from the last finished operator of the two
        // schedulers: `hot` spreads, and `gather_leaders` gathers. It does not know the hold time,
        // and assumes that the load may be periodic.
        if old.wall_ms == 0 {
            let finished = view.state.operators.finished();
            let mut sources = finished.map(|operator| operator.intent.source.as_str());
            if sources.find(|name| [source::HOT, source::GATHER].contains(name))
                == Some(source::HOT)
            {
                (new.is_spreading, new.loaded_at) = (true, Some(now));
                new.hold_ms = 5 * MIN_HOLD_MS;
            }
        }
        new.update_spreading(view);
        new
    }

    /// Returns the next history of each store that is up.
    fn observe_stores(&self, view: &ClusterView<'_>) -> BTreeMap<StoreId, StoreHistory> {
        let stores = view.state.stores.keys().copied();
        let up = stores.filter(|store| view.store_health(*store) == StoreHealth::Up);
        let decay = view.now.saturating_sub(self.observed_at) as f64 * PEAK_DECAY_PERCENT_PER_MS;
        let peak = |store| {
            let old = self.stores.get(&store).map_or(0.0, |it| it.peak_percent);
            view.reports.utilization(store).own().max(old - decay)
        };

        // A store is saturated only if its load has somewhere to go. So the threshold is well above
        // the least utilized store that could take load. Without such a store, none is saturated.
        let targets = up.clone().filter(|store| view.can_take_load(*store));
        let totals = targets.map(|store| view.reports.utilization(store).total().max(peak(store)));
        let threshold = BUSY_PERCENT.max(totals.fold(f64::MAX, f64::min) + HEADROOM_PERCENT);

        let counts = view.reports.leader_counts();
        let observe = |store| {
            let old = self.stores.get(&store);
            let used = view.reports.utilization(store);
            let leaders = counts.get(&store).copied().unwrap_or(0);
            let is_saturated =
                leaders > 0 && used.total() >= threshold && used.own() >= QUIET_PERCENT;
            let unchanged = old.filter(|old| old.leaders == leaders);
            let since = old.and_then(|old| old.saturated_since.filter(|_| leaders >= old.leaders));
            let history = StoreHistory {
                leaders,
                peak_percent: peak(store),
                leaders_since: unchanged.map_or(view.now, |old| old.leaders_since),
                saturated_since: is_saturated.then(|| since.unwrap_or(view.now)),
            };
            (store, history)
        };
        up.map(observe).collect()
    }

    /// Switches between gathering and spreading.
    fn update_spreading(&mut self, view: &ClusterView<'_>) {
        let pause = self
            .loaded_at
            .map_or(Millis::MAX, |at| view.now.saturating_sub(at));
        let mut stores = self.stores.keys();
        if !self.is_spreading {
            if stores.any(|store| self.is_saturated(*store, view)) {
                (self.is_spreading, self.loaded_at) = (true, Some(view.now));
                // If the load has returned, wait out the next pause of this length.
                self.hold_ms = match pause {
                    ..MAX_HOLD_MS => MAX_HOLD_MS.min(2 * pause),
                    _ => MIN_HOLD_MS,
                };
            }
        } else if stores.any(|store| view.reports.utilization(*store).own() >= QUIET_PERCENT) {
            // The load continues, so the hold time starts again.
            self.loaded_at = Some(view.now);
        } else {
            // All stores are quiet.
            self.is_spreading = pause < self.hold_ms;
        }
    }

    /// Returns true while the cluster spreads its load, and false while it gathers leaders.
    pub(crate) fn is_spreading(&self) -> bool {
        self.is_spreading
    }

    /// Returns true if a store has been saturated for `split_load_after_ms`.
    pub(crate) fn is_saturated(&self, store: StoreId, view: &ClusterView<'_>) -> bool {
        let since = self.stores.get(&store).and_then(|it| it.saturated_since);
        since.is_some_and(|since| view.now >= since + view.state.settings.split_load_after_ms)
    }

    /// Returns true if a store has had this many leaders long enough to measure their cost.
    pub(crate) fn is_measured(&self, store: StoreId, leaders: usize, now: Millis) -> bool {
        let history = self.stores.get(&store);
        history.is_some_and(|it| it.leaders == leaders && now >= it.leaders_since + MEASURE_MS)
    }

    /// Returns the store that leads the sequencer, unless it was elected only recently.
    pub(crate) fn stable_sequencer_store(&self, view: &ClusterView<'_>) -> Option<StoreId> {
        let (store, since) = self.sequencer?;
        let is_stable = view.now >= since + SEQUENCER_STABLE_MS;
        view.sequencer_store()
            .filter(|current| *current == store && is_stable)
    }

    /// Returns true if a range was written recently, and long enough to measure the cost.
    pub(crate) fn is_written(&self, range: RangeId) -> bool {
        let times = self.written.get(&range);
        times.is_some_and(|(first, last)| *last >= first + MEASURE_MS)
    }
}
