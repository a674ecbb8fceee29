//! Delivery of operations to range leaders: attempts, retries and write sessions.
//! Also the calls to the system range: revisions, history holds and leases.

pub(crate) mod hold;
pub(crate) mod lease_call;
pub(crate) mod origin;
pub(crate) mod progress;
pub(crate) mod retry;
pub(crate) mod revisions;
pub(crate) mod sender;
pub(crate) mod sessions;
