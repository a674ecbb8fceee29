//! The router's part of the slow-request log.
//!
//! During an outage every request is slow, so the router keeps only the slowest of each heartbeat
//! interval. It writes those to its log and sends them to the placement leader.

use std::sync::Arc;

use holdfast_common::fair_share::eviction_victim;
use holdfast_common::proto::router::{MAX_SLOW_REQUESTS, SlowCall, SlowRequest};
use holdfast_common::types::principal::PrincipalId;
use parking_lot::Mutex;

use super::FinishedRequest;
use super::timeline::keep_longest;
use crate::metrics::METRICS;

/// Maximum number of calls that an entry lists.
const MAX_LISTED_CALLS: usize = 8;

/// The slow requests since the last flush, oldest first.
#[derive(Default)]
pub(crate) struct SlowLog(Mutex<Vec<(PrincipalId, Arc<FinishedRequest>)>>);

impl SlowLog {
    /// Adds a request. If the log is full, evicts the fastest request of the principal with the
    /// most entries.
    pub(super) fn record(&self, request: Arc<FinishedRequest>) {
        METRICS.slow_requests.increment(1);
        let mut pending = self.0.lock();
        pending.push((request.principal.id(), request));
        let entries = pending.iter().enumerate();
        let entries = entries.map(|(index, (owner, request))| (*owner, (request.total_us, index)));
        if pending.len() > MAX_SLOW_REQUESTS
            && let Some((_, index)) = eviction_victim(entries)
        {
            pending.remove(index);
        }
    }

    /// Removes the entries, writes them to the process log and returns them.
    pub(crate) fn flush(&self) -> Vec<SlowRequest> {
        let pending = std::mem::take(&mut *self.0.lock());
        pending
            .iter()
            .map(|(_, request)| describe(request))
            .inspect(log)
            .collect()
    }
}

fn describe(request: &FinishedRequest) -> SlowRequest {
    let mut calls = request.calls.longest.clone();
    keep_longest(&mut calls, MAX_LISTED_CALLS);
    calls.sort_by_key(|call| call.start_us);
    let attempts = calls.iter().map(|call| SlowCall {
        name: call.name().to_owned(),
        target: call.target,
        start_us: call.start_us,
        us: call.us,
        failed: call.failure.clone().map(String::from),
        store: call.store,
    });

    SlowRequest {
        at_ms: request.ended_us / 1_000,
        request_id: request.id.clone(),
        trace_id: request
            .trace
            .as_ref()
            .map(|trace| format!("{:032x}", trace.trace_id)),
        owner: request.principal.id(),
        principal: request.principal.to_string(),
        op: request.name.to_owned(),
        status: request.status,
        key: request.calls.key.clone(),
        us: request.calls.latency(request.total_us),
        calls: request.calls.count,
        failures: request.calls.failures,
        attempts: attempts.collect(),
    }
}

/// Logs a request and its longest call. Omits the key, because logs have no access control.
fn log(request: &SlowRequest) {
    let call = request.attempts.iter().max_by_key(|call| call.us);
    let target = call.and_then(|call| call.target);
    let stages = call.and_then(|call| call.store).map(|timing| {
        let stages = timing.stages().map(|(name, us)| format!("{name}:{us}"));
        stages.collect::<Vec<_>>().join(",")
    });
    tracing::info!(
        target: "slow_request",
        request_id = request.request_id,
        trace_id = request.trace_id,
        principal = request.principal,
        op = request.op,
        status = request.status,
        total_us = request.us.total,
        router_us = request.us.router,
        network_us = request.us.network,
        store_us = request.us.store,
        calls = request.calls,
        failures = request.failures,
        longest_call = call.map(|call| call.name.as_str()),
        range = target.map(|(range, _)| range.0),
        store = target.map(|(_, store)| store.0),
        stages_us = stages,
        failed = call.and_then(|call| call.failed.as_deref()),
        "slow request"
    );
}
