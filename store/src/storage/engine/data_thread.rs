//! Runs the data thread as an OS thread, or as a task in the simulation.

use std::io;
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;

use super::committer::CommitWorker;

/// Handle for waking and joining the data thread.
pub(super) enum DataThread {
    /// An OS thread.
    Thread {
        thread: thread::Thread,
        handle: Mutex<Option<JoinHandle<()>>>,
    },
    /// A task in the simulation.
    #[cfg(feature = "simulation")]
    Task(std::sync::Arc<tokio::sync::Notify>),
}

impl DataThread {
    /// Starts the data thread.
    ///
    /// # Errors
    /// Fails if the OS cannot spawn a thread.
    pub(super) fn start(worker: CommitWorker) -> io::Result<Self> {
        #[cfg(feature = "simulation")]
        if holdfast_common::testing::simulation::is_active() {
            let woken = std::sync::Arc::<tokio::sync::Notify>::default();
            tokio::spawn(worker.run_simulated(woken.clone()));
            return Ok(Self::Task(woken));
        }
        let handle = thread::Builder::new()
            .name("holdfast-data".into())
            .spawn(move || worker.run())?;
        Ok(Self::Thread {
            thread: handle.thread().clone(),
            handle: Mutex::new(Some(handle)),
        })
    }

    /// Wakes the data thread to check for work.
    pub(super) fn wake(&self) {
        match self {
            Self::Thread { thread, .. } => thread.unpark(),
            #[cfg(feature = "simulation")]
            Self::Task(woken) => woken.notify_one(),
        }
    }

    /// Waits for the data thread to exit. It must already have been asked to.
    pub(super) fn join(&self) {
        match self {
            Self::Thread { handle, .. } => {
                if let Some(handle) = handle.lock().take() {
                    // The thread has already reported any panic.
                    let _ = handle.join();
                }
            }
            #[cfg(feature = "simulation")]
            Self::Task(_) => {}
        }
    }
}
