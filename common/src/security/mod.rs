//! Transport security (TLS), access control, rate limits and cross-site request checks.

pub mod acl;
pub mod conn_limiter;
pub mod conn_shares;
pub mod csrf;
pub mod login;
pub mod password;
pub mod rate_limit;
pub mod redact;
pub mod tls;
