//! What a range's machine asks of its store: whatever concerns more than one replica.

use std::io;

use futures::future::BoxFuture;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;

use crate::feed::Kept;
use crate::fsm::apply::ChildSeed;
use crate::fsm::command::Absorb;
use crate::fsm::range_row::RangeRow;
use crate::fsm::state::{Identity, RangeState};

/// What a replica needs from the store that it lives on.
pub trait RangeHost: Send + Sync + 'static {
    /// Called before the child's rows are written: stops an uninitialised replica of that id, if one runs, so that it
    /// can be started anew from them. When this returns no Raft task of it is left. False when the child must not be born
    /// here: the range has moved on, and a later replica of it was created on this store.
    fn before_split<'a>(&'a self, child: &'a ChildSeed) -> BoxFuture<'a, io::Result<bool>>;

    /// Called when the child's rows are visible: starts it. Must not block.
    fn after_split(&self, child: ChildSeed);

    /// Called before a neighbour is taken over: ends its replica on this store, and tells what it was when it froze. When
    /// this returns no Raft task of it is left, and its state is durable.
    fn take_over<'a>(&'a self, absorb: &'a Absorb) -> BoxFuture<'a, io::Result<RangeState>>;

    /// Called before a snapshot of the replica `me` is installed: ends the replicas on this store of ranges that were merged away and have part of
    /// its keys, and tells their ranges and what they hold. That is to go in the same step as the snapshot's rows come; then
    /// [`taken_over`](Self::taken_over) is called for each. When this returns no Raft task of them is left, and their state is durable.
    fn displace<'a>(
        &'a self,
        _me: ReplicaId,
        _snapshot: &'a RangeRow,
    ) -> BoxFuture<'a, io::Result<Vec<(RangeId, Span)>>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Called when the neighbour's rows are this range's: buries its replica. Must not block.
    fn taken_over(&self, source: RangeId);

    /// Whether this replica was destroyed on this store and must never come back.
    fn buried(&self, replica: ReplicaId) -> bool;

    /// Another initialised replica on this store, or one whose rows are still being deleted, that holds part of `span`; none that was
    /// [displaced](Self::displace).
    fn overlaps(&self, me: ReplicaId, span: &Span) -> Option<RangeId>;

    /// Called after the range's bounds or members have changed. Must not block.
    fn changed(&self, range: RangeId);

    /// Keeps what a range remembers of its changes until it is [asked](Self::take_feed) for: by the range's next machine on this
    /// store, or by that of the range that takes it over.
    fn leave_feed(&self, _range: RangeId, _feed: Kept) {}

    /// What was [left](Self::leave_feed) of a range, if anything.
    fn take_feed(&self, _range: RangeId) -> Option<Kept> {
        None
    }

    /// Called before the entry of a check shows as applied. Must not block.
    fn check_begins(&self, _me: Identity, _check: u64) {}

    /// Called when exactly the entries up to that of a check have been applied: the time to look at what they have made.
    fn check<'a>(&'a self, _me: Identity, _check: u64) -> BoxFuture<'a, ()> {
        Box::pin(std::future::ready(()))
    }
}
