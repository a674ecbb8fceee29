//! Authentication and authorization of admin requests, and console login sessions.

pub(crate) mod audit_object;
pub(crate) mod middleware;
pub(crate) mod session;
