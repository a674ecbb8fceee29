//! What is remembered of a range, for how long, and in how much memory.

use holdfast_common::env::clock::Instant;
use holdfast_common::types::revision::Revision;

use super::Changed;
use super::history::History;
use super::manager::Share;

/// A *stride* is as much as this part of what is remembered. After each of them all readers hear how far the range has come: who watches
/// keys that hardly change, in a range that changes a lot, could not go on elsewhere otherwise.
const STRIDE_PART: usize = 4;

/// Least that makes a stride, bytes, unless there is room for little more.
const STRIDE_BYTES: usize = 256 << 10;

/// Least that makes one then, bytes for each reader: to tell him costs about as much as it takes to apply that.
const STRIDE_BYTES_EACH: usize = 128;

/// What is remembered of a range. It goes where the keys go, when ranges split and merge.
pub struct Kept {
    /// When nobody wants it any more.
    pub(super) until: Instant,
    /// None until the next entry is applied, or somebody reads.
    pub(super) history: Option<History>,
    share: Share,
    /// Bytes that were added since the last stride.
    moved: usize,
    /// How many there were.
    pub(super) strides: u64,
}

impl Kept {
    /// Nothing as yet.
    pub(super) fn new(share: Share, until: Instant) -> Self {
        Self {
            until,
            history: None,
            share,
            moved: 0,
            strides: 0,
        }
    }

    /// Nothing as yet, of another range that is wanted as this one is.
    pub(super) fn another(&self) -> Self {
        Self::new(self.share.another(), self.until)
    }

    /// What is remembered, if that is complete up to the range's `last` revision; else it begins there.
    pub(super) fn history_to(&mut self, last: Revision) -> History {
        let history = self.history.take();
        let history = history.filter(|history| history.through() == last);
        history.unwrap_or_else(|| History::begin(last))
    }

    /// Adds what an entry has changed. Whether that ends a stride for so many `readers`.
    pub(super) fn append(&mut self, changed: Changed, readers: usize) -> bool {
        let mut history = self.history_to(changed.before);
        let (before, most) = (history.bytes(), self.share.most());
        history.append(changed.changes, changed.after);
        self.moved += history.bytes() - before;
        history.forget(most, self.share.has_room());
        let is_stride = self.moved > stride(history.bytes(), most, readers);
        if is_stride {
            self.moved = 0;
            self.strides += 1;
        }
        self.put_back(history);
        is_stride
    }

    /// Takes what others need. To be called regularly.
    pub(super) fn shrink(&mut self) {
        if let Some(mut history) = self.history.take() {
            history.forget(self.share.to_keep(), self.share.has_room());
            self.put_back(history);
        }
    }

    /// Begins anew.
    pub(super) fn forget(&mut self) {
        self.history = None;
        self.share.set(0);
    }

    /// Remembers this from now on.
    pub(super) fn put_back(&mut self, history: History) {
        self.share.set(history.bytes());
        self.history = Some(history);
    }
}

/// What makes a stride, bytes, when so many are `kept` and at most `most` can be.
fn stride(kept: usize, most: usize, readers: usize) -> usize {
    let where_tight = (most / STRIDE_PART).max(readers * STRIDE_BYTES_EACH);
    STRIDE_BYTES.max(kept / STRIDE_PART).min(where_tight)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stride_is_a_part_of_what_is_remembered_however_little_that_is() {
        const MIB: usize = 1 << 20;
        for (kept, most, readers, bytes) in [
            (0, 8 * MIB, 1, STRIDE_BYTES),
            (8 * MIB, 8 * MIB, 1, 2 * MIB),
            (16 << 10, 16 << 10, 1, 4 << 10),
            // To tell them all may not become most of what there is to do.
            (16 << 10, 16 << 10, 1_000, 128_000),
            (16 << 10, 16 << 10, 1_000_000, STRIDE_BYTES),
        ] {
            assert_eq!(stride(kept, most, readers), bytes, "{readers} readers of {kept}");
        }
    }
}
