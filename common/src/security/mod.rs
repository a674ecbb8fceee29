//! Transport security (TLS), access control, rate limits and cross-site request checks.

pub mod acl;
pub mod conn_limiter;
pub mod conn_quota;
pub mod csrf;
pub mod login;
pub mod password;
pub mod quota;
pub mod redact;
pub mod tls;
