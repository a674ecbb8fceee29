//! HTTP clients for load generation.
//!
//! * [`connection`]: an HTTP/1.1 keep-alive connection with one request in flight.
//! * [`shared`]: an HTTP/2 connection that several clients share.
//! * [`endpoint`]: a server's address, TLS settings and bearer token.

mod connection;
mod endpoint;
mod shared;

pub use connection::{Connection, HttpError};
pub use endpoint::{Credentials, Endpoint};
pub use shared::{Http2Sender, SharedConnection};
