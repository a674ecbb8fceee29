//! The HTTP server of all ports: the client port, the admin API, a store's diagnostics and the
//! launcher's control API.
//!
//! * [`listener`] accepts connections, with or without TLS, and [`server`] serves them within the
//!   port's limits. [`timeout_io`] and [`pace`] disconnect slow clients.
//! * With the `axum` feature, `routes` serves the handlers of an `axum::Router`. The client port
//!   does not use it, and implements [`server::HttpService`] itself.
//! * [`incoming_body`] and [`body`] are the bodies of requests and responses.
//! * [`client_addr`] and [`request_id`] identify a request in logs.
//! * [`query`] and [`percent`] parse query strings and paths.
//! * [`problem`] renders errors.

pub mod body;
pub mod client_addr;
mod http2;
pub mod incoming_body;
pub mod listener;
pub mod pace;
pub mod percent;
pub mod problem;
pub mod query;
pub mod request_id;
#[cfg(feature = "axum")]
pub mod routes;
pub mod server;
pub mod timeout_io;

/// Returns the port to which the client has addressed a request, if it has named one.
pub fn requested_port(headers: &http::HeaderMap, uri: &http::Uri) -> Option<u16> {
    uri.port_u16().or_else(|| {
        let host = headers.get(http::header::HOST)?.to_str().ok()?;
        host.rsplit_once(':')?.1.parse().ok()
    })
}
