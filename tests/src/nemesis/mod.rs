//! Fault injection, after Jepsen's nemesis. [`schedule`](mod@schedule) derives a fault schedule
//! from a seed, and [`executor`] executes it on a
//! [`NetnsCluster`](crate::netns_cluster::NetnsCluster). Meanwhile, [`admin_ops`] continuously
//! splits, merges and moves ranges.

pub mod admin_ops;
pub mod executor;
pub mod schedule;

pub use executor::{Nemesis, NemesisSummary};
pub use schedule::{Fault, Partition, ScheduledFault, Victim, schedule};
