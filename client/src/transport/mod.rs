//! HTTP transport: the request loop and its retry policy, wire encoding, and parsers for streamed
//! responses.

pub(crate) mod body_stream;
pub(crate) mod encoding;
pub(crate) mod lines;
pub(crate) mod retry;
pub(crate) mod send;
pub(crate) mod sse;
