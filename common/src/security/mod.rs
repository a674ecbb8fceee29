//! Transport security (TLS), access control and cross-site request checks.

pub mod acl;
pub mod csrf;
pub mod tls;
