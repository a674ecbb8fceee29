//! Whether the log gets on. A disk that hangs reports no error: all there is to see is a batch that takes for ever.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::env::clock::Instant;

/// The batch that the log is at, if it is at one. Clones share it, and keep no log open.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<Mutex<Option<Batch>>>);

#[derive(Clone, Copy, Debug)]
struct Batch {
    /// When the first of its entries was appended.
    asked: Instant,
    begun: Instant,
}

impl Progress {
    /// A batch is begun, of which the first was `asked` for then.
    pub fn begin(&self, asked: Instant, now: Instant) {
        *self.0.lock() = Some(Batch { asked, begun: now });
    }

    /// The batch is as lasting as it was to be, or has failed.
    pub fn end(&self) {
        *self.0.lock() = None;
    }

    /// For how long one batch has held up whatever came after it; zero if there is none.
    pub fn held_up_for(&self, now: Instant) -> Duration {
        let batch = *self.0.lock();
        batch.map_or(Duration::ZERO, |batch| now.saturating_duration_since(batch.begun))
    }

    /// For how long the oldest entry that is not on disk has waited, for batches before its own too; zero between two batches.
    pub fn behind_by(&self, now: Instant) -> Duration {
        let batch = *self.0.lock();
        batch.map_or(Duration::ZERO, |batch| now.saturating_duration_since(batch.asked))
    }
}
