//! Access to the clock, blocking threads, TCP, data directories with their `IDENTITY` files, and
//! resource limits, including the CPU time of scans. The simulation replaces the first three.

pub mod blocking;
pub mod clock;
pub mod data_dir;
pub mod identity;
pub mod io_thread;
pub mod pacer;
pub mod resources;
pub mod shared_call;
pub mod tcp;
pub mod workers;

/// Returns the limit of a bounded table: `normal`, except in the simulation runs that use `small`
/// to make the table overflow.
pub fn table_limit(normal: usize, small: usize) -> usize {
    #[cfg(feature = "simulation")]
    let is_small = crate::testing::simulation::has_small_tables();
    #[cfg(not(feature = "simulation"))]
    let is_small = false;
    if is_small { small } else { normal }
}
