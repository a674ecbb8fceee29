//! Authorization and per-principal quotas.

pub(crate) mod authorizer;
pub(crate) mod conn_quota;
pub(crate) mod quota;
mod revocations;
