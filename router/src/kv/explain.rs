//! Explained operations: reads and writes that report their route, their failed attempts and where
//! the time went.
//!
//! They wrap the operations of [`crate::kv::point`] and use separate RPC methods whose responses
//! include the store's own trace, so ordinary requests have no overhead.

use std::time::Duration;

use bytes::Bytes;
use holdfast_common::proto::kv::{ExplainGetResponse, ExplainWriteRequest, ExplainWriteResponse};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::StoreId;

use super::point::{GetOp, WriteOp};
use crate::dispatch::retry::AttemptFailure;
use crate::dispatch::sender::{AttemptInfo, Operation};
use crate::routing::directory::{ReplicaSelector, RouteKey};
use crate::routing::range_cache::CachedRoute;

/// Maximum number of attempts recorded in detail. Further attempts are only counted.
const MAX_TRACED_ATTEMPTS: usize = 32;

/// Trace of the attempts of one operation.
#[derive(Debug, Default)]
pub(crate) struct AttemptTrace {
    /// The first attempts, in order.
    pub attempts: Vec<AttemptRecord>,
    /// Total number of attempts.
    pub count: usize,
    /// Route used by the last attempt that had one.
    pub route: Option<CachedRoute>,
}

/// One recorded attempt.
#[derive(Debug)]
pub(crate) struct AttemptRecord {
    /// Store that received the attempt, or `None` if routing failed.
    pub store: Option<StoreId>,
    /// Failure, or `None` on success.
    pub failure: Option<AttemptFailure>,
    /// Duration of the attempt.
    pub elapsed: Duration,
}

impl AttemptTrace {
    fn record(&mut self, attempt: &AttemptInfo<'_>) {
        self.count += 1;
        if let Some(destination) = attempt.destination {
            self.route = Some(CachedRoute::clone(&destination.route));
        }
        if self.attempts.len() < MAX_TRACED_ATTEMPTS {
            self.attempts.push(AttemptRecord {
                store: attempt.destination.map(|destination| destination.store),
                failure: attempt.failure,
                elapsed: attempt.elapsed,
            });
        }
    }

    /// Returns true if the first attempt found a cached route.
    pub(crate) fn was_cache_hit(&self) -> bool {
        self.attempts
            .first()
            .is_some_and(|first| first.store.is_some())
    }
}

/// A read that records a trace.
pub(crate) struct ExplainGet {
    get: GetOp,
    /// Trace of the attempts.
    pub trace: AttemptTrace,
}

impl ExplainGet {
    /// Wraps a read.
    pub(crate) fn new(get: GetOp) -> Self {
        Self {
            get,
            trace: AttemptTrace::default(),
        }
    }
}

impl Operation for ExplainGet {
    type Response = ExplainGetResponse;
    const IS_WRITE: bool = false;
    const TRACED: bool = true;

    fn route_key(&self) -> RouteKey<'_> {
        self.get.route_key()
    }

    fn method(&self) -> u16 {
        method::KV_EXPLAIN_GET
    }

    fn selector(&self) -> ReplicaSelector {
        self.get.selector()
    }

    fn lane(&self) -> Lane {
        self.get.lane()
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        self.get.encode_request(route)
    }

    fn on_attempt(&mut self, attempt: AttemptInfo<'_>) {
        self.trace.record(&attempt);
    }
}

/// A write that records a trace.
pub(crate) struct ExplainWrite<'a> {
    write: WriteOp<'a>,
    /// Trace of the attempts.
    pub trace: AttemptTrace,
}

impl<'a> ExplainWrite<'a> {
    /// Wraps a write.
    pub(crate) fn new(write: WriteOp<'a>) -> Self {
        Self {
            write,
            trace: AttemptTrace::default(),
        }
    }
}

impl Operation for ExplainWrite<'_> {
    type Response = ExplainWriteResponse;
    const IS_WRITE: bool = true;
    const TRACED: bool = true;

    fn route_key(&self) -> RouteKey<'_> {
        self.write.route_key()
    }

    fn method(&self) -> u16 {
        method::KV_EXPLAIN_WRITE
    }

    fn selector(&self) -> ReplicaSelector {
        self.write.selector()
    }

    fn lane(&self) -> Lane {
        self.write.lane()
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        let write = self.write.write_request(route);
        let idempotency_key = self.write.idempotency_key().cloned();
        proto::encode(&ExplainWriteRequest {
            write,
            idempotency_key,
        })
    }

    fn reset_sequence(&mut self) {
        self.write.reset_sequence();
    }

    fn on_attempt(&mut self, attempt: AttemptInfo<'_>) {
        self.trace.record(&attempt);
    }

    fn is_valid_response(&self, response: &ExplainWriteResponse) -> bool {
        self.write.is_valid_response(&response.outcome)
    }
}
