//! Range index: the key spans that this store's replicas own.
//!
//! Replicas on a store never overlap, because they share one ordered key space and each row has one
//! owner. An initialized replica owns the span in its applied descriptor. A replica about to
//! install a snapshot reserves the span first, so two overlapping snapshots from different epochs
//! cannot both be accepted.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dashmap::DashMap;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;
use parking_lot::Mutex;

use crate::fsm::applied_state::SharedAppliedState;

/// The store's running replicas and their spans, by range ID.
#[derive(Debug, Default)]
pub(crate) struct RangeIndex {
    running: DashMap<RangeId, (ReplicaId, SharedAppliedState)>,
    /// Spans of snapshots that were accepted but not yet applied. At most one per range.
    reserved: Mutex<Vec<(RangeId, Span)>>,
    /// ID of the system range, or 0 until the store has had a replica of it.
    system: AtomicU64,
}

impl RangeIndex {
    /// Registers a running replica.
    pub(crate) fn insert(&self, range: RangeId, replica: ReplicaId, shared: SharedAppliedState) {
        if let Some(descriptor) = shared.descriptor() {
            self.record_if_system(range, &descriptor.span);
        }
        self.running.insert(range, (replica, shared));
    }

    /// Returns the ID of the system range, if this process has had a replica of it.
    pub(crate) fn system(&self) -> Option<RangeId> {
        Some(RangeId(self.system.load(Ordering::Relaxed))).filter(|range| range.is_some())
    }

    fn record_if_system(&self, range: RangeId, span: &Span) {
        if span.is_system() {
            self.system.store(range.0, Ordering::Relaxed);
        }
    }

    /// Unregisters a replica and releases its reservation.
    pub(crate) fn remove(&self, range: RangeId) {
        self.running.remove(&range);
        self.release(range);
    }

    /// Returns true if a replica of `range` is running.
    pub(crate) fn contains(&self, range: RangeId) -> bool {
        self.running.contains_key(&range)
    }

    /// Returns the descriptors of `range` and of the local range that contains `key`, for a sender
    /// with a stale routing map.
    pub(crate) fn descriptors_for(&self, range: RangeId, key: &[u8]) -> Vec<Descriptor> {
        let descriptors = self
            .running
            .iter()
            .filter_map(|entry| entry.value().1.descriptor());
        let is_relevant =
            |descriptor: &Descriptor| descriptor.id == range || descriptor.span.contains(key);
        descriptors
            .filter(|descriptor| is_relevant(descriptor))
            .map(|descriptor| (*descriptor).clone())
            .collect()
    }

    /// Returns a range whose replica, other than `own_id`, overlaps `span`.
    pub(crate) fn overlaps(&self, own_id: ReplicaId, span: &Span) -> Option<RangeId> {
        self.overlapping(own_id, span).next().map(|other| other.id)
    }

    /// Returns the descriptors of all replicas other than `own_id` that overlap `span`.
    pub(crate) fn overlapping(
        &self,
        own_id: ReplicaId,
        span: &Span,
    ) -> impl Iterator<Item = Arc<Descriptor>> {
        self.running.iter().filter_map(move |entry| {
            let (replica, shared) = entry.value();
            let descriptor = shared.descriptor()?;
            (*replica != own_id && descriptor.span.overlaps(span)).then_some(descriptor)
        })
    }

    /// Reserves `span` for a snapshot of `range`, replacing that range's previous reservation.
    /// Ranges in `displaced` don't conflict, because installing the snapshot removes their data.
    ///
    /// # Errors
    /// Returns the ID of a range that owns or has reserved part of the span.
    pub(crate) fn reserve(
        &self,
        range: RangeId,
        own_id: ReplicaId,
        span: &Span,
        displaced: &[RangeId],
    ) -> Result<(), RangeId> {
        let mut reserved = self.reserved.lock();
        let conflict = self
            .overlapping(own_id, span)
            .find(|other| !displaced.contains(&other.id));
        if let Some(other) = conflict {
            return Err(other.id);
        }
        if let Some((other, _)) = reserved
            .iter()
            .find(|(other, reserved_span)| *other != range && reserved_span.overlaps(span))
        {
            return Err(*other);
        }
        reserved.retain(|(id, _)| *id != range);
        self.record_if_system(range, span);
        reserved.push((range, span.clone()));
        Ok(())
    }

    /// Releases the reservation of `range` after its snapshot was installed or its replica was
    /// removed.
    pub(crate) fn release(&self, range: RangeId) {
        self.reserved.lock().retain(|(id, _)| *id != range);
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::range::Epoch;

    use super::*;
    use crate::fsm::applied_state::AppliedState;

    fn span(start: &'static str, end: &'static str) -> Span {
        Span::new(start, end).unwrap()
    }

    fn ranges(spans: &[(u64, &'static str, &'static str)]) -> RangeIndex {
        let ranges = RangeIndex::default();
        for (id, start, end) in spans {
            let descriptor = Descriptor {
                id: RangeId(*id),
                span: span(start, end),
                epoch: Epoch::default(),
                replicas: Vec::new(),
            };
            let shared = SharedAppliedState::default();
            shared.set(AppliedState {
                descriptor: Some(Arc::new(descriptor)),
                ..AppliedState::default()
            });
            ranges.insert(RangeId(*id), ReplicaId(10 * id), shared);
        }
        ranges.insert(RangeId(9), ReplicaId(90), SharedAppliedState::default());
        ranges
    }

    #[test]
    fn descriptors_include_range_and_key_owner() {
        let ranges = ranges(&[(1, "a", "c"), (2, "c", "e"), (3, "e", "")]);
        let mut ids: Vec<_> = ranges
            .descriptors_for(RangeId(1), b"d")
            .into_iter()
            .map(|range| range.id.0)
            .collect();
        ids.sort_unstable();
        assert_eq!(ids, [1, 2]);
    }

    #[test]
    fn replica_does_not_overlap_itself() {
        let ranges = ranges(&[(1, "a", "c"), (2, "c", "e")]);
        assert_eq!(
            ranges.overlaps(ReplicaId(10), &span("b", "d")),
            Some(RangeId(2))
        );
        assert_eq!(ranges.overlaps(ReplicaId(20), &span("c", "z")), None);
        assert_eq!(ranges.overlaps(ReplicaId(90), &span("x", "z")), None);
        let mut both: Vec<_> = ranges
            .overlapping(ReplicaId(90), &span("b", "d"))
            .map(|other| other.id)
            .collect();
        both.sort_unstable();
        assert_eq!(both, [RangeId(1), RangeId(2)]);
    }

    #[test]
    fn overlapping_reservations_conflict() {
        let ranges = ranges(&[(1, "a", "c")]);
        let reserve = |range: u64, start, end| {
            ranges.reserve(
                RangeId(range),
                ReplicaId(10 * range),
                &span(start, end),
                &[],
            )
        };
        assert_eq!(reserve(9, "b", "d"), Err(RangeId(1)));
        assert_eq!(reserve(9, "c", "e"), Ok(()));
        assert_eq!(reserve(8, "d", ""), Err(RangeId(9)));
        // A newer snapshot of the same range, taken after a split, frees the rest of the old span.
        assert_eq!(reserve(9, "c", "d"), Ok(()));
        assert_eq!(reserve(8, "d", ""), Ok(()));
        ranges.release(RangeId(9));
        assert_eq!(reserve(7, "c", "d"), Ok(()));
    }

    #[test]
    fn displaced_ranges_do_not_block_reservation() {
        let ranges = ranges(&[(1, "a", "c"), (2, "c", "e"), (3, "e", "")]);
        let reserve = |displaced: &[RangeId]| {
            let range = RangeId(1);
            let replica = ReplicaId(10);
            ranges.reserve(range, replica, &span("a", ""), displaced)
        };
        assert_eq!(reserve(&[RangeId(2)]), Err(RangeId(3)));
        assert_eq!(reserve(&[RangeId(2), RangeId(3)]), Ok(()));
    }
}
