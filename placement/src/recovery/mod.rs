//! Recovery from the loss of a quorum, of a store's data or of the placement driver's state.

pub(crate) mod adoption;
pub(crate) mod store_failure;
pub(crate) mod unknown_stores;
pub mod unsafe_recovery;
