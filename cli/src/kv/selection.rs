//! Arguments that select a key range.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use holdfast_client::Scan;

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

/// A key range and a scan direction.
#[derive(Debug, Args)]
pub(crate) struct SelectionArgs {
    #[command(flatten)]
    span: KeySpanArgs,
    /// Scan in descending key order
    #[arg(long)]
    reverse: bool,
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
        let scan = self.span.to_scan();
        if self.reverse { scan.reverse() } else { scan }
    }
}
