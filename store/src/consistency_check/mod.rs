//! Consistency check: compares the checksums of a range's replicas, like TiKV's `ComputeHash` and
//! CockroachDB's `ComputeChecksum`.
//!
//! Replicas must be identical, because they apply the same entries deterministically. If a bug, a
//! bit flip or a stray write changes one replica, no response shows it until that replica becomes
//! leader. Each store therefore checks the ranges that it leads, one at a time ([`scheduler`]), and
//! an administrator can request a check ([`coordinator`]).
//!
//! The leader proposes
//! [`Command::ConsistencyCheck`](crate::fsm::command::Command::ConsistencyCheck), which changes no
//! data. A replica that applies it takes an engine snapshot before applying anything else, so the
//! snapshot reflects exactly the entries up to that one. The checksum ([`checksum`]) is
//! computed in the background, one range at a time and under a rate limit, and kept in memory until
//! the leader requests it. A missing checksum proves nothing: the replica may have been down,
//! skipped the entry through a Raft snapshot, or had too many checksums queued. Replicas that
//! return different checksums have diverged ([`verdict`]).
//!
//! A divergence is reported for as long as it lasts ([`state`]) and never repaired automatically.
//! An administrator has to decide which replica is right and what clients have seen
//! (`docs/operations/runbook.md`).

pub(crate) mod checksum;
mod coordinator;
pub(crate) mod scheduler;
pub(crate) mod state;
pub(crate) mod verdict;
