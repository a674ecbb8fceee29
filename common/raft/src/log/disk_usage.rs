//! Measures the disk usage of the Raft log.
//!
//! File sizes are summed on a blocking thread. fjall also tracks the size, but reports it only
//! under the lock that every fsync holds, so the caller would stall with the disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_common::env::{blocking, data_dir};

use crate::metrics::RaftMetrics;

/// Measures one log's directory.
pub(super) struct LogDiskUsage {
    dir: PathBuf,
    metrics: &'static RaftMetrics,
    /// Prevents concurrent measurements, so that a stalled disk blocks one thread rather than one
    /// per call.
    is_measuring: AtomicBool,
}

impl LogDiskUsage {
    pub(super) fn new(dir: &Path, metrics: &'static RaftMetrics) -> Arc<Self> {
        Arc::new(Self {
            dir: dir.to_owned(),
            metrics,
            is_measuring: AtomicBool::new(false),
        })
    }

    /// Starts a measurement in the background, unless one is already running.
    pub(super) fn measure(self: &Arc<Self>) {
        if self.is_measuring.swap(true, Ordering::Relaxed) {
            return;
        }
        let this = Arc::clone(self);
        blocking::spawn(move || {
            // Errors are ignored: the next commit reports a failing disk.
            if let Ok(bytes) = data_dir::size(&this.dir) {
                this.metrics.log_bytes.set(bytes as f64);
            }
            this.is_measuring.store(false, Ordering::Relaxed);
        });
    }
}
