//! Recovery from lost or outdated data.
//!
//! * `replacement`: a process with an empty disk takes the name of a store or a server.
//! * `rollback`: the placement leader's own disk has returned to an older state.
//! * `store_failure`: a store reports that its data is corrupt or was rolled back.
//! * `unsafe_recovery`: a range has permanently lost its quorum.
//!
//! For the loss of the placement driver's own state, see `cluster::unknown_stores` and
//! `fsm::adoption`.

pub(crate) mod replacement;
pub(crate) mod rollback;
pub(crate) mod store_failure;
pub mod unsafe_recovery;
