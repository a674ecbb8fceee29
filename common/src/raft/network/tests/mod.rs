//! The network under openraft itself: processes on loopback sockets, with logs and state machines in memory.

mod applying;
mod cluster;
mod memory;
mod replication;
mod snapshots;
mod upstream;
mod voting;
