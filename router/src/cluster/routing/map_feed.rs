//! Streams the placement driver's range map into the routing table.
//!
//! A router starts with only the addresses of the placement members. It learns the cluster ID,
//! which stores require, from the placement leader, and then subscribes to the map. While the
//! placement driver is unavailable, requests use cached routes and hints from stores.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::stream::{self, BoxStream, StreamExt};
use holdfast_common::env::clock;
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::proto::access::AccessUpdate;
use holdfast_common::proto::placement::{Error, MapEvent, WatchMapRequest};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Client, ClusterIdCell, Lane};
use holdfast_common::types::ids::ClusterId;

use super::directory::RoutingTable;

/// Timeout for a response from one member.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);

/// Backoff after the first failed round over all members. Doubles up to [`MAX_BACKOFF`] and is
/// jittered.
const MIN_BACKOFF: Duration = Duration::from_millis(25);

/// Delay before the first warning that no member responds, and the interval between later warnings.
const FIRST_WARNING_DELAY: Duration = Duration::from_secs(3);
const WARNING_INTERVAL: Duration = Duration::from_secs(15);

/// Maximum backoff, before jitter.
const MAX_BACKOFF: Duration = Duration::from_millis(800);

/// Returns endless streams of the range map and the access rules. Stores the cluster ID in
/// `cluster` before it opens either, so that both come from that cluster.
pub(crate) fn subscribe(
    placement: PlacementClient,
    client: Client,
    members: Vec<String>,
    cluster: ClusterIdCell,
) -> (
    BoxStream<'static, MapEvent>,
    BoxStream<'static, AccessUpdate>,
) {
    let discovery = async move {
        let id = discover_cluster_id(&placement, &client, &members).await;
        match cluster.set(id) {
            Ok(()) => tracing::info!(cluster = %id, "discovered cluster ID"),
            Err(cluster_id) => {
                tracing::error!(cluster = %cluster_id, member_cluster = %id, "placement members \
                    belong to a different cluster")
            }
        }
        placement
    };
    let discovery = discovery.boxed().shared();
    let map = stream::once(discovery.clone()).flat_map(|placement| placement.watch_map());
    let access = stream::once(discovery).flat_map(|placement| placement.watch_access());
    (map.boxed(), access.boxed())
}

/// Applies events to the routing table until the stream ends.
pub(crate) async fn apply_events(
    mut events: BoxStream<'static, MapEvent>,
    routing: Arc<RoutingTable>,
) {
    while let Some(event) = events.next().await {
        tracing::debug!(
            full = event.full,
            ranges = event.ranges.len(),
            removed = event.removed_ranges.len(),
            stores = event.stores.len(),
            "range map updated"
        );
        routing.apply_map_event(event);
    }
}

/// Queries the members one at a time until the leader returns its cluster ID.
async fn discover_cluster_id(
    placement: &PlacementClient,
    client: &Client,
    members: &[String],
) -> ClusterId {
    let mut backoff = MIN_BACKOFF;
    let mut next_warning = clock::now() + FIRST_WARNING_DELAY;
    loop {
        let mut last_error = String::new();
        for member in members {
            let mut result = fetch_cluster_id(client, member).await;
            if let Err(Error::NotLeader {
                leader: Some(leader),
            }) = result
            {
                // If the link to the leader is broken, the router needs a relay to reach it. It
                // knows no store yet, so only the other members can be relays.
                placement.discover_members().await;
                result = fetch_cluster_id(client, &leader).await;
            }
            match result {
                Ok(cluster) => return cluster,
                Err(reason) => last_error = format!("{member}: {reason}"),
            }
        }
        if clock::now() >= next_warning {
            next_warning = clock::now() + WARNING_INTERVAL;
            tracing::warn!(
                last_error,
                "cannot get the cluster ID from any placement member; not serving requests yet"
            );
        }
        clock::sleep(clock::jittered(backoff)).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}

/// Returns the cluster ID from the handshake with `member`, provided that it is the leader. Any
/// other member may remain from an earlier bootstrap and have that cluster's ID. Only a leader
/// serves the range map, so this first waits for one map event.
async fn fetch_cluster_id(client: &Client, member: &str) -> Result<ClusterId, Error> {
    let peer = client.peer(member, Lane::Fast);
    let deadline = clock::now() + MEMBER_TIMEOUT;
    let body = proto::encode(&WatchMapRequest::default());
    let opened = peer
        .stream(method::PLACEMENT_WATCH_MAP, body, deadline)
        .await;
    let mut events = opened.map_err(unavailable)?;
    let first = clock::timeout_at(deadline, events.next()).await;
    let first = first
        .ok()
        .flatten()
        .ok_or_else(|| unavailable("no response"))?;
    proto::decode::<Result<MapEvent, Error>>(&first.map_err(unavailable)?)
        .map_err(unavailable)??;

    match peer.info() {
        Some(info) if info.cluster_id.is_some() => Ok(info.cluster_id),
        // The connection predates the bootstrap, and only a new handshake has the ID.
        _ => {
            client.disconnect(member);
            Err(Error::NotBootstrapped)
        }
    }
}

fn unavailable(reason: impl ToString) -> Error {
    Error::Unavailable(reason.to_string())
}
