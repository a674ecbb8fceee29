//! Delivery of operations to range leaders: attempts, retries, write sessions and write batching.

pub(crate) mod retry;
pub(crate) mod sender;
pub(crate) mod sessions;
pub(crate) mod write_batching;
