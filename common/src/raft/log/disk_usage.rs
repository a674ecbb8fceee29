//! What the log takes on disk.
//!
//! The files are asked, and on another thread. Fjall knows it too, but says it only under the lock that each sync holds: whoever asks there stands still
//! for as long as the disk takes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::metrics::Metrics;
use crate::env::{blocking, data_dir};

/// Measures one log's directory.
pub(super) struct Footprint {
    dir: PathBuf,
    metrics: Metrics,
    /// So that a disk that hangs keeps one thread, and not one more with each call.
    is_measuring: AtomicBool,
}

impl Footprint {
    pub(super) fn new(dir: &Path, metrics: Metrics) -> Arc<Self> {
        Arc::new(Self {
            dir: dir.to_owned(),
            metrics,
            is_measuring: AtomicBool::new(false),
        })
    }

    /// Has it measured, unless that is under way, and does not wait.
    pub(super) fn measure(self: &Arc<Self>) {
        if self.is_measuring.swap(true, Ordering::Relaxed) {
            return;
        }
        let this = Arc::clone(self);
        blocking::start(move || {
            // Of a disk that fails, the next commit tells.
            if let Ok(bytes) = data_dir::size(&this.dir) {
                this.metrics.observe_size(bytes);
            }
            this.is_measuring.store(false, Ordering::Relaxed);
        });
    }
}
