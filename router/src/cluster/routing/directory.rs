//! The routing table: the range cache, the store addresses and the connections to the stores.
//!
//! Requests read it. The placement driver's map stream and the stores' responses update it. A
//! request that finds no route can wait for the next change.
//!
//! A *route* is a range's descriptor and its leader's store, if known. Each of the router's
//! *worker* threads has its own connections to a store, one for each *lane*: `Fast` for small
//! requests, `Bulk` for large ones and `Control` for liveness. The lanes thus cannot delay each
//! other.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::iter;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::proto::kv;
use holdfast_common::proto::placement::{MapEvent, RangeRoute};
use holdfast_common::rpc::{Client, Lane, Peer};
use holdfast_common::sequencer_client::SequencerClient;
use holdfast_common::types::ids::{IdHash, RangeId, StoreId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::range::Role;
use holdfast_common::types::version::ClusterVersion;
use parking_lot::RwLock;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::range_cache::{CachedRoute, RangeCache};
use crate::metrics::RouterMetrics;

/// The round-trip time of a store that has not been probed yet, in microseconds. It is so high that
/// measured stores are preferred.
const UNKNOWN_ROUND_TRIP_US: u32 = 10_000_000;

/// Round-trip times within one zone differ by up to a factor of two and this many microseconds.
const ROUND_TRIP_NOISE_US: u32 = 200;

/// Key by which a request is routed to a range.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RouteKey<'a> {
    /// The range that contains this key.
    At(&'a [u8]),
    /// The range that contains the keys just before this exclusive bound. Empty means the end of
    /// the key space.
    Before(&'a [u8]),
}

/// Policy for choosing a replica of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaSelector {
    /// The leader or, failing that, another replica that may know the leader.
    Leader,
    /// Any replica. The number rotates the choice among those that are about as near as the
    /// nearest.
    Any(usize),
    /// Any replica, the nearest first. Successive reads then find the same one.
    Nearest,
}

/// Range and store to which an attempt is sent.
#[derive(Clone, Debug)]
pub(crate) struct Destination {
    /// Cached route of the range.
    pub route: Arc<CachedRoute>,
    /// Selected store.
    pub store: StoreId,
    /// Connections to that store.
    pub connections: Arc<StoreConnections>,
}

impl Destination {
    /// Returns the store's name for messages, or else its ID.
    pub(crate) fn store_name(&self) -> Arc<str> {
        let name = self.connections.name.get().cloned();
        name.unwrap_or_else(|| self.store.to_string().into())
    }
}

/// Reason why no store could be selected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteError {
    /// The range is not in the cache.
    NoRoute,
    /// The range is cached, but none of its untried stores has a known address.
    NoAddress,
}

/// All workers' connections to one store.
#[derive(Debug)]
pub(crate) struct StoreConnections {
    address: String,
    /// Unset if the store is known only from a hint of another store.
    name: OnceLock<Arc<str>>,
    per_worker: Vec<WorkerConnections>,
    /// The shortest recent round trip, in microseconds.
    round_trip_us: AtomicU32,
}

/// One worker's connections to one store.
#[derive(Debug)]
struct WorkerConnections {
    fast: Peer,
    bulk: Peer,
    control: Peer,
}

impl StoreConnections {
    /// Returns the store's RPC address.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Records the duration of a probe. Queues make single probes slow, so the estimate falls at
    /// once, but rises by at most an eighth.
    pub(crate) fn record_round_trip(&self, duration: Duration) {
        let sample = duration.as_micros().min(UNKNOWN_ROUND_TRIP_US.into()) as u32;
        let estimate = self.round_trip_us();
        self.round_trip_us
            .store(sample.min(estimate + estimate / 8 + 1), Relaxed);
    }

    fn round_trip_us(&self) -> u32 {
        self.round_trip_us.load(Relaxed)
    }

    /// Returns true if this store seems to be in another zone than the router, and `other` not.
    fn is_farther_than(&self, other: &Self) -> bool {
        self.round_trip_us() > 2 * other.round_trip_us() + ROUND_TRIP_NOISE_US
    }

    /// Returns the given worker's connection for `lane`.
    pub(crate) fn peer(&self, worker: usize, lane: Lane) -> &Peer {
        let lanes = &self.per_worker[worker];
        match lane {
            Lane::Fast => &lanes.fast,
            Lane::Bulk => &lanes.bulk,
            Lane::Control => &lanes.control,
        }
    }
}

/// Range cache and store connections, shared by all workers.
pub(crate) struct RoutingTable {
    /// One RPC client per worker.
    clients: Vec<Client>,
    state: RwLock<RoutingState>,
    /// Signaled on every update that may give a waiting request a route.
    changed: watch::Sender<()>,
    metrics: Arc<RouterMetrics>,
}

#[derive(Default)]
struct RoutingState {
    ranges: RangeCache,
    /// The last map stream whose initial map has arrived completely. Each placement leader starts a
    /// stream with a new random ID.
    map_stream: u64,
    /// Route of the system range, which owns no key.
    sequencer: Option<RangeRoute>,
    stores: HashMap<StoreId, Arc<StoreConnections>, IdHash>,
}

impl RoutingTable {
    /// Creates an empty table. Each worker connects through its own entry of `clients`.
    pub(crate) fn new(clients: Vec<Client>, metrics: Arc<RouterMetrics>) -> Self {
        Self {
            clients,
            state: RwLock::default(),
            changed: watch::Sender::new(()),
            metrics,
        }
    }

    /// Returns the cluster version whose messages the router may send.
    pub(crate) fn cluster_version(&self) -> ClusterVersion {
        self.clients[0].versions().active()
    }

    /// Creates a sequencer client on each of the first `count` workers.
    pub(crate) fn sequencer_clients(self: &Arc<Self>, count: usize) -> Arc<[SequencerClient]> {
        let clients = self.clients.iter().take(count).map(|client| {
            let table = self.clone();
            let addresses = move || table.state.read().sequencer_addresses();
            SequencerClient::new(client.clone(), addresses)
        });
        clients.collect()
    }

    /// Returns true if at least one route is known.
    pub(crate) fn is_ready(&self) -> bool {
        !self.state.read().ranges.is_empty()
    }

    /// Returns the start keys of up to `count` routes, evenly spaced from a random one.
    pub(crate) fn sample_start_keys(&self, count: usize) -> Vec<Bytes> {
        let state = self.state.read();
        let step = state.ranges.len().div_ceil(count.max(1)).max(1);
        let first = clock::random_below(step as u64) as usize;
        let routes = state.ranges.routes().skip(first).step_by(step).take(count);
        routes.map(|route| route.span.start().clone()).collect()
    }

    /// Counts the cached ranges that have no majority of voters without `stores`.
    pub(crate) fn ranges_without_quorum(&self, stores: &BTreeSet<StoreId>) -> usize {
        let lacks_quorum = |route: &&CachedRoute| {
            let voters = || route.descriptor.voters();
            2 * voters()
                .filter(|voter| stores.contains(&voter.store))
                .count()
                >= voters().count()
        };
        self.state
            .read()
            .ranges
            .routes()
            .filter(lacks_quorum)
            .count()
    }

    /// Waits until a route for `route_key` is cached.
    pub(crate) async fn wait_for_route(&self, route_key: RouteKey<'_>) {
        let mut changes = self.changed.subscribe();
        while self.state.read().route(route_key).is_none() {
            // The channel stays open, because `self` has its sender.
            let _ = changes.changed().await;
        }
    }

    /// Returns true if the cache places both keys in one range, or has no route for `first`.
    /// Requires `first <= last`.
    pub(crate) fn in_same_range(&self, first: &[u8], last: &[u8]) -> bool {
        let state = self.state.read();
        let route = state.route(RouteKey::At(first));
        route.is_none_or(|route| route.span.contains(last))
    }

    /// Returns the cached bounds of the range that contains `key`.
    pub(crate) fn range_span(&self, key: &[u8]) -> Option<Span> {
        Some(self.state.read().route(RouteKey::At(key))?.span.clone())
    }
    /// Like [`Self::range_span`], but returns only `key` if it has no route.
    pub(crate) fn range_span_or_key(&self, key: &Key) -> Span {
        self.range_span(key.as_ref())
            .unwrap_or_else(|| Span::single(key))
    }

    /// Returns the bounds of all cached ranges.
    pub(crate) fn range_spans(&self) -> Vec<Span> {
        let state = self.state.read();
        state
            .ranges
            .routes()
            .map(|route| route.span.clone())
            .collect()
    }

    /// Splits `span` at cached range boundaries and returns up to `max_parts` parts in scan order.
    /// Stops at the first key that has no route.
    pub(crate) fn split_by_range(&self, span: &Span, reverse: bool, max_parts: usize) -> Vec<Span> {
        let state = self.state.read();
        let mut parts = Vec::new();
        let mut remaining = Some(span.clone());
        while let Some(span_left) = remaining.filter(|_| parts.len() < max_parts) {
            let route_key = if reverse {
                RouteKey::Before(span_left.end())
            } else {
                RouteKey::At(span_left.start())
            };
            let route = state.route(route_key);
            let Some(part) = route.and_then(|route| span_left.intersection(&route.span)) else {
                break;
            };
            remaining = remaining_span(&span_left, &part, reverse);
            parts.push(part);
        }
        parts
    }

    /// Returns the stores that have a replica of any cached range in `span`.
    pub(crate) fn stores_in(&self, span: &Span) -> BTreeMap<StoreId, Arc<StoreConnections>> {
        let state = self.state.read();
        let routes = state.ranges.overlapping(span);
        let mut ids = BTreeSet::new();
        for route in &routes {
            ids.extend(route.descriptor.replicas.iter().map(|it| it.store));
        }
        let with_connections = |id| Some((id, state.stores.get(&id)?.clone()));
        ids.into_iter().filter_map(with_connections).collect()
    }

    /// Returns a summary of the table for status output.
    pub(crate) fn overview(&self) -> Value {
        let state = self.state.read();
        let mut leaders = HashMap::new();
        for route in state.ranges.routes() {
            *leaders.entry(route.leader).or_insert(0_usize) += 1;
        }
        let led_by = |store| leaders.get(&store).copied().unwrap_or(0);

        let stores = BTreeMap::from_iter(&state.stores).into_iter();
        let stores = stores
            .map(|(id, it)| json!({"id": id, "address": it.address, "leaders": led_by(Some(*id))}));
        json!({
            "ranges": state.ranges.len(),
            "ranges_without_leader": led_by(None),
            "stores": Value::from_iter(stores),
        })
    }

    /// Returns the cached route of the range that contains `key`.
    pub(crate) fn route_at(&self, key: &[u8]) -> Option<Arc<CachedRoute>> {
        self.state.read().route(RouteKey::At(key)).cloned()
    }

    /// Returns true if the sequencer is known to be much nearer to this router than the leader of
    /// the range for `route_key` is.
    pub(crate) fn is_sequencer_nearer(&self, route_key: RouteKey<'_>) -> bool {
        let state = self.state.read();
        let connections = |store: Option<StoreId>| state.stores.get(&store?);
        let sequencer = connections(state.sequencer.as_ref().and_then(|it| it.leader));
        let leader = connections(state.route(route_key).and_then(|it| it.leader));
        leader
            .zip(sequencer)
            .is_some_and(|(leader, sequencer)| leader.is_farther_than(sequencer))
    }

    /// Finds the range for `route_key` and selects one of its stores that is not in `tried`.
    pub(crate) fn select(
        &self,
        route_key: RouteKey<'_>,
        selector: ReplicaSelector,
        tried: &[StoreId],
    ) -> Result<Destination, RouteError> {
        let state = self.state.read();
        let route = state.route(route_key).ok_or(RouteError::NoRoute)?;
        let connections_to =
            |store: StoreId| state.stores.get(&store).filter(|_| !tried.contains(&store));
        let stores = || {
            candidates(route, selector).filter_map(|store| Some((store, connections_to(store)?)))
        };

        // If any replica will do, skip those that would first have to time out.
        let has_failed = |store: &StoreConnections| store.peer(0, Lane::Fast).has_failed();
        let nearest = || stores().min_by_key(|(_, it)| (has_failed(it), it.round_trip_us()));
        let chosen = match selector {
            ReplicaSelector::Leader => stores().next(),
            ReplicaSelector::Nearest => nearest(),
            ReplicaSelector::Any(_) => nearest().and_then(|(_, nearest)| {
                stores().min_by_key(|(_, it)| (has_failed(it), it.is_farther_than(nearest)))
            }),
        };
        chosen
            .map(|(store, connections)| Destination {
                route: route.clone(),
                store,
                connections: connections.clone(),
            })
            .ok_or(RouteError::NoAddress)
    }

    /// Applies an event from the placement driver's map stream.
    ///
    /// A route is never dropped because its range is reported as removed or is missing from a full
    /// map. The placement driver reports the same for ranges that it has not learned of yet, such
    /// as after a split. Also, a large map arrives in chunks, and the last chunk may never arrive.
    pub(crate) fn apply_map_event(&self, event: MapEvent) {
        let mut state = self.state.write();
        // Update the addresses, and collect the stores that are gone: those that a full list omits,
        // and those without a name, which are lost or removed.
        let mut gone: BTreeSet<StoreId> = BTreeSet::new();
        if event.full && !event.stores.is_empty() {
            gone.extend(state.stores.keys().copied());
        }
        for store in event.stores {
            match store.name {
                Some(_) => gone.remove(&store.id),
                None => gone.insert(store.id),
            };
            self.set_address(&mut state, store.id, &store.rpc_address);
            if let Some((connections, name)) = state.stores.get(&store.id).zip(store.name) {
                connections.name.get_or_init(|| name.into());
            }
        }

        // The first map of a new stream replaces the cached routes, even those with higher epochs.
        // After a rollback of all disks, no descriptor would exceed the cached epochs, so the old
        // routes would stay forever. If the map only lags, the stores' rejections correct it.
        let is_initial_map = event.version.stream != state.map_stream;
        // A large map arrives in chunks, and all but the last have the number 0.
        if event.version.number > 0 {
            state.map_stream = event.version.stream;
        }
        for route in event.ranges {
            if route.descriptor.span.is_system() {
                state.sequencer = Some(route);
            } else if is_initial_map {
                state.ranges.overwrite(route.descriptor, route.leader);
            } else {
                state.ranges.insert(route.descriptor, route.leader);
            }
        }

        // Drop the stores that are gone, unless a route still names them. The placement driver may
        // just not know of such a store.
        for store in gone {
            if !state.has_replica_on(store)
                && let Some(old) = state.stores.remove(&store)
            {
                self.disconnect_if_unused(&state, &old.address);
            }
        }
        self.notify_change(&state);
    }

    /// Updates the table from the leader hint and descriptors in a store's rejection.
    pub(crate) fn on_rejection(&self, destination: &Destination, error: &kv::Error) {
        match error {
            kv::Error::NotLeader { leader, descriptor } => {
                let mut state = self.state.write();
                let range = descriptor.id;
                let span = &destination.route.span;
                state.ranges.insert((**descriptor).clone(), None);

                // A hint that names the rejecting store would send the retry straight back to it.
                match leader {
                    Some(hint) if hint.store != destination.store => {
                        if let Some(address) = &hint.address {
                            self.set_address(&mut state, hint.store, address);
                        }
                        state.ranges.set_leader(range, span, hint.store);
                    }
                    _ => {
                        state.ranges.clear_leader(range, span, destination.store);
                    }
                }
                self.notify_change(&state);
            }
            kv::Error::StaleEpoch { current } => {
                let mut state = self.state.write();
                for descriptor in current {
                    state.ranges.insert(descriptor.clone(), None);
                }
                self.notify_change(&state);
            }
            _ => {}
        }
    }

    /// Records that the destination store is the leader, unless that is cached already. An earlier
    /// timeout may have cleared the cached leader.
    pub(crate) fn confirm_leader(&self, destination: &Destination) {
        if destination.route.leader != Some(destination.store) {
            let range = destination.route.descriptor.id;
            let mut state = self.state.write();
            state
                .ranges
                .set_leader(range, &destination.route.span, destination.store);
        }
    }

    /// Clears a cached leader that is not responding, so that other requests do not try it first.
    pub(crate) fn invalidate_leader(&self, destination: &Destination) {
        let range: RangeId = destination.route.descriptor.id;
        if destination.route.leader == Some(destination.store) {
            self.state.write().ranges.clear_leader(
                range,
                &destination.route.span,
                destination.store,
            );
        }
    }

    fn set_address(&self, state: &mut RoutingState, store: StoreId, address: &str) {
        let current = state
            .stores
            .get(&store)
            .map(|connections| &connections.address);
        if current.is_some_and(|current| current == address) {
            return;
        }

        let lanes = |client: &Client| WorkerConnections {
            fast: client.peer(address, Lane::Fast),
            bulk: client.peer(address, Lane::Bulk),
            control: client.peer(address, Lane::Control),
        };
        let connections = StoreConnections {
            address: address.to_owned(),
            name: OnceLock::new(),
            per_worker: self.clients.iter().map(lanes).collect(),
            round_trip_us: AtomicU32::new(UNKNOWN_ROUND_TRIP_US),
        };
        if let Some(old) = state.stores.insert(store, Arc::new(connections)) {
            self.disconnect_if_unused(state, &old.address);
        }
    }

    /// Closes the connections to `address`, unless another store now has it.
    fn disconnect_if_unused(&self, state: &RoutingState, address: &str) {
        if state.stores.values().all(|it| it.address != address) {
            for client in &self.clients {
                client.disconnect(address);
            }
        }
    }

    fn notify_change(&self, state: &RoutingState) {
        self.metrics.cache_entries.set(state.ranges.len() as f64);
        self.changed.send_replace(());
    }
}

impl RoutingState {
    fn has_replica_on(&self, store: StoreId) -> bool {
        let user = self.ranges.routes().map(|route| &*route.descriptor);
        let system = self.sequencer.iter().map(|route| &route.descriptor);
        user.chain(system).any(|it| it.replica_on(store).is_some())
    }

    /// Returns the addresses of all stores: the sequencer's leader, its other replicas, and then
    /// the rest, which can provide a leader hint if the route is stale.
    fn sequencer_addresses(&self) -> Vec<Arc<str>> {
        let rank = |store: StoreId| match &self.sequencer {
            Some(route) if route.leader == Some(store) => 0,
            Some(route) if route.descriptor.replica_on(store).is_some() => 1,
            _ => 2,
        };
        let mut stores: Vec<_> = self.stores.iter().collect();
        stores.sort_unstable_by_key(|(store, _)| (rank(**store), **store));
        stores
            .iter()
            .map(|(_, store)| store.address.as_str().into())
            .collect()
    }

    fn route(&self, route_key: RouteKey<'_>) -> Option<&Arc<CachedRoute>> {
        match route_key {
            RouteKey::At(key) => self.ranges.lookup(key),
            RouteKey::Before(end) => self.ranges.lookup_before(end),
        }
    }
}

/// Returns the stores to try, best first. Learners are included only if any replica may serve the
/// request.
fn candidates(
    route: &CachedRoute,
    selector: ReplicaSelector,
) -> impl Iterator<Item = StoreId> + '_ {
    let first = route.leader.filter(|_| selector == ReplicaSelector::Leader);
    // Lazy: the first candidate usually suffices, and then the descriptor is not read.
    let rotated = iter::once_with(move || {
        let replicas = &route.descriptor.replicas;
        let offset = match selector {
            ReplicaSelector::Leader | ReplicaSelector::Nearest => 0,
            ReplicaSelector::Any(number) => number % replicas.len().max(1),
        };
        replicas[offset..].iter().chain(&replicas[..offset])
    });
    let others = rotated
        .flatten()
        .filter(move |replica| selector != ReplicaSelector::Leader || replica.role != Role::Learner)
        .map(|replica| replica.store)
        .filter(move |store| Some(*store) != first);
    first.into_iter().chain(others)
}

/// Returns the rest of `span` after `part` in scan order, or `None` if `part` reaches the end.
pub(crate) fn remaining_span(span: &Span, part: &Span, reverse: bool) -> Option<Span> {
    if reverse {
        span.before(part.start())
    } else {
        span.after(part)
    }
}
