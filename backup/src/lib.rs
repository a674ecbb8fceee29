//! Full, incremental and continuous backups, and point-in-time restore.
//!
//! A backup location ([`storage`]) holds numbered manifests and the data files that they name
//! ([`mod@format`]). A [`writer`] appends manifests, and the [`catalog`] finds those that a
//! revision needs. [`inspect`] checks a location, and [`prune`] deletes old backups. A [`snapshot`]
//! is a location in one file. See `docs/adr/0031-logical-backups.md`.
//!
//! The `cluster` feature adds `create` and `restore`, which copy data from and to a cluster through
//! its public APIs. They sort changes in a temporary fjall database. Without the feature, the crate
//! depends on no storage engine.
//!
//! The crate prints nothing. It reports progress and warnings to an [`Observer`].
#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod catalog;
#[cfg(feature = "cluster")]
mod cluster;
mod error;
pub mod format;
pub mod inspect;
mod progress;
pub mod prune;
pub mod scope;
pub mod snapshot;
pub mod storage;
#[cfg(test)]
#[cfg(feature = "cluster")]
mod tests;
pub mod writer;

#[cfg(feature = "cluster")]
pub use self::cluster::{connection::Cluster, create, restore};
pub use self::error::{Error, Result};
pub use self::progress::Observer;
