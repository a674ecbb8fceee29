//! Code shared by all Holdfast processes.
//!
//! # Modules
//! Each module imports only those listed after it.
//!
//! * [`placement_client`] finds and follows the leader of the placement driver.
//! * [`sequencer_client`] requests revisions from the sequencer.
//! * [`http`] is the server of all HTTP ports, with query parsing and error responses.
//! * [`rpc`] is the transport between processes.
//! * [`security`] provides TLS, access control, rate limits and cross-site request checks.
//! * [`budget`] bounds a resource, such as memory, that several principals use.
//! * [`fair_share`] decides how much of such a resource each principal gets.
//! * [`process`] holds the state that the roles of one process share.
//! * [`tasks`] starts and stops the background tasks of a role.
//! * [`proto`] defines the RPC messages.
//! * [`telemetry`] sets up logging, and declares and exports Prometheus metrics.
//! * [`env`](mod@env) gives access to the clock, blocking threads, TCP and data directories.
//! * [`text`] parses sizes and durations, and escapes data for terminals.
//! * [`types`] holds IDs, keys, range descriptors, revisions and size limits. Performs no I/O.
//! * [`testing`] provides failpoints and deterministic simulation.
//!
//! Raft and storage support is in `holdfast-raft`, on which routers must not depend.
#![forbid(unsafe_code)]

pub mod budget;
pub mod env;
pub mod fair_share;
pub mod http;
pub mod placement_client;
pub mod process;
pub mod proto;
pub mod rpc;
pub mod security;
pub mod sequencer_client;
pub mod tasks;
pub mod telemetry;
pub mod testing;
pub mod text;
pub mod types;
