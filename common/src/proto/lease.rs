//! Messages for client leases (`docs/internals/leases.md`). The system range stores the leases and
//! the spans in which they may have keys. A lease has *ended* once it is revoked or has expired.
//! Routers then delete its keys, and remove the lease.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::ids::LeaseId;
use crate::types::key::{Key, Span};
use crate::types::principal::PrincipalId;
use crate::types::span_set::SpanSet;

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
    /// The client that granted it. Each client may hold only a share of the leases.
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
    /// The client to which the request is charged. `None` for the router's own requests.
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
        /// A delayed copy of this request must not bring back a lease that has been removed since.
        /// So it carries a version of the leases, from [`Error::StaleGrant`], that the sender had
        /// before its first attempt. With `None`, the request creates nothing and only obtains that
        /// version.
        known_version: Option<u64>,
    },
    /// Restarts the TTL if the lease is open. Returns the lease.
    KeepAlive,
    /// Returns the lease.
    Get,
    /// Returns the lease and [`Response::spans`].
    Spans,
    /// Returns up to this many leases, open or ended, in ID order.
    List(u32),
    /// Lets the lease accept keys in this span, if it is open. Returns the lease.
    Register(Span),
    /// Moves the lease with this nonce from `Open` to `Revoked`. The second field is the ID of a
    /// put pause from [`Op::Fence`], if the sender has set one. If the lease no longer has that
    /// pause, it stays open. Returns the lease. Since release 0.5, also returns
    /// [`Response::spans`].
    Revoke(u64, Option<u64>),
    /// Removes the ended lease with this nonce, whose keys have been deleted.
    Remove(u64),
    /// Waits up to a second for ended leases, and returns up to this many. The leader offers each
    /// again if it is not removed within a few seconds.
    ClaimEnded(u32),
    /// Like `Grant`, but an open lease with this ID gets the caller as its owner and this TTL. The
    /// TTL starts when the restore ends. Outside a restore, this fails with [`Error::NotFound`].
    Restore {
        /// The nonce for a new lease.
        nonce: u64,
        /// As in `Grant`.
        ttl_seconds: u64,
    },
    /// Like `Spans`, but also starts a *put pause*, which delays puts with the lease for a second.
    /// A router uses it while it checks a client's right to revoke the lease, so that no key is
    /// attached between that check and the revocation. A put after that second, or a leader change,
    /// removes the pause. The names `Fence` and [`Response::fence`] are part of the frozen format.
    Fence,
    /// Reports a stored key of the lease after an unsafe recovery, which may have lost the lease or
    /// one of its spans. An open lease gets a span that contains the key. A lost lease is recreated
    /// as expired, with this nonce, so that routers delete its keys.
    Reattach(u64, Key),
    /// Like `Remove`, but waits briefly to share the log entry of another request. Needs cluster
    /// version 0.5.
    RemoveLater(u64),
}

/// The result of a [`Request`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// The leases that the operation returns.
    pub leases: Vec<Lease>,
    /// The spans that contain all keys of the lease.
    pub spans: SpanSet,
    /// The ID of the put pause that [`Op::Fence`] has set or extended.
    pub fence: Option<u64>,
}

/// A put with a lease. The sequencer checks it when it allocates the revision of the put.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseUse {
    /// The lease.
    pub id: LeaseId,
    /// The key to attach.
    pub key: Key,
}

/// The [nonce](Lease::nonce) of each lease that a router has authorized a client to put keys with.
///
/// Another user can grant the same ID between that check and the write. So the sequencer treats a
/// lease with another nonce as not found. A lease that is not listed may have any nonce.
pub type LeaseNonces = BTreeMap<LeaseId, u64>;

/// A put, and the nonce that its lease must have, if the write's [`LeaseNonces`] list one.
pub type LeaseCheck = (LeaseUse, Option<u64>);

/// The result of checking a [`LeaseUse`].
pub type LeaseVerdict = Result<(), LeaseRefusal>;

/// The reason why a lease does not accept a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum LeaseRefusal {
    /// Neither the lease nor any of its keys exists, or its ID belongs to another grant than the
    /// one that the router has checked.
    #[error("it does not exist")]
    NotFound,
    /// The lease has ended or is [about to](Op::Fence), but its keys may still exist. Their
    /// deletion can change the result of the write's conditions, so the write must be evaluated
    /// again.
    #[error("it has ended")]
    Ended,
    /// The router must first [register](Op::Register) a span that contains the key.
    #[error("the key's range is not registered")]
    Unregistered,
    /// The sequencer's new leader is still loading the leases.
    #[error("the leases are not loaded yet")]
    NotLoaded,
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
    /// The principal has used its share of the leases.
    #[error("too many leases")]
    TooManyLeases,
    /// The leader's store is low on disk space, and rejects grants.
    #[error("the store's disk is nearly full")]
    DiskFull,
    /// An earlier copy of the grant may have created a lease that has been removed since. Carries
    /// the current version of the leases, for a new grant.
    #[error("the lease may already have been granted and removed")]
    StaleGrant(u64),
}
