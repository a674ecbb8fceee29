//! Connection state, and the bodies of requests and responses.

pub(crate) mod gzip;
pub(crate) mod throttle;
pub(crate) mod upload;

pub(crate) use holdfast_common::http::{body, incoming_body, timeout_io};
