//! Watches the placement driver's range map and access rules.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use serde::de::DeserializeOwned;

use super::{ATTEMPT_TIMEOUT, MAX_BACKOFF, PlacementClient, PlacementRetryAction, RetryPacer};
use crate::env::clock::{self, Instant};
use crate::proto::access::{AccessUpdate, KEEPALIVE_INTERVAL, WatchAccessRequest};
use crate::proto::placement::{
    Error as PlacementError, MapEvent, MapVersion, StoreRoute, WatchMapRequest,
};
use crate::proto::{self, method};
use crate::rpc::{self, Lane};
use crate::types::ids::StoreId;

/// Interval at which a map watcher refreshes the member list.
const MEMBER_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// Time without an access update after which another member is tried. The placement driver sends
/// one every second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

// Otherwise one late update would make a router leave a healthy member.
const _: () = assert!(IDLE_TIMEOUT.as_millis() > 2 * KEEPALIVE_INTERVAL.as_millis());

impl PlacementClient {
    /// Returns a stream of range map updates, starting with the full map. The stream never ends: if
    /// the underlying RPC stream breaks, it reconnects and resumes from the last version.
    pub fn watch_map(&self) -> BoxStream<'static, MapEvent> {
        let watcher = MapWatcher {
            watch: Watch::new(self, "the range map"),
            from: None,
            stores: BTreeMap::new(),
            refresh_at: clock::now() + MEMBER_REFRESH_INTERVAL,
        };
        stream::unfold(watcher, |mut watcher| async move {
            Some((watcher.next().await, watcher))
        })
        .boxed()
    }

    /// Returns a stream that yields the full access rules on every change, with heartbeats in
    /// between. The stream never ends: it reconnects if the underlying RPC stream breaks or goes
    /// idle. Its items are [unpacked](AccessUpdate::unpack).
    pub fn watch_access(&self) -> BoxStream<'static, AccessUpdate> {
        let watch = Watch::new(self, "access rules");
        stream::unfold(watch, |mut watch| async move {
            Some((next_access_update(&mut watch).await, watch))
        })
        .boxed()
    }
}

/// State of a range map watch.
struct MapWatcher {
    watch: Watch,
    from: Option<MapVersion>,
    /// The stores that are neither lost nor removed.
    stores: BTreeMap<StoreId, StoreRoute>,
    /// Time of the next member list refresh.
    refresh_at: Instant,
}

impl MapWatcher {
    async fn next(&mut self) -> MapEvent {
        let watch = &mut self.watch;
        loop {
            let Some(items) = &mut watch.items else {
                let request = proto::encode(&WatchMapRequest { from: self.from });
                watch.open(method::PLACEMENT_WATCH_MAP, request).await;
                continue;
            };

            let item = tokio::select! {
                biased;
                item = items.next() => item,
                () = clock::sleep_until(self.refresh_at) => {
                    watch.client.refresh_members(&watch.member).await;
                    self.refresh_at = clock::now() + MEMBER_REFRESH_INTERVAL;
                    continue;
                }
            };

            match watch.decode::<MapEvent>(item) {
                Ok(event) => {
                    self.from = Some(event.version);
                    self.update_relays(&event);
                    return event;
                }
                Err(action) => watch.back_off(action).await,
            }
        }
    }

    /// Passes the stores' addresses to the RPC client, which uses the stores as relays if a direct
    /// link is broken.
    fn update_relays(&mut self, event: &MapEvent) {
        if event.stores.is_empty() {
            return;
        }
        if event.full {
            self.stores.clear();
        }
        for store in &event.stores {
            self.stores.insert(store.id, store.clone());
        }

        // A store that is lost or removed has no name in the map.
        self.stores.retain(|_, store| store.name.is_some());

        let stores = self.stores.values();
        let stores = stores.map(|store| (&*store.rpc_address, store.name.as_deref()));
        self.watch.client.0.client.set_stores(stores);
    }
}

async fn next_access_update(watch: &mut Watch) -> AccessUpdate {
    loop {
        let Some(items) = &mut watch.items else {
            let request = proto::encode(&WatchAccessRequest);
            watch.open(method::PLACEMENT_WATCH_ACCESS, request).await;
            continue;
        };

        let update = match clock::timeout(IDLE_TIMEOUT, items.next()).await {
            Ok(item) => watch.decode(item),
            Err(_) => Err(watch.on_failure("the stream timed out")),
        };
        match update {
            Ok(update) => return AccessUpdate::unpack(update),
            Err(action) => watch.back_off(action).await,
        }
    }
}

/// A stream from the placement driver, with the state needed to reopen it.
struct Watch {
    client: PlacementClient,
    /// The watched data, for log messages.
    subject: &'static str,
    /// The member contacted last.
    member: String,
    items: Option<rpc::ResponseStream>,
    pacer: RetryPacer,
}

impl Watch {
    fn new(client: &PlacementClient, subject: &'static str) -> Self {
        Self {
            client: client.clone(),
            subject,
            member: String::new(),
            items: None,
            pacer: RetryPacer::default(),
        }
    }

    /// Opens the stream, or backs off if that fails.
    async fn open(&mut self, method: u16, request: Bytes) {
        self.member = self.client.target();
        let client = &self.client.0.client;
        let deadline = clock::now() + ATTEMPT_TIMEOUT;
        let opened = client.stream(&self.member, Lane::Fast, method, request, deadline);
        match opened.await {
            Ok(items) => self.items = Some(items),
            Err(error) => {
                let action = self.client.on_rpc_error(&self.member, error);
                self.back_off(action).await;
            }
        }
    }

    /// Decodes an item of the stream, and resets the backoff if it is an update.
    fn decode<T: DeserializeOwned>(
        &mut self,
        item: Option<Result<Bytes, rpc::Error>>,
    ) -> Result<T, PlacementRetryAction> {
        let body = item
            .ok_or_else(|| self.on_failure("the stream ended"))?
            .map_err(|error| self.on_failure(error))?;
        let update = proto::decode::<Result<T, PlacementError>>(&body)
            .map_err(|malformed| self.on_failure(malformed))?
            .map_err(|rejection| self.client.on_rejection(&self.member, rejection))?;
        self.pacer = RetryPacer::default();
        Ok(update)
    }

    fn on_failure(&self, reason: impl ToString) -> PlacementRetryAction {
        self.client.on_failure(&self.member, reason.to_string())
    }

    /// Closes the stream and backs off as for a call. It never gives up, because a watch has no
    /// deadline and no caller to fail. A rejection is logged and retried, since its cause may be
    /// fixed.
    async fn back_off(&mut self, action: PlacementRetryAction) {
        self.items = None;
        let far_deadline = clock::now() + Duration::from_secs(3600);
        if let Err(error) = self.pacer.wait(action, far_deadline).await {
            let subject = self.subject;
            tracing::error!(%error, "failed to watch {subject} on the placement driver, retrying");
            clock::sleep(clock::jittered(MAX_BACKOFF)).await;
        }
    }
}
