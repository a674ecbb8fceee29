//! Authorization, per-principal quotas and usage by user.

pub(crate) mod authorizer;
pub(crate) mod conn_quota;
pub(crate) mod quota;
mod revocations;
pub(crate) mod usage;
