//! Proposal queue: batches a leader's pending writes into Raft entries. Performs no I/O.
//!
//! The leader *seals* a batch when it takes it from this queue, and the entry is then *in flight*
//! until it completes. Only a few entries per range may be in flight, and that limit is the
//! *depth*. Writes that arrive meanwhile wait here, and the next entry takes all of them up to the
//! entry size limit, so batches grow with load.
//!
//! A second entry in flight hides the fsync latency of the first. Across zones, a write would still
//! wait for the round trips of earlier entries, so a range raises its depth if its entries are
//! slow. But more entries are also smaller, and cost more CPU per write. A store that is short of
//! CPU has slow entries too, and a higher depth would make that worse. So the depth follows the
//! fastest recent entry, and stays at two while the store is saturated.

use std::collections::VecDeque;
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::types::limits::{MAX_ENTRY_BYTES, MAX_ENTRY_WRITES};

use crate::context::write_limits::QueueLimits;

/// Bounds of a range's limit of entries in flight.
const MIN_DEPTH: u8 = 2;
const MAX_DEPTH: u8 = 8;

/// Between those bounds, the depth is the latency of the fastest recent entry divided by this.
const LATENCY_PER_ENTRY: Duration = Duration::from_millis(1);

/// Time for which the fastest entry counts. It exceeds the time that a store needs to notice that
/// it is saturated.
const LATENCY_WINDOW: Duration = Duration::from_secs(10);

/// Maximum number of key occurrences in an entry's writes. Apply does not yield within an entry,
/// and a megabyte of deletes would keep its thread from sending heartbeats.
const MAX_ENTRY_KEYS: usize = 4 * MAX_ENTRY_WRITES;

/// Error for a full queue. Contains the rejected item.
#[derive(Debug)]
pub(crate) struct QueueFull<T>(pub T);

/// FIFO queue of pending items, each with its size in an entry.
///
/// The leader takes an entry whenever it can, so no write waits for a batch to fill. At a depth of
/// two:
///
/// ```text
/// event           queued  in flight
/// a arrives               [a]
/// b arrives               [a] [b]
/// c, d, e arrive  c d e   [a] [b]
/// [a] completes           [b] [c d e]
/// ```
#[derive(Debug)]
pub(crate) struct ProposalQueue<T> {
    pending: VecDeque<(usize, T)>,
    bytes: usize,
    in_flight: u8,
    /// The limit of `in_flight`.
    depth: u8,
    /// The latency of the fastest recent entry, and the time at which it was applied.
    fastest: Option<(Duration, Instant)>,
    paused: bool,
    limits: QueueLimits,
}

impl<T> ProposalQueue<T> {
    /// Creates an empty queue.
    pub(crate) fn new(limits: QueueLimits) -> Self {
        Self {
            pending: VecDeque::new(),
            bytes: 0,
            in_flight: 0,
            depth: MIN_DEPTH,
            fastest: None,
            paused: false,
            limits,
        }
    }

    /// Appends an item of `size` bytes. An empty queue accepts an item of any size.
    pub(crate) fn push(&mut self, size: usize, item: T) -> Result<(), QueueFull<T>> {
        let fits = self.pending.is_empty() || self.bytes + size <= self.limits.bytes;
        if self.pending.len() >= self.limits.items || !fits {
            return Err(QueueFull(item));
        }
        self.bytes += size;
        self.pending.push_back((size, item));
        Ok(())
    }

    /// Returns true if nothing is queued or in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.in_flight == 0
    }

    /// Returns the number of entries in flight.
    pub(crate) fn in_flight(&self) -> u8 {
        self.in_flight
    }

    /// Returns true if [`take_entry`](Self::take_entry) would return a batch.
    pub(crate) fn can_take_entry(&self) -> bool {
        !self.paused && self.in_flight < self.depth && !self.pending.is_empty()
    }

    /// Takes the batch for the next entry, if one may be proposed now. The entry is in flight until
    /// [`finish_entry`](Self::finish_entry). `count_keys` returns the number of keys in an item.
    pub(crate) fn take_entry(
        &mut self,
        count_keys: impl Fn(&T) -> usize,
    ) -> Option<Vec<(usize, T)>> {
        if !self.can_take_entry() {
            return None;
        }
        let mut bytes = 0;
        let mut keys = 0;
        let fitting = self
            .pending
            .iter()
            .take(MAX_ENTRY_WRITES)
            .take_while(|(size, item)| {
                bytes += size;
                keys += count_keys(item);
                bytes <= MAX_ENTRY_BYTES && keys <= MAX_ENTRY_KEYS
            });
        // An item larger than the entry limit gets its own entry.
        let count = fitting.count().max(1);
        let batch: Vec<_> = self.pending.drain(..count).collect();
        self.bytes -= batch.iter().map(|(size, _)| size).sum::<usize>();
        self.in_flight += 1;
        Some(batch)
    }

    /// Records that an in-flight entry completed or was never appended.
    pub(crate) fn finish_entry(&mut self) {
        debug_assert!(self.in_flight > 0, "no entry is in flight");
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    /// Adjusts the limit of entries in flight, after one was applied `latency` after its sealing.
    pub(crate) fn adjust_depth(&mut self, latency: Duration, is_saturated: bool, now: Instant) {
        self.fastest
            .take_if(|(fastest, at)| latency <= *fastest || now >= *at + LATENCY_WINDOW);
        let (fastest, _) = self.fastest.get_or_insert((latency, now));
        let wanted = fastest.div_duration_f32(LATENCY_PER_ENTRY) as u8;
        self.depth = if is_saturated {
            MIN_DEPTH
        } else {
            wanted.clamp(MIN_DEPTH, MAX_DEPTH)
        };
    }

    /// Inserts items that must be proposed again at the front of the queue, regardless of its
    /// limits.
    pub(crate) fn put_back(&mut self, items: Vec<(usize, T)>) {
        for (size, item) in items.into_iter().rev() {
            self.bytes += size;
            self.pending.push_front((size, item));
        }
    }

    /// Pauses the queue until [`resume`](Self::resume). Returns false if it was already paused. The
    /// leader pauses it while it renews its lease.
    pub(crate) fn pause(&mut self) -> bool {
        !std::mem::replace(&mut self.paused, true)
    }

    /// Ends a [`pause`](Self::pause).
    pub(crate) fn resume(&mut self) {
        self.paused = false;
    }

    /// Removes and returns all items that match `predicate`.
    pub(crate) fn remove(&mut self, mut predicate: impl FnMut(&T) -> bool) -> Vec<T> {
        if !self.pending.iter().any(|(_, item)| predicate(item)) {
            return Vec::new();
        }
        let mut kept = VecDeque::with_capacity(self.pending.len());
        let mut removed = Vec::new();
        for (size, item) in self.pending.drain(..) {
            if predicate(&item) {
                self.bytes -= size;
                removed.push(item);
            } else {
                kept.push_back((size, item));
            }
        }
        self.pending = kept;
        removed
    }

    /// Returns the number of queued items.
    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue() -> ProposalQueue<u32> {
        ProposalQueue::new(QueueLimits {
            items: 4_000,
            bytes: 4 * MAX_ENTRY_BYTES,
        })
    }

    fn items(entry: Option<Vec<(usize, u32)>>) -> Option<Vec<u32>> {
        entry.map(|batch| batch.into_iter().map(|(_, item)| item).collect())
    }

    #[test]
    fn entry_batches_all_pending_with_two_in_flight() {
        let mut queue = queue();
        assert_eq!(items(queue.take_entry(|_| 1)), None);
        queue.push(1, 1).unwrap();
        assert_eq!(items(queue.take_entry(|_| 1)), Some(vec![1]));
        queue.push(1, 2).unwrap();
        queue.push(1, 3).unwrap();
        assert_eq!(items(queue.take_entry(|_| 1)), Some(vec![2, 3]));
        queue.push(1, 4).unwrap();
        assert_eq!(items(queue.take_entry(|_| 1)), None);
        queue.finish_entry();
        assert_eq!(items(queue.take_entry(|_| 1)), Some(vec![4]));
    }

    #[test]
    fn depth_follows_the_fastest_recent_entry_unless_the_store_is_saturated() {
        let mut queue = queue();
        let start = holdfast_common::env::clock::now();
        let mut entries_after = |latency_us, is_saturated, elapsed| {
            let latency = Duration::from_micros(latency_us);
            queue.adjust_depth(latency, is_saturated, start + elapsed);
            let taken = (0..100).filter(|item| {
                queue.push(1, *item).unwrap();
                queue.take_entry(|_| 1).is_some()
            });
            let taken = taken.count();
            (0..taken).for_each(|_| queue.finish_entry());
            taken
        };
        assert_eq!(entries_after(20_000, false, Duration::ZERO), 8);
        assert_eq!(entries_after(20_000, true, Duration::ZERO), 2);
        assert_eq!(entries_after(4_500, false, Duration::ZERO), 4);
        assert_eq!(entries_after(300, false, Duration::ZERO), 2);
        assert_eq!(entries_after(20_000, false, LATENCY_WINDOW / 2), 2);
        assert_eq!(entries_after(20_000, false, LATENCY_WINDOW), 8);
    }

    #[test]
    fn entry_is_bounded_in_writes_and_bytes() {
        let mut queue = queue();
        for item in 0..1_500 {
            queue.push(1, item).unwrap();
        }
        assert_eq!(queue.take_entry(|_| 1).unwrap().len(), MAX_ENTRY_WRITES);
        queue.take_entry(|_| 1).unwrap();
        queue.finish_entry();
        for item in 0..3 {
            queue.push(MAX_ENTRY_BYTES / 2, item).unwrap();
        }
        assert_eq!(items(queue.take_entry(|_| 1)), Some(vec![0, 1]));
    }

    #[test]
    fn entry_is_bounded_in_keys() {
        let mut queue = queue();
        for item in 0..4 {
            queue.push(1, item).unwrap();
        }
        assert_eq!(
            items(queue.take_entry(|_| MAX_ENTRY_KEYS / 2)),
            Some(vec![0, 1])
        );
        assert_eq!(
            items(queue.take_entry(|_| MAX_ENTRY_KEYS * 2)),
            Some(vec![2])
        );
    }

    #[test]
    fn oversized_item_gets_own_entry() {
        let mut queue = queue();
        queue.push(2 * MAX_ENTRY_BYTES, 1).unwrap();
        queue.push(1, 2).unwrap();
        assert_eq!(items(queue.take_entry(|_| 1)), Some(vec![1]));
        assert_eq!(items(queue.take_entry(|_| 1)), Some(vec![2]));
    }

    #[test]
    fn queue_is_bounded_in_items_and_bytes() {
        let mut queue = ProposalQueue::new(QueueLimits {
            items: 2,
            bytes: 10,
        });
        queue.push(100, 1).unwrap();
        assert!(matches!(queue.push(1, 2), Err(QueueFull(2))));
        queue.take_entry(|_| 1).unwrap();
        queue.push(5, 2).unwrap();
        queue.push(5, 3).unwrap();
        assert!(queue.push(0, 4).is_err());
        assert_eq!(queue.remove(|&item| item == 2), vec![2]);
        queue.push(5, 4).unwrap();
        assert_eq!(queue.len(), 2);
    }

    #[test]
    fn put_back_preserves_order() {
        let mut queue = queue();
        queue.push(1, 1).unwrap();
        queue.push(1, 2).unwrap();
        let entry = queue.take_entry(|_| 1).unwrap();
        queue.push(1, 3).unwrap();
        assert!(queue.pause());
        assert!(!queue.pause());
        queue.put_back(entry);
        queue.finish_entry();
        assert_eq!(items(queue.take_entry(|_| 1)), None);
        queue.resume();
        assert_eq!(items(queue.take_entry(|_| 1)), Some(vec![1, 2, 3]));
    }
}
