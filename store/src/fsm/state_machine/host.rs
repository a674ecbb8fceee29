//! Callbacks from a range's state machine to its store, for anything that involves other replicas.
//!
//! A split creates a *child* range for the right half. A merge removes the *source* range, which
//! has stopped changing at its *freeze* entry (`docs/internals/split-merge.md`).

use std::io;

use futures::future::BoxFuture;
use holdfast_common::proto::history::Change;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::SupportedVersions;

use crate::fsm::apply::SplitChild;
use crate::fsm::command::CommitMerge;
use crate::fsm::range_row::RangeRow;
use crate::fsm::state::{RangeState, ReplicaIdentity};

/// The operations that a replica's state machine needs from its store.
pub trait RangeHost: Send + Sync + 'static {
    /// Returns the versions that this binary supports.
    fn supported_versions(&self) -> SupportedVersions;

    /// Called before the child's rows are written. Stops any uninitialized replica with the child's
    /// ID, so that it can be restarted from those rows. None of its Raft tasks remain on return.
    ///
    /// Returns false if the child must not be created, because this store already has a newer
    /// replica of that range.
    fn before_split<'a>(&'a self, child: &'a SplitChild) -> BoxFuture<'a, io::Result<bool>>;

    /// Called once the child's rows are visible. Starts the child. Must not block.
    fn after_split(&self, child: SplitChild);

    /// Called before a merge is committed. Stops the source's local replica and returns its state
    /// as of the freeze. On return, none of its Raft tasks remain and its state is durable.
    fn before_merge<'a>(&'a self, commit: &'a CommitMerge)
    -> BoxFuture<'a, io::Result<RangeState>>;

    /// Called before a replica installs a snapshot. Stops the local replicas of merged-away ranges
    /// that overlap the snapshot, and returns their range IDs and spans. On return, none of their
    /// Raft tasks remain and their state is durable.
    ///
    /// The caller deletes their rows atomically with the install, then calls
    /// [`after_merge`](Self::after_merge) for each.
    fn stop_merged_sources<'a>(
        &'a self,
        _identity: ReplicaId,
        _snapshot: &'a RangeRow,
    ) -> BoxFuture<'a, io::Result<Vec<(RangeId, Span)>>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Called once the source's rows belong to this range. Tombstones the source's replica. Must
    /// not block.
    fn after_merge(&self, source: RangeId);

    /// Returns true if the replica was destroyed on this store and must never be recreated.
    fn is_tombstoned(&self, replica: ReplicaId) -> bool;

    /// Returns the range of another local replica that overlaps `span` and is initialized or still
    /// being deleted. Ignores replicas stopped by
    /// [`stop_merged_sources`](Self::stop_merged_sources).
    fn find_overlap(&self, identity: ReplicaId, span: &Span) -> Option<RangeId>;

    /// Waits until the disk budget may have more room.
    ///
    /// # Errors
    /// Fails if the replica is being stopped. A full disk must not keep it from being destroyed.
    fn wait_for_disk_space(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::StorageFull.into())))
    }

    /// Called after the range's bounds or membership change. Must not block.
    fn descriptor_changed(&self, range: RangeId);

    /// Returns true if a router has subscribed to any key in `span`.
    fn is_watched(&self, _span: &Span) -> bool {
        false
    }

    /// Passes committed changes to the subscriptions. Must not block.
    fn publish_changes(&self, _changes: &[Change]) {}

    /// Called before a consistency check entry is published as applied. Must not block.
    fn before_consistency_check(&self, _identity: ReplicaIdentity, _check_id: u64) {}

    /// Called when exactly the entries up to a consistency check have been applied, so that the
    /// host can capture the data to checksum.
    fn run_consistency_check<'a>(
        &'a self,
        _identity: ReplicaIdentity,
        _check_id: u64,
        _history_from: Revision,
    ) -> BoxFuture<'a, ()> {
        Box::pin(std::future::ready(()))
    }
}
