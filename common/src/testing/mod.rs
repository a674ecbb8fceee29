//! Fault injection, deterministic simulation and test helpers. Release builds enable none of them.

pub mod failpoint;
#[cfg(any(test, feature = "testing"))]
pub mod port;
#[cfg(feature = "simulation")]
pub mod simulation;
