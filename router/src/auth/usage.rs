//! Usage by user: requests, bytes and throttled time. Performs no I/O.
//!
//! An operator needs to see which user causes a load. But a metric series for each of thousands of
//! users would overload Prometheus, and series for only the first users would miss a heavy one that
//! comes later. So only the [`MAX_LISTED`] heaviest users are *listed*, which means that they have
//! their own series. The usage of the rest is added to the series `other`.
//!
//! 1. A request adds to the atomic counters of its user, through a [`Meter`]. There is a counter
//!    for each of four *measures*: requests, bytes received, bytes sent and throttled time.
//! 2. Once a second, [`Usage::publish`] empties the counters, and ranks the users by their largest
//!    share of any measure in the recent past. A user with 1% of the requests and 40% of the bytes
//!    sent has a share of 40%.
//!
//! `/metrics` needs no credential, and a user's name is not public. The series are therefore
//! labeled with IDs, and [`Usage::with_names`] adds the names for an authorized client.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::security::acl::Principal;
use holdfast_common::telemetry::scoped::GaugeGuard;
use holdfast_common::telemetry::stats;
use holdfast_common::types::stats::{UsageLabel, UserTotals};
use parking_lot::{Mutex, RwLock};

use super::rate_limit::ThrottleMeter;
use crate::metrics::METRICS;

/// Maximum number of users with their own series.
const MAX_LISTED: usize = 50;

/// Interval between updates of the metrics.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);

/// Weight of earlier usage after each interval. It halves in about 14 intervals.
const DECAY: f64 = 0.95;

/// Factor by which a user must exceed a listed one to replace it, so that series rarely change.
const HYSTERESIS: f64 = 2.0;

/// Maximum throttled time for one rejection. It is counted in advance, and the limit may change.
const MAX_THROTTLED: Duration = Duration::from_secs(10);

/// Positions in [`Amounts`].
const REQUESTS: usize = 0;
const RECEIVED: usize = 1;
const SENT: usize = 2;
const THROTTLED_US: usize = 3;

/// A value for each measure.
type Amounts<T> = [T; 4];

/// The usage of one user since the last update of the metrics.
#[derive(Debug, Default)]
struct Counters {
    amounts: Amounts<AtomicU64>,
    /// End of the throttled time that has been counted.
    throttled_until: Mutex<Option<Instant>>,
}

/// Records the usage of a request. The default records nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Meter(Option<Arc<Counters>>);

impl Meter {
    /// Counts requests, or further operations of a request.
    pub(crate) fn add_requests(&self, count: usize) {
        self.add(REQUESTS, count as u64);
    }

    /// Counts bytes of a request body.
    pub(crate) fn add_received(&self, bytes: usize) {
        self.add(RECEIVED, bytes as u64);
    }

    /// Counts bytes of a response body.
    pub(crate) fn add_sent(&self, bytes: usize) {
        self.add(SENT, bytes as u64);
    }

    /// Records that a rate limit rejects or delays the user for the next `wait`. Overlapping waits
    /// count once, so the result does not depend on how often clients retry.
    pub(crate) fn add_throttled(&self, wait: Duration) {
        let Some(counters) = &self.0 else {
            return;
        };

        // Count only the part of the wait that is after the end of the previous one.
        let now = clock::now();
        let mut until = counters.throttled_until.lock();
        let start = until.map_or(now, |until| until.max(now));
        let end = start.max(now + wait.min(MAX_THROTTLED));
        *until = Some(end);
        self.add(THROTTLED_US, (end - start).as_micros() as u64);
    }

    fn add(&self, measure: usize, amount: u64) {
        if let Some(counters) = &self.0 {
            counters.amounts[measure].fetch_add(amount, Ordering::Relaxed);
        }
    }
}

impl ThrottleMeter for Meter {
    fn add_throttled(&self, wait: Duration) {
        Meter::add_throttled(self, wait);
    }
}

/// The series with one value of the `user` label. They are exported until this is dropped.
#[derive(Debug, Default)]
struct Series {
    totals: Amounts<u64>,
    exported: Option<Amounts<GaugeGuard>>,
}

impl Series {
    fn add(&mut self, amounts: Amounts<u64>) {
        for (total, amount) in self.totals.iter_mut().zip(amounts) {
            *total += amount;
        }
    }

    fn user_totals(&self) -> UserTotals {
        UserTotals {
            requests: self.totals[REQUESTS],
            bytes_in: self.totals[RECEIVED],
            bytes_out: self.totals[SENT],
            throttled_micros: self.totals[THROTTLED_US],
        }
    }

    fn export(&mut self, user: &str) {
        let total = |measure: usize| self.totals[measure] as f64;
        let values = [
            (&METRICS.user_requests, total(REQUESTS)),
            (&METRICS.user_request_bytes, total(RECEIVED)),
            (&METRICS.user_response_bytes, total(SENT)),
            (&METRICS.user_throttled, total(THROTTLED_US) / 1e6),
        ];
        let guards = values.map(|(metric, value)| metric.with(user.to_owned()).export(value));
        self.exported = Some(guards);
    }
}

#[derive(Debug, Default)]
struct UserUsage {
    name: Option<String>,
    counters: Arc<Counters>,
    /// The amounts of the last interval.
    latest: Amounts<u64>,
    /// The sum of all intervals, weighted by [`DECAY`].
    recent: Amounts<f64>,
    /// `None` while the user is counted as `other`.
    series: Option<Box<Series>>,
}

impl UserUsage {
    /// Returns the value by which users are ranked. `sums` is the recent usage of all users.
    fn score(&self, sums: Amounts<f64>) -> f64 {
        // The only user of a measure would keep a share of 100% long after its last request,
        // because its usage and the sum decay together. Dividing by at least 1 lets that share
        // decay too.
        let shares = self.recent.iter().zip(sums);
        let share = shares.fold(0.0, |max, (it, sum)| f64::max(max, it / sum.max(1.0)));
        if self.series.is_some() {
            share * HYSTERESIS
        } else {
            share
        }
    }
}

/// The usage of the users that are listed or were recently active.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// By user ID. `None` stands for the clients without a credential.
    users: RwLock<BTreeMap<Option<u64>, UserUsage>>,
    other: Mutex<Series>,
}

impl Usage {
    /// Counts a request of `principal`, and returns the meter for the rest of it.
    pub(crate) fn begin(&self, principal: &Principal) -> Meter {
        let meter = self.meter(principal.usage_id(), principal.name());
        meter.add_requests(1);
        meter
    }

    /// Returns the meter of a user. Only a user that is not in the table takes the write lock.
    fn meter(&self, id: Option<u64>, name: Option<&str>) -> Meter {
        let known = self.users.read().get(&id).map(|user| user.counters.clone());
        Meter(Some(known.unwrap_or_else(|| {
            let mut users = self.users.write();
            let user = users.entry(id).or_default();
            user.name = name.map(str::to_owned);
            user.counters.clone()
        })))
    }

    /// Updates the metrics periodically. Never returns.
    pub(crate) async fn run(&self) {
        loop {
            self.publish();
            clock::sleep(PUBLISH_INTERVAL).await;
        }
    }

    /// Selects the listed users, and adds the usage since the last call to the metrics.
    fn publish(&self) {
        let mut users = self.users.write();

        // Empty each user's counters into its recent usage, and forget the users that are idle.
        let mut sums = Amounts::<f64>::default();
        users.retain(|_, user| {
            // Check for meters before emptying the counters. In the other order, a request could
            // add to them and end in between, and its usage would be dropped with the user.
            let has_meters = Arc::get_mut(&mut user.counters).is_none();
            let amounts = user.counters.amounts.each_ref();
            user.latest = amounts.map(|amount| amount.swap(0, Ordering::Relaxed));
            for ((recent, sum), latest) in user.recent.iter_mut().zip(&mut sums).zip(user.latest) {
                *recent = *recent * DECAY + latest as f64;
                *sum += *recent;
            }
            has_meters || user.series.is_some() || user.recent.iter().any(|it| *it >= 1.0)
        });

        // Move the heaviest users to the front.
        let mut ranked = Vec::from_iter(
            users
                .iter_mut()
                .map(|(id, user)| (user.score(sums), id, user)),
        );
        if ranked.len() > MAX_LISTED {
            ranked.select_nth_unstable_by(MAX_LISTED, |a, b| b.0.total_cmp(&a.0));
        }

        // Add the last interval to each user's own series, or to `other`.
        let mut other = self.other.lock();
        for (rank, (_, id, user)) in ranked.into_iter().enumerate() {
            if rank >= MAX_LISTED {
                user.series = None;
                other.add(user.latest);
            } else if user.series.is_none() || user.latest != [0; 4] {
                let series = user.series.get_or_insert_default();
                series.add(user.latest);
                series.export(&id.map_or("anonymous".to_owned(), |id| id.to_string()));
            }
        }
        other.export("other");

        // The placement leader gets the same totals, for `holdfast user ls` and the console.
        let listed = users.iter().filter_map(|(id, user)| {
            let label = id.map_or(UsageLabel::Anonymous, UsageLabel::Id);
            Some((label, user.series.as_ref()?.user_totals()))
        });
        stats::set_users(
            listed
                .chain([(UsageLabel::Other, other.user_totals())])
                .collect(),
        );
    }

    /// Returns the exposition `text` with a `user_name` label on the series of each user.
    pub(crate) fn with_names(&self, text: &str) -> String {
        // Returns `None` for other metrics, and for `other`, `anonymous` and forgotten users.
        let add_name = |line: &str| {
            let line = Some(line).filter(|it| it.starts_with("holdfast_router_user_"))?;
            let (metric, rest) = line.split_once("{user=\"")?;
            let (id, rest) = rest.split_once('"')?;
            let name = self
                .users
                .read()
                .get(&Some(id.parse().ok()?))?
                .name
                .clone()?;
            let name = name.replace('\\', r"\\").replace('"', "\\\"");
            let name = name.replace('\n', r"\n");
            Some(format!(
                "{metric}{{user=\"{id}\",user_name=\"{name}\"{rest}"
            ))
        };

        let mut named = String::with_capacity(text.len());
        for line in text.split_inclusive('\n') {
            named += add_name(line).as_deref().unwrap_or(line);
        }
        named
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the totals of the listed users.
    fn listed(usage: &Usage) -> BTreeMap<u64, Amounts<u64>> {
        let users = usage.users.read();
        let listed = users
            .iter()
            .filter_map(|(id, user)| Some(((*id)?, user.series.as_ref()?.totals)));
        listed.collect()
    }

    /// Publishes an interval in which each of 5,000 users sends ten requests.
    fn publish_with_other_users(usage: &Usage) {
        for id in 0..5_000 {
            let meter = usage.meter(Some(id), None);
            meter.add_requests(10);
            meter.add_sent(1_000);
        }
        usage.publish();
    }

    #[test]
    fn late_user_that_is_heavy_in_any_measure_is_listed() {
        let usage = Usage::default();
        publish_with_other_users(&usage);
        let first = listed(&usage);
        for _ in 1..30 {
            publish_with_other_users(&usage);
        }
        assert!(listed(&usage).keys().eq(first.keys()), "the series changed");

        let own: u64 = listed(&usage).values().map(|it| it[REQUESTS]).sum();
        assert_eq!(own + usage.other.lock().totals[REQUESTS], 30 * 50_000);

        usage.meter(Some(9_001), None).add_requests(1_000);
        usage.meter(Some(9_002), None).add_sent(100_000);
        usage.meter(Some(9_003), None).add_requests(1);
        publish_with_other_users(&usage);
        let listed = listed(&usage);
        assert_eq!(listed.len(), MAX_LISTED);
        assert_eq!(listed[&9_001], [1_000, 0, 0, 0]);
        assert_eq!(listed[&9_002], [0, 0, 100_000, 0]);
        assert!(!listed.contains_key(&9_003));
    }

    #[test]
    fn idle_user_is_forgotten_unless_it_has_an_open_stream() {
        let usage = Usage::default();
        publish_with_other_users(&usage);
        let stream = usage.meter(Some(9_001), None);
        for _ in 0..200 {
            usage.publish();
        }
        assert_eq!(usage.users.read().len(), MAX_LISTED + 1);

        stream.add_sent(7);
        usage.publish();
        assert_eq!(listed(&usage)[&9_001], [0, 0, 7, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn overlapping_waits_count_once() {
        let usage = Usage::default();
        let meter = usage.meter(Some(1), None);
        for (wait_ms, pause_ms) in [(300, 0), (100, 200), (300, 5_000), (50, 0)] {
            meter.add_throttled(Duration::from_millis(wait_ms));
            tokio::time::advance(Duration::from_millis(pause_ms)).await;
        }
        usage.publish();
        assert_eq!(listed(&usage)[&1][THROTTLED_US], 550_000);
    }

    #[test]
    fn names_are_escaped() {
        let usage = Usage::default();
        usage.meter(Some(7), Some("a\"\\\n"));
        let line = |labels: &str| format!("holdfast_router_user_requests_total{{{labels}}} 1\n");
        let other = line(r#"user="other""#);
        assert_eq!(
            usage.with_names(&(line(r#"user="7""#) + &other)),
            line(r#"user="7",user_name="a\"\\\n""#) + &other
        );
    }
}
