//! Raft log metrics. Handles are cached, because a lookup per append would cost more than the
//! append.

use std::time::Duration;

use holdfast_common::telemetry::disk;
use metrics::{Gauge, Histogram, gauge, histogram};

/// Metric handles from the recorder that was installed when the log was opened.
#[derive(Clone)]
pub(super) struct LogMetrics {
    fsync: Histogram,
    commit_entries: Histogram,
    commit_bytes: Histogram,
    append: Histogram,
    size: Gauge,
}

impl LogMetrics {
    pub(super) fn new() -> Self {
        Self {
            fsync: histogram!("holdfast_wal_fsync_seconds"),
            commit_entries: histogram!("holdfast_wal_group_commit_entries"),
            commit_bytes: histogram!("holdfast_wal_group_commit_bytes"),
            append: histogram!("holdfast_raft_log_append_seconds"),
            size: gauge!("holdfast_raft_log_bytes"),
        }
    }

    /// Records the size of a durable batch and the latency of its fsync.
    pub(super) fn observe_commit(&self, entries: usize, bytes: usize, fsync: Duration) {
        self.commit_entries.record(entries as f64);
        self.commit_bytes.record(bytes as f64);
        self.fsync.record(fsync);
    }

    /// Records the bytes of a batch written to the WAL.
    pub(super) fn observe_batch(&self, bytes: usize) {
        disk::record_write(disk::DiskIoKind::Wal, bytes as u64);
    }

    /// Records the log's disk usage.
    pub(super) fn observe_size(&self, bytes: u64) {
        self.size.set(bytes as f64);
    }

    /// Records the latency of an append, from submission until it is durable.
    pub(super) fn observe_append(&self, elapsed: Duration) {
        self.append.record(elapsed);
    }
}
