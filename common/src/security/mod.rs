//! Transport security (TLS), access control, per-principal resource shares and
//! cross-site request checks.

pub mod acl;
pub mod budget;
pub mod conn_limiter;
pub mod conn_quota;
pub mod csrf;
pub mod fair_share;
pub mod login;
pub mod password;
pub mod quota;
pub mod redact;
pub mod tls;
