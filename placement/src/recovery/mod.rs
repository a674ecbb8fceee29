//! Recovery from the loss of a range's quorum or of a store's data. For the loss of the placement
//! driver's own state, see `cluster::unknown_stores` and `fsm::adoption`.

pub(crate) mod replacement;
pub(crate) mod rollback;
pub(crate) mod store_failure;
pub mod unsafe_recovery;
