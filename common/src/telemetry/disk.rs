//! Disk I/O metrics: bytes read and written, by purpose.

use std::sync::LazyLock;

use crate::{declare_labels, declare_metrics};

static METRICS: LazyLock<DiskMetrics> = LazyLock::new(DiskMetrics::register);

declare_metrics! {
    struct DiskMetrics {
        /// Bytes read from and written to files, including page cache hits. `wal`: the WALs of the
        /// Raft log and of the data; `flush`: SSTs written by memtable flushes and snapshot
        /// ingestion; `compaction`: input and output SSTs of compactions; `snapshot`: snapshot
        /// transfer files; `foreground`: SST blocks read for requests on a block cache miss.
        io_bytes: Counter[dir: Direction, kind: DiskIoKind] = "holdfast_disk_io_bytes_total",
    }
}

declare_labels! {
    enum Direction { Read, Write }

    /// The purpose of a disk read or write.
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
}

/// Initializes every series to zero.
pub fn init() {
    LazyLock::force(&METRICS);
}

/// Records that `bytes` were read.
pub fn record_read(kind: DiskIoKind, bytes: u64) {
    METRICS.io_bytes[Direction::Read][kind].increment(bytes);
}

/// Records that `bytes` were written.
pub fn record_write(kind: DiskIoKind, bytes: u64) {
    METRICS.io_bytes[Direction::Write][kind].increment(bytes);
}
