//! Worker threads that serve clients, each with its own single-threaded runtime.
//!
//! A client connection and all its requests stay on one thread, and each worker has its own
//! connections to the stores. With a shared multi-threaded runtime, a request would wake other
//! threads several times, which costs about as much as all of a router's other work for it.

use std::io;
use std::thread::{self, JoinHandle};

use tokio::runtime::{self, Handle};
use tokio_util::sync::CancellationToken;

/// The worker threads. Dropping this stops them and cancels their remaining tasks.
pub struct Workers {
    runtimes: Vec<Handle>,
    threads: Vec<JoinHandle<()>>,
    shutdown: CancellationToken,
}

impl Workers {
    /// Starts `count` workers, at least one. The first is the caller's runtime, and each of the
    /// others gets a new thread.
    ///
    /// # Errors
    /// The OS is out of threads or file descriptors.
    pub fn start(count: usize) -> io::Result<Self> {
        let mut workers = Self {
            runtimes: vec![Handle::current()],
            threads: Vec::new(),
            shutdown: CancellationToken::new(),
        };
        for number in 2..=count {
            workers.add_thread(format!("router-{number}"))?;
        }
        Ok(workers)
    }

    /// Starts one worker on a new thread, so that its work cannot delay the caller's runtime. The
    /// simulation has only one thread, and uses the caller's runtime.
    ///
    /// # Errors
    /// The OS is out of threads or file descriptors.
    pub fn start_separate(name: &str) -> io::Result<Self> {
        let mut workers = Self::start(1)?;
        #[cfg(feature = "simulation")]
        if crate::testing::simulation::is_active() {
            return Ok(workers);
        }
        workers.runtimes.clear();
        workers.add_thread(name.to_owned())?;
        Ok(workers)
    }

    fn add_thread(&mut self, name: String) -> io::Result<()> {
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        self.runtimes.push(runtime.handle().clone());
        let shutdown = self.shutdown.clone();
        let thread = thread::Builder::new().name(name);
        self.threads
            .push(thread.spawn(move || runtime.block_on(shutdown.cancelled()))?);
        Ok(())
    }

    /// Returns the workers' runtimes in index order.
    pub fn runtimes(&self) -> impl Iterator<Item = Handle> {
        self.runtimes.iter().cloned()
    }

    /// Stops and joins the threads. This blocks, so call it only once the workers are idle.
    pub fn shutdown_and_join(mut self) {
        self.shutdown.cancel();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("worker runtime panicked");
            }
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}
