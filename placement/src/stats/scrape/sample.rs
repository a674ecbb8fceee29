//! Computes cluster statistics for the interval between two scrapes. Performs no I/O.

use std::collections::{BTreeMap, VecDeque};

use holdfast_api::stats::{
    IntervalStats, Latency, Process, ProcessUsage, StatsSample, StoreStats, Traffic, UserUsage,
};
use holdfast_common::env::clock::Instant;
use holdfast_common::types::ids::StoreId;

use super::exposition::{self, Series};
use super::histogram::ScrapedHistogram;

/// Name and metric of each stage of a write on a store, in pipeline order, followed by total write
/// and read latency.
const STAGES: [(&str, &str); 10] = [
    ("propose_wait", "holdfast_raft_propose_wait_seconds"),
    ("sequencer", "holdfast_sequencer_batch_duration_seconds"),
    ("log_append", "holdfast_raft_log_append_seconds"),
    ("fsync", "holdfast_wal_fsync_seconds"),
    ("follower_ack", "holdfast_raft_follower_ack_seconds"),
    ("log_commit", "holdfast_raft_log_commit_seconds"),
    ("apply_wait", "holdfast_raft_apply_wait_seconds"),
    ("apply", "holdfast_raft_apply_seconds"),
    ("write", "holdfast_store_op_duration_seconds/write"),
    ("read", "holdfast_store_op_duration_seconds/get"),
];

const ROUTER_SECONDS: &str = "holdfast_router_request_duration_seconds";
const ROUTER_OPERATIONS: &str = "holdfast_router_operations_total";
const ROUTER_IN: &str = "holdfast_router_request_bytes_total";
const ROUTER_OUT: &str = "holdfast_router_response_bytes_total";
const STORE_WRITES: &str = "holdfast_store_key_writes_total";
const STORE_ENTRIES: &str = "holdfast_raft_proposal_entries_count";
const CPU_SECONDS: &str = "process_cpu_seconds_total";
const MEMORY_BYTES: &str = "process_resident_memory_bytes";
const CERTIFICATE_EXPIRY: &str = "holdfast_tls_certificate_not_after_seconds";
const USER_REQUESTS: &str = "holdfast_router_user_requests_total";
const USER_IN: &str = "holdfast_router_user_request_bytes_total";
const USER_OUT: &str = "holdfast_router_user_response_bytes_total";
const USER_THROTTLED: &str = "holdfast_router_user_throttled_seconds_total";

/// Classes into which the console groups request latencies.
const OP_CLASSES: [&str; 5] = ["read", "write", "batch", "scan", "other"];

/// Length of the window that `last_minute` summarizes, in seconds.
const WINDOW_SECONDS: f64 = 60.0;

/// Maximum number of consecutive scrapes that are discarded because a process did not respond.
const MAX_DISCARDED_SCRAPES: u32 = 2;

/// The metrics of each process, or their increase over an interval.
pub(super) type Scrape = BTreeMap<ScrapeTarget, ScrapedMetrics>;

/// A scraped process.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ScrapeTarget {
    /// A router, by address.
    Router(String),
    /// A store, by name, with its ID.
    Store(String, StoreId),
    /// A placement member, by name.
    Placement(String),
    /// A server, by name, with the ID of its store.
    Server(String, StoreId),
}

/// The part of the system that a latency is measured in. Both have a `read` and a `write`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Layer {
    Router,
    Store,
}

/// The clients that one series of a router's usage metrics counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UsageLabel {
    /// A user, or a certificate that has all rights without being a user.
    Id(u64),
    /// The clients without a credential.
    Anonymous,
    /// All clients that have no series of their own.
    Other,
}

/// The cumulative counters and histograms of one process.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ScrapedMetrics {
    histograms: BTreeMap<(Layer, &'static str), ScrapedHistogram>,
    counters: BTreeMap<&'static str, f64>,
    /// Requests, bytes in, bytes out and throttled seconds, by client.
    users: BTreeMap<UsageLabel, [f64; 4]>,
    /// Earliest expiry time of the process's certificates, in Unix milliseconds.
    pub(super) certificate_expiry_ms: Option<u64>,
    /// True if the process has a store outside the sequencer's zone. Stores do not know the zones
    /// of their peers, so the scraper sets this.
    pub(crate) is_outside_sequencer_zone: bool,
    /// Resident memory. For an interval, the largest value that was scraped.
    memory_bytes: u64,
    /// The part of an interval during which the process was scraped. Zero for a single scrape.
    seconds: f64,
}

impl ScrapedMetrics {
    /// Parses a process's `/metrics` response.
    pub(crate) fn parse(text: &str) -> Self {
        let mut metrics = Self::default();
        let process = exposition::parse_series(text, "process_");
        for series in exposition::parse_series(text, "holdfast_").chain(process) {
            metrics.add_series(&series);
        }
        metrics
    }

    fn add_series(&mut self, series: &Series<'_>) {
        match series.name {
            ROUTER_OPERATIONS => {
                let name = match (series.label("result"), series.label("kind")) {
                    (Some("failed"), _) => "failed",
                    (_, Some("read")) => "read",
                    (_, Some("write")) => "write",
                    (_, Some("scan")) => "scan",
                    _ => return,
                };
                *self.counters.entry(name).or_default() += series.value;
            }
            STORE_WRITES => *self.counters.entry("stored").or_default() += series.value,
            STORE_ENTRIES => *self.counters.entry("entries").or_default() += series.value,
            CPU_SECONDS => *self.counters.entry("cpu").or_default() += series.value,
            MEMORY_BYTES => self.memory_bytes = series.value as u64,
            CERTIFICATE_EXPIRY => self.certificate_expiry_ms = Some((series.value * 1e3) as u64),
            USER_REQUESTS => self.set_user_counter(series, 0),
            USER_IN => self.set_user_counter(series, 1),
            USER_OUT => self.set_user_counter(series, 2),
            USER_THROTTLED => self.set_user_counter(series, 3),
            // Health checks and scrapes are not client traffic.
            ROUTER_IN | ROUTER_OUT if series.label("op") == Some("other") => {}
            ROUTER_IN => *self.counters.entry("in").or_default() += series.value,
            ROUTER_OUT => *self.counters.entry("out").or_default() += series.value,
            name => {
                let Some((metric, part @ ("bucket" | "sum"))) = name.rsplit_once('_') else {
                    return;
                };
                let Some(kind) = histogram_name(metric, series) else {
                    return;
                };

                let histogram = self.histograms.entry(kind).or_default();
                if part == "sum" {
                    histogram.add_sum(series.value);
                } else {
                    let bound = series.label("le").and_then(|bound| bound.parse().ok());
                    histogram.add_bucket(bound.unwrap_or(f64::INFINITY), series.value);
                }
            }
        }
    }

    fn set_user_counter(&mut self, series: &Series<'_>, position: usize) {
        let label = match series.label("user") {
            Some("anonymous") => UsageLabel::Anonymous,
            label => label
                .and_then(|id| id.parse().ok())
                .map_or(UsageLabel::Other, UsageLabel::Id),
        };
        self.users.entry(label).or_default()[position] = series.value;
    }

    /// Returns the increase since `earlier`, or the full values if the process has restarted.
    fn since(&self, earlier: &Self, seconds: f64) -> Self {
        let mut increase = Self {
            seconds,
            ..self.clone()
        };
        let mut counters = self.counters.iter();
        if counters.any(|(name, now)| earlier.counter(name) > *now) {
            return increase;
        }

        for (name, count) in &mut increase.counters {
            *count -= earlier.counter(name);
        }
        // A user's series start at zero whenever it becomes one of the router's heaviest users.
        for (id, counts) in &mut increase.users {
            let before = earlier.users.get(id).copied().unwrap_or_default();
            if counts
                .iter()
                .zip(before)
                .all(|(now, before)| *now >= before)
            {
                *counts = std::array::from_fn(|i| counts[i] - before[i]);
            }
        }
        for (name, histogram) in &mut increase.histograms {
            if let Some(before) = earlier.histograms.get(name) {
                *histogram = histogram.since(before);
            }
        }
        increase
    }

    /// Adds the increase of another interval or process, except for its users.
    pub(super) fn add(&mut self, other: &Self) {
        self.memory_bytes = self.memory_bytes.max(other.memory_bytes);
        self.seconds += other.seconds;
        for (name, histogram) in &other.histograms {
            self.histograms.entry(*name).or_default().add(histogram);
        }
        for (name, count) in &other.counters {
            *self.counters.entry(name).or_default() += count;
        }
    }

    fn counter(&self, name: &str) -> f64 {
        self.counters.get(name).copied().unwrap_or(0.0)
    }

    fn summaries(&self, layer: Layer, names: &[&'static str]) -> BTreeMap<String, Latency> {
        let summary = |name| self.histograms.get(&(layer, name))?.summary();
        let summaries = names
            .iter()
            .map(|&name| (name.to_owned(), Latency(summary(name))));
        summaries.collect()
    }
}

/// Returns the stage or operation class that a histogram belongs to.
fn histogram_name(metric: &str, series: &Series<'_>) -> Option<(Layer, &'static str)> {
    if metric == ROUTER_SECONDS {
        return Some((Layer::Router, op_class(series)));
    }
    if series.label("role").is_some_and(|role| role != "store") {
        return None;
    }

    let matches_stage = |stage_metric: &str| match stage_metric.split_once('/') {
        Some((stage_metric, op)) => stage_metric == metric && series.label("op") == Some(op),
        None => stage_metric == metric,
    };
    STAGES
        .iter()
        .find(|(_, stage_metric)| matches_stage(stage_metric))
        .map(|(name, _)| (Layer::Store, *name))
}

fn op_class(series: &Series<'_>) -> &'static str {
    match series.label("op") {
        Some("get") => "read",
        Some("put" | "delete") => "write",
        Some("batch" | "txn") => "batch",
        Some("scan") => "scan",
        _ => "other",
    }
}

/// Turns successive scrapes into samples.
#[derive(Default)]
pub(crate) struct Sampler {
    previous: Option<(Instant, Scrape)>,
    discarded: u32,
    /// Length in seconds and increases of the intervals in the window, oldest first.
    intervals: VecDeque<(f64, Scrape)>,
}

impl Sampler {
    /// Returns the statistics since the previous sample, and under `last_minute` those of the
    /// window. The console cannot derive the latter, because quantiles cannot be averaged.
    ///
    /// Returns `None` for the first scrape. Also does so if a process has just stopped responding,
    /// so that a slow response lengthens the interval instead of showing a drop in traffic.
    pub(crate) fn sample(
        &mut self,
        scrape: Scrape,
        now: Instant,
        at_ms: u64,
    ) -> Option<StatsSample> {
        let Some((previous_time, previous)) = &self.previous else {
            self.previous = Some((now, scrape));
            return None;
        };

        let is_complete = previous.keys().all(|target| scrape.contains_key(target));
        if !is_complete && self.discarded < MAX_DISCARDED_SCRAPES {
            self.discarded += 1;
            return None;
        }

        let seconds = now.duration_since(*previous_time).as_secs_f64();
        let increases = scrape.iter().filter_map(|(target, metrics)| {
            let mut increase = metrics.since(previous.get(target)?, seconds);
            if metrics.is_outside_sequencer_zone {
                let entries = increase.counter("entries");
                increase.counters.insert("cross_zone", entries);
            }
            Some((target.clone(), increase))
        });
        let increases: Scrape = increases.collect();

        (self.previous, self.discarded) = (Some((now, scrape)), 0);

        Some(StatsSample {
            at_ms,
            interval: summarize(&increases, seconds, &STAGES.map(|(name, _)| name)),
            last_minute: Some(self.advance_window(increases, seconds)),
        })
    }

    /// Returns the length in seconds and the increases of the newest sample's interval.
    pub(crate) fn last_interval(&self) -> Option<&(f64, Scrape)> {
        self.intervals.back()
    }

    /// Returns the rates of each client in the window.
    pub(crate) fn user_rates(&self) -> BTreeMap<UsageLabel, UserUsage> {
        let seconds: f64 = self.intervals.iter().map(|(length, _)| length).sum();
        let increases = self.intervals.iter().flat_map(|(_, it)| it);
        let counts =
            increases.flat_map(|(router, it)| it.users.iter().map(move |user| (router, user)));
        let mut users = BTreeMap::<UsageLabel, UserUsage>::new();
        let mut throttled_by_router = BTreeMap::<_, f64>::new();
        for (router, (id, counts)) in counts {
            let [requests, bytes_in, bytes_out, throttled] =
                counts.map(|count| count / seconds.max(0.001));
            let user = users.entry(*id).or_default();
            user.requests += requests;
            user.bytes_in += bytes_in;
            user.bytes_out += bytes_out;

            // Routers count throttled time in advance, so even one router's share can exceed 1.
            let share = throttled_by_router.entry((router, id)).or_default();
            *share += throttled;
            user.throttled = user.throttled.max(*share).min(1.0);
        }
        users
    }

    /// Adds an interval to the window and returns the window's statistics.
    fn advance_window(&mut self, increases: Scrape, seconds: f64) -> IntervalStats {
        self.intervals.push_back((seconds, increases));
        let mut seconds: f64 = self.intervals.iter().map(|(length, _)| length).sum();
        while let Some((oldest, _)) = self.intervals.front()
            && seconds - oldest >= WINDOW_SECONDS
        {
            seconds -= oldest;
            self.intervals.pop_front();
        }
        let mut total = Scrape::new();
        for (target, increase) in self.intervals.iter().flat_map(|(_, increases)| increases) {
            total.entry(target.clone()).or_default().add(increase);
        }
        summarize(&total, seconds, &STAGES.map(|(name, _)| name))
    }
}

/// Returns the rates and latencies of an interval of `seconds`, including those of `stages`.
pub(super) fn summarize(
    increases: &Scrape,
    seconds: f64,
    stages: &[&'static str],
) -> IntervalStats {
    let seconds = seconds.max(0.001);
    let mut total = ScrapedMetrics::default();
    let mut routers = 0;
    let mut stores = Vec::new();
    let mut processes = Vec::new();

    for (source, delta) in increases {
        total.add(delta);
        if let ScrapeTarget::Router(_) | ScrapeTarget::Server(..) = source {
            routers += 1;
        }
        if let ScrapeTarget::Store(_, id) | ScrapeTarget::Server(_, id) = source {
            stores.push(StoreStats {
                id: id.0,
                writes: delta.counter("stored") / seconds,
                stages: delta.summaries(Layer::Store, stages),
            });
        }

        let process = match source {
            ScrapeTarget::Router(address) => Process::Router(address.clone()),
            ScrapeTarget::Store(_, id) => Process::Store(id.0),
            ScrapeTarget::Placement(name) => Process::Placement(name.clone()),
            ScrapeTarget::Server(name, _) => Process::Server(name.clone()),
        };
        processes.push(ProcessUsage {
            process,
            cpu_cores: delta.counter("cpu") / delta.seconds.max(0.001),
            memory_bytes: delta.memory_bytes,
        });
    }

    let per_second = |name: &str| total.counter(name) / seconds;
    let entries = total.counter("entries");
    IntervalStats {
        seconds,
        routers,
        traffic: Traffic {
            reads: per_second("read"),
            writes: per_second("write"),
            scans: per_second("scan"),
            failed: per_second("failed"),
            bytes_in: per_second("in"),
            bytes_out: per_second("out"),
        },
        latency: total.summaries(Layer::Router, &OP_CLASSES),
        stages: total.summaries(Layer::Store, stages),
        cross_zone_share: (entries > 0.0).then(|| total.counter("cross_zone") / entries),
        stores,
        processes,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use std::time::Duration;

    use holdfast_common::env::clock;

    use super::*;

    /// Returns the samples for scrapes that are `seconds` apart.
    fn samples(scrapes: impl IntoIterator<Item = Scrape>, seconds: u64) -> Vec<Value> {
        let mut sampler = Sampler::default();
        let mut now = clock::now();
        let samples = scrapes.into_iter().filter_map(|scrape| {
            now += Duration::from_secs(seconds);
            sampler.sample(scrape, now, 0)
        });
        samples.map(|sample| json!(sample)).collect()
    }

    fn router(puts: u32, failed: u32) -> ScrapedMetrics {
        ScrapedMetrics::parse(&format!(
            "holdfast_router_operations_total{{kind=\"write\",result=\"ok\"}} \
             {puts}\nholdfast_router_operations_total{{kind=\"write\",result=\"failed\"}} \
             {failed}\n\
             holdfast_router_request_duration_seconds_bucket\
             {{op=\"put\",outcome=\"ok\",le=\"0.001\"}} \
             {puts}\n\
             holdfast_router_request_duration_seconds_bucket\
             {{op=\"put\",outcome=\"ok\",le=\"+Inf\"}} \
             {puts}\n"
        ))
    }

    fn store_target(id: u64) -> ScrapeTarget {
        ScrapeTarget::Store(String::new(), StoreId(id))
    }

    fn store(writes: u32) -> ScrapedMetrics {
        ScrapedMetrics::parse(&format!(
            "holdfast_store_op_duration_seconds_bucket{{op=\"write\",le=\"+Inf\"}} {writes}\n\
             holdfast_store_op_duration_seconds_bucket{{op=\"scan\",le=\"+Inf\"}} 9\n\
             holdfast_wal_fsync_seconds_bucket{{le=\"0.01\"}} {writes}\n\
             holdfast_wal_fsync_seconds_bucket{{le=\"+Inf\"}} {writes}\n\
             holdfast_wal_fsync_seconds_sum {writes}\n"
        ))
    }

    #[test]
    fn rates_cover_the_interval_and_sum_over_routers() {
        let source = |name: &str| ScrapeTarget::Router(name.to_owned());
        let before = BTreeMap::from([(source("a"), router(10, 0)), (source("b"), router(0, 0))]);
        let now = BTreeMap::from([
            (source("a"), router(20, 2)),
            (source("b"), router(10, 0)),
            (source("new"), router(999, 0)),
        ]);
        let sample = &samples([before, now], 2)[0];
        assert_eq!(sample["traffic"]["writes"], 10.0);
        assert_eq!(sample["traffic"]["failed"], 1.0);
        assert_eq!(sample["traffic"]["reads"], 0.0);
        assert_eq!(sample["latency"]["write"]["count"], 20.0);
        assert_eq!(sample["latency"]["read"], Value::Null);
    }

    #[test]
    fn entries_cross_zones_while_their_store_is_outside_that_of_the_sequencer() {
        let scrape = |(entries, sequencer): ([u32; 2], u64)| {
            let stores = [1, 2].into_iter().zip(entries).map(|(id, entries)| {
                let mut metrics = ScrapedMetrics::parse(&format!("{STORE_ENTRIES} {entries}"));
                metrics.is_outside_sequencer_zone = id != sequencer;
                (store_target(id), metrics)
            });
            stores.collect::<Scrape>()
        };
        let scrapes = [([5, 5], 1), ([35, 15], 1), ([35, 15], 1), ([35, 75], 2)];
        let samples = samples(scrapes.map(scrape), 2);
        let shares = Vec::from_iter(samples.iter().map(|it| it["cross_zone_share"].as_f64()));
        assert_eq!(shares, [Some(0.25), None, Some(0.0)]);
        assert_eq!(samples[2]["last_minute"]["cross_zone_share"], 0.1);
    }

    #[test]
    fn user_rates_sum_over_routers_and_handle_new_series() {
        let mut sampler = Sampler::default();
        let mut now = clock::now();
        // On `b`, user 2 replaces user 1, whose series later start again.
        for scrape in [
            [(1, 100), (1, 500)],
            [(1, 110), (2, 30)],
            [(1, 120), (1, 20)],
        ] {
            let scrape = ["a", "b"]
                .into_iter()
                .zip(scrape)
                .map(|(name, (id, count))| {
                    let text = format!("{USER_REQUESTS}{{user=\"{id}\"}} {count}");
                    let target = ScrapeTarget::Router(name.to_owned());
                    (target, ScrapedMetrics::parse(&text))
                });
            sampler.sample(scrape.collect(), now, 0);
            now += Duration::from_secs(5);
        }
        let rates = sampler.user_rates();
        let requests = [1, 2].map(|id| rates[&UsageLabel::Id(id)].requests);
        assert_eq!(requests, [4.0, 3.0]);
    }

    #[test]
    fn user_rates_add_up_to_all_requests() {
        let mut sampler = Sampler::default();
        let start = clock::now();
        for count in [0, 10] {
            let series = |label| format!("{USER_REQUESTS}{{user=\"{label}\"}} {count}\n");
            let text = ["1", "anonymous", "other"].map(series).concat();
            let target = ScrapeTarget::Router("a".to_owned());
            let scrape = [(target, ScrapedMetrics::parse(&text))];
            sampler.sample(scrape.into(), start + Duration::from_secs(count), 0);
        }
        let rates = Vec::from_iter(sampler.user_rates().values().map(|it| it.requests));
        assert_eq!(rates, [1.0; 3]);
    }

    #[test]
    fn throttled_share_is_that_of_the_most_throttled_router() {
        let mut sampler = Sampler::default();
        let mut now = clock::now();
        for (seconds, expected) in [([0, 0], None), ([2, 1], Some(0.5)), ([20, 2], Some(1.0))] {
            let scrape = ["a", "b"].into_iter().zip(seconds).map(|(name, seconds)| {
                let text = format!("{USER_THROTTLED}{{user=\"1\"}} {seconds}");
                let target = ScrapeTarget::Router(name.to_owned());
                (target, ScrapedMetrics::parse(&text))
            });
            sampler.sample(scrape.collect(), now, 0);
            now += Duration::from_secs(4);
            if expected.is_some() {
                let rates = sampler.user_rates();
                assert_eq!(
                    rates.get(&UsageLabel::Id(1)).map(|it| it.throttled),
                    expected
                );
            }
        }
    }

    #[test]
    fn roles_of_a_server_are_kept_apart() {
        let mut metrics = ScrapedMetrics::parse(
            "holdfast_store_key_writes_total 7\n\
             holdfast_wal_fsync_seconds_bucket{role=\"placement\",le=\"+Inf\"} 100\n",
        );
        metrics.add(&router(10, 0));
        metrics.add(&store(3));
        let target = ScrapeTarget::Server("a".to_owned(), StoreId(1));
        let scrapes = [ScrapedMetrics::default(), metrics];
        let sample = &samples(scrapes.map(|it| Scrape::from([(target.clone(), it)])), 1)[0];

        assert_eq!(sample["routers"], 1);
        assert_eq!(sample["traffic"]["writes"], 10.0);
        assert_eq!(sample["latency"]["write"]["count"], 10.0);
        assert_eq!(sample["stores"][0]["writes"], 7.0);
        assert_eq!(sample["stages"]["write"]["count"], 3.0);
        assert_eq!(sample["stages"]["fsync"]["count"], 3.0);
        assert_eq!(sample["processes"][0]["role"], "server");
    }

    #[test]
    fn missed_scrape_lengthens_the_interval() {
        let up = |puts| Scrape::from([(ScrapeTarget::Router("a".to_owned()), router(puts, 0))]);
        let down = Scrape::new;
        let samples = samples([up(0), down(), up(40), down(), down(), down()], 2);
        assert_eq!(samples[0]["traffic"]["writes"], 10.0);
        assert_eq!(
            samples[1]["routers"], 0,
            "a dead router does not stop the samples"
        );
    }

    #[test]
    fn last_minute_has_the_quantiles_of_all_its_observations() {
        // One slow fsync in the first interval, and 1,000 fast ones in each later interval.
        let scrapes = [(0, 0), (0, 1), (1_000, 1_001), (2_000, 2_001)].map(|(fast, all)| {
            let metrics = ScrapedMetrics::parse(&format!(
                "holdfast_wal_fsync_seconds_bucket{{le=\"0.001\"}} {fast}\n\
                 holdfast_wal_fsync_seconds_bucket{{le=\"1\"}} {all}\n"
            ));
            Scrape::from([(store_target(1), metrics)])
        });
        let samples = samples(scrapes, 30);
        let fsync = |i: usize| &samples[i]["last_minute"]["stages"]["fsync"];
        assert_eq!(fsync(1)["count"], 1_001.0);
        assert!(fsync(1)["p99"].as_f64().is_some_and(|p99| p99 < 0.001));
        assert_eq!(fsync(2)["count"], 2_000.0);
    }

    #[test]
    fn process_usage_covers_only_the_time_that_was_scraped() {
        let up = |cpu: f64, memory: u64| {
            let text = format!("{CPU_SECONDS} {cpu}\n{MEMORY_BYTES} {memory}\n");
            Scrape::from([(
                ScrapeTarget::Placement("p".to_owned()),
                ScrapedMetrics::parse(&text),
            )])
        };
        let usage = |cpu: f64, memory: u64| {
            let process =
                json!({"role": "placement", "id": "p", "cpu_cores": cpu, "memory_bytes": memory});
            json!([process])
        };
        // The process joins late, and restarts before the last scrape.
        let samples = samples([Scrape::new(), up(7.0, 10), up(8.5, 30), up(0.5, 20)], 2);
        assert_eq!(samples[0]["processes"], json!([]));
        assert_eq!(samples[1]["processes"], usage(0.75, 30));
        assert_eq!(samples[2]["processes"], usage(0.25, 20));
        assert_eq!(samples[2]["last_minute"]["processes"], usage(0.5, 30));
    }

    #[test]
    fn stages_are_per_store_and_handle_restarts() {
        let before = BTreeMap::from([(store_target(1), store(5)), (store_target(2), store(50))]);
        let now = BTreeMap::from([(store_target(1), store(8)), (store_target(2), store(4))]);
        let sample = &samples([before, now], 1)[0];
        assert_eq!(sample["stages"]["write"]["count"], 7.0);
        assert_eq!(
            sample["stages"]["fsync"]["p99"]
                .as_f64()
                .map(|p99| p99 <= 0.01),
            Some(true)
        );
        assert_eq!(sample["stores"][0]["stages"]["fsync"]["count"], 3.0);
        assert_eq!(
            sample["stages"]["apply"],
            Value::Null,
            "no store reports this stage"
        );
    }
}
