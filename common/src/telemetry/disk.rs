//! Disk I/O metrics: bytes read and written, by purpose.

use std::sync::LazyLock;

use metrics::{Counter, counter};

use super::catalogue::{Label, Metric};

/// The metrics defined by this module.
pub const METRICS: &[Metric] = &[Metric::counter(
    NAME,
    &[
        Label::one_of("dir", &DIRECTIONS),
        Label::one_of("kind", &KINDS),
    ],
    "Bytes read from and written to files, including page cache hits. `wal`: the WALs of the Raft \
     log and of the data; `flush`: SSTs written by memtable flushes and snapshot ingestion; \
     `compaction`: input and output SSTs of compactions; `snapshot`: snapshot transfer files; \
     `foreground`: SST blocks read for requests on a block cache miss.",
)];

const NAME: &str = "holdfast_disk_io_bytes_total";
const DIRECTIONS: [&str; 2] = ["read", "write"];
const KINDS: [&str; 5] = ["wal", "flush", "compaction", "snapshot", "foreground"];

/// The purpose of a disk read or write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskIoKind {
    /// Write-ahead logs.
    Wal,
    /// SSTs written by memtable flushes.
    Flush,
    /// Input and output SSTs of compactions.
    Compaction,
    /// Snapshot transfer files.
    Snapshot,
    /// Reads that a request waits for.
    Foreground,
}

static HANDLES: LazyLock<[[Counter; 5]; 2]> = LazyLock::new(|| {
    DIRECTIONS.map(|dir| KINDS.map(|kind| counter!(NAME, "dir" => dir, "kind" => kind)))
});

/// Initializes every series to zero.
pub fn init() {
    LazyLock::force(&HANDLES);
}

/// Records that `bytes` were read.
pub fn record_read(kind: DiskIoKind, bytes: u64) {
    HANDLES[0][kind as usize].increment(bytes);
}

/// Records that `bytes` were written.
pub fn record_write(kind: DiskIoKind, bytes: u64) {
    HANDLES[1][kind as usize].increment(bytes);
}
