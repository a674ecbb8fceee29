//! A range's change buffer with its retention time and memory limit.

use holdfast_common::env::clock::Instant;
use holdfast_common::types::revision::Revision;

use super::EntryChanges;
use super::history::ChangeHistory;
use super::shared::FeedMemoryShare;

/// All watchers get a progress notification each time the buffer size divided by this has been
/// appended. Without it, a watcher of cold keys in a busy range could not resume on another
/// replica.
const PROGRESS_DIVISOR: usize = 4;

/// Minimum bytes between progress notifications, unless the memory limit is very low.
const MIN_PROGRESS_BYTES: usize = 256 << 10;

/// Minimum bytes per watcher between progress notifications under a low memory limit. Notifying one
/// watcher costs about as much as applying this many bytes.
const MIN_PROGRESS_BYTES_PER_WATCHER: usize = 128;

/// A range's buffered changes. They follow their keys through splits and merges.
pub struct FeedBuffer {
    /// Time at which the buffer is dropped unless it is renewed.
    pub(super) expires_at: Instant,
    /// `None` until the next entry is applied or a watcher subscribes.
    pub(super) history: Option<ChangeHistory>,
    memory: FeedMemoryShare,
    /// Bytes appended since the last progress notification.
    bytes_since_progress: usize,
    /// Number of progress notifications so far.
    pub(super) progress_epoch: u64,
}

impl FeedBuffer {
    /// Creates an empty buffer.
    pub(super) fn new(memory: FeedMemoryShare, expires_at: Instant) -> Self {
        Self {
            expires_at,
            history: None,
            memory,
            bytes_since_progress: 0,
            progress_epoch: 0,
        }
    }

    /// Creates an empty buffer with the same expiry, for another range.
    pub(super) fn sibling(&self) -> Self {
        Self::new(self.memory.sibling(), self.expires_at)
    }

    /// Takes the history if it ends exactly at `last_revision`. Otherwise returns a new one that
    /// starts there.
    pub(super) fn take_history_at(&mut self, last_revision: Revision) -> ChangeHistory {
        let history = self.history.take();
        let history = history.filter(|history| history.through() == last_revision);
        history.unwrap_or_else(|| ChangeHistory::new(last_revision))
    }

    /// Appends an entry's changes. Returns true if a progress notification is due, given the number
    /// of `watchers`.
    pub(super) fn append(&mut self, entry: EntryChanges, watchers: usize) -> bool {
        let mut history = self.take_history_at(entry.before);
        let (before, max_bytes) = (history.bytes(), self.memory.max_bytes());
        history.append(entry.changes, entry.after);
        self.bytes_since_progress += history.bytes() - before;
        history.evict(max_bytes, self.memory.has_capacity());
        let progress_due = self.bytes_since_progress
            > progress_interval_bytes(history.bytes(), max_bytes, watchers);
        if progress_due {
            self.bytes_since_progress = 0;
            self.progress_epoch += 1;
        }
        self.set_history(history);
        progress_due
    }

    /// Evicts changes to free memory that other feeds need. Call this periodically.
    pub(super) fn shrink(&mut self) {
        if let Some(mut history) = self.history.take() {
            history.evict(self.memory.shrink_target(), self.memory.has_capacity());
            self.set_history(history);
        }
    }

    /// Discards the history.
    pub(super) fn reset(&mut self) {
        self.history = None;
        self.memory.set(0);
    }

    /// Stores `history` and updates the memory accounting.
    pub(super) fn set_history(&mut self, history: ChangeHistory) {
        self.memory.set(history.bytes());
        self.history = Some(history);
    }
}

/// Returns the bytes between progress notifications for a buffer that holds `buffered` of at most
/// `max_bytes`.
fn progress_interval_bytes(buffered: usize, max_bytes: usize, watchers: usize) -> usize {
    let low_memory_interval =
        (max_bytes / PROGRESS_DIVISOR).max(watchers * MIN_PROGRESS_BYTES_PER_WATCHER);
    MIN_PROGRESS_BYTES
        .max(buffered / PROGRESS_DIVISOR)
        .min(low_memory_interval)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_interval_scales_with_the_buffer() {
        const MIB: usize = 1 << 20;
        for (buffered, max_bytes, watchers, bytes) in [
            (0, 8 * MIB, 1, MIN_PROGRESS_BYTES),
            (8 * MIB, 8 * MIB, 1, 2 * MIB),
            (16 << 10, 16 << 10, 1, 4 << 10),
            // Notifying the watchers must not dominate the work.
            (16 << 10, 16 << 10, 1_000, 128_000),
            (16 << 10, 16 << 10, 1_000_000, MIN_PROGRESS_BYTES),
        ] {
            assert_eq!(
                progress_interval_bytes(buffered, max_bytes, watchers),
                bytes,
                "{watchers} watchers, {buffered} bytes buffered"
            );
        }
    }
}
