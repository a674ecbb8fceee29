//! Forwarding of HTTP requests to the leader, to routers and to the launcher.

pub(crate) mod forward;
pub(crate) mod relay;
pub(crate) mod upstream;
