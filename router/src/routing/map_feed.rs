//! The placement driver's map, as it changes, into the directory.
//!
//! A router begins with nothing but the addresses of placement members. From the first of them that answers it learns which
//! cluster it serves, without which no store would talk to it; then it follows the driver's stream. While there is no
//! driver, requests go on with what is known and with what stores tell.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use holdfast_common::env::clock;
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::proto::placement::{MapEvent, WatchMap};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Client, ClusterIdCell, Lane};
use holdfast_common::types::ids::ClusterId;

use super::directory::Directory;

/// How long one member is given to answer.
const PATIENCE: Duration = Duration::from_secs(3);

/// The pause after a first round of members in vain; it doubles up to [`MAX_PAUSE`], and is jittered.
const MIN_PAUSE: Duration = Duration::from_millis(25);

/// When it is first said that no member answers, and how often after that.
const FIRST_COMPLAINT: Duration = Duration::from_secs(3);
const NEXT_COMPLAINT: Duration = Duration::from_secs(15);

/// The longest pause, before jitter.
const MAX_PAUSE: Duration = Duration::from_millis(800);

/// The map of the cluster that these members drive: all of it, then its changes. The cluster is put into `cluster` before the
/// first event. The stream never ends.
pub(crate) fn events(
    placement: PlacementClient,
    client: Client,
    members: Vec<String>,
    cluster: ClusterIdCell,
) -> BoxStream<'static, MapEvent> {
    let found = async move {
        let id = find_cluster(&client, &members).await;
        match cluster.set(id) {
            Ok(()) => tracing::info!(cluster = %id, "serving this cluster"),
            Err(known) => {
                tracing::error!(cluster = %known, theirs = %id, "the members are of another cluster")
            }
        }
        placement
    };
    stream::once(found)
        .flat_map(|placement| placement.watch_map())
        .boxed()
}

/// Takes in events until the stream ends.
pub(crate) async fn follow(mut events: BoxStream<'static, MapEvent>, directory: Arc<Directory>) {
    while let Some(event) = events.next().await {
        tracing::debug!(
            full = event.full,
            ranges = event.ranges.len(),
            gone = event.gone.len(),
            stores = event.stores.len(),
            "the map has changed"
        );
        directory.learn_map(event);
    }
}

/// Asks one member after the other until one tells its cluster.
async fn find_cluster(client: &Client, members: &[String]) -> ClusterId {
    let (mut pause, mut complaint) = (MIN_PAUSE, clock::now() + FIRST_COMPLAINT);
    loop {
        let mut last = String::new();
        for member in members {
            match cluster_of(client, member).await {
                Ok(cluster) => return cluster,
                Err(why) => last = format!("{member}: {why}"),
            }
        }
        if clock::now() >= complaint {
            complaint = clock::now() + NEXT_COMPLAINT;
            tracing::warn!(
                last,
                "no placement member tells which cluster this is: nothing can be served yet"
            );
        }
        clock::sleep(clock::jittered(pause)).await;
        pause = (pause * 2).min(MAX_PAUSE);
    }
}

/// The cluster of one member: whatever it answers to the request, it named its cluster when it took the connection.
///
/// # Errors
/// Why it is not known, for people.
async fn cluster_of(client: &Client, member: &str) -> Result<ClusterId, String> {
    let peer = client.peer(member, Lane::Fast);
    let body = proto::encode(&WatchMap::default());
    let asked = peer.stream(method::PLACEMENT_WATCH_MAP, body, clock::now() + PATIENCE);
    let answered = asked.await.map(drop);
    let Some(info) = peer.info() else {
        return Err(answered.map_or_else(|error| error.to_string(), |()| "it has gone".to_owned()));
    };
    if !info.cluster_id.is_some() {
        // It may be bootstrapped by the next time, which only a new connection tells.
        client.forget(member);
        return Err("its cluster is not bootstrapped".to_owned());
    }
    Ok(info.cluster_id)
}
