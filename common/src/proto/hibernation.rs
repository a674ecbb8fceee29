//! Store-to-store messages for hibernation, which stops the Raft timers of idle replicas
//! (`docs/internals/hibernation.md`).
//!
//! None of these messages changes a range's state. [`HibernateRequest`] and [`WakeRequest`] only
//! stop and start timers, so a lost, duplicated or late message only causes delay.
//!
//! A hibernated leader sends no heartbeats, so it needs another way to keep its lease. A follower
//! *fortifies* its leader by promising not to vote against it while the follower's store *supports*
//! the leader's store. One [`SupportRequest`] renews that support for all ranges. When a follower
//! withdraws, its store starts a new *support epoch*, which does not cover earlier fortifications.

use serde::{Deserialize, Serialize};

use crate::proto::raft::Route;
use crate::types::ids::StoreId;

/// Maximum number of replicas in one [`HibernateRequest`].
pub const MAX_REPLICAS: usize = 1024;

/// Asks followers to hibernate. Sent by the store that hosts their leaders.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HibernateRequest {
    /// The sender's incarnation, chosen at random at each process start.
    pub incarnation: u64,
    /// The followers, at most [`MAX_REPLICAS`].
    pub replicas: Vec<ExpectedLeader>,
}

/// A follower and the leader that it must currently follow in order to hibernate or to fortify that
/// leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedLeader {
    /// From the leader to the follower.
    pub route: Route,
    /// The leader's term.
    pub term: u64,
}

/// The response to a [`HibernateRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HibernateResponse {
    /// The responding store's incarnation.
    pub incarnation: u64,
    /// For each replica, in request order, true if it is now hibernated.
    pub hibernated: Vec<bool>,
}

/// Asks a leader to wake and contact its followers. Sent when a follower has woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WakeRequest {
    /// From the follower to its leader.
    pub route: Route,
}

/// Asks a store to promise that its replicas will not vote against the sender's hibernated leaders.
/// See `holdfast_raft::fortification`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupportRequest {
    /// The requesting store.
    pub store: StoreId,
    /// Followers that should start fortifying their leaders, at most [`MAX_REPLICAS`]. Those that
    /// already do so can be omitted.
    pub replicas: Vec<ExpectedLeader>,
}

/// The response to a [`SupportRequest`]. For one lease duration, no replica that fortifies a leader
/// on the requesting store in this epoch votes against that leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupportResponse {
    /// The responding store. Its address may have been reassigned, so the sender must check this.
    pub store: StoreId,
    /// The support epoch. Fortifications from other epochs are no longer renewed.
    pub epoch: u64,
    /// For each replica, in request order, true if it fortifies its leader in this epoch.
    pub fortified: Vec<bool>,
}

/// Checks that a store is alive, on behalf of all hibernated replicas that depend on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PingRequest {}

/// The response to a [`PingRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PingResponse {
    /// The responding store. Its address may have been reassigned, so the sender must check this.
    pub store: StoreId,
    /// Chosen at random at each process start.
    pub incarnation: u64,
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use serde::de::DeserializeOwned;

    use super::*;
    use crate::proto::{decode, encode};
    use crate::types::ids::{RangeId, ReplicaId};

    fn assert_round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(message: &T) {
        assert_eq!(decode::<T>(&encode(message)).as_ref(), Ok(message));
    }

    #[test]
    fn messages_round_trip() {
        let route = Route {
            range: RangeId(1),
            from: ReplicaId(u64::MAX),
            to: ReplicaId(3),
        };
        let leader = ExpectedLeader { route, term: 5 };
        assert_round_trip(&HibernateRequest {
            incarnation: u64::MAX,
            replicas: vec![leader; MAX_REPLICAS],
        });
        assert_round_trip(&HibernateResponse {
            incarnation: 7,
            hibernated: vec![true, false],
        });
        assert_round_trip(&WakeRequest { route });
        assert_round_trip(&SupportRequest {
            store: StoreId(u64::MAX),
            replicas: vec![leader; MAX_REPLICAS],
        });
        assert_round_trip(&SupportResponse {
            store: StoreId(2),
            epoch: u64::MAX,
            fortified: vec![false, true],
        });
        assert_round_trip(&PingRequest {});
        assert_round_trip(&PingResponse {
            store: StoreId(2),
            incarnation: 9,
        });
    }
}
