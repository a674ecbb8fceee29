//! Snapshots: a range's rows in a file, from a leader to a replica that is too far behind for the log.

mod builder;
mod format;
mod install;
mod spool;

pub use builder::SnapshotTaker;
pub(crate) use builder::take;
pub use format::{Error, Header, Reader, Row, Totals, Writer, read_header, verify};
pub(crate) use install::install;
pub use spool::ViewSpool;
