//! What breaks a cluster on purpose: a [`schedule`](mod@schedule) that a seed decides, and [`executor`] that carries it out on a
//! [`Site`](crate::netns_cluster::Site), while [`admin_ops`] split, merge and move its ranges all along.

pub mod admin_ops;
pub mod executor;
pub mod schedule;

pub use executor::{Nemesis, Summary};
pub use schedule::{Cut, Fault, Planned, Victim, schedule};
