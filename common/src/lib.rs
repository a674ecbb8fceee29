//! What every Holdfast process shares.
//!
//! The vocabulary ([`types::ids`], [`types::key`], [`types::range`], [`types::revision`]) and its bounds ([`types::limits`]) are plain values without IO.
//! [`proto`] is the wire between processes and [`rpc`] the transport that carries it. With the `raft` feature come the
//! openraft types, the Raft log on disk and the Raft network, which a placement member and a store need and a router
//! must not carry.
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
