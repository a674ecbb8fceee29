//! Computes rates and latencies from the totals that the processes report.
//!
//! Each process reports totals since its start. All do so at about the same time, and the placement
//! leader then takes a *sample*: the rates and latencies since the previous one. A *rollup* is a
//! sample of one or five minutes. Quantiles cannot be averaged, so a rollup adds up the histograms
//! of its samples.
//!
//! A *stage* is a step of request processing that has its own latency histogram, such as an fsync.

use std::collections::{BTreeMap, VecDeque};

use holdfast_api::stats::{
    IntervalStats, Latency, Process, ProcessUsage, StatsSample, StoreStats, Traffic, UserUsage,
};
use holdfast_common::proto::stats::HistorySeries;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::stats::{
    Count, Latencies, ProcessStats, RequestClass, Stage, UsageLabel, UserTotals,
};
use strum::VariantArray;

use super::histogram;
use super::history::History;
use crate::cluster::view::Millis;

/// Length of the window that `last_minute` summarizes, in seconds.
const WINDOW_SECONDS: f64 = 60.0;

/// Maximum number of consecutive samples that are skipped because a report is missing.
const MAX_SKIPPED_SAMPLES: u32 = 2;

/// The longer series, and the length of their samples in seconds.
const ROLLUPS: [(HistorySeries, f64); 2] = [
    (HistorySeries::Minutes, 60.0),
    (HistorySeries::FiveMinutes, 300.0),
];

/// The stages in those series. Keeping all of them would triple the memory usage.
const ROLLUP_STAGES: [Stage; 2] = [Stage::Fsync, Stage::Write];

/// A process that reports statistics.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    /// A router, by address.
    Router(String),
    /// A store, by name, with its ID.
    Store(String, StoreId),
    /// A placement member, by name.
    Placement(String),
    /// A server, by name, with the ID of its store.
    Server(String, StoreId),
}

impl Source {
    fn store(&self) -> Option<StoreId> {
        match self {
            Self::Store(_, id) | Self::Server(_, id) => Some(*id),
            Self::Router(_) | Self::Placement(_) => None,
        }
    }
}

/// What one process has done in an interval.
#[derive(Clone, Debug, Default)]
struct Increase {
    /// The growth of the totals. The memory is the largest value that was reported.
    stats: ProcessStats,
    /// The Raft entries that its store has committed while outside the sequencer's zone. Their
    /// revisions needed a round trip to another zone.
    cross_zone_entries: f64,
    /// The part of the interval that its reports cover.
    seconds: f64,
}

impl Increase {
    /// Returns the growth from `earlier` to `later`, or all of `later` if the process has
    /// restarted.
    fn between(earlier: &ProcessStats, later: &ProcessStats, seconds: f64) -> Self {
        let mut stats = later.clone();
        if earlier.incarnation == later.incarnation {
            combine(&mut stats.counts, &earlier.counts, |it, other| {
                *it = it.saturating_sub(*other)
            });
            combine(&mut stats.requests, &earlier.requests, histogram::subtract);
            combine(&mut stats.stages, &earlier.stages, histogram::subtract);
            for (label, totals) in &mut stats.users {
                // A router reports only its heaviest users, and a user's totals restart at zero
                // whenever it joins them. Smaller totals thus mean that it has left and returned.
                let before = earlier.users.get(label);
                *totals = before
                    .and_then(|it| usage_since(*totals, *it))
                    .unwrap_or(*totals);
            }
        }
        Self {
            stats,
            cross_zone_entries: 0.0,
            seconds,
        }
    }

    /// Adds the increase of another interval or process, except for its users.
    fn add(&mut self, other: &Self) {
        let (stats, added) = (&mut self.stats, &other.stats);
        combine(&mut stats.counts, &added.counts, |it, other| {
            *it = it.saturating_add(*other)
        });
        combine(&mut stats.requests, &added.requests, histogram::add);
        combine(&mut stats.stages, &added.stages, histogram::add);
        stats.memory_bytes = stats.memory_bytes.max(added.memory_bytes);
        self.cross_zone_entries += other.cross_zone_entries;
        self.seconds += other.seconds;
    }

    fn count(&self, count: Count) -> f64 {
        self.stats.counts.get(&count).map_or(0.0, |it| *it as f64)
    }

    fn entries(&self) -> f64 {
        let commits = self.stats.stages.get(&Stage::LogCommit);
        commits.map_or(0.0, histogram::count)
    }
}

/// Calls `update` for each value of `other`, and the value of `map` that has its key.
fn combine<K: Copy + Ord, V: Default>(
    map: &mut BTreeMap<K, V>,
    other: &BTreeMap<K, V>,
    update: impl Fn(&mut V, &V),
) {
    for (key, value) in other {
        update(map.entry(*key).or_default(), value);
    }
}

fn usage_since(later: UserTotals, earlier: UserTotals) -> Option<UserTotals> {
    Some(UserTotals {
        requests: later.requests.checked_sub(earlier.requests)?,
        bytes_in: later.bytes_in.checked_sub(earlier.bytes_in)?,
        bytes_out: later.bytes_out.checked_sub(earlier.bytes_out)?,
        throttled_micros: later
            .throttled_micros
            .checked_sub(earlier.throttled_micros)?,
    })
}

/// What all processes have done in an interval.
#[derive(Debug, Default)]
struct Interval {
    seconds: f64,
    increases: BTreeMap<Source, Increase>,
}

impl Interval {
    /// Extends the interval by the following one.
    fn add(&mut self, next: &Self) {
        self.seconds += next.seconds;
        for (source, increase) in &next.increases {
            self.increases
                .entry(source.clone())
                .or_default()
                .add(increase);
        }
    }

    /// Returns the rates and latencies, including those of `stages`.
    fn summarize(&self, stages: &[Stage]) -> IntervalStats {
        let seconds = self.seconds.max(0.001);
        let mut total = Increase::default();
        let mut routers = 0;
        let mut stores = Vec::new();
        let mut processes = Vec::new();

        for (source, increase) in &self.increases {
            total.add(increase);
            if let Source::Router(_) | Source::Server(..) = source {
                routers += 1;
            }
            stores.extend(source.store().map(|id| StoreStats {
                id: id.0,
                writes: increase.count(Count::StoredKeys) / seconds,
                stages: summaries(&increase.stats.stages, stages),
            }));

            let process = match source {
                Source::Router(address) => Process::Router(address.clone()),
                Source::Store(_, id) => Process::Store(id.0),
                Source::Placement(name) => Process::Placement(name.clone()),
                Source::Server(name, _) => Process::Server(name.clone()),
            };
            processes.push(ProcessUsage {
                process,
                cpu_cores: increase.count(Count::CpuMicros) / 1e6 / increase.seconds.max(0.001),
                memory_bytes: increase.stats.memory_bytes,
            });
        }

        let rate = |count| total.count(count) / seconds;
        let entries = total.entries();
        IntervalStats {
            seconds,
            routers,
            traffic: Traffic {
                reads: rate(Count::Reads),
                writes: rate(Count::Writes),
                scans: rate(Count::Scans),
                failed: rate(Count::Failed),
                bytes_in: rate(Count::BytesIn),
                bytes_out: rate(Count::BytesOut),
            },
            latency: summaries(&total.stats.requests, RequestClass::VARIANTS),
            stages: summaries(&total.stats.stages, stages),
            cross_zone_share: (entries > 0.0).then(|| total.cross_zone_entries / entries),
            stores,
            processes,
        }
    }
}

/// Returns the summary of the histogram of each of `keys`, by the key's name.
fn summaries<K: Copy + Ord + Into<&'static str>>(
    histograms: &BTreeMap<K, Latencies>,
    keys: &[K],
) -> BTreeMap<String, Latency> {
    let summary = |key: &K| Latency(histograms.get(key).and_then(histogram::summary));
    let named = keys
        .iter()
        .map(|key| ((*key).into().to_owned(), summary(key)));
    named.collect()
}

/// Turns the reports to a leader into samples.
#[derive(Default)]
pub(crate) struct Sampler {
    /// The reports since the last call to [`Self::sample`].
    reports: BTreeMap<Source, ProcessStats>,
    /// The time and the reports of the last sample.
    previous: Option<(Millis, BTreeMap<Source, ProcessStats>)>,
    skipped: u32,
    /// The intervals of the last minute, oldest first.
    window: VecDeque<Interval>,
    /// The unfinished sample of each of the [`ROLLUPS`].
    rollups: [Interval; ROLLUPS.len()],
    /// The last sample, which alone has `last_minute`.
    newest: Option<StatsSample>,
}

impl Sampler {
    /// Records a report. It replaces an earlier one of the same process.
    pub(crate) fn record(&mut self, source: Source, stats: ProcessStats) {
        self.reports.insert(source, stats);
    }

    /// Returns the last sample.
    pub(crate) fn newest(&self) -> Option<&StatsSample> {
        self.newest.as_ref()
    }

    /// Ends the current interval at `now`, which is `at_ms` on the wall clock, and adds it to
    /// `history`. `crosses_zones` returns true for a store outside the sequencer's zone.
    pub(crate) fn sample(
        &mut self,
        now: Millis,
        at_ms: u64,
        crosses_zones: impl Fn(StoreId) -> bool,
        history: &mut History,
    ) {
        let Some(interval) = self.end_interval(now, crosses_zones) else {
            return;
        };
        let sample_of = |interval: &Interval, stages: &[Stage]| StatsSample {
            at_ms,
            interval: interval.summarize(stages),
            last_minute: None,
        };
        let sample = sample_of(&interval, Stage::VARIANTS);
        history.record(HistorySeries::Recent, at_ms, &sample);

        for (rollup, (series, seconds)) in self.rollups.iter_mut().zip(ROLLUPS) {
            rollup.add(&interval);
            // Rounding keeps timer jitter from extending a sample by a whole interval.
            if rollup.seconds.round() >= seconds {
                history.record(
                    series,
                    at_ms,
                    &sample_of(&std::mem::take(rollup), &ROLLUP_STAGES),
                );
            }
        }

        // Keep the fewest intervals that cover the last minute.
        self.window.push_back(interval);
        while self.window.iter().skip(1).map(|it| it.seconds).sum::<f64>() >= WINDOW_SECONDS {
            self.window.pop_front();
        }
        let mut last_minute = Interval::default();
        self.window.iter().for_each(|it| last_minute.add(it));
        self.newest = Some(StatsSample {
            last_minute: Some(last_minute.summarize(Stage::VARIANTS)),
            ..sample
        });
    }

    /// Returns the interval since the previous sample, if there was one.
    ///
    /// Also returns `None` if a process has just stopped reporting. A late report then lengthens
    /// the interval instead of showing a drop in traffic.
    fn end_interval(
        &mut self,
        now: Millis,
        crosses_zones: impl Fn(StoreId) -> bool,
    ) -> Option<Interval> {
        let reports = std::mem::take(&mut self.reports);
        let Some((start, previous)) = self.previous.as_ref().filter(|it| !it.1.is_empty()) else {
            self.previous = Some((now, reports));
            return None;
        };
        let is_complete = previous.keys().all(|source| reports.contains_key(source));
        if !is_complete && self.skipped < MAX_SKIPPED_SAMPLES {
            self.skipped += 1;
            return None;
        }

        let seconds = now.saturating_sub(*start) as f64 / 1e3;
        let increases = reports.iter().filter_map(|(source, stats)| {
            let mut increase = Increase::between(previous.get(source)?, stats, seconds);
            if source.store().is_some_and(&crosses_zones) {
                increase.cross_zone_entries = increase.entries();
            }
            Some((source.clone(), increase))
        });
        let increases = increases.collect();
        self.previous = Some((now, reports));
        self.skipped = 0;
        Some(Interval { seconds, increases })
    }

    /// Returns the rates of each client in the last minute.
    pub(crate) fn user_rates(&self) -> BTreeMap<UsageLabel, UserUsage> {
        let seconds: f64 = self.window.iter().map(|it| it.seconds).sum();
        let rate = |count: u64| count as f64 / seconds.max(0.001);
        let mut users = BTreeMap::<UsageLabel, UserUsage>::new();
        let mut throttled_by_router = BTreeMap::<_, f64>::new();
        for (router, increase) in self.window.iter().flat_map(|it| &it.increases) {
            for (label, totals) in &increase.stats.users {
                let user = users.entry(*label).or_default();
                user.requests += rate(totals.requests);
                user.bytes_in += rate(totals.bytes_in);
                user.bytes_out += rate(totals.bytes_out);

                // `throttled` is the share of the time in which a rate limit applied to the user,
                // on the router where that is highest. A router counts a whole wait when it begins,
                // so the share can exceed 1 and is capped.
                let share = throttled_by_router.entry((router, label)).or_default();
                *share += rate(totals.throttled_micros) / 1e6;
                user.throttled = user.throttled.max(*share).min(1.0);
            }
        }
        users
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The state of a leader. The sequencer is in the zone of store 1.
    #[derive(Default)]
    struct Leader {
        sampler: Sampler,
        history: History,
        now: Millis,
    }

    impl Leader {
        /// Records `reports` after `seconds`, and returns the new sample, if there is one.
        fn after(&mut self, seconds: u64, reports: &[(Source, ProcessStats)]) -> Value {
            self.now += 1_000 * seconds;
            for (source, stats) in reports {
                self.sampler.record(source.clone(), stats.clone());
            }
            let crosses_zones = |store| store != StoreId(1);
            self.sampler
                .sample(self.now, self.now, crosses_zones, &mut self.history);
            json!(self.sampler.newest().filter(|it| it.at_ms == self.now))
        }
    }

    /// Returns a histogram with `fast` observations below 0.1 ms, and `slow` ones near a second.
    fn latencies(fast: u64, slow: u64) -> Latencies {
        let mut latencies = Latencies::default();
        (latencies.buckets[0], latencies.buckets[13]) = (fast, slow);
        latencies
    }

    fn router(name: &str, puts: u64) -> (Source, ProcessStats) {
        let stats = ProcessStats {
            counts: [(Count::Writes, puts)].into(),
            requests: [(RequestClass::Write, latencies(puts, 0))].into(),
            ..ProcessStats::default()
        };
        (Source::Router(name.to_owned()), stats)
    }

    fn store(id: u64, stage: Stage, latencies: Latencies) -> (Source, ProcessStats) {
        let stats = ProcessStats {
            stages: [(stage, latencies)].into(),
            ..ProcessStats::default()
        };
        (Source::Store(String::new(), StoreId(id)), stats)
    }

    fn user(name: &str, id: u64, requests: u64, throttled_seconds: u64) -> (Source, ProcessStats) {
        let (source, mut stats) = router(name, 0);
        let totals = UserTotals {
            requests,
            throttled_micros: throttled_seconds * 1_000_000,
            ..UserTotals::default()
        };
        stats.users.insert(UsageLabel::Id(id), totals);
        (source, stats)
    }

    #[test]
    fn rates_cover_the_interval_and_sum_over_routers() {
        let mut leader = Leader::default();
        assert_eq!(
            leader.after(2, &[router("a", 10), router("b", 0)]),
            Value::Null
        );
        let sample = leader.after(2, &[router("a", 20), router("b", 10), router("new", 999)]);
        assert_eq!(sample["traffic"]["writes"], 10.0);
        assert_eq!(sample["traffic"]["reads"], 0.0);
        assert_eq!(sample["latency"]["write"]["count"], 20.0);
        assert_eq!(sample["latency"]["read"], Value::Null);
    }

    #[test]
    fn entries_cross_zones_if_their_store_is_outside_that_of_the_sequencer() {
        let mut leader = Leader::default();
        let samples = [[5, 5], [35, 15], [35, 15], [95, 15]].map(|entries| {
            let commits =
                |id: usize| store(id as u64, Stage::LogCommit, latencies(entries[id - 1], 0));
            leader.after(2, &[commits(1), commits(2)])
        });
        let shares = samples.each_ref().map(|it| it["cross_zone_share"].as_f64());
        assert_eq!(shares, [None, Some(0.25), None, Some(0.0)]);
        assert_eq!(samples[3]["last_minute"]["cross_zone_share"], 0.1);
    }

    #[test]
    fn user_rates_sum_over_routers_and_handle_new_totals() {
        let mut leader = Leader::default();
        // On `b`, user 2 replaces user 1, whose totals later start again.
        for (on_a, (id, on_b)) in [(100, (1, 500)), (110, (2, 30)), (120, (1, 20))] {
            leader.after(5, &[user("a", 1, on_a, 0), user("b", id, on_b, 0)]);
        }
        let rates = leader.sampler.user_rates();
        assert_eq!(
            [1, 2].map(|id| rates[&UsageLabel::Id(id)].requests),
            [4.0, 3.0]
        );
    }

    #[test]
    fn throttled_share_is_that_of_the_most_throttled_router() {
        let mut leader = Leader::default();
        for (on_a, on_b, expected) in [(0, 0, None), (2, 1, Some(0.5)), (20, 2, Some(1.0))] {
            leader.after(4, &[user("a", 1, 0, on_a), user("b", 1, 0, on_b)]);
            let rates = leader.sampler.user_rates();
            assert_eq!(
                rates.get(&UsageLabel::Id(1)).map(|it| it.throttled),
                expected
            );
        }
    }

    #[test]
    fn missed_report_lengthens_the_interval_but_a_dead_router_does_not_stop_the_samples() {
        let mut leader = Leader::default();
        leader.after(2, &[router("a", 0)]);
        assert_eq!(leader.after(2, &[]), Value::Null);
        assert_eq!(
            leader.after(2, &[router("a", 40)])["traffic"]["writes"],
            10.0
        );
        let [_, _, third] = [(); 3].map(|()| leader.after(2, &[]));
        assert_eq!(third["routers"], 0);
    }

    #[test]
    fn longer_intervals_have_the_quantiles_of_all_their_observations() {
        // One slow fsync in the first interval, and 1,000 fast ones in each later interval.
        let mut leader = Leader::default();
        let samples = [(0, 0), (0, 1), (1_000, 1), (2_000, 1)]
            .map(|(fast, slow)| leader.after(30, &[store(1, Stage::Fsync, latencies(fast, slow))]));
        let fsync = |i: usize| &samples[i]["last_minute"]["stages"]["fsync"];
        assert_eq!(fsync(2)["count"], 1_001.0);
        assert!(fsync(2)["p99"].as_f64().is_some_and(|p99| p99 < 0.001));
        assert_eq!(fsync(3)["count"], 2_000.0);

        let minutes = leader.history.list(HistorySeries::Minutes, 0..=u64::MAX);
        let minute: Value = serde_json::from_slice(&minutes[0].1).unwrap();
        // Parsing can change the last digit of a number, so parse both sides.
        let expected: Value = serde_json::from_str(&fsync(2).to_string()).unwrap();
        assert_eq!((minutes.len(), &minute["stages"]["fsync"]), (1, &expected));
    }

    #[test]
    fn process_usage_covers_only_the_reported_time_and_handles_a_restart() {
        let report = |incarnation, cpu_ms: u64, memory_bytes| {
            let stats = ProcessStats {
                incarnation,
                counts: [(Count::CpuMicros, 1_000 * cpu_ms)].into(),
                memory_bytes,
                ..ProcessStats::default()
            };
            [router("a", 0), (Source::Placement("p".to_owned()), stats)]
        };
        let usage = |cpu: f64, memory: u64| json!({"role": "placement", "id": "p", "cpu_cores": cpu, "memory_bytes": memory});
        let mut leader = Leader::default();
        leader.after(2, &[router("a", 0)]);
        assert_eq!(
            leader.after(2, &report(1, 7_000, 10))["processes"][1],
            Value::Null
        );
        assert_eq!(
            leader.after(2, &report(1, 8_500, 30))["processes"][1],
            usage(0.75, 30)
        );
        let restarted = leader.after(2, &report(2, 500, 20));
        assert_eq!(restarted["processes"][1], usage(0.25, 20));
        assert_eq!(restarted["last_minute"]["processes"][1], usage(0.5, 30));
    }
}
