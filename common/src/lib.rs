//! Code shared by all Holdfast processes.
//!
//! # Modules
//! * [`types`] holds IDs, keys, range descriptors, revisions and size limits. Performs no I/O.
//! * [`proto`] defines the RPC messages, and [`rpc`] is the transport that carries them.
//! * [`placement_client`] finds and follows the leader of the placement driver.
//! * [`sequencer_client`] requests revisions from the sequencer.
//! * [`http`] has the listener, query parsing and error responses of the HTTP APIs.
//! * [`security`] provides TLS, access control and cross-site request checks.
//! * [`env`](mod@env) gives access to the clock, blocking threads and data directories.
//! * [`telemetry`] sets up logging and Prometheus metrics.
//! * [`text`] parses sizes and durations, and escapes data for terminals.
//! * [`testing`] provides failpoints and deterministic simulation.
//!
//! Raft and storage support is in `holdfast-raft`, on which routers must not depend.
#![forbid(unsafe_code)]

pub mod env;
pub mod http;
pub mod placement_client;
pub mod proto;
pub mod rpc;
pub mod security;
pub mod sequencer_client;
pub mod telemetry;
pub mod testing;
pub mod text;
pub mod types;
