//! The thread that runs the committer.

use std::io;
use std::thread::{self, JoinHandle};

use super::committer::LogCommitter;

/// Join handle of the running committer.
pub(super) enum CommitterThread {
    /// A dedicated thread.
    Thread(JoinHandle<()>),
    /// A task on a simulated machine.
    #[cfg(feature = "simulation")]
    Task(tokio::task::JoinHandle<()>),
}

impl CommitterThread {
    /// Starts the committer.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub(super) fn start(committer: LogCommitter) -> io::Result<Self> {
        #[cfg(feature = "simulation")]
        if crate::testing::simulation::is_active() {
            return Ok(Self::Task(tokio::spawn(committer.run_simulated())));
        }
        let thread = thread::Builder::new().name("raft-log".to_owned());
        Ok(Self::Thread(thread.spawn(move || committer.run())?))
    }

    /// Waits for the committer to exit. The queue must already be closed. A panic is ignored here,
    /// because it has been reported as a log failure.
    pub(super) async fn join_async(self) {
        match self {
            Self::Thread(thread) => {
                let _ = tokio::task::spawn_blocking(move || thread.join()).await;
            }
            #[cfg(feature = "simulation")]
            Self::Task(task) => drop(task.await),
        }
    }

    /// Blocking version of [`join_async`](Self::join_async).
    pub(super) fn join(self) {
        match self {
            // A callback may drop the last handle on the committer thread, which cannot join
            // itself.
            Self::Thread(thread) if thread.thread().id() != thread::current().id() => {
                let _ = thread.join();
            }
            Self::Thread(_) => {}
            #[cfg(feature = "simulation")]
            Self::Task(_) => {}
        }
    }
}
