//! Load generator for Holdfast and for etcd, the system it is benchmarked against.
//!
//! A [`Workload`] describes the load (operation mix, keys, clients, duration) and a [`Target`]
//! names the system under test. [`run`] applies the workload and returns a [`RunReport`]. Call
//! [`load`] first to write the key set, so that reads find their keys.
//!
//! # Design
//! ```text
//! runner ─▶ operations ─▶ session ─▶ HTTP/1.1 │ HTTP/2 │ etcd gRPC
//!    └─▶ recorder ─▶ report
//! ```
//! * **Low client overhead.** The generator and the cluster usually share a machine, so CPU time
//!   spent here is taken from the cluster. All clients run on one thread. A client either owns an
//!   HTTP/1.1 keep-alive connection or shares an HTTP/2 connection, as gRPC clients do.
//! * **Closed and open loop.** In a closed loop, each client sends its next request when the
//!   previous one completes, which measures capacity. In an open loop (`rate`), requests are
//!   scheduled at fixed times regardless of the server, and latency is measured from the
//!   *scheduled* time. A stall therefore shows in every request that it delayed (no coordinated
//!   omission).
//! * **No launcher.** This crate starts no cluster. For the comparison with etcd, `compare.py`
//!   starts both systems, and runs each workload as one `holdfast bench` command.

#![forbid(unsafe_code)]

mod error;
mod etcd;
mod http;
mod keys;
mod operations;
mod pacing;
mod preload;
mod recorder;
mod report;
mod runner;
mod session;
mod workload;

pub use error::{Error, Failure};
pub use http::endpoint::Credentials;
pub use preload::load;
pub use report::{Latency, OperationReport, RunReport};
pub use runner::run;
pub use session::{Session, Target};
pub use workload::{Workload, WorkloadKind};
