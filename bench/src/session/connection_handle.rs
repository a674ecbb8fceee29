//! A client's handle to a shared HTTP/2 connection.

use std::sync::Arc;
use std::time::Duration;

use crate::error::Failure;
use crate::http::{Http2Sender, HttpError, SharedConnection};

/// Delay after a failed connection attempt, so that a dead target does not turn the closed loop
/// into a busy loop.
pub(crate) const RECONNECT_DELAY: Duration = Duration::from_millis(20);

/// A client's handle to a shared connection. The first client to find the connection closed
/// reconnects for all.
#[derive(Debug)]
pub(crate) struct ConnectionHandle {
    connection: Arc<SharedConnection>,
    /// Cached sender and the generation of its connection.
    sender: Option<(Http2Sender, u64)>,
}

impl ConnectionHandle {
    pub(crate) fn new(connection: Arc<SharedConnection>) -> Self {
        Self {
            connection,
            sender: None,
        }
    }

    /// Calls `send_request` on the current connection, connecting first if necessary. Retries once
    /// if the connection was closed before anything was sent.
    pub(crate) async fn request<T, F>(
        &mut self,
        send_request: impl Fn(Http2Sender) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, HttpError>>,
    {
        let mut result = Err(HttpError::NotSent);
        for _ in 0..2 {
            let (sender, generation) = match &mut self.sender {
                Some(cached) => cached,
                None => self
                    .sender
                    .insert(connect_or_back_off(&self.connection).await?),
            };
            result = send_request(sender.clone()).await;
            if result.is_ok() {
                break;
            }
            self.connection.mark_failed(*generation);
            self.sender = None;
            if !matches!(result, Err(HttpError::NotSent)) {
                break;
            }
        }
        Ok(result?)
    }
}

async fn connect_or_back_off(connection: &SharedConnection) -> Result<(Http2Sender, u64), Failure> {
    match connection.sender().await {
        Ok(sender) => Ok(sender),
        Err(error) => {
            tokio::time::sleep(RECONNECT_DELAY).await;
            Err(Failure::Connect(error.kind()))
        }
    }
}
