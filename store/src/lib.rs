//! The store: a storage node that hosts many ranges, each a Raft group, over one shared Raft log
//! engine and one data engine.
//!
//! The top-level modules form layers, listed here from the bottom up. A module imports only modules
//! of lower layers; `tests/tests/tidy` checks this.
//!
//! 1. [`metrics`] and `failpoint`: instrumentation.
//! 2. [`storage`]: the LSM engine and the on-disk formats of keys and values.
//! 3. [`fsm`]: a range's replicated state machine, with its commands, Raft snapshots and change
//!    feed. The effect of a committed entry is a pure function ([`fsm::apply`]).
//! 4. `lifecycle`: crash-safe changes to the set of replicas on disk.
//! 5. `context`: state shared by all replicas of the store.
//! 6. `replica`: one running replica, with the write and read paths around its Raft group.
//! 7. `host`: the set of running replicas, from creation to destruction.
//! 8. `admin`: splits, merges, membership changes and leadership transfers.
//! 9. `feed`, `health` and `sequencer`: watch requests, disk health and revision allocation.
//! 10. `worker`: the store tick and other background jobs.
//! 11. `placement`: registration with the placement driver, and heartbeats.
//! 12. [`server`]: configuration, identity, the RPC and HTTP servers, and the startup and shutdown
//!     order ([`run()`]).
//!
//! A feature that spans several layers has one directory, and each of its parts has a layer.
//!
//! * `hibernation` stops the Raft timers of idle ranges, and detects failed stores.
//!   * `state`, below `context`: `liveness`, `overload`, `store_support` and `suspend`.
//!   * `replica`, within `replica`: `hibernate_state`, `policy`, `activity`, `timers`, `wake`,
//!     `failover`, `fortification` and `check_quorum`.
//!   * `loops`, above `admin`: `quiesce`, `failure_detector`, `wake_queue`, `stall_guard`,
//!     `store_support` and `lease_renewal`.
//! * `consistency_check` compares the replicas of a range.
//!   * `state`, below `context`: `results` and `divergence`.
//!   * `checksum`, below `host`: the side of each replica, with its `hasher`.
//!   * `verdict`, `coordinator` and `scheduler`, above `admin`: the side of the leader.
//!
//! Higher layers add methods to `Replica` and `Host`. One such method is called from below: a
//! replica's monitor task calls `admin`'s `resume_merge` to continue an unfinished merge.
//!
//! `docs/internals/write-path.md` traces a write and a read through the layers.
#![forbid(unsafe_code)]

mod admin;
mod consistency_check;
mod context;
mod failpoint;
mod feed;
pub mod fsm;
mod health;
mod hibernation;
mod host;
mod lifecycle;
pub mod metrics;
mod placement;
mod replica;
mod sequencer;
pub mod server;
pub mod storage;
#[cfg(test)]
mod tests;
mod worker;

pub use self::server::Error;
pub use self::server::config::Config;
pub use self::server::identity::cluster_of;
pub use self::server::run::run;
