//! Fault injection and deterministic simulation. Release builds enable neither.

pub mod failpoint;
#[cfg(feature = "simulation")]
pub mod simulation;
