//! Watches the placement driver's access rules on behalf of routers.

use futures::stream::{self, BoxStream, StreamExt};

use super::{ATTEMPT_TIMEOUT, PlacementClient, PlacementRetryAction, RetryPacer};
use crate::env::clock;
use crate::proto::access::{AccessUpdate, WatchAccessRequest};
use crate::proto::placement::Error as PlacementError;
use crate::proto::{self, method};
use crate::rpc;
use crate::rpc::Lane;

/// Time without a message after which another member is tried. The placement driver sends one every
/// second.
const IDLE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);

/// State of an access rules watch.
struct AccessWatcher {
    client: PlacementClient,
    /// The member contacted last.
    member: String,
    items: Option<rpc::ResponseStream>,
    pacer: RetryPacer,
}

impl PlacementClient {
    /// Returns a stream that yields the full access rules on every change, with heartbeats in
    /// between. The stream never ends: it reconnects if the underlying RPC stream breaks or goes
    /// idle.
    pub fn watch_access(&self) -> BoxStream<'static, AccessUpdate> {
        let watcher = AccessWatcher {
            client: self.clone(),
            member: String::new(),
            items: None,
            pacer: RetryPacer::default(),
        };
        stream::unfold(watcher, |mut watcher| async move {
            Some((watcher.next().await, watcher))
        })
        .boxed()
    }
}

impl AccessWatcher {
    async fn next(&mut self) -> AccessUpdate {
        loop {
            let retry = match &mut self.items {
                None => self.open().await,
                Some(items) => match clock::timeout(IDLE_TIMEOUT, items.next()).await {
                    Ok(Some(Ok(body))) => {
                        match proto::decode::<Result<AccessUpdate, PlacementError>>(&body) {
                            Ok(Ok(update)) => {
                                self.pacer = RetryPacer::default();
                                return update;
                            }
                            Ok(Err(rejection)) => {
                                Some(self.client.on_rejection(&self.member, rejection))
                            }
                            Err(malformed) => {
                                Some(self.client.on_failure(&self.member, malformed.to_string()))
                            }
                        }
                    }
                    Ok(Some(Err(error))) => {
                        Some(self.client.on_failure(&self.member, error.to_string()))
                    }
                    Ok(None) => Some(
                        self.client
                            .on_failure(&self.member, "the stream ended".to_owned()),
                    ),
                    Err(_) => Some(
                        self.client
                            .on_failure(&self.member, "the stream timed out".to_owned()),
                    ),
                },
            };
            if let Some(action) = retry {
                self.items = None;
                self.back_off(action).await;
            }
        }
    }

    /// Opens the stream. Returns the retry action if that fails.
    async fn open(&mut self) -> Option<PlacementRetryAction> {
        self.member = self.client.target();
        let opened = self.client.0.client.stream(
            &self.member,
            Lane::Fast,
            method::PLACEMENT_WATCH_ACCESS,
            proto::encode(&WatchAccessRequest),
            clock::now() + ATTEMPT_TIMEOUT,
        );
        match opened.await {
            Ok(items) => {
                self.items = Some(items);
                None
            }
            Err(error) => Some(self.client.on_rpc_error(&self.member, error)),
        }
    }

    /// Backs off but never gives up, like the range map watch.
    async fn back_off(&mut self, action: PlacementRetryAction) {
        let far_deadline = clock::now() + std::time::Duration::from_secs(3600);
        if let Err(error) = self.pacer.wait(action, far_deadline).await {
            tracing::error!(%error, "failed to watch access rules on the placement driver, \
                retrying");
            clock::sleep(clock::jittered(super::MAX_BACKOFF)).await;
        }
    }
}
