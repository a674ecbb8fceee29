//! Text that people write or read: values with units, and escaped output. Performs no I/O.

pub mod escape;
pub mod units;
