//! Raft snapshots: a file with a range's rows, which the leader sends to a replica that is too far
//! behind to catch up from the log.

mod builder;
pub(super) mod format;
mod install;

pub use builder::RangeSnapshotBuilder;
pub(crate) use builder::take;
pub(crate) use format::installed_bytes;
pub use format::{
    Error, SnapshotHeader, SnapshotReader, SnapshotRow, SnapshotTotals, encode, encode_block,
    read_header, verify,
};
pub(crate) use install::install;
