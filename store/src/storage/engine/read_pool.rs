//! Read pool: prefetches cold rows into the block cache concurrently on blocking threads.
//!
//! A store does its work on one thread, which normally reads SSTs directly. While their blocks are
//! in the block cache or page cache, a lookup takes a few microseconds, less than waking another
//! thread. Otherwise each lookup stalls all ranges until the disk responds, and the disk sees a
//! queue depth of one. So while lookups are slow, rows are prefetched first, and the actual read
//! hits the cache. A prefetch only warms the cache; it does not affect what is read or when.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::{blocking, clock};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{DATA, Engine};
use crate::metrics::METRICS;
use crate::storage::history::format;

/// Mean lookup latency above which reads count as slow. It corresponds to about one lookup in four
/// taking the 300 µs of a good disk.
const SLOW_NS: u64 = 80_000;
/// Mean lookup latency below which reads count as fast again.
const FAST_NS: u64 = 25_000;
/// Cap on a single sample, since the thread may have been descheduled.
const MAX_SAMPLE_NS: u64 = 1_000_000;
/// Each sample has a weight of one over this in the moving average.
const EWMA_WINDOW: u64 = 64;
/// Maximum number of pool threads, which is the queue depth that the disk sees.
static MAX_THREADS: LazyLock<usize> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (4 * cores).clamp(8, 64)
});

/// Exponentially weighted moving average of SST lookup latency.
#[derive(Default)]
pub(super) struct ReadLatency {
    mean_ns: AtomicU64,
    is_slow: AtomicBool,
}

impl ReadLatency {
    /// Returns true if recent lookups were slow.
    pub(super) fn is_slow(&self) -> bool {
        self.is_slow.load(Ordering::Relaxed)
    }

    /// Records a lookup's latency. One of two concurrent samples may be lost.
    pub(super) fn record(&self, elapsed: Duration) {
        let elapsed = u64::try_from(elapsed.as_nanos())
            .unwrap_or(MAX_SAMPLE_NS)
            .min(MAX_SAMPLE_NS);
        let mean = self.mean_ns.load(Ordering::Relaxed);
        let mean = mean - mean / EWMA_WINDOW + elapsed / EWMA_WINDOW;
        self.mean_ns.store(mean, Ordering::Relaxed);
        let limit = if self.is_slow() { FAST_NS } else { SLOW_NS };
        self.is_slow.store(mean > limit, Ordering::Relaxed);
    }
}

/// The prefetch queue and its thread count. The queue holds only keys of entries being applied and
/// reads being served, both of which are bounded.
#[derive(Default)]
pub(super) struct ReadPool(Mutex<PrefetchQueue>);

#[derive(Default)]
struct PrefetchQueue {
    waiting: VecDeque<PrefetchTask>,
    threads: usize,
}

/// A row to prefetch. The caller wakes when the last task of its request is dropped.
struct PrefetchTask {
    key: Bytes,
    with_value: bool,
    _done: Arc<oneshot::Sender<()>>,
}

impl ReadPool {
    /// Queues tasks and returns the number of additional threads to start.
    fn add(&self, tasks: impl Iterator<Item = PrefetchTask>) -> usize {
        let mut queue = self.0.lock();
        queue.waiting.extend(tasks);
        let wanted = queue.waiting.len().min(*MAX_THREADS);
        let extra = wanted.saturating_sub(queue.threads);
        queue.threads += extra;
        extra
    }

    /// Returns a pool thread's next task. On `None` the thread is no longer counted and must exit.
    fn next(&self) -> Option<PrefetchTask> {
        let mut queue = self.0.lock();
        let next = queue.waiting.pop_front();
        if next.is_none() {
            queue.threads -= 1;
        }
        next
    }
}

impl Engine {
    /// Returns true if lookups are waiting for the disk. If so, [`prefetch`](Self::prefetch) rows
    /// before reading them on a shared thread.
    pub(crate) fn is_slow(&self) -> bool {
        self.0.shared.read_latency.is_slow()
    }

    /// Returns true if [`get`](Self::get) would need an LSM lookup, because the key is not in the
    /// engine's in-memory overlay of recent writes.
    pub(crate) fn needs_lookup(&self, key: &[u8]) -> bool {
        self.0.shared.pending.read().get(key).is_none()
    }

    /// Loads the rows for these keys into the block cache concurrently. A large value is stored in
    /// a separate *value row*, which is loaded too if `with_values` is set. Errors are ignored
    /// here; they recur when the row is read.
    pub(crate) async fn prefetch(&self, keys: Vec<Bytes>, with_values: bool) {
        let keys: Vec<Bytes> = keys
            .into_iter()
            .filter(|key| self.needs_lookup(key))
            .collect();
        if keys.is_empty() {
            return;
        }
        METRICS.read_pool_rows.increment(keys.len() as u64);
        let (done, all_done) = oneshot::channel();
        let done = Arc::new(done);
        let tasks = keys.into_iter().map(|key| PrefetchTask {
            key,
            with_value: with_values,
            _done: done.clone(),
        });
        for _ in 0..self.0.shared.read_pool.add(tasks) {
            let shared = self.0.shared.clone();
            blocking::spawn(move || {
                while let Some(task) = shared.read_pool.next() {
                    let started = clock::now();
                    if let Ok(Some(stored)) = shared.db.get(DATA, &task.key)
                        && task.with_value
                        && let Some((key, _)) = format::owned_value(&task.key, &stored)
                    {
                        let _ = shared.db.get(super::VALUES, &key);
                    }
                    shared.read_latency.record(started.elapsed());
                }
            });
        }
        drop(done);
        // Completion shows as a receive error, once all senders are dropped.
        let _ = all_done.await;
    }
}

#[cfg(test)]
impl Engine {
    /// Returns the mean lookup latency in nanoseconds. While reads are slow, only prefetches update
    /// it.
    pub(crate) fn mean_lookup_ns(&self) -> u64 {
        self.0.shared.read_latency.mean_ns.load(Ordering::Relaxed)
    }

    /// Records samples as if the disk had been slow for a while.
    pub(crate) fn simulate_slow_reads(&self) {
        for _ in 0..10 * EWMA_WINDOW {
            self.0.shared.read_latency.record(Duration::from_millis(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_slow_after(latency: &ReadLatency, lookups: usize, micros: u64) -> bool {
        for _ in 0..lookups {
            latency.record(Duration::from_micros(micros));
        }
        latency.is_slow()
    }

    #[test]
    fn only_sustained_latency_counts_as_slow() {
        let latency = ReadLatency::default();
        assert!(!is_slow_after(&latency, 10_000, 10), "cache hits");
        assert!(
            !is_slow_after(&latency, 1, 50_000),
            "a single descheduled lookup"
        );
        assert!(is_slow_after(&latency, 100, 300), "disk reads");
    }

    #[test]
    fn one_disk_read_in_three_counts_as_slow() {
        let latency = ReadLatency::default();
        for _ in 0..200 {
            is_slow_after(&latency, 2, 10);
            is_slow_after(&latency, 1, 300);
        }
        assert!(latency.is_slow());
    }

    #[test]
    fn slow_state_has_hysteresis() {
        let latency = ReadLatency::default();
        assert!(is_slow_after(&latency, 200, 300));
        assert!(
            is_slow_after(&latency, 1_000, 40),
            "no change between the thresholds"
        );
        assert!(!is_slow_after(&latency, 1_000, 10));
        assert!(
            !is_slow_after(&latency, 1_000, 40),
            "no change between the thresholds"
        );
    }

    fn tasks(count: usize) -> impl Iterator<Item = PrefetchTask> {
        let done = Arc::new(oneshot::channel().0);
        (0..count).map(move |key| PrefetchTask {
            with_value: false,
            key: Bytes::from(key.to_string()),
            _done: done.clone(),
        })
    }

    #[test]
    fn pool_starts_one_thread_per_task_up_to_the_limit() {
        let queue = ReadPool::default();
        assert_eq!(queue.add(tasks(2)), 2);
        assert_eq!(queue.add(tasks(1)), 1, "no task was taken yet");
        assert_eq!(queue.add(tasks(100)), *MAX_THREADS - 3);
        assert_eq!(queue.add(tasks(1)), 0);
    }

    #[test]
    fn exited_thread_is_replaced_on_demand() {
        let queue = ReadPool::default();
        assert_eq!(queue.add(tasks(2)), 2);
        assert_eq!(queue.next().unwrap().key, "0");
        assert_eq!(queue.next().unwrap().key, "1");
        assert!(queue.next().is_none());
        assert_eq!(queue.add(tasks(1)), 0, "the other thread is still running");
        assert!(queue.next().is_some() && queue.next().is_none());
        assert_eq!(queue.add(tasks(1)), 1);
    }
}
