//! Messages for client leases (`docs/internals/leases.md`). The system range stores the leases and
//! the keys that may be attached to them. Routers delete the keys.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::ids::LeaseId;
use crate::types::key::Key;
use crate::types::principal::PrincipalId;

/// Maximum time for which [`Op::ClaimEnded`] waits for a lease to end.
pub const CLAIM_WAIT: Duration = Duration::from_secs(1);

/// The state of a lease. A lease that has left `Open` never returns to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseState {
    /// The lease accepts keys and keep-alives.
    Open,
    /// A client has revoked the lease, and its keys must be deleted.
    Revoked,
    /// The lease has expired, and its keys must be deleted.
    Expired,
}

/// A lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Its ID.
    pub id: LeaseId,
    /// A random number that identifies the grant, since IDs can be used again.
    pub nonce: u64,
    /// The principal that granted it.
    pub owner: PrincipalId,
    /// The granted TTL in seconds.
    pub ttl_seconds: u64,
    /// Time until it expires in milliseconds, or 0 unless it is open.
    pub remaining_ms: u64,
    /// Its state.
    pub state: LeaseState,
}

/// A request to the system range's leader. Every request is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The client. A tenant may use only its own leases. `None` for the router's own requests.
    pub caller: Option<PrincipalId>,
    /// The lease, or for [`Op::List`] the ID after which to start.
    pub id: LeaseId,
    /// The operation.
    pub op: Op,
}

/// The operation of a [`Request`]. If it has a nonce that differs from [`Lease::nonce`], the leader
/// treats the lease as not found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Creates the lease, unless its ID is in use. Returns the lease that has the ID afterwards, in
    /// any state and of any owner, so the router must compare the nonce.
    Grant {
        /// See [`Lease::nonce`].
        nonce: u64,
        /// From 1 to [`crate::types::limits::MAX_LEASE_TTL_SECONDS`].
        ttl_seconds: u64,
        /// A version from [`Error::StaleGrant`] that the sender had before it first sent this
        /// request. With `None`, the request creates nothing and only obtains that version.
        known_version: Option<u64>,
    },
    /// Restarts the TTL if the lease is open. Returns the lease.
    KeepAlive,
    /// Returns the lease.
    Get,
    /// Returns the lease, [`Response::keys`] and [`Response::version`].
    Keys,
    /// Returns up to this many open leases of the caller, in ID order.
    List(u32),
    /// Records the keys if the lease is open. Returns the lease. The sender must hold write locks
    /// on the keys.
    Attach(Vec<Key>),
    /// Removes the keys from the lease, except those attached again after [`Response::version`].
    Detach {
        /// The version of the listing that the keys come from.
        version: u64,
        /// Keys whose records did not name the lease, when read after the listing.
        keys: Vec<Key>,
    },
    /// Moves the lease with this nonce from `Open` to `Revoked`. Returns the lease.
    Revoke(u64),
    /// Removes the ended lease with this nonce, whose keys have been deleted.
    Remove(u64),
    /// Waits up to a second for ended leases, and returns up to this many. The leader offers each
    /// again if it is not removed within a few seconds.
    ClaimEnded(u32),
    /// Like `Grant`, but an open lease with this ID gets the caller as its owner and this TTL. If
    /// the TTL changes, the leader restarts it. A router sends this only for an admin who restores
    /// a backup.
    Restore {
        /// The nonce for a new lease.
        nonce: u64,
        /// As in `Grant`.
        ttl_seconds: u64,
    },
}

/// The result of a [`Request`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// The leases that the operation returns.
    pub leases: Vec<Lease>,
    /// All keys that were attached to the lease, in order. Some may have been replaced since.
    pub keys: Vec<Key>,
    /// The listing includes every attachment up to this version. Versions increase across grants.
    pub version: u64,
}

/// An error from the lease service.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Error {
    /// No leader served the request in time. The request may have taken effect.
    #[error("the lease service is unavailable: {0}")]
    Unavailable(String),
    /// No lease has this ID.
    #[error("lease not found")]
    NotFound,
    /// The caller is a tenant and did not grant the lease.
    #[error("the lease belongs to another principal")]
    NotOwner,
    /// The principal has used its share of the leases.
    #[error("too many leases")]
    TooManyLeases,
    /// The keys would exceed a limit of the lease, or its owner's share of all attachments.
    #[error("too many keys are attached to the lease, or to all leases of its owner")]
    TooManyKeys,
    /// The disk guard rejects grants and attachments.
    #[error("the store's disk is nearly full")]
    DiskFull,
    /// An earlier copy of the grant may have created a lease that has been removed since. Carries
    /// the current version of the leases, for a new grant.
    #[error("the lease may already have been granted and removed")]
    StaleGrant(u64),
}
