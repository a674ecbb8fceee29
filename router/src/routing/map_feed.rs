//! Streams the placement driver's range map into the routing table.
//!
//! A router starts with only the addresses of the placement members. It learns the cluster ID,
//! which stores require, from the first member that responds, and then subscribes to the map. While
//! the placement driver is unavailable, requests use cached routes and hints from stores.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use holdfast_common::env::clock;
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::proto::placement::{MapEvent, WatchMapRequest};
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

/// Returns an endless stream of the cluster's range map: the full map, then incremental updates.
/// Stores the cluster ID in `cluster` before the first event.
pub(crate) fn events(
    placement: PlacementClient,
    client: Client,
    members: Vec<String>,
    cluster: ClusterIdCell,
) -> BoxStream<'static, MapEvent> {
    let discovery = async move {
        let id = discover_cluster_id(&client, &members).await;
        match cluster.set(id) {
            Ok(()) => tracing::info!(cluster = %id, "discovered cluster ID"),
            Err(cluster_id) => {
                tracing::error!(cluster = %cluster_id, member_cluster = %id, "placement members \
                    belong to a different cluster")
            }
        }
        placement
    };
    stream::once(discovery)
        .flat_map(|placement| placement.watch_map())
        .boxed()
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

/// Queries the members one at a time until one returns its cluster ID.
async fn discover_cluster_id(client: &Client, members: &[String]) -> ClusterId {
    let (mut backoff, mut next_warning) = (MIN_BACKOFF, clock::now() + FIRST_WARNING_DELAY);
    loop {
        let mut last_error = String::new();
        for member in members {
            match fetch_cluster_id(client, member).await {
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

/// Returns the cluster ID of one member. The ID comes from the connection handshake, so the
/// response to the request is irrelevant.
///
/// # Errors
/// A human-readable reason why the ID is unavailable.
async fn fetch_cluster_id(client: &Client, member: &str) -> Result<ClusterId, String> {
    let peer = client.peer(member, Lane::Fast);
    let body = proto::encode(&WatchMapRequest::default());
    let call = peer.stream(
        method::PLACEMENT_WATCH_MAP,
        body,
        clock::now() + MEMBER_TIMEOUT,
    );
    let result = call.await.map(drop);
    let Some(info) = peer.info() else {
        return Err(result.map_or_else(
            |error| error.to_string(),
            |()| "connection closed".to_owned(),
        ));
    };
    if !info.cluster_id.is_some() {
        // The cluster may be bootstrapped before the next try, and only a new handshake would show
        // that.
        client.disconnect(member);
        return Err("cluster is not bootstrapped".to_owned());
    }
    Ok(info.cluster_id)
}
