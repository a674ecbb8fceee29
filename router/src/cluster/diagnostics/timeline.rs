//! The calls that one request makes to stores, for the slow-request log, traces and `/v1/explain`.
//!
//! The timeline is a task-local value, so the layers between the HTTP handler and the sender do not
//! pass it on. Calls outside a [`scope`], such as those of background tasks, are not recorded.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::fmt::Display;
use std::sync::Arc;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::method;
use holdfast_common::proto::router::Latency;
use holdfast_common::proto::timing::StoreTiming;
use holdfast_common::types::ids::{RangeId, StoreId};
use parking_lot::Mutex;

use crate::cluster::routing::range_cache::CachedRoute;

/// Number of calls per request that are kept in detail. Shorter ones are only counted.
pub(super) const MAX_CALLS: usize = 32;

/// Length at which the recorded key is truncated, in bytes.
const MAX_KEY_BYTES: usize = 128;

tokio::task_local! {
    static CURRENT: Option<Arc<Timeline>>;
}

/// Records the calls of `future` in `timeline`.
pub(crate) fn scope<F: Future>(
    timeline: Option<Arc<Timeline>>,
    future: F,
) -> impl Future<Output = F::Output> {
    CURRENT.scope(timeline, future)
}

/// Wraps a future that is about to be spawned, so that it records its calls in the current
/// request's timeline.
pub(crate) fn inherit<F: Future>(future: F) -> impl Future<Output = F::Output> {
    scope(CURRENT.try_with(Clone::clone).ok().flatten(), future)
}

/// Runs `future`, which must send one operation at a time, and returns the attempts of its last
/// operation. Starts a timeline if the request has none.
pub(crate) async fn explain<F: Future>(future: F) -> (F::Output, Box<Attempts>) {
    let current = CURRENT.try_with(Clone::clone).ok().flatten();
    let timeline = current.unwrap_or_else(|| Arc::new(Timeline::new(clock::now())));
    timeline.calls.lock().attempts = Some(Box::default());

    let output = scope(Some(timeline.clone()), future).await;
    let attempts = timeline.calls.lock().attempts.take();
    (output, attempts.unwrap_or_default())
}

/// Records an attempt that found no store to call. Only [`explain`] reports it.
pub(crate) fn record_routing_failure(failure: impl Display) {
    with_current(|timeline| {
        if let Some(attempts) = &mut timeline.calls.lock().attempts {
            let call = CallRecord {
                failure: Some(failure.to_string().into()),
                ..CallRecord::default()
            };
            attempts.push(call, None);
        }
    });
}

fn with_current<T>(access: impl FnOnce(&Timeline) -> T) -> Option<T> {
    CURRENT
        .try_with(|current| current.as_deref().map(access))
        .ok()?
}

/// The calls of an in-flight request.
pub(crate) struct Timeline {
    started: Instant,
    calls: Mutex<Calls>,
}

impl Timeline {
    pub(super) fn new(started: Instant) -> Self {
        Self {
            started,
            calls: Mutex::default(),
        }
    }

    /// Returns the microseconds from the start of the request to `time`.
    pub(super) fn offset_us(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.started).as_micros() as u64
    }

    /// Removes the calls of a request that took `total_us`.
    pub(super) fn take(&self, total_us: u64) -> Calls {
        let mut calls = std::mem::take(&mut *self.calls.lock());
        calls.advance(total_us);
        keep_longest(&mut calls.longest, MAX_CALLS);
        calls
    }
}

/// The attempts of one operation.
#[derive(Default)]
pub(crate) struct Attempts {
    /// The first [`MAX_CALLS`] attempts, in order.
    pub first: Vec<CallRecord>,
    pub count: usize,
    /// The last attempt, if it succeeded.
    pub succeeded: Option<CallRecord>,
    /// The route of the last attempt.
    pub route: Option<CachedRoute>,
}

impl Attempts {
    fn push(&mut self, call: CallRecord, route: Option<&CachedRoute>) {
        // An attempt after a success belongs to the next operation, such as the read on the leader
        // that replaces a response that was too stale.
        if self.succeeded.is_some() {
            *self = Self::default();
        }

        self.count += 1;
        self.route = route.cloned();
        self.succeeded = call.failure.is_none().then(|| call.clone());
        if self.first.len() < MAX_CALLS {
            self.first.push(call);
        }
    }
}

/// A summary of calls, of bounded size. Times are relative to the start of the request.
#[derive(Default)]
pub(super) struct Calls {
    /// The first key by which a call was routed.
    pub key: Vec<u8>,
    pub count: u64,
    pub failures: u64,
    pub longest: Vec<CallRecord>,
    /// Set while [`explain`] runs.
    attempts: Option<Box<Attempts>>,
    in_flight: u32,
    /// Time up to which `waiting_us` is complete.
    now_us: u64,
    /// Time during which any call was in flight.
    waiting_us: u64,
    /// Sum of the durations of the calls.
    calls_us: u64,
    /// The part of `calls_us` that was spent on stores.
    stores_us: u64,
}

impl Calls {
    fn advance(&mut self, now_us: u64) {
        if self.in_flight > 0 {
            self.waiting_us += now_us.saturating_sub(self.now_us);
        }
        self.now_us = now_us;
    }

    fn begin(&mut self, key: &[u8], now_us: u64) {
        self.advance(now_us);
        self.in_flight += 1;
        self.count += 1;
        if self.key.is_empty() {
            self.key = key[..key.len().min(MAX_KEY_BYTES)].to_vec();
        }
    }

    fn end(&mut self, call: CallRecord, route: Option<&CachedRoute>) {
        if let Some(attempts) = &mut self.attempts {
            attempts.push(call.clone(), route);
        }

        self.advance(call.start_us + call.us);
        self.in_flight = self.in_flight.saturating_sub(1);
        self.failures += u64::from(call.failure.is_some());
        self.calls_us += call.us;
        self.stores_us += call.store_us();
        if self.longest.len() == 2 * MAX_CALLS {
            keep_longest(&mut self.longest, MAX_CALLS);
        }
        self.longest.push(call);
    }

    /// Breaks down the latency of the request. Calls may overlap, so the time spent waiting for
    /// them is divided between the network and the stores in proportion to their sums.
    pub(super) fn latency(&self, total: u64) -> Latency {
        let waiting = self.waiting_us.min(total);
        let store =
            u128::from(waiting) * u128::from(self.stores_us) / u128::from(self.calls_us.max(1));
        Latency {
            total,
            router: total - waiting,
            network: waiting - store as u64,
            store: store as u64,
        }
    }
}

/// Removes all but the `count` longest calls. Their order is unspecified.
pub(super) fn keep_longest(calls: &mut Vec<CallRecord>, count: usize) {
    if calls.len() > count {
        calls.select_nth_unstable_by_key(count, |call| Reverse(call.us));
        calls.truncate(count);
    }
}

/// A call that has ended.
#[derive(Clone, Default)]
pub(crate) struct CallRecord {
    method: u16,
    /// `None` for the system range, and after a routing failure.
    pub target: Option<(RangeId, StoreId)>,
    pub start_us: u64,
    pub us: u64,
    pub failure: Option<Cow<'static, str>>,
    /// The timing in the store's response.
    pub store: Option<StoreTiming>,
}

impl CallRecord {
    pub(super) fn name(&self) -> &'static str {
        match self.method {
            method::KV_GET | method::KV_GET_LATEST => "get",
            method::KV_WRITE
            | method::KV_WRITE_IDEMPOTENT
            | method::KV_WRITE_WITH_NONCES
            | method::KV_DELETE_SPAN => "write",
            method::KV_SCAN | method::KV_SCAN_LATEST => "scan",
            method::KV_COUNT => "count",
            method::KV_DU | method::KV_DU_WITH_SEPARATOR => "du",
            method::KV_KEYS => "keys",
            method::KV_HISTORY => "history",
            method::SEQUENCER => "sequencer",
            method::LEASE => "lease",
            _ => "other",
        }
    }

    /// Returns the time spent on the store, at most the duration of the call. The system range
    /// reports no timing, so its calls count in full.
    pub(super) fn store_us(&self) -> u64 {
        match self.target {
            Some(_) => self.store.map_or(0, |store| store.total_us().min(self.us)),
            None => self.us,
        }
    }
}

/// Adds a call to the current timeline when dropped.
pub(crate) struct CallTimer<'a> {
    pub call: CallRecord,
    /// False if the call started outside a timeline.
    is_recorded: bool,
    /// The route by which the store was selected.
    pub route: Option<&'a CachedRoute>,
}

impl CallTimer<'_> {
    /// Starts timing a call that was routed by `key`.
    pub(crate) fn start(
        method: u16,
        target: Option<(RangeId, StoreId)>,
        key: &[u8],
        now: Instant,
    ) -> Self {
        let start_us = with_current(|timeline| {
            let start_us = timeline.offset_us(now);
            timeline.calls.lock().begin(key, start_us);
            start_us
        });
        let call = CallRecord {
            method,
            target,
            start_us: start_us.unwrap_or(0),
            failure: Some("canceled".into()),
            ..CallRecord::default()
        };
        Self {
            call,
            is_recorded: start_us.is_some(),
            route: None,
        }
    }

    /// Starts timing a call to the system range.
    pub(crate) fn start_system(method: u16) -> Self {
        Self::start(method, None, &[], clock::now())
    }

    /// Records the result of the call. A timer that is dropped without this records a canceled
    /// call.
    pub(crate) fn finish(mut self, failure: Option<impl Display>) {
        if self.is_recorded {
            self.call.failure = failure.map(|failure| failure.to_string().into());
        }
    }
}

impl Drop for CallTimer<'_> {
    fn drop(&mut self) {
        if !self.is_recorded {
            return;
        }
        with_current(|timeline| {
            let mut call = std::mem::take(&mut self.call);
            call.us = timeline
                .offset_us(clock::now())
                .saturating_sub(call.start_us);
            timeline.calls.lock().end(call, self.route);
        });
    }
}
