//! Delivery of operations to range leaders: attempts, retries, write sessions and write batching.
//! Also the calls to the sequencer.

pub(crate) mod hold;
pub(crate) mod retry;
pub(crate) mod revisions;
pub(crate) mod sender;
pub(crate) mod sessions;
pub(crate) mod write_batching;
