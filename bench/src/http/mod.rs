//! HTTP clients for load generation. After a failure, they connect to the next server.
//!
//! * [`dedicated`]: an HTTP/1.1 keep-alive connection with one request in flight.
//! * [`shared`]: an HTTP/2 connection that several clients share.
//! * [`endpoint`]: a server's address, TLS settings and bearer token.
//! * [`grpc`]: the encoding of unary gRPC calls.

pub(crate) mod dedicated;
pub(crate) mod endpoint;
pub(crate) mod grpc;
pub(crate) mod shared;
