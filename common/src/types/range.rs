//! Range descriptors, replicas and epochs.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::ids::{RangeId, ReplicaId, StoreId};
use super::key::Span;

/// Bits of log index available to one generation of a range. Writing 2^40 entries takes years at
/// any rate that a disk can sync.
const GENERATION_BITS: u32 = 40;

/// A generous upper bound on the splits and merges that lost replicas may have applied and the
/// survivor has not.
const MAX_UNSEEN_BOUNDS_CHANGES: u64 = 1 << 20;

/// The version of a range's bounds and membership, like TiKV's `RegionEpoch`. Both counters only
/// increase, and a larger value is more recent.
///
/// The counters increase independently, so epochs are only partially ordered. Compare them with
/// [`Epoch::is_at_least`]; a derived `Ord` would be wrong.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Epoch {
    /// Increased by every split and merge.
    pub bounds: u64,
    /// Increased by every membership change: the index of the Raft entry that made the change.
    pub membership: u64,
}

impl Epoch {
    /// Returns true if either counter in `self` is greater than in `other`.
    #[cfg(test)]
    fn is_newer_than(self, other: Epoch) -> bool {
        self.bounds > other.bounds || self.membership > other.membership
    }

    /// Returns the number of times the range was rebuilt from a single survivor after losing its
    /// quorum (unsafe recovery). Replicas of an earlier generation belong to an abandoned Raft
    /// group and must neither vote nor serve requests.
    pub fn generation(self) -> u64 {
        self.membership >> GENERATION_BITS
    }

    /// Returns the lowest epoch of a [generation](Self::generation).
    pub fn of_generation(generation: u64) -> Self {
        Self {
            bounds: generation.saturating_mul(MAX_UNSEEN_BOUNDS_CHANGES),
            membership: generation.saturating_mul(1 << GENERATION_BITS),
        }
    }

    /// Returns the epoch of a range rebuilt from a survivor. Both counters exceed any value that
    /// the lost replicas can have reached, even through changes that were never observed.
    #[must_use]
    pub fn after_unsafe_recovery(self) -> Self {
        Self {
            bounds: self.bounds.saturating_add(MAX_UNSEEN_BOUNDS_CHANGES),
            membership: (self.generation() + 1) << GENERATION_BITS,
        }
    }

    /// Returns the maximum of each counter.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            bounds: self.bounds.max(other.bounds),
            membership: self.membership.max(other.membership),
        }
    }

    /// Returns true if neither counter in `self` is less than in `other`.
    pub fn is_at_least(self, other: Epoch) -> bool {
        self.bounds >= other.bounds && self.membership >= other.membership
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.bounds, self.membership)
    }
}

/// A replica's role in its Raft group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Counts towards the quorum for elections and commits.
    Voter,
    /// Receives the log but does not count towards any quorum.
    Learner,
    /// A voter that is being removed. It counts towards the quorum until the joint configuration
    /// ends.
    Outgoing,
}

/// A member of a range's Raft group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Replica {
    /// The replica's ID.
    pub id: ReplicaId,
    /// The store that hosts the replica.
    pub store: StoreId,
    /// The replica's role.
    pub role: Role,
}

/// A range descriptor: the range's span and replicas at one epoch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Descriptor {
    /// The range's ID.
    pub id: RangeId,
    /// The part of the key space that the range owns.
    pub span: Span,
    /// The version of this descriptor.
    pub epoch: Epoch,
    /// The range's replicas, sorted by ID.
    pub replicas: Vec<Replica>,
}

impl Descriptor {
    /// Returns the descriptor of an uninitialized replica that is waiting for its first snapshot.
    /// It has no voters, and any other epoch supersedes its epoch.
    pub fn unknown(id: RangeId) -> Self {
        Self {
            id,
            span: Span::everything(),
            epoch: Epoch::default(),
            replicas: Vec::new(),
        }
    }

    /// Returns the replica on `store`, if any.
    pub fn replica_on(&self, store: StoreId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.store == store)
    }

    /// Returns the replica with this ID, if any.
    pub fn replica(&self, id: ReplicaId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.id == id)
    }

    /// Returns the replicas that count towards the quorum, including outgoing voters.
    pub fn voters(&self) -> impl Iterator<Item = &Replica> {
        self.replicas
            .iter()
            .filter(|replica| replica.role != Role::Learner)
    }

    /// Returns the voters, except those that a joint configuration is removing.
    pub fn staying_voters(&self) -> impl Iterator<Item = &Replica> + Clone {
        let replicas = self.replicas.iter();
        replicas.filter(|replica| replica.role == Role::Voter)
    }

    /// Returns true if the range is in a joint configuration that removes a voter.
    pub fn is_joint(&self) -> bool {
        self.replicas
            .iter()
            .any(|replica| replica.role == Role::Outgoing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epochs_are_partially_ordered() {
        let a = Epoch {
            bounds: 2,
            membership: 1,
        };
        let b = Epoch {
            bounds: 1,
            membership: 2,
        };
        assert!(a.is_newer_than(b) && b.is_newer_than(a));
        assert!(!a.is_at_least(b) && !b.is_at_least(a));
        assert!(!a.is_newer_than(a) && a.is_at_least(a));
    }

    #[test]
    fn recovered_epoch_supersedes_lost_replicas() {
        let seen = Epoch {
            bounds: 3,
            membership: 900,
        };
        let unseen = Epoch {
            bounds: 700,
            membership: 4_000_000_000,
        };
        let recovered = seen.after_unsafe_recovery();
        assert!(recovered.is_newer_than(unseen) && recovered.is_at_least(unseen));
        assert_eq!((seen.generation(), recovered.generation()), (0, 1));
        let later = Epoch {
            membership: recovered.membership + 5,
            ..recovered
        };
        assert_eq!(later.after_unsafe_recovery().generation(), 2);
        assert!(later.after_unsafe_recovery().is_at_least(later));
    }
}
