//! Reads whose revision the store chooses (`docs/internals/mvcc.md`).
//!
//! A read of the latest data at one revision must first learn that revision. The router could ask
//! the sequencer and then read. Instead, the store chooses the revision and returns it with the
//! result, which saves the router a round trip. With `Current`, the range's leader asks the
//! sequencer. With `Recent`, any replica uses a revision that it has reached.

use bytes::Bytes;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::Consistency;
use holdfast_common::rpc::Lane;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::ClusterVersion;

use crate::cluster::dispatch::sender::{Operation, RequestError, RequestSender};
use crate::cluster::routing::directory::{ReplicaSelector, RouteKey};
use crate::cluster::routing::range_cache::CachedRoute;

/// A read that can leave the choice of its revision to the store.
pub(crate) trait LatestRead: Operation {
    /// The variant of [`Operation::METHOD`] that also returns the revision.
    const LATEST_METHOD: u16;

    /// Returns the consistency of the next attempt.
    fn consistency(&mut self) -> &mut Consistency;
}

/// Sends a read whose consistency is [`Consistency::Current`] or [`Consistency::Recent`]. Returns
/// its revision and its response.
pub(crate) async fn read<O: LatestRead>(
    sender: &RequestSender,
    read: &mut O,
    deadline: Instant,
) -> Result<(Revision, O::Response), RequestError> {
    // In two cases, the router gets the revision itself. Stores support `Current` only from version
    // 0.5. And if the sequencer is much nearer than the range's leader, the leader's request to it
    // would be a second slow round trip.
    let routing = &sender.routing;
    if *read.consistency() == Consistency::Current
        && (routing.cluster_version() < ClusterVersion::V0_5
            || routing.is_sequencer_nearer(read.route_key()))
    {
        let revision = sender.revision_bounds(deadline).await?.current;
        *read.consistency() = Consistency::Snapshot(revision);
        return Ok((revision, sender.send(read, deadline).await?));
    }
    sender.send(&mut WithRevision(read), deadline).await
}

/// Sends a read with its `LATEST_METHOD`.
struct WithRevision<'a, O>(&'a mut O);

impl<O: LatestRead> Operation for WithRevision<'_, O> {
    type Response = (Revision, O::Response);
    const METHOD: u16 = O::LATEST_METHOD;

    fn route_key(&self) -> RouteKey<'_> {
        self.0.route_key()
    }

    fn selector(&self) -> ReplicaSelector {
        self.0.selector()
    }

    fn lane(&self) -> Lane {
        self.0.lane()
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        self.0.encode_request(route)
    }

    fn is_valid_response(&self, (_, response): &Self::Response) -> bool {
        self.0.is_valid_response(response)
    }

    fn allocated_revision((revision, _): &Self::Response) -> Option<Revision> {
        Some(*revision)
    }

    fn range_revision((_, response): &Self::Response) -> Option<Revision> {
        O::range_revision(response)
    }
}
