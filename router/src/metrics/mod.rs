//! Every metric of the router. Handles are made once, at start, so that each series exists from the beginning and a
//! request looks nothing up.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::telemetry::catalogue::describe;
use http::StatusCode;
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

use crate::dispatch::retry::Failure;

mod catalogue;

pub use catalogue::METRICS;

/// What a request does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    /// Reads a key.
    Get,
    /// Writes a key.
    Put,
    /// Removes a key.
    Delete,
    /// Reads many keys.
    Scan,
    /// Several operations, each for itself.
    Batch,
    /// Several operations at one moment.
    Txn,
    /// Is told what changes.
    Watch,
    /// Health, metrics, and what is not served at all.
    Other,
}

/// Why a request was turned away before it began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// Too many connections.
    Connections,
    /// Too many bytes of bodies in memory.
    Memory,
    /// Too many scans.
    Scans,
    /// Too many watches.
    Watches,
}

/// How a look into the range cache ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lookup {
    /// There was a route.
    Hit,
    /// There was none.
    Miss,
    /// There was one, and the store that it led to knew better.
    Stale,
}

/// What became of an attempt to carry a transaction out over several ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Across {
    /// It has committed.
    Committed,
    /// It was given up, and another one followed.
    GivenUp,
    /// It failed, and none followed.
    Failed,
}

/// What became of a key whose transaction took too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resolved {
    /// The transaction had committed, and was finished.
    Finished,
    /// It had not, and never will: the key was let go.
    Released,
}

/// In the order of [`Op`].
const OPS: [&str; 8] = ["get", "put", "delete", "scan", "batch", "txn", "watch", "other"];
/// In the order of [`Rejection`].
const REJECTIONS: [&str; 4] = ["connections", "memory", "scans", "watches"];
/// In the order of [`Lookup`].
const LOOKUPS: [&str; 3] = ["hit", "miss", "stale"];

/// In the order of [`Across`].
const ACROSS: [&str; 3] = ["committed", "given_up", "failed"];
/// In the order of [`Resolved`].
const RESOLVED: [&str; 2] = ["finished", "released"];

/// The statuses that the router answers with, and [`GIVEN_UP`]; any other is counted as the last.
const CODES: [&str; 24] = [
    "200", "201", "204", "304", "400", "401", "403", "404", "405", "408", "410", "412", "413", "414", "422",
    "429", "431", GIVEN_UP, "500", "501", "503", "504", "507", "other",
];

/// In the place of a status: the client left before there was an answer. No client ever sees it.
const GIVEN_UP: &str = "499";

/// Which rules of access are gone by: see [`crate::auth::authorizer`].
pub(crate) const ACCESS_VERSION: &str = "holdfast_router_access_version";

const OUTCOMES: [&str; 3] = ["ok", "client_error", "server_error"];

const RETRY_REASONS: [&str; 9] = [
    "not_leader",
    "epoch_stale",
    "unreachable",
    "busy",
    "no_answer",
    "not_ready",
    "no_route",
    "locked",
    "other",
];

/// The handles.
pub(crate) struct Metrics {
    ops: Vec<OpMetrics>,
    in_flight: Gauge,
    cache_entries: Gauge,
    connections: Gauge,
    watches: Gauge,
    watched_changes: Counter,
    writes_in_waves: Counter,
    retries: Vec<Counter>,
    lookups: Vec<Counter>,
    rejections: Vec<Counter>,
    transactions: Vec<Counter>,
    locks_resolved: Vec<Counter>,
}

struct OpMetrics {
    requests: Vec<Counter>,
    /// By the index of the outcome.
    durations: Vec<Histogram>,
    request_bytes: Counter,
    response_bytes: Counter,
}

impl Metrics {
    /// Makes the handles with the recorder that is installed.
    pub(crate) fn new() -> Self {
        describe(METRICS);
        gauge!(ACCESS_VERSION).set(0.0);
        let retry = |reason: &'static str| counter!("holdfast_router_retries_total", "reason" => reason);
        let lookup =
            |result: &'static str| counter!("holdfast_router_range_cache_lookups_total", "result" => result);
        let rejection =
            |reason: &'static str| counter!("holdfast_router_admission_rejections_total", "reason" => reason);
        let across =
            |result: &'static str| counter!("holdfast_router_transactions_total", "result" => result);
        let resolved =
            |outcome: &'static str| counter!("holdfast_router_locks_resolved_total", "outcome" => outcome);
        Self {
            ops: OPS.into_iter().map(OpMetrics::new).collect(),
            in_flight: gauge!("holdfast_router_requests_in_flight"),
            cache_entries: gauge!("holdfast_router_range_cache_entries"),
            connections: gauge!("holdfast_router_connections"),
            watches: gauge!("holdfast_router_watches"),
            watched_changes: counter!("holdfast_router_watched_changes_total"),
            writes_in_waves: counter!("holdfast_router_writes_in_waves_total"),
            retries: RETRY_REASONS.into_iter().map(retry).collect(),
            lookups: LOOKUPS.into_iter().map(lookup).collect(),
            rejections: REJECTIONS.into_iter().map(rejection).collect(),
            transactions: ACROSS.into_iter().map(across).collect(),
            locks_resolved: RESOLVED.into_iter().map(resolved).collect(),
        }
    }

    /// A request began. It ends when the guard is dropped, whatever becomes of it.
    pub(crate) fn begin(&self, began: Instant) -> Underway<'_> {
        Underway {
            metrics: self,
            _present: Present::new(&self.in_flight),
            began,
            op: Op::Other,
            status: None,
        }
    }

    /// A request ended: with an answer, or without one because its client left.
    fn ended(&self, op: Op, status: Option<StatusCode>, took: Duration) {
        self.count(op, status.as_ref().map_or(GIVEN_UP, StatusCode::as_str));
        let outcome = match status {
            Some(status) if status.is_server_error() => 2,
            Some(status) if !status.is_client_error() => 0,
            _ => 1,
        };
        self.ops[op as usize].durations[outcome].record(took.as_secs_f64());
    }

    /// An answer that had begun well broke off with an error of this status.
    pub(crate) fn broke_off(&self, op: Op, status: StatusCode) {
        self.count(op, status.as_str());
    }

    fn count(&self, op: Op, code: &str) {
        let known = CODES.iter().position(|known| *known == code);
        self.ops[op as usize].requests[known.unwrap_or(CODES.len() - 1)].increment(1);
    }

    /// A request's body was read.
    pub(crate) fn request_bytes(&self, op: Op, bytes: usize) {
        self.ops[op as usize].request_bytes.increment(bytes as u64);
    }

    /// A body, or a part of one, is about to be sent.
    pub(crate) fn response_bytes(&self, op: Op, bytes: usize) {
        self.ops[op as usize].response_bytes.increment(bytes as u64);
    }

    /// An attempt failed and is followed by another.
    pub(crate) fn retried(&self, failure: Failure) {
        let reason = match failure {
            Failure::NotLeader => 0,
            Failure::StaleEpoch => 1,
            Failure::Unreachable | Failure::NotSentInTime => 2,
            Failure::Busy { .. } | Failure::Congested => 3,
            Failure::NoAnswerInTime | Failure::Lost | Failure::OutcomeUnknown => 4,
            Failure::NotReady | Failure::NoSuchRange => 5,
            Failure::NoRoute | Failure::NoAddress => 6,
            Failure::Locked => 7,
            _ => 8,
        };
        self.retries[reason].increment(1);
    }

    /// The range cache was asked.
    pub(crate) fn looked_up(&self, result: Lookup) {
        self.lookups[result as usize].increment(1);
    }

    /// A request was turned away.
    pub(crate) fn rejected(&self, reason: Rejection) {
        self.rejections[reason as usize].increment(1);
    }

    /// An attempt at a transaction over several ranges has ended.
    pub(crate) fn went_across(&self, result: Across) {
        self.transactions[result as usize].increment(1);
    }

    /// What held a key for too long was dealt with.
    pub(crate) fn lock_resolved(&self, outcome: Resolved) {
        self.locks_resolved[outcome as usize].increment(1);
    }

    /// The range cache holds this many routes.
    pub(crate) fn cache_entries(&self, routes: usize) {
        self.cache_entries.set(routes as f64);
    }

    /// A client connected. It leaves when the guard is dropped.
    pub(crate) fn connected(&self) -> Present<'_> {
        Present::new(&self.connections)
    }

    /// A watch has begun. It ends when the guard is dropped.
    pub(crate) fn watching(&self) -> Watching {
        self.watches.increment(1.0);
        Watching(self.watches.clone())
    }

    /// A write is to leave with others.
    pub(crate) fn joined_wave(&self) {
        self.writes_in_waves.increment(1);
    }

    /// So many changes are about to be told to a watcher.
    pub(crate) fn told(&self, changes: u64) {
        self.watched_changes.increment(changes);
    }
}

impl OpMetrics {
    fn new(op: &'static str) -> Self {
        let requests =
            |code: &'static str| counter!("holdfast_router_requests_total", "op" => op, "code" => code);
        let duration = |outcome: &'static str| histogram!("holdfast_router_request_duration_seconds", "op" => op, "outcome" => outcome);
        Self {
            requests: CODES.into_iter().map(requests).collect(),
            durations: OUTCOMES.into_iter().map(duration).collect(),
            request_bytes: counter!("holdfast_router_request_bytes_total", "op" => op),
            response_bytes: counter!("holdfast_router_response_bytes_total", "op" => op),
        }
    }
}

/// A request that is being served. Dropped before it was answered, it counts as [`GIVEN_UP`].
pub(crate) struct Underway<'a> {
    metrics: &'a Metrics,
    _present: Present<'a>,
    began: Instant,
    /// What it does, once that is known.
    pub op: Op,
    status: Option<StatusCode>,
}

impl Underway<'_> {
    /// It was answered.
    pub(crate) fn answered(mut self, status: StatusCode) {
        self.status = Some(status);
    }
}

impl Drop for Underway<'_> {
    fn drop(&mut self) {
        self.metrics
            .ended(self.op, self.status, clock::now() - self.began);
    }
}

/// One more in a gauge, until it is dropped.
pub(crate) struct Present<'a>(&'a Gauge);

impl<'a> Present<'a> {
    fn new(gauge: &'a Gauge) -> Self {
        gauge.increment(1.0);
        Self(gauge)
    }
}

impl Drop for Present<'_> {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

/// A watch, while it goes on.
pub(crate) struct Watching(Gauge);

impl Drop for Watching {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use metrics::{Key, KeyName, Metadata, Recorder, SharedString, Unit};
    use parking_lot::Mutex;

    use super::*;

    /// The counters, by their names and the values of their labels.
    #[derive(Default)]
    struct Counters(Mutex<HashMap<String, Arc<AtomicU64>>>);

    impl Counters {
        fn requests(&self, op: &str, code: &str) -> u64 {
            let series = format!("holdfast_router_requests_total {op} {code}");
            self.0.lock()[&series].load(Ordering::Relaxed)
        }
    }

    impl Recorder for Counters {
        fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

        fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
            let mut series = key.name().to_owned();
            for label in key.labels() {
                series = format!("{series} {}", label.value());
            }
            Counter::from_arc(self.0.lock().entry(series).or_default().clone())
        }

        fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
            Gauge::noop()
        }

        fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
            Histogram::noop()
        }
    }

    #[test]
    fn a_request_that_its_client_gave_up_is_counted_as_such() {
        let counters = Counters::default();
        let metrics = metrics::with_local_recorder(&counters, Metrics::new);
        let begin = || {
            let mut underway = metrics.begin(clock::now());
            underway.op = Op::Put;
            underway
        };
        begin().answered(StatusCode::CREATED);
        drop(begin());
        assert_eq!(counters.requests("put", "201"), 1);
        assert_eq!(counters.requests("put", "499"), 1);
        metrics.broke_off(Op::Scan, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(counters.requests("scan", "503"), 1);
    }

    #[test]
    fn every_label_stands_at_its_own_index() {
        assert_eq!(OPS[Op::Get as usize], "get");
        assert_eq!(OPS[Op::Batch as usize], "batch");
        assert_eq!(OPS[Op::Other as usize], "other");
        assert_eq!(REJECTIONS[Rejection::Watches as usize], "watches");
        assert_eq!(LOOKUPS[Lookup::Stale as usize], "stale");
        assert_eq!(ACROSS[Across::Failed as usize], "failed");
        assert_eq!(RESOLVED[Resolved::Released as usize], "released");
    }

    #[test]
    fn a_status_that_is_not_expected_is_counted_too() {
        assert_eq!(CODES.last(), Some(&"other"));
        assert!(
            CODES
                .iter()
                .rev()
                .skip(1)
                .all(|code| StatusCode::from_bytes(code.as_bytes()).is_ok())
        );
    }
}
