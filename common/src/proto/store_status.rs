//! The condition of a store, from which stores and the placement driver choose leaders
//! (`docs/adr/0018-fitness-to-lead.md`).

use serde::{Deserialize, Serialize};

/// The problems that a store reports to its peers. The default is a healthy store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreStatus {
    /// Most other stores reach it only through a relay.
    pub is_behind_relays: bool,
    /// Its disk does not keep up with its Raft log.
    pub is_slow: bool,
    /// It is short of space, and discarding MVCC history would help.
    pub has_excess_history: bool,
    /// It has so little free disk space that its leaders reject puts.
    pub is_low: bool,
    /// It has even less space, so that it should receive entries only if a quorum needs it.
    pub is_almost_full: bool,
    /// Its compactions are so far behind that it should receive entries only if a quorum needs it.
    pub is_write_stalled: bool,
    /// It is shutting down.
    pub is_stopping: bool,
}

/// A store's fitness to lead, from worst to best. A range is led by one of its fittest voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// A leader would soon be gone.
    Stopping,
    /// A leader would reject puts.
    LowDisk,
    /// A leader would stall under load.
    SlowDisk,
    /// A leader would need an additional hop.
    BehindRelays,
    /// The store has none of these problems.
    Fit,
}

impl StoreStatus {
    /// Returns the fitness that follows from the worst problem.
    pub fn fitness(self) -> Fitness {
        match self {
            _ if self.is_stopping => Fitness::Stopping,
            _ if self.is_low => Fitness::LowDisk,
            _ if self.is_slow => Fitness::SlowDisk,
            _ if self.is_behind_relays => Fitness::BehindRelays,
            _ => Fitness::Fit,
        }
    }
}
