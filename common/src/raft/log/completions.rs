//! Batched delivery of write completions from the committer, with one wake-up per batch.
//!
//! Waking a task from outside its runtime costs a system call, and a batch holds the appends of
//! many groups. The committer therefore sends the whole batch to one task on the runtime, which
//! notifies the waiters in order. Those wake-ups are local to the runtime.

use std::io;

use openraft::storage::IOFlushed;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::error::Error;
use crate::raft::types::TypeConfig;

/// A waiter for the result of a write.
pub(super) enum WriteWaiter {
    /// openraft's callback for an append.
    Append(IOFlushed<TypeConfig>),
    /// A caller that awaits the result.
    Caller(oneshot::Sender<Result<(), Error>>),
}

impl WriteWaiter {
    /// Delivers the result of the write.
    pub(super) fn notify(self, result: Result<(), Error>) {
        match self {
            Self::Append(callback) => callback.io_completed(result.map_err(io::Error::from)),
            // The caller may have stopped waiting.
            Self::Caller(waiter) => drop(waiter.send(result)),
        }
    }
}

/// Notifies waiters of successful writes, in write order.
///
/// The channel needs no bound of its own: every item has passed through the bounded write queue,
/// and the tasks that fill that queue are the ones being notified.
pub(super) struct CompletionNotifier {
    sender: Option<mpsc::UnboundedSender<Vec<WriteWaiter>>>,
}

impl CompletionNotifier {
    /// Spawns the notifier task on `runtime`. Without a runtime, [`notify`](Self::notify) notifies
    /// the waiters inline.
    pub(super) fn new(runtime: Option<&Handle>) -> Self {
        let sender = runtime.map(|runtime| {
            let (sender, mut batches) = mpsc::unbounded_channel::<Vec<WriteWaiter>>();
            runtime.spawn(async move {
                while let Some(batch) = batches.recv().await {
                    notify_all(batch);
                }
            });
            sender
        });
        Self { sender }
    }

    /// Notifies `waiters` that their writes succeeded.
    pub(super) fn notify(&self, waiters: Vec<WriteWaiter>) {
        if waiters.is_empty() {
            return;
        }
        match &self.sender {
            // Sending fails if the runtime, and with it the task, has shut down.
            Some(sender) => {
                if let Err(mpsc::error::SendError(waiters)) = sender.send(waiters) {
                    notify_all(waiters);
                }
            }
            None => notify_all(waiters),
        }
    }
}

fn notify_all(waiters: Vec<WriteWaiter>) {
    waiters.into_iter().for_each(|waiter| waiter.notify(Ok(())));
}
