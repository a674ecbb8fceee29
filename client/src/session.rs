//! Sessions: leases that a background task keeps alive.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::client::Client;
use crate::error::Error;
use crate::lease::Lease;

/// Delay before a background request is sent again.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A lease that is kept alive until the session is closed or lost, or until its last clone and its
/// last [`Lock`](crate::Lock) are dropped.
///
/// A session is lost, permanently, as soon as its lease *may* have expired. It counts the TTL on
/// the local monotonic clock, from the moment at which it sent the last successful keep-alive. That
/// clock stops while the machine is suspended. The session detects a revocation by another client
/// at its next keep-alive, which it sends after a third of the TTL.
#[derive(Clone, Debug)]
pub struct Session {
    pub(crate) client: Client,
    lease: u64,
    /// Closed when the session is lost.
    deadline: watch::Receiver<Instant>,
    task: AbortHandle,
}

impl Client {
    /// Grants a lease with a TTL in seconds (at least 1) and keeps it alive. A TTL of 10 leaves
    /// enough time for leader elections and router failover.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn session(&self, ttl: u64) -> Result<Session, Error> {
        // The grant can take longer than the TTL, so the first deadline comes from a keep-alive.
        self.resume_session(self.grant_lease(ttl).await?.id).await
    }

    /// Keeps an existing lease alive.
    ///
    /// # Errors
    /// See [`Error`] and [`Error::is_lease_not_found`].
    pub async fn resume_session(&self, lease: u64) -> Result<Session, Error> {
        let sent = Instant::now();
        let renewed = self.keep_alive(lease).await?;
        let (sender, deadline) = watch::channel(sent + safe_ttl(renewed));
        let client = self.clone();
        let task = tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = renew(client, renewed, &sender) => {}
            }
        });
        Ok(Session {
            client: self.clone(),
            lease,
            deadline,
            task: task.abort_handle(),
        })
    }
}

impl Session {
    /// Returns the ID of the lease.
    pub fn lease(&self) -> u64 {
        self.lease
    }

    /// Returns the time for which the lease cannot expire, or zero if the session is lost. The
    /// result is also correct right after a pause of the process.
    pub fn remaining(&self) -> Duration {
        match self.deadline.has_changed() {
            Ok(_) => self
                .deadline
                .borrow()
                .saturating_duration_since(Instant::now()),
            Err(_) => Duration::ZERO,
        }
    }

    /// Waits until the session is lost or closed.
    pub async fn lost(&self) {
        let mut deadline = self.deadline.clone();
        while deadline.changed().await.is_ok() {}
    }

    /// Revokes the lease, which deletes its keys and releases its locks.
    ///
    /// # Errors
    /// See [`Error`]. The lease then expires.
    pub async fn close(self) -> Result<(), Error> {
        self.abandon();
        self.lost().await;
        self.client.revoke_lease(self.lease).await.map(drop)
    }

    /// Stops the keep-alives.
    pub(crate) fn abandon(&self) {
        self.task.abort();
    }
}

/// Returns the TTL less 1%, in case the cluster's clock runs faster than the local one.
fn safe_ttl(lease: Lease) -> Duration {
    Duration::from_millis(lease.ttl.saturating_mul(990))
}

/// Extends `deadline` until the session is lost.
async fn renew(mut client: Client, lease: Lease, deadline: &watch::Sender<Instant>) {
    let ttl = safe_ttl(lease);
    // Shorten the timeout, so that the client has time to try another router if one does not
    // respond.
    client.options.timeout = client.options.timeout.min(ttl / 4);

    loop {
        let current = *deadline.borrow();
        sleep_until(current - ttl * 2 / 3).await;

        // The cluster restarts the TTL after the request is sent. Counting from here thus ends the
        // session no later than the lease.
        let sent = Instant::now();
        match timeout_at(current, client.keep_alive(lease.id)).await {
            Ok(Ok(renewed)) if renewed.ttl == lease.ttl => {
                // The check is under the channel's lock, so `remaining` never rises from zero.
                let is_extended = deadline.send_if_modified(|deadline| {
                    let is_in_time = Instant::now() < *deadline;
                    if is_in_time {
                        *deadline = sent + ttl;
                    }
                    is_in_time
                });
                if !is_extended {
                    return;
                }
            }
            Ok(Err(error))
                if !error.is_lease_not_found() && Instant::now() + RETRY_DELAY < current =>
            {
                sleep(RETRY_DELAY).await
            }
            _ => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock_router::{MockRouter, reply};

    const LEASE: &str = r#"{"id":"7","ttl":1,"remaining_ms":1000}"#;
    const NOT_FOUND: &str =
        r#"{"status":404,"code":"lease_not_found","detail":"d","request_id":"r"}"#;

    #[tokio::test]
    async fn session_is_lost_without_successful_keep_alives() {
        for failure in [String::new(), reply(503, "", ""), reply(404, "", NOT_FOUND)] {
            let router = MockRouter::start(vec![reply(200, "", LEASE), failure]).await;
            let client = Client::new(&router.address).unwrap();
            let session = client.resume_session(7).await.unwrap();
            session.lost().await;
            assert_eq!(session.remaining(), Duration::ZERO);
        }
    }

    #[tokio::test]
    async fn pause_loses_the_session_although_the_lease_survives() {
        let router = MockRouter::start(vec![reply(200, "", LEASE)]).await;
        let client = Client::new(&router.address).unwrap();
        let session = client.resume_session(7).await.unwrap();
        // This also blocks the background task.
        std::thread::sleep(session.remaining());
        assert_eq!(session.remaining(), Duration::ZERO);
        session.lost().await;
    }

    #[tokio::test]
    async fn missing_lease_is_definite_after_a_lost_response() {
        let start = || MockRouter::start(vec![String::new(), reply(404, "", NOT_FOUND)]);
        let routers = [start().await, start().await];
        let client = |index: usize| Client::new(&routers[index].address).unwrap();
        assert!(
            client(0)
                .keep_alive(7)
                .await
                .unwrap_err()
                .is_lease_not_found()
        );
        assert!(client(1).revoke_lease(7).await.unwrap());
    }
}
