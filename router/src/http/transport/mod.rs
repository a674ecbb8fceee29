//! HTTP connections: the listener, HTTP/2 serving, timeouts and bodies.

pub(crate) mod body;
pub(crate) mod gzip;
pub(crate) mod http2;
pub(crate) mod incoming_body;
pub(crate) mod listener;
pub(crate) mod timeout_io;
