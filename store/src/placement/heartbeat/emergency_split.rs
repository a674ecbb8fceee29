//! Emergency split: a leader splits a greatly oversized range on its own while the placement driver
//! is unreachable. Performs no I/O.
//!
//! Normally the placement driver decides on splits. But a range has one leader and one log, so a
//! range that keeps growing eventually overloads its stores. A split needs unique IDs, so the store
//! preallocates a block of them while the placement driver is still reachable.

use std::collections::HashMap;
use std::time::Duration;

use holdfast_common::proto::placement::IdBlock;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::range::{Descriptor, Epoch};

/// Number of IDs allocated per request.
pub(super) const ID_BLOCK_SIZE: u32 = 128;

/// The range ID of a split's right half, and a replica ID for each of its stores.
type SplitIds = (RangeId, Vec<(StoreId, ReplicaId)>);

/// Cluster-wide unique IDs preallocated for emergency splits.
#[derive(Debug, Default)]
pub(super) struct SplitIdPool {
    next: u64,
    remaining: u32,
    /// IDs assigned to each range from the current block, with the range's epoch at that time.
    assigned: HashMap<RangeId, (Epoch, SplitIds)>,
}

impl SplitIdPool {
    /// Switches to a new block. The rest of the previous block is never used.
    pub(super) fn refill(&mut self, block: IdBlock) {
        (self.next, self.remaining) = (block.first, block.count);
        self.assigned.clear();
    }

    /// Returns true if the remaining IDs may not suffice for another split.
    pub(super) fn is_low(&self) -> bool {
        self.remaining < ID_BLOCK_SIZE / 4
    }

    /// Returns IDs for splitting `range`, or `None` if too few remain.
    ///
    /// A range gets the same IDs until its epoch changes. An unchanged epoch means that it was not
    /// split, and a range that cannot be split must not exhaust the pool.
    pub(super) fn for_split(&mut self, range: &Descriptor) -> Option<SplitIds> {
        if let Some((epoch, ids)) = self.assigned.get(&range.id)
            && *epoch == range.epoch
        {
            return Some(ids.clone());
        }
        let needed = u32::try_from(range.replicas.len()).ok()?.checked_add(1)?;
        self.remaining = self.remaining.checked_sub(needed)?;
        let right = RangeId(self.next);
        let replicas = range.replicas.iter().zip(self.next + 1..);
        let replicas: Vec<_> = replicas
            .map(|(replica, id)| (replica.store, ReplicaId(id)))
            .collect();
        self.next += u64::from(needed);
        let ids = (right, replicas);
        self.assigned.insert(range.id, (range.epoch, ids.clone()));
        Some(ids)
    }
}

/// Returns true if a range is close enough to the split size that IDs should be preallocated.
pub(super) fn is_near_split(size_bytes: u64, split_bytes: u64) -> bool {
    split_bytes > 0 && size_bytes > split_bytes / 2
}

/// Returns true if a leader should split its range on its own after a placement driver outage of
/// length `outage`. An `after` of zero disables emergency splits.
pub(super) fn is_due(size_bytes: u64, split_bytes: u64, outage: Duration, after: Duration) -> bool {
    !after.is_zero()
        && outage > after
        && split_bytes > 0
        && size_bytes > split_bytes.saturating_mul(2)
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::key::Span;
    use holdfast_common::types::range::{Epoch, Replica, Role};

    use super::*;

    #[test]
    fn due_only_when_oversized_and_after_long_outage() {
        let (minute, second) = (Duration::from_secs(60), Duration::from_secs(1));
        assert!(is_due(201, 100, minute + second, minute));
        assert!(!is_due(200, 100, minute + second, minute));
        assert!(!is_due(201, 100, minute, minute));
        assert!(!is_due(201, 100, minute, Duration::ZERO));
        assert!(!is_due(201, 0, minute + second, minute));
    }

    #[test]
    fn ids_are_unique_and_reused_until_epoch_changes() {
        let replica = |id| Replica {
            id: ReplicaId(id),
            store: StoreId(10 + id),
            role: Role::Voter,
        };
        let mut range = Descriptor {
            id: RangeId(1),
            span: Span::everything(),
            epoch: Epoch::default(),
            replicas: vec![replica(1), replica(2), replica(3)],
        };
        let mut ids = SplitIdPool::default();
        assert!(ids.is_low() && ids.for_split(&range).is_none());
        ids.refill(IdBlock {
            first: 100,
            count: 9,
        });
        let stores = |first| {
            [(11, first), (12, first + 1), (13, first + 2)]
                .map(|(store, id)| (StoreId(store), ReplicaId(id)))
                .to_vec()
        };
        for _ in 0..9 {
            assert_eq!(ids.for_split(&range), Some((RangeId(100), stores(101))));
        }
        range.epoch.bounds += 1;
        assert_eq!(ids.for_split(&range), Some((RangeId(104), stores(105))));
        range.epoch.membership += 1;
        assert_eq!(ids.for_split(&range), None);
    }
}
