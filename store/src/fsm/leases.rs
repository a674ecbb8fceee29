//! The rows of client leases in the system range, and the Raft command that writes them
//! (`docs/internals/leases.md`). Performs no I/O.
//!
//! The leader evaluates requests and replicates the resulting rows, like CockroachDB's
//! proposer-evaluated KV. Apply therefore reads nothing, and followers keep no lease in memory.
//!
//! Deadlines are on the *lease clock*, which advances only while a leader serves. So an election or
//! a loss of quorum does not use up the TTL of a lease that its client could not renew.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_common::proto;
use holdfast_common::proto::lease::LeaseState;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::principal::PrincipalId;
use holdfast_common::types::span_set::SpanSet;
use serde::{Deserialize, Serialize};

use crate::storage::codec;
use crate::storage::corruption::Corruption;
use crate::storage::engine::WriteBatch;
use crate::storage::keys;

/// The deadline of a lease that a restore has loaded. Its TTL starts when the restore ends.
pub(crate) const PAUSED: u64 = u64::MAX;

/// The counters that continue from one leader to the next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseCounters {
    /// The lease clock: the total time for which leaders have served, in milliseconds.
    pub clock_ms: u64,
    /// Increases with every entry. A grant carries the version that its sender knew, so that the
    /// leader can reject a late retry of a grant whose lease has been removed since.
    pub version: u64,
}

/// The replicated part of a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseRow {
    /// Distinguishes this grant from other grants of the same lease ID.
    pub nonce: u64,
    pub owner: PrincipalId,
    pub ttl_seconds: u64,
    pub state: LeaseState,
    /// The deadline on the lease clock, if one was logged.
    ///
    /// Keep-alives normally change only the leader's memory, so a new leader restarts the TTL of a
    /// lease without this field. If it is set, a new leader keeps that deadline instead. A
    /// keep-alive must then be logged, or an election could end the lease early. [`PAUSED`] is no
    /// real deadline, and needs no such entry.
    pub checkpoint_ms: Option<u64>,
    /// The spans in which the lease may have keys. The row does not list the keys, so a router
    /// searches these spans for them when the lease ends. They never shrink.
    pub spans: SpanSet,
}

impl LeaseRow {
    pub(crate) fn is_paused(&self) -> bool {
        self.checkpoint_ms == Some(PAUSED)
    }
}

/// The rows that a batch of lease requests writes. `None` deletes a row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseCommand {
    /// The term in which the leader evaluated the batch. Apply rejects an entry of another term.
    pub(crate) term: u64,
    /// The new counters, if they change.
    pub(crate) counters: Option<LeaseCounters>,
    pub(crate) leases: BTreeMap<LeaseId, Option<LeaseRow>>,
}

impl LeaseCommand {
    /// Returns the command's engine writes.
    pub(crate) fn rows(&self) -> WriteBatch {
        let mut rows = WriteBatch::default();
        if let Some(counters) = &self.counters {
            rows.put([keys::LEASE_COUNTERS], proto::ROW.encode(counters));
        }
        for (id, row) in &self.leases {
            match row {
                Some(row) => rows.put(keys::lease(*id), proto::ROW.encode(row)),
                None => rows.delete(keys::lease(*id)),
            }
        }
        rows
    }
}

/// A decoded row of [`keys::lease_rows`].
pub(crate) enum StoredRow {
    Counters(LeaseCounters),
    Lease(LeaseId, LeaseRow),
}

impl StoredRow {
    /// Decodes a row from its engine key and value.
    pub(crate) fn decode(key: &[u8], value: Bytes) -> Result<Self, Corruption> {
        if key == [keys::LEASE_COUNTERS] {
            return codec::decode(&value, "lease row").map(Self::Counters);
        }
        match <[u8; 9]>::try_from(key) {
            Ok([keys::LEASE, id @ ..]) => Ok(Self::Lease(
                LeaseId(u64::from_be_bytes(id)),
                codec::decode(&value, "lease row")?,
            )),
            _ => Err(Corruption::new("lease row", "malformed key")),
        }
    }
}
