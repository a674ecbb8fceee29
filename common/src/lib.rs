//! Code shared by all Holdfast processes.
//!
//! The core types ([`types::ids`], [`types::key`], [`types::range`], [`types::revision`]) and their
//! [`types::limits`] are plain values that perform no I/O. [`proto`] defines the RPC messages and
//! [`rpc`] is the transport that carries them. The `raft` feature adds the openraft types, the
//! on-disk Raft log and the Raft network. Placement members and stores need that feature; routers
//! must not depend on it.
#![forbid(unsafe_code)]

pub mod env;
pub mod placement_client;
pub mod proto;
pub mod rpc;
pub mod security;
#[cfg(feature = "raft")]
pub mod storage;
pub mod telemetry;
pub mod testing;
pub mod types;

#[cfg(feature = "raft")]
pub mod raft;
