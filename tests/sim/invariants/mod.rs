//! The invariants of ARCHITECTURE.md that are checked in every simulation run. The run itself
//! monitors that no process panics or exits unexpectedly.

pub(crate) mod health;
pub(crate) mod liveness;
pub(crate) mod replica_consistency;
pub(crate) mod serializability;
pub(crate) mod tiling;
