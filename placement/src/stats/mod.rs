//! Cluster statistics for the console: traffic and latency, events, the key heatmap and slow
//! requests. Performs no I/O.
//!
//! Each process reports its totals to the leader. [`sample`] computes rates and quantiles from the
//! difference between two rounds of reports, and [`history`] keeps a day of them. The other voters
//! copy that history, because people look at it when a leader has just failed.
//!
//! This does not replace a monitoring system; it gives the console data without one.

pub(crate) mod certificates;
pub(crate) mod events;
pub mod heatmap;
mod histogram;
pub(crate) mod history;
pub(crate) mod sample;
pub(crate) mod slow_requests;
