//! Interleaves the leader's CPU-intensive work with Raft, which may share its thread.
//!
//! In a large cluster, this work would otherwise delay Raft heartbeats beyond the election timeout.
//! Every election causes more of it, because all stores and routers resynchronize.

use std::time::Duration;

use holdfast_common::env::clock;

/// Time spent in scans after which the coordinator pauses.
const MAX_UNINTERRUPTED: Duration = Duration::from_millis(100);

/// Length of that pause. It exceeds the time for which Raft heartbeats wait to be batched.
const PAUSE: Duration = Duration::from_millis(25);

/// Paces and times one series of scans over all ranges.
#[derive(Default)]
pub(super) struct ScanPacer {
    /// Total duration of the scans, without the pauses.
    pub(super) busy: Duration,
    since_pause: Duration,
}

impl ScanPacer {
    /// Runs a scan, and then pauses if the scans since the last pause took long.
    pub(super) async fn run<T>(&mut self, scan: impl FnOnce() -> T) -> T {
        let started = clock::now();
        let result = scan();
        let elapsed = started.elapsed();
        self.busy += elapsed;
        self.since_pause += elapsed;
        if self.since_pause >= MAX_UNINTERRUPTED {
            self.since_pause = Duration::ZERO;
            clock::sleep(PAUSE).await;
        }
        result
    }
}

/// Runs the work of many tasks in FIFO order, and lets all other ready tasks run between two items.
/// The callers limit the number of waiting tasks.
#[derive(Default)]
pub(crate) struct WorkQueue(tokio::sync::Mutex<()>);

impl WorkQueue {
    /// Runs `work` after the items that are already waiting.
    pub(crate) async fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        let _guard = self.0.lock().await;
        tokio::task::yield_now().await;
        work()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test]
    async fn other_tasks_run_between_queued_items() {
        let queue = Arc::new(WorkQueue::default());
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut tasks = JoinSet::new();
        for _ in 0..3 {
            let queue = queue.clone();
            let order = order.clone();
            tasks.spawn(async move {
                let item = || {
                    order.lock().push("item");
                    tokio::spawn(async move { order.lock().push("other") })
                };
                queue.run(item).await.await.unwrap();
            });
        }
        tasks.join_all().await;
        assert_eq!(*order.lock(), ["item", "other"].repeat(3));
    }
}
