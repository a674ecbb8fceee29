//! Invariants checked at the end of every simulation run. ARCHITECTURE.md defines their letters.
//! Invariant P (no process panics or exits unexpectedly) is monitored by the run itself.

pub(crate) mod atomicity;
pub(crate) mod linearizability;
pub(crate) mod liveness;
pub(crate) mod replica_consistency;
pub(crate) mod tiling;
pub(crate) mod watch_delivery;
