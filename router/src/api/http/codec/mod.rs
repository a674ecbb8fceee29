//! Parsing and encoding of query strings, headers and JSON.

pub(crate) mod etag;
pub(crate) mod idempotency;
pub(crate) mod json;
pub(crate) mod query;
