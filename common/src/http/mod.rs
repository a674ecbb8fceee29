//! HTTP support for the router's data API, the admin API and the stores' endpoints.
//!
//! * [`listener`] accepts connections, with or without TLS. With the `axum` feature, `acceptor`
//!   serves an axum router on it.
//! * [`query`] and [`percent`] parse query strings and paths.
//! * [`problem`] renders errors.

#[cfg(feature = "axum")]
pub mod acceptor;
#[cfg(feature = "axum")]
mod limited_socket;
pub mod listener;
pub mod percent;
pub mod problem;
pub mod query;
