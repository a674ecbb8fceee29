//! HTTP support for the router's data API, the admin API and the stores' endpoints.
//!
//! * [`listener`] accepts connections, with or without TLS, and [`server`] serves them within the
//!   port's limits. [`timeout_io`] and [`pace`] disconnect slow clients.
//! * With the `axum` feature, `acceptor` serves an axum router on a listener.
//! * [`incoming_body`] and [`body`] are the bodies of requests and responses.
//! * [`request_id`] identifies a request in logs.
//! * [`query`] and [`percent`] parse query strings and paths.
//! * [`problem`] renders errors.

#[cfg(feature = "axum")]
pub mod acceptor;
pub mod body;
mod http2;
pub mod incoming_body;
#[cfg(feature = "axum")]
mod limited_socket;
pub mod listener;
pub mod pace;
pub mod percent;
pub mod problem;
pub mod query;
pub mod request_id;
pub mod server;
pub mod timeout_io;
