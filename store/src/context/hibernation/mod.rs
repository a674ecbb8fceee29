//! Store-wide state for hibernation and failure detection. [`hibernate`](crate::hibernate) describes
//! the protocol and runs its loops.

pub(crate) mod liveness;
pub(crate) mod overload;
pub(crate) mod pause_detector;
pub(crate) mod store_support;
