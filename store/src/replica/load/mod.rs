//! Load statistics of a replica: request counts and, while it is hot, a sample of the accessed
//! keys.
//!
//! [`LoadMeter`] is on every request's path and costs a few relaxed atomic additions.
//! [`analyze_sample()`] finds a load-based split key or a single hot key in the sample. Neither
//! tracks time; the store heartbeat polls them.

mod accesses;
mod load_split;
mod meter;

pub(crate) use self::load_split::analyze_sample;
pub(crate) use self::meter::{LoadMeter, LoadTotals};
