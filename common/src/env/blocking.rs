//! Work that blocks: away from the threads that tasks run on.

use std::io;

/// The runtime ended, or the work panicked, before there was a result.
#[derive(Debug, thiserror::Error)]
#[error("the work was interrupted: the process is stopping, or the work panicked")]
pub struct Interrupted;

impl From<Interrupted> for io::Error {
    fn from(interrupted: Interrupted) -> Self {
        Self::other(interrupted)
    }
}

/// Does the work where blocking is allowed, and waits for it.
///
/// # Errors
/// [`Interrupted`]. When the caller goes away meanwhile, the work is done all the same.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Interrupted> {
    #[cfg(feature = "simulation")]
    if crate::testing::simulation::is_on() {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await.map_err(|_| Interrupted)
}

/// Does two pieces of work that block, the first on a thread of its own, and waits for both.
pub fn side_by_side<A: Send, B>(first: impl FnOnce() -> A + Send, second: impl FnOnce() -> B) -> (A, B) {
    #[cfg(feature = "simulation")]
    if crate::testing::simulation::is_on() {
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

/// Has the work done where blocking is allowed, and does not wait.
pub fn start(work: impl FnOnce() + Send + 'static) {
    #[cfg(feature = "simulation")]
    if crate::testing::simulation::is_on() {
        return work();
    }
    drop(tokio::task::spawn_blocking(work));
}
