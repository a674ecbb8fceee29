//! Store-wide state of [consistency checks](crate::worker::consistency_check): concurrency limits,
//! recent checksums and known divergences.

pub(crate) mod divergence;
pub(crate) mod results;
