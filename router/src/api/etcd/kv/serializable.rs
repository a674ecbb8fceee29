//! `serializable` reads within one range (`docs/internals/etcd-api.md`). The router tries three
//! sources in turn:
//!
//! 1. The nearest replica, at a revision that is not older than what the client has seen.
//! 2. The leader, at the current revision.
//! 3. Without a quorum, any replica, at the last revision that it has in full.
//!
//! A read of several ranges is linearizable, because the last revision that two ranges have in
//! common can be arbitrarily old.

use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::proto;
use holdfast_common::proto::kv::Consistency;
use holdfast_common::proto::method;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::ClusterVersion;
use holdfast_grpc::etcdserverpb::RangeResponse;
use tonic::{Code, Status};

use super::reader::Reader;
use super::request::Range;
use crate::api::etcd::call::Call;
use crate::cluster::dispatch::sender::Operation;
use crate::cluster::routing::directory::{ReplicaSelector, RouteKey};
use crate::cluster::routing::range_cache::CachedRoute;

/// Time after which a read stops waiting for the sequencer or a leader.
const QUORUM_WAIT: Duration = Duration::from_secs(1);

/// Time without a new revision after which a router stops relying on the revisions that it knows.
const MAX_REVISION_AGE: Duration = Duration::from_secs(3);

/// Serves `range`, whose keys are `span` and lie in one range.
pub(super) async fn read(call: &Call, range: &Range, span: &Span) -> Result<RangeResponse, Status> {
    // During a known outage, skip the sources that need a quorum. But the router's readiness probe
    // can still be failing when the first writes after an outage succeed, and their clients must
    // see them. So it counts as an outage only if the router has also seen no recent revision.
    let is_in_outage = call.service.membership.data_path.borrow().is_failing()
        && !call.sender().has_revision_newer_than(MAX_REVISION_AGE);
    if !is_in_outage {
        tokio::select! {
            biased;
            result = read_with_quorum(call, range, span) => return result,
            () = quorum_lost(call, span) => {}
        }
    }

    // There is no quorum, so ask a replica for the last revision that it has in full, and read at
    // it. If none responds, or the client wants a later revision, only the normal read remains.
    loop {
        let local = call
            .sender()
            .send(&mut LocalRevisionOp(span), call.read_deadline())
            .await;
        let revision = match local {
            Ok(local) if range.revision().is_none_or(|wanted| wanted <= local) => local,
            _ => return super::read_range(call, range).await,
        };

        let header = call.header(revision);
        let parts = vec![(span.clone(), range.revision().unwrap_or(revision))];
        match Reader::without_quorum(call).range(range, parts).await {
            Ok(response) => return Ok(RangeResponse { header, ..response }),
            Err(error) => call.wait_for_memory(error, call.memory_deadline()).await?,
        }
    }
}

/// Reads the nearest replica, or the leader if that replica is too far behind.
async fn read_with_quorum(
    call: &Call,
    range: &Range,
    span: &Span,
) -> Result<RangeResponse, Status> {
    let sender = call.sender();

    // A client must see its own writes, but a router that has just started does not know which ones
    // it acknowledged before. They are all below the first revision that it gets from the
    // sequencer, so it reads the nearest replica only once it has a recent revision.
    if range.revision().is_none()
        && sender.routing.cluster_version() >= ClusterVersion::V0_5
        && sender.has_revision_newer_than(MAX_REVISION_AGE)
    {
        let recent = || sender.recent(span.start(), call.seen_revision());
        match super::read_latest(call, range, span, recent).await {
            Err(status) if status.code() == Code::Unavailable => {}
            result => return result,
        }
    }
    super::read_range(call, range).await
}

/// Returns once the sequencer or the leader of `span` does not respond to a small probe. A timeout
/// on the read itself would not do: a read that is merely long must stay linearizable, because the
/// last revision of an idle range may have been compacted.
async fn quorum_lost(call: &Call, span: &Span) {
    // Leave time before the deadline for the read without a quorum.
    let wait = QUORUM_WAIT.min(call.read_deadline().saturating_duration_since(clock::now()) / 2);
    let sender = call.sender();
    let probe = async |deadline| {
        let current = sender.revision_bounds(deadline).await.ok()?.current;
        let get = call
            .reads()
            .get(span.first_key()?, Consistency::Snapshot(current))
            .ok()?;
        sender
            .send(&mut get.with_keys_only(true), deadline)
            .await
            .ok()
    };
    loop {
        clock::sleep(wait / 4).await;
        let deadline = clock::now() + wait;
        if probe(deadline).await.is_none() {
            // The probe can share a batch with an older request, and fail at that one's deadline.
            // So wait out the full time before giving up on the quorum.
            return clock::sleep_until(deadline).await;
        }
    }
}

/// Asks any replica for the revision at which it can read a span.
struct LocalRevisionOp<'a>(&'a Span);

impl Operation for LocalRevisionOp<'_> {
    type Response = Revision;
    const METHOD: u16 = method::KV_LOCAL_REVISION;

    fn route_key(&self) -> RouteKey<'_> {
        RouteKey::At(self.0.start())
    }

    fn selector(&self) -> ReplicaSelector {
        ReplicaSelector::Nearest
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        // If the range has split meanwhile, ask only about the part in this range. The read then
        // waits until the other part has reached the revision too.
        let span = self.0.intersection(&route.span);
        proto::encode(&(route.target(), span.as_ref().unwrap_or(self.0)))
    }
}
