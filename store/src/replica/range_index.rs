//! Which parts of the key space lie on this store.
//!
//! Replicas on one store never overlap: they share one ordered key space, and a row has one owner. A replica that has its
//! data is counted by what it has applied; one that is about to install a snapshot reserves the span first, so that two
//! snapshots of different ages can't both be let in.

use std::sync::Arc;

use dashmap::DashMap;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;
use parking_lot::Mutex;

use crate::fsm::applied_state::SharedRange;

/// The replicas of a store that run, by range.
#[derive(Debug, Default)]
pub(crate) struct Ranges {
    running: DashMap<RangeId, (ReplicaId, SharedRange)>,
    /// Spans of snapshots that were let in and are not applied yet; at most one a range.
    reserved: Mutex<Vec<(RangeId, Span)>>,
}

impl Ranges {
    /// A replica runs.
    pub(crate) fn insert(&self, range: RangeId, replica: ReplicaId, shared: SharedRange) {
        self.running.insert(range, (replica, shared));
    }

    /// A replica runs no more.
    pub(crate) fn remove(&self, range: RangeId) {
        self.running.remove(&range);
        self.release(range);
    }

    /// Whether a replica of the range runs.
    pub(crate) fn has(&self, range: RangeId) -> bool {
        self.running.contains_key(&range)
    }

    /// The range as it is, and whatever else on this store holds `key`: what a sender with an old map should know.
    pub(crate) fn around(&self, range: RangeId, key: &[u8]) -> Vec<Descriptor> {
        let descriptors = self
            .running
            .iter()
            .filter_map(|entry| entry.value().1.descriptor());
        let wanted = |descriptor: &Descriptor| descriptor.id == range || descriptor.span.contains(key);
        descriptors
            .filter(|descriptor| wanted(descriptor))
            .map(|descriptor| (*descriptor).clone())
            .collect()
    }

    /// Another replica than `me` that holds part of `span`.
    pub(crate) fn overlaps(&self, me: ReplicaId, span: &Span) -> Option<RangeId> {
        self.overlapping(me, span).next().map(|other| other.id)
    }

    /// What all replicas but `me` hold that have part of `span`.
    pub(crate) fn overlapping(&self, me: ReplicaId, span: &Span) -> impl Iterator<Item = Arc<Descriptor>> {
        self.running.iter().filter_map(move |entry| {
            let (replica, shared) = entry.value();
            let held = shared.descriptor()?;
            (*replica != me && held.span.overlaps(span)).then_some(held)
        })
    }

    /// Reserves `span` for a snapshot of `range`, in place of what was reserved for it before. What `displaced` ranges hold there goes when the
    /// snapshot is installed.
    ///
    /// # Errors
    /// The range that holds or has reserved part of it.
    pub(crate) fn reserve(
        &self,
        range: RangeId,
        me: ReplicaId,
        span: &Span,
        displaced: &[RangeId],
    ) -> Result<(), RangeId> {
        let mut reserved = self.reserved.lock();
        let staying = self
            .overlapping(me, span)
            .find(|other| !displaced.contains(&other.id));
        if let Some(other) = staying {
            return Err(other.id);
        }
        if let Some((other, _)) = reserved
            .iter()
            .find(|(other, taken)| *other != range && taken.overlaps(span))
        {
            return Err(*other);
        }
        reserved.retain(|(known, _)| *known != range);
        reserved.push((range, span.clone()));
        Ok(())
    }

    /// Ends the reservation of `range`: its snapshot is installed, or its replica is gone.
    pub(crate) fn release(&self, range: RangeId) {
        self.reserved.lock().retain(|(known, _)| *known != range);
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::range::Epoch;

    use super::*;
    use crate::fsm::applied_state::RangeView;

    fn span(start: &'static str, end: &'static str) -> Span {
        Span::new(start, end).unwrap()
    }

    fn ranges(present: &[(u64, &'static str, &'static str)]) -> Ranges {
        let ranges = Ranges::default();
        for (id, start, end) in present {
            let descriptor = Descriptor {
                id: RangeId(*id),
                span: span(start, end),
                epoch: Epoch::default(),
                replicas: Vec::new(),
            };
            let shared = SharedRange::default();
            shared.set(RangeView {
                descriptor: Some(Arc::new(descriptor)),
                ..RangeView::default()
            });
            ranges.insert(RangeId(*id), ReplicaId(10 * id), shared);
        }
        ranges.insert(RangeId(9), ReplicaId(90), SharedRange::default());
        ranges
    }

    #[test]
    fn a_sender_learns_of_its_range_and_of_the_keys_owner() {
        let ranges = ranges(&[(1, "a", "c"), (2, "c", "e"), (3, "e", "")]);
        let mut found: Vec<_> = ranges
            .around(RangeId(1), b"d")
            .into_iter()
            .map(|range| range.id.0)
            .collect();
        found.sort_unstable();
        assert_eq!(found, [1, 2]);
    }

    #[test]
    fn a_replica_does_not_overlap_itself() {
        let ranges = ranges(&[(1, "a", "c"), (2, "c", "e")]);
        assert_eq!(ranges.overlaps(ReplicaId(10), &span("b", "d")), Some(RangeId(2)));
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
    fn snapshots_that_overlap_are_not_both_let_in() {
        let ranges = ranges(&[(1, "a", "c")]);
        let reserve = |range: u64, start, end| {
            ranges.reserve(RangeId(range), ReplicaId(10 * range), &span(start, end), &[])
        };
        assert_eq!(reserve(9, "b", "d"), Err(RangeId(1)));
        assert_eq!(reserve(9, "c", "e"), Ok(()));
        assert_eq!(reserve(8, "d", ""), Err(RangeId(9)));
        // A newer snapshot of the same range, after a split: what it does not hold is free again.
        assert_eq!(reserve(9, "c", "d"), Ok(()));
        assert_eq!(reserve(8, "d", ""), Ok(()));
        ranges.release(RangeId(9));
        assert_eq!(reserve(7, "c", "d"), Ok(()));
    }

    #[test]
    fn what_goes_with_a_snapshot_is_not_in_its_way() {
        let ranges = ranges(&[(1, "a", "c"), (2, "c", "e"), (3, "e", "")]);
        let reserve = |displaced: &[RangeId]| {
            let (range, replica) = (RangeId(1), ReplicaId(10));
            ranges.reserve(range, replica, &span("a", ""), displaced)
        };
        assert_eq!(reserve(&[RangeId(2)]), Err(RangeId(3)));
        assert_eq!(reserve(&[RangeId(2), RangeId(3)]), Ok(()));
    }
}
