//! Arguments that select a key range and a snapshot.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use holdfast_client::{ReadAt, Scan};

use super::arg_bytes;

/// A key prefix or key range.
#[derive(Debug, Args)]
pub(crate) struct KeySpanArgs {
    /// Select keys with this prefix
    #[arg(long, conflicts_with_all = ["start", "end"])]
    pub(crate) prefix: Option<OsString>,
    /// Start key (inclusive)
    #[arg(long)]
    pub(crate) start: Option<OsString>,
    /// End key (exclusive)
    #[arg(long)]
    pub(crate) end: Option<OsString>,
}

/// A revision or time to read at.
#[derive(Debug, Args)]
pub(crate) struct SnapshotArgs {
    /// Read as of this revision; exits with code 4 if it was compacted
    #[arg(long, conflicts_with = "at")]
    revision: Option<u64>,
    /// Read as of this RFC 3339 time, such as 2026-05-04T12:00:00Z
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
}

/// A key range in a snapshot.
#[derive(Debug, Args)]
pub(crate) struct SelectionArgs {
    #[command(flatten)]
    pub(super) span: KeySpanArgs,
    #[command(flatten)]
    snapshot: SnapshotArgs,
}

impl SnapshotArgs {
    /// Returns the snapshot, or `None` for the current state.
    pub(crate) fn read_at(&self) -> Option<ReadAt> {
        let time = self.at.clone().map(ReadAt::Time);
        self.revision.map(ReadAt::Revision).or(time)
    }

    /// Makes `scan` read the snapshot.
    pub(crate) fn apply(&self, scan: Scan) -> Scan {
        match self.read_at() {
            Some(at) => scan.at(at),
            None => scan,
        }
    }
}

impl KeySpanArgs {
    /// Converts the arguments to a scan.
    pub(crate) fn to_scan(&self) -> Scan {
        let bytes = |text: &OsString| Bytes::copy_from_slice(arg_bytes(text));
        match &self.prefix {
            Some(prefix) => Scan::prefix(bytes(prefix)),
            None => {
                Scan::all().bounds(self.start.as_ref().map(bytes), self.end.as_ref().map(bytes))
            }
        }
    }
}

impl SelectionArgs {
    /// Converts the arguments to a scan.
    pub(crate) fn to_scan(&self) -> Scan {
        self.snapshot.apply(self.span.to_scan())
    }
}
