//! The threads that serve clients, each with a runtime of its own.
//!
//! A client's connection stays on one thread, and so does every request that comes over it: a worker has connections of its own
//! to the stores. With one runtime over all threads a request would wake another thread several times on its way, which takes
//! about as long as all else that a router does for it (docs/measurements.md has the figures).

use std::io;
use std::thread::{self, JoinHandle};

use tokio::runtime::{self, Handle};
use tokio_util::sync::CancellationToken;

/// See the module. Dropped, the threads end, with whatever they still do.
pub(crate) struct Workers {
    runtimes: Vec<Handle>,
    threads: Vec<JoinHandle<()>>,
    ended: CancellationToken,
}

impl Workers {
    /// As many workers as this, at least one. The first is the runtime in which this is called, the others have a thread each.
    ///
    /// # Errors
    /// The operating system gives no more threads or descriptors.
    pub(crate) fn start(count: usize) -> io::Result<Self> {
        let mut workers = Self {
            runtimes: vec![Handle::current()],
            threads: Vec::new(),
            ended: CancellationToken::new(),
        };
        for number in 2..=count {
            let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
            workers.runtimes.push(runtime.handle().clone());
            let ended = workers.ended.clone();
            let thread = thread::Builder::new().name(format!("worker-{number}"));
            workers
                .threads
                .push(thread.spawn(move || runtime.block_on(ended.cancelled()))?);
        }
        Ok(workers)
    }

    /// Their runtimes, by number.
    pub(crate) fn runtimes(&self) -> impl Iterator<Item = Handle> {
        self.runtimes.iter().cloned()
    }

    /// Ends the threads and waits for that. To be called once they have nothing left to do, for it blocks.
    pub(crate) fn end(mut self) {
        self.ended.cancel();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a worker's runtime panicked");
            }
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.ended.cancel();
    }
}
