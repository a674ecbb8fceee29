//! Access to the clock, blocking threads and data directories. The simulation replaces the first
//! two.

pub mod blocking;
pub mod clock;
pub mod data_dir;
