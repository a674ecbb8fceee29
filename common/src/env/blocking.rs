//! Runs blocking work off the async runtime's worker threads.

use std::io;

/// The runtime shut down, or the work panicked, before it produced a result.
#[derive(Debug, thiserror::Error)]
#[error("blocking task was interrupted: the process is stopping or the task panicked")]
pub struct Interrupted;

impl From<Interrupted> for io::Error {
    fn from(interrupted: Interrupted) -> Self {
        Self::other(interrupted)
    }
}

/// Runs `work` on the blocking thread pool and waits for its result. The work runs to completion
/// even if the returned future is dropped.
///
/// # Errors
/// Returns [`Interrupted`] if the runtime shuts down or the work panics.
pub async fn run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Interrupted> {
    #[cfg(feature = "simulation")]
    if crate::testing::simulation::is_active() {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|_| Interrupted)
}

/// Runs two blocking closures concurrently, the first on a new thread, and waits for both.
pub fn join<A: Send, B>(first: impl FnOnce() -> A + Send, second: impl FnOnce() -> B) -> (A, B) {
    #[cfg(feature = "simulation")]
    if crate::testing::simulation::is_active() {
        return (first(), second());
    }
    std::thread::scope(|threads| {
        let first = threads.spawn(first);
        let second = second();
        let first = first.join();
        (
            first.unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            second,
        )
    })
}

/// Runs `work` on the blocking thread pool without waiting for it.
pub fn spawn(work: impl FnOnce() + Send + 'static) {
    #[cfg(feature = "simulation")]
    if crate::testing::simulation::is_active() {
        return work();
    }
    drop(tokio::task::spawn_blocking(work));
}
