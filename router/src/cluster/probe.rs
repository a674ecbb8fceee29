//! The probe of the data path, from which the router derives its readiness
//! (`docs/adr/0034-readiness-probe.md`).
//!
//! The router keeps sending two requests with the routes, connections and retries that clients'
//! requests use. One reads the current revision from the sequencer. The other goes to the leader of
//! a range. The router stays with one range while that responds, and otherwise tries others, so the
//! cost does not depend on the number of ranges and one unavailable range does not fail the probe.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use holdfast_common::env::clock;
use holdfast_common::proto::kv::RangeProbe;
use holdfast_common::proto::{self, method};
use holdfast_common::types::limits::DEFAULT_ELECTION_TIMEOUT;
use tokio::sync::watch;

use crate::cluster::dispatch::sender::{Operation, RequestSender};
use crate::cluster::routing::directory::RouteKey;
use crate::cluster::routing::range_cache::CachedRoute;
use crate::metrics::ProbeTarget;
use crate::problem::ProblemCode;

/// Interval between requests to the same target.
const TICK_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout of a request. It leaves time to try another replica after one that does not respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Ticks without a response after which a target fails. This outlasts an election. The probe counts
/// ticks and not time, so that a pause of the router itself is not taken for an outage.
const FAIL_AFTER_TICKS: u32 = 7;

// Otherwise an ordinary failover would fail the probe of every router at once.
const _: () = assert!(
    FAIL_AFTER_TICKS as u128 * TICK_INTERVAL.as_millis() > 2 * DEFAULT_ELECTION_TIMEOUT.as_millis()
);

/// Ticks without a response from the chosen range after which the router also tries others.
const SEARCH_AFTER_TICKS: u32 = 2;

/// Number of other ranges that the router tries per tick.
const SEARCH_RANGES: usize = 8;

/// Number of requests in flight at which the router tries no further ranges.
const MAX_IN_FLIGHT: usize = 32;

/// The result of probing one target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The router has just started, and has no response yet.
    #[default]
    Unknown,
    /// The target responded recently.
    Passing,
    /// The target has not responded for longer than an election takes.
    Failing,
}

/// The current result of the probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DataPath {
    /// The result for the sequencer, which also serves the leases.
    pub sequencer: Verdict,
    /// Passes if any range responds.
    pub ranges: Verdict,
}

impl DataPath {
    /// Returns true if requests are known to fail.
    pub(crate) fn is_failing(self) -> bool {
        self.sequencer == Verdict::Failing || self.ranges == Verdict::Failing
    }

    /// Returns the reason why the router is not ready, unless both targets pass.
    pub(crate) fn not_ready_reason(self) -> Option<&'static str> {
        Some(match (self.sequencer, self.ranges) {
            (Verdict::Passing, Verdict::Passing) => return None,
            (Verdict::Failing, _) => "the sequencer is unreachable or has no quorum",
            (_, Verdict::Failing) => "no range serves requests",
            _ => "the router has not completed its first request yet",
        })
    }
}

/// Derives a target's verdict from its responses. Performs no I/O.
#[derive(Default)]
struct Tracker {
    verdict: Verdict,
    ticks_since_response: u32,
}

impl Tracker {
    fn on_response(&mut self) {
        (self.verdict, self.ticks_since_response) = (Verdict::Passing, 0);
    }

    fn on_tick(&mut self) {
        self.ticks_since_response = self.ticks_since_response.saturating_add(1);
        if self.ticks_since_response >= FAIL_AFTER_TICKS {
            self.verdict = Verdict::Failing;
        }
    }
}

/// The destination of a request.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Sequencer,
    /// The range that contains this key.
    Range(Bytes),
}

/// Probes the data path, and publishes each change of the result.
pub(crate) async fn run(sender: &RequestSender, result: &watch::Sender<DataPath>) -> Infallible {
    let mut sequencer = Tracker::default();
    let mut ranges = Tracker::default();
    let mut requests = FuturesUnordered::new();
    let mut in_flight = BTreeSet::new();
    let mut chosen = Target::Range(Bytes::new());
    let mut ticks = clock::every(TICK_INTERVAL);
    ticks.reset_immediately();

    loop {
        tokio::select! {
            biased;
            Some((target, has_responded)) = requests.next() => {
                in_flight.remove(&target);
                match (target, has_responded) {
                    (_, false) => {}
                    (Target::Sequencer, true) => sequencer.on_response(),
                    (range, true) => {
                        ranges.on_response();
                        chosen = range;
                    }
                }
            }
            _ = ticks.tick() => {
                sequencer.on_tick();
                ranges.on_tick();

                // No range can pass without the sequencer, so a search would only add load.
                let mut targets = vec![Target::Sequencer, chosen.clone()];
                if ranges.ticks_since_response >= SEARCH_AFTER_TICKS
                    && sequencer.ticks_since_response < SEARCH_AFTER_TICKS
                {
                    let count = MAX_IN_FLIGHT.saturating_sub(in_flight.len()).min(SEARCH_RANGES);
                    let keys = sender.routing.sample_start_keys(count);
                    targets.extend(keys.into_iter().map(Target::Range));
                }
                targets.retain(|target| in_flight.insert(target.clone()));
                requests.extend(targets.into_iter().map(|target| send(sender, target)));
            }
        }

        let current = DataPath {
            sequencer: sequencer.verdict,
            ranges: ranges.verdict,
        };
        publish(sender, result, current);
    }
}

fn publish(sender: &RequestSender, result: &watch::Sender<DataPath>, current: DataPath) {
    if *result.borrow() == current {
        return;
    }
    let failing = &sender.metrics.probe_failing;
    failing[ProbeTarget::Sequencer].set(u8::from(current.sequencer == Verdict::Failing));
    failing[ProbeTarget::Ranges].set(u8::from(current.ranges == Verdict::Failing));

    match (
        result.send_replace(current).is_failing(),
        current.is_failing(),
    ) {
        (false, true) => {
            tracing::warn!(reason = current.not_ready_reason(), "readiness probe fails")
        }
        (true, false) => tracing::info!("readiness probe succeeds"),
        _ => {}
    }
}

/// Sends one request. Returns its target, and true if that responded.
async fn send(sender: &RequestSender, target: Target) -> (Target, bool) {
    let deadline = clock::now() + REQUEST_TIMEOUT;
    let result = match &target {
        Target::Sequencer => sender.revision_bounds(deadline).await.map(drop),
        Target::Range(key) => sender.send(&mut ProbeOp(key), deadline).await,
    };

    // Backpressure counts as a response. Taking routers out of service would not relieve a store.
    let has_responded = result
        .err()
        .is_none_or(|error| error.code == ProblemCode::Overloaded);
    (target, has_responded)
}

/// A probe of the range that contains a key.
struct ProbeOp<'a>(&'a [u8]);

impl Operation for ProbeOp<'_> {
    type Response = ();
    const METHOD: u16 = method::KV_PROBE;

    fn route_key(&self) -> RouteKey<'_> {
        RouteKey::At(self.0)
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        proto::encode(&RangeProbe {
            target: route.target(),
            span: route.span.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_fails_in_an_outage_but_not_in_an_election() {
        let mut tracker = Tracker::default();
        assert_eq!(tracker.verdict, Verdict::Unknown);
        for (silent_ms, expected) in [
            (2_500, Verdict::Passing),
            (2_500, Verdict::Passing),
            (4_000, Verdict::Failing),
            (0, Verdict::Passing),
        ] {
            tracker.on_response();
            (0..silent_ms / TICK_INTERVAL.as_millis()).for_each(|_| tracker.on_tick());
            assert_eq!(tracker.verdict, expected, "{silent_ms} ms");
        }
    }
}
