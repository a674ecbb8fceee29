//! Authentication and authorization of admin requests, and console login sessions.

pub(crate) mod middleware;
pub(crate) mod session;
