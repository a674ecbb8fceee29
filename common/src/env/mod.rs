//! Access to the clock, blocking threads, TCP and data directories. The simulation replaces the
//! first three.

pub mod blocking;
pub mod clock;
pub mod data_dir;
pub mod tcp;
