//! Authorization, rate limits, storage quotas and usage by user.

pub(crate) mod authorizer;
mod revocations;
pub(crate) mod storage;
pub(crate) mod usage;

pub(crate) use holdfast_common::security::rate_limit;
