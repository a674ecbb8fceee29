//! Tests of the Raft transport with real openraft groups, loopback sockets, and in-memory logs and
//! state machines.

mod cluster;
mod memory;
mod replication;
mod snapshots;
mod stalled_apply;
mod upstream;
mod voting;
