//! Load generator for Holdfast and for etcd, the system it is benchmarked against.
//!
//! A [`Workload`] describes the load (operation mix, keys, clients, duration) and a [`Target`]
//! names the system under test. [`run`] applies the workload and returns a [`RunReport`]. Call
//! [`load`] first to write the key set, so that reads find their keys.
//!
//! # Design
//! ```text
//! workload ─▶ generator (seed → operations) ─▶ runner ─▶ session ─▶ HTTP/1.1 │ HTTP/2 │ etcd gRPC
//!                keys                            │
//!                                                └─▶ recorder ─▶ report
//! ```
//! * **Low client overhead.** The generator and the cluster usually share a machine, so CPU time
//!   spent here is taken from the cluster. Each client thread runs one `current_thread` runtime. A
//!   client either owns an HTTP/1.1 keep-alive connection or shares an HTTP/2 connection with other
//!   clients, as gRPC clients do.
//! * **Closed and open loop.** In a closed loop, each client sends its next request when the
//!   previous one completes, which measures capacity. In an open loop (`rate`), requests are
//!   scheduled at fixed times regardless of the server, and latency is measured from the
//!   *scheduled* time. A stall therefore shows in every request that it delayed (no coordinated
//!   omission).
//! * **Time and randomness.** This crate reads the monotonic clock directly, because it measures
//!   real time. All randomness derives from the workload's seed.

#![forbid(unsafe_code)]

mod error;
mod http;
mod pacing;
mod preload;
mod recorder;
mod report;
mod runner;
mod session;
mod streams;
mod workload;

pub use error::{Error, Failure};
pub use http::endpoint::Credentials;
pub use pacing::{OpenLoopSchedule, Pacer};
pub use preload::load;
pub use report::{Latency, LoadReport, OperationReport, RunReport};
pub use runner::run;
pub use session::{Session, Target};
pub use workload::keys::{Key, KeySpace};
pub use workload::{Consistency, StreamKind, Workload, WorkloadKind};
