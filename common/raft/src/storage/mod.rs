//! The LSM engine under the Raft log and the store's data: the fjall wrapper, WAL verification and
//! SST statistics.

pub mod lsm;
pub mod stats;
pub mod wal;
