//! Sends this store's [status](crate::context::peer_status) to its peers.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::rpc::Peer;

use crate::host::Host;

/// Timeout for delivering a status. The next broadcast is in flight by then.
const BROADCAST_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends this store's status for the condition identified by `method` to every store that shares a
/// range with it. Stores that don't support the method are unaffected.
pub(crate) fn send(host: &Host, method: u16, is_affected: bool, now: Instant) {
    for peer in peer_stores(host) {
        peer.call_with(
            method,
            proto::encode(&is_affected),
            now + BROADCAST_TIMEOUT,
            drop,
        );
    }
}

/// Like [`send`], but waits up to one heartbeat interval for the responses.
pub(crate) async fn send_and_wait(host: &Host, method: u16, is_affected: bool) {
    let peers = peer_stores(host);
    let deadline = clock::now() + host.ctx.hibernation.heartbeat_interval;
    let calls = peers
        .iter()
        .map(|peer| peer.call(method, proto::encode(&is_affected), deadline));
    join_all(calls).await;
}

fn peer_stores(host: &Host) -> Vec<Peer> {
    let ctx = &host.ctx;
    let replicas = host.replicas();
    let stores: BTreeSet<_> = replicas
        .iter()
        .flat_map(|replica| replica.peer_stores())
        .collect();
    stores
        .into_iter()
        .filter_map(|store| ctx.peer(store))
        .collect()
}
