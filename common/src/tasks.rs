//! The background tasks of a role, which all share one lifecycle.
//!
//! A task that outlived its role could use a closed database, and one that failed unnoticed would
//! leave the role half working. So a role starts all its tasks through one [`Tasks`]. That reports
//! the first exit of a watchdog, stops the tasks together, and aborts them if it is dropped.

use std::convert::Infallible;

use futures::FutureExt;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// A set of background tasks. `E` is the error with which a task can end the role.
pub struct Tasks<E = Infallible> {
    stop: CancellationToken,
    /// Each task returns the result of the role, if it decides that.
    running: JoinSet<Option<Result<(), E>>>,
}

impl<E> Default for Tasks<E> {
    fn default() -> Self {
        Self {
            stop: CancellationToken::new(),
            running: JoinSet::new(),
        }
    }
}

impl<E: Send + 'static> Tasks<E> {
    /// Starts a task that can be dropped at any await point. Its result is ignored.
    pub fn spawn(&mut self, task: impl Future + Send + 'static) {
        let task = self.stop.clone().run_until_cancelled_owned(task);
        self.running.spawn(task.map(|_| None));
    }

    /// Starts a task that has work to finish. It must return soon after its token is cancelled.
    pub fn spawn_graceful<F>(&mut self, task: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.running.spawn(task(self.stop.clone()).map(|()| None));
    }

    /// Like [`Self::spawn`], for a task that returns only if the role must exit, and with the
    /// role's result.
    pub fn spawn_watchdog(&mut self, task: impl Future<Output = Result<(), E>> + Send + 'static) {
        let task = self.stop.clone().run_until_cancelled_owned(task);
        self.running.spawn(task);
    }

    /// Waits for the first [watchdog](Self::spawn_watchdog) to return.
    pub async fn exit(&mut self) -> Result<(), E> {
        loop {
            match self.running.join_next().await {
                Some(Ok(Some(result))) => return result,
                // A panic has been logged, and aborts a release build.
                Some(_) => {}
                None => std::future::pending().await,
            }
        }
    }

    /// Asks all tasks to stop, without waiting for them.
    pub fn cancel(&self) {
        self.stop.cancel();
    }

    /// Asks all tasks to stop, and waits until they have.
    pub async fn stop(mut self) {
        self.cancel();
        while self.running.join_next().await.is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn only_a_watchdog_ends_the_role_and_stopping_waits_for_graceful_tasks() {
        let mut tasks = Tasks::default();
        let (finish, mut finished) = oneshot::channel();
        tasks.spawn(async { Err::<(), _>("ignored") });
        tasks.spawn(pending::<()>());
        tasks.spawn_graceful(async |stop| {
            stop.cancelled().await;
            tokio::task::yield_now().await;
            finish.send(()).unwrap();
        });
        tasks.spawn_watchdog(async { Err("failed") });

        assert_eq!(tasks.exit().await, Err("failed"));
        assert!(finished.try_recv().is_err());
        tasks.stop().await;
        assert_eq!(finished.try_recv(), Ok(()));
    }
}
