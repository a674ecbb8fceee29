//! Text that people write or read: values with units, times and escaped output. Performs no I/O.

pub mod escape;
pub mod rfc3339;
pub mod units;
