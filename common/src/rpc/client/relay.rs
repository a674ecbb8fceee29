//! Both ends of a relayed connection: dialing a server through a relay, and accepting connections
//! through relays (`docs/internals/relays.md`).
//!
//! Here a *server* is any process that serves RPCs: a store or a placement member. Each is also a
//! *relay* for the others. The client and the server both connect to the relay, and present a
//! *ticket* from it. The relay then joins their sockets into a *tunnel*.
//!
//! A client *searches* for a relay when it cannot connect to a server, or when its connection
//! *stalls*: a ping gets no response. Calls to the relays themselves use the `direct` client, which
//! never uses a relay.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

use super::dial::{DialedConn, handshake};
use super::{Client, ClientShared, Lane};
use crate::env::clock;
use crate::env::clock::Instant;
use crate::env::tcp::TcpStream;
use crate::proto::relay::{ConnectNotice, Endpoint, Ticket};
use crate::proto::{self, method};
use crate::rpc::preamble;

/// Timeout for connecting through a relay, which takes about twelve round trips.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of relays of each role that one search tries.
const MAX_RELAYS_PER_ROLE: usize = 4;

/// Interval at which a search tries one more relay.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(25);

/// Delay before a server registers with a relay again, before jitter.
const LISTEN_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Maximum number of connections that a server opens to one relay at a time.
const MAX_CONCURRENT_ACCEPTS: usize = 64;

/// Time for which a direct link counts as broken after a probe of it has failed. It is longer than
/// the time between two probes, so a link that stays broken stays listed.
const BROKEN_LINK_TTL: Duration = Duration::from_secs(3);

/// A process's knowledge of the network, shared by all its clients.
#[derive(Debug, Default)]
pub(super) struct Topology {
    servers: watch::Sender<Servers>,
    /// The servers that respond only through a relay, and when that was last confirmed.
    broken_links: Mutex<BTreeMap<Arc<str>, Instant>>,
}

/// The RPC addresses of the cluster's servers. Each of them is a relay.
#[derive(Debug, Default)]
struct Servers {
    /// With each store's name, unless that is unknown or several stores claim the address.
    stores: BTreeMap<Arc<str>, Option<String>>,
    placement: BTreeSet<Arc<str>>,
}

impl Servers {
    fn iter(&self) -> impl Iterator<Item = &Arc<str>> {
        self.stores.keys().chain(&self.placement)
    }

    /// Returns the identity that the server at `address` must prove: a store's name, or `None` for
    /// a placement member. If the address is unknown or ambiguous, this requires a placement
    /// member, because that role is the most trusted.
    fn endpoint(&self, address: &str) -> Endpoint {
        let store = self.stores.get(address).cloned().flatten();
        Endpoint {
            store: store.filter(|_| !self.placement.contains(address)),
            address: address.to_owned(),
        }
    }

    /// Returns a random sample of relays for `target`. Stores come first, which keeps the placement
    /// driver off the data path if possible.
    fn relays_for(&self, target: &str) -> Vec<Arc<str>> {
        let sample = |mut servers: Vec<Arc<str>>| {
            servers.retain(|server| **server != *target);
            servers.sort_by_cached_key(|_| clock::random_id());
            servers.truncate(MAX_RELAYS_PER_ROLE);
            servers
        };
        let stores = sample(self.stores.keys().cloned().collect());
        [stores, sample(self.placement.iter().cloned().collect())].concat()
    }
}

impl Topology {
    /// Returns true if any server other than `target` is known.
    pub(super) fn has_relay_for(&self, target: &str) -> bool {
        let servers = self.servers.borrow();
        servers.iter().any(|server| **server != *target)
    }

    /// Records that `target` responds only through a relay. Returns true if that is new.
    pub(super) fn record_broken_link(&self, target: Arc<str>) -> bool {
        let mut links = self.broken_links.lock();
        let previous = links.insert(target, clock::now());
        previous.is_none_or(|confirmed| confirmed.elapsed() >= BROKEN_LINK_TTL)
    }
}

impl Client {
    /// Sets the RPC addresses and names of the stores, for this client and all others that derive
    /// from the same [`Client::new`]. A store without a name serves as a relay, but cannot be
    /// reached through one.
    pub fn set_stores<'a>(&self, stores: impl IntoIterator<Item = (&'a str, Option<&'a str>)>) {
        let mut names = BTreeMap::new();
        for (address, name) in stores {
            // An address that several stores claim gets no name.
            let entry = names.entry(address.into()).and_modify(|name| *name = None);
            entry.or_insert(name.map(str::to_owned));
        }
        let servers = &self.pool.shared.topology.servers;
        servers.send_modify(|servers| servers.stores = names);
    }

    /// Like [`set_stores`](Self::set_stores), for the placement members.
    pub fn set_placement_members(&self, addresses: &[String]) {
        let addresses = addresses.iter().map(|address| address.as_str().into());
        let servers = &self.pool.shared.topology.servers;
        servers.send_modify(|servers| servers.placement = addresses.collect());
    }

    /// Returns the addresses of the servers that this process reaches only through a relay.
    pub fn broken_links(&self) -> Vec<String> {
        let mut links = self.pool.shared.topology.broken_links.lock();
        links.retain(|_, confirmed| confirmed.elapsed() < BROKEN_LINK_TTL);
        links.keys().map(ToString::to_string).collect()
    }

    /// Keeps the server at `address` registered with every relay. Sends each socket that a client
    /// is about to use to `accepted`, with that client's address.
    pub(in crate::rpc) async fn listen_on_relays(
        self,
        address: String,
        accepted: mpsc::Sender<(TcpStream, SocketAddr)>,
    ) {
        let shared = &self.pool.shared;
        let Some(direct) = &shared.direct else { return };
        let mut servers = shared.topology.servers.subscribe();
        let request = proto::encode(&address);
        let mut tasks = BTreeMap::new();
        loop {
            let mut relays: BTreeSet<_> = servers.borrow_and_update().iter().cloned().collect();
            relays.remove(address.as_str());
            tasks.retain(|relay, _| relays.contains(relay));
            for relay in relays {
                tasks.entry(relay.clone()).or_insert_with(|| {
                    let task = listen(direct.clone(), relay, request.clone(), accepted.clone());
                    AbortOnDropHandle::new(tokio::spawn(task))
                });
            }
            // The sender lives as long as `self`.
            let _ = servers.changed().await;
        }
    }
}

/// Accepts connections through one relay. Never returns.
async fn listen(
    direct: Client,
    relay: Arc<str>,
    request: Bytes,
    accepted: mpsc::Sender<(TcpStream, SocketAddr)>,
) {
    let direct = &direct;
    let relay = &*relay;
    let accepted = &accepted;
    let accept = |item: Result<Bytes, _>| async move {
        if let Ok(Ok(ConnectNotice { ticket, client })) = item.map(|body| proto::decode(&body))
            && let Some(socket) = attach(direct, relay, &ticket).await
        {
            // This fails only if the server has stopped.
            let _ = accepted.send((socket, client)).await;
        }
    };

    let peer = direct.peer(relay, Lane::Fast);
    loop {
        let deadline = clock::now() + CONNECT_TIMEOUT;
        let opened = peer.stream(method::RELAY_LISTEN, request.clone(), deadline);
        if let Ok(notices) = opened.await {
            let accepting = notices.for_each_concurrent(MAX_CONCURRENT_ACCEPTS, accept);
            accepting.await;
        }
        clock::sleep(clock::jittered(LISTEN_RETRY_DELAY)).await;
    }
}

/// Connects to `target` through the first relay that works, or returns `None`.
///
/// Gives up once `is_needed` returns false. An overloaded peer often responds late, and needless
/// TLS handshakes would add to its load.
pub(super) async fn dial(
    target: &Arc<str>,
    shared: &ClientShared,
    is_needed: &(dyn Fn() -> bool + Sync),
) -> Option<DialedConn> {
    let (ref endpoint, relays) = {
        let servers = shared.topology.servers.borrow();
        (servers.endpoint(target), servers.relays_for(target))
    };

    // The attempts overlap, because the fault may affect some relays as well.
    let mut attempts = FuturesUnordered::new();
    for (relay, position) in relays.into_iter().zip(0..) {
        attempts.push(async move {
            clock::sleep(ATTEMPT_INTERVAL * position).await;
            let attempt = dial_through(relay, endpoint, shared, is_needed);
            clock::timeout(CONNECT_TIMEOUT, attempt).await
        });
    }
    // An attempt that the fault affects lasts until its timeout. So check `is_needed` whenever any
    // attempt ends. A caller whose connection has recovered would otherwise keep waiting here, and
    // miss the next stall of that connection.
    loop {
        let attempt = attempts.next().await.filter(|_| is_needed())?;
        if let Ok(Some(dialed)) = attempt {
            return Some(dialed);
        }
    }
}

async fn dial_through(
    relay: Arc<str>,
    target: &Endpoint,
    shared: &ClientShared,
    is_needed: &(dyn Fn() -> bool + Sync),
) -> Option<DialedConn> {
    let direct = shared.direct.as_ref().filter(|_| is_needed())?;
    let request = proto::encode(target);
    let deadline = clock::now() + CONNECT_TIMEOUT;
    let call = direct.call(&relay, Lane::Fast, method::RELAY_OPEN, request, deadline);
    let ticket = proto::decode(&call.await.ok()?).ok()?;
    if !is_needed() {
        return None;
    }

    let socket = attach(direct, &relay, &ticket).await?;
    let address = target.address.as_str().into();
    let mut dialed = handshake(&address, socket, shared).await.ok()?;
    dialed.path.relay = Some(relay);

    // The relay chooses the other end. Without this check, a store could respond in place of
    // another, or in place of the placement driver.
    if dialed.peer.endpoint(target.address.clone()) != *target {
        return None;
    }
    dialed.check_large_packets(&address, shared).await.ok()
}

/// Opens one end of a tunnel.
async fn attach(direct: &Client, relay: &str, ticket: &Ticket) -> Option<TcpStream> {
    // The connection that delivered the ticket has already resolved the relay's name.
    let address = direct.peer(relay, Lane::Fast).info()?.addr?;
    let connecting = clock::timeout(CONNECT_TIMEOUT, TcpStream::connect(address));
    let mut socket = connecting.await.ok()?.ok()?;
    let identity = &direct.pool.shared.identity;
    preamble::write(&mut socket, ticket, identity).await.ok()?;
    Some(socket)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::rpc::tests::client;

    #[tokio::test(start_paused = true)]
    async fn needless_search_does_not_wait_for_a_silent_relay() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let silent = listener.local_addr().unwrap().to_string();
        let client = client();
        client.set_stores([(silent.as_str(), None)]);
        client.set_placement_members(&["127.0.0.1:1".to_owned()]);

        // A late response arrives as soon as the first attempt has begun.
        let is_stalled = AtomicBool::new(true);
        let is_needed = || is_stalled.swap(false, Ordering::Relaxed);
        let target = "127.0.0.1:2".into();
        let search = dial(&target, &client.pool.shared, &is_needed);

        // The clock is paused, so this compares the order of two timers.
        let dialed = clock::timeout(2 * ATTEMPT_INTERVAL, search).await;
        assert!(dialed.expect("end with the second attempt").is_none());
    }
}
