//! Where to send a request: the range cache, the addresses of the stores, and the connections to them.
//!
//! Requests read it, the map feed and the answers of stores teach it. Whoever finds no route can wait for the next change.

use std::collections::{BTreeSet, HashMap};
use std::iter;
use std::sync::Arc;

use holdfast_common::proto::kv;
use holdfast_common::proto::placement::{MapEvent, RangeRoute, StoreRoute};
use holdfast_common::rpc::{Client, Lane, Peer};
use holdfast_common::types::ids::{IdHash, RangeId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Role;
use parking_lot::RwLock;
use serde::Serialize;
use tokio::sync::watch;

use super::range_cache::{RangeCache, Route};
use crate::metrics::Metrics;

/// Which keys a request is about, as far as finding its range goes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Place<'a> {
    /// The range that holds this key.
    At(&'a [u8]),
    /// The range that holds the keys just before this bound; empty for the end of the key space.
    Before(&'a [u8]),
}

/// Which replica of the range is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ask {
    /// The leader, or failing that whoever may know it.
    Leader,
    /// Any replica: a different one for each number.
    Any(usize),
}

/// A store to ask.
#[derive(Clone, Debug)]
pub(crate) struct Choice {
    /// The range.
    pub route: Arc<Route>,
    /// The store.
    pub store: StoreId,
    /// The way to it.
    pub peers: Arc<Peers>,
}

/// Why there is no store to ask.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Missing {
    /// The range is not known.
    Route,
    /// The range is known; no store that holds it, and was not tried yet, has a known address.
    Store,
}

/// The connections to one store.
#[derive(Debug)]
pub(crate) struct Peers {
    address: String,
    of_workers: Vec<Lanes>,
}

/// One worker's connections to one store.
#[derive(Debug)]
struct Lanes {
    fast: Peer,
    bulk: Peer,
}

impl Peers {
    /// The connection of the worker with this number, for what takes this lane.
    pub(crate) fn of(&self, worker: usize, lane: Lane) -> &Peer {
        let lanes = &self.of_workers[worker];
        match lane {
            Lane::Fast => &lanes.fast,
            Lane::Bulk => &lanes.bulk,
        }
    }
}

/// A store that has replicas, and one worker's way to it.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    /// Its id.
    pub id: StoreId,
    peers: Arc<Peers>,
    worker: usize,
}

impl Host {
    /// The connection for what takes this lane.
    pub(crate) fn peer(&self, lane: Lane) -> &Peer {
        self.peers.of(self.worker, lane)
    }
}

/// The cluster, as far as a router knows it.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Overview {
    /// Ranges.
    pub ranges: usize,
    /// Ranges of which no leader is known.
    pub ranges_without_leader: usize,
    /// Stores, by id.
    pub stores: Vec<StoreOverview>,
}

/// A store, as far as a router knows it.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct StoreOverview {
    /// Its id.
    pub id: StoreId,
    /// What is dialed for RPC.
    pub address: String,
    /// Ranges that it leads.
    pub leaders: usize,
}

/// See the module.
pub(crate) struct Directory {
    /// One for each worker.
    clients: Vec<Client>,
    known: RwLock<Known>,
    /// Changes whenever anything is learned that may give a route to someone without.
    changed: watch::Sender<()>,
    metrics: Arc<Metrics>,
}

#[derive(Default)]
struct Known {
    ranges: RangeCache,
    stores: HashMap<StoreId, Arc<Peers>, IdHash>,
}

impl Directory {
    /// Knows nothing yet; each worker dials with its own of the `clients`.
    pub(crate) fn new(clients: Vec<Client>, metrics: Arc<Metrics>) -> Self {
        Self {
            clients,
            known: RwLock::default(),
            changed: watch::Sender::new(()),
            metrics,
        }
    }

    /// Whether any route is known.
    pub(crate) fn is_ready(&self) -> bool {
        !self.known.read().ranges.is_empty()
    }

    /// Whether the range is known.
    pub(crate) fn has_route(&self, place: Place<'_>) -> bool {
        self.known.read().route(place).is_some()
    }

    /// Whether one range has both keys, the smaller `first`, as far as is known: so also where nothing is.
    pub(crate) fn lie_together(&self, first: &[u8], last: &[u8]) -> bool {
        let known = self.known.read();
        let route = known.route(Place::At(first));
        route.is_none_or(|route| route.span.contains(last))
    }

    /// The first parts into which ranges cut a span, on the way from its near end, as far as they are known.
    pub(crate) fn parts(&self, span: &Span, reverse: bool, most: usize) -> Vec<Span> {
        let known = self.known.read();
        let (mut parts, mut rest) = (Vec::new(), Some(span.clone()));
        while let Some(left) = rest.filter(|_| parts.len() < most) {
            let place = match reverse {
                false => Place::At(left.start()),
                true => Place::Before(left.end()),
            };
            let route = known.route(place);
            let Some(part) = route.and_then(|route| left.intersection(&route.span)) else {
                break;
            };
            rest = beyond(&left, &part, reverse);
            parts.push(part);
        }
        parts
    }

    /// The stores that have replicas, by id, for the worker with this number; without those whose address is not known.
    pub(crate) fn hosts(&self, worker: usize) -> Vec<Host> {
        let known = self.known.read();
        let replicas = known.ranges.routes().flat_map(|route| &route.descriptor.replicas);
        let stores: BTreeSet<StoreId> = replicas.map(|replica| replica.store).collect();
        let host = |id: StoreId| {
            let peers = known.stores.get(&id)?.clone();
            Some(Host { id, peers, worker })
        };
        stores.into_iter().filter_map(host).collect()
    }

    /// What is known of the cluster, for people.
    pub(crate) fn overview(&self) -> Overview {
        let known = self.known.read();
        let mut overview = Overview {
            ranges: known.ranges.len(),
            ranges_without_leader: 0,
            stores: Vec::new(),
        };
        let mut leaders: HashMap<StoreId, usize> = HashMap::new();
        for route in known.ranges.routes() {
            match route.leader {
                Some(leader) => *leaders.entry(leader).or_default() += 1,
                None => overview.ranges_without_leader += 1,
            }
        }
        let store = |(id, peers): (&StoreId, &Arc<Peers>)| StoreOverview {
            id: *id,
            address: peers.address.clone(),
            leaders: leaders.get(id).copied().unwrap_or(0),
        };
        overview.stores = known.stores.iter().map(store).collect();
        overview.stores.sort_by_key(|store| store.id);
        overview
    }

    /// Finds the range and a store to ask, other than those in `tried`.
    pub(crate) fn choose(&self, place: Place<'_>, ask: Ask, tried: &[StoreId]) -> Result<Choice, Missing> {
        let known = self.known.read();
        let route = known.route(place).ok_or(Missing::Route)?;
        let peers_of = |store: StoreId| known.stores.get(&store).filter(|_| !tried.contains(&store));
        candidates(route, ask)
            .find_map(|store| Some((store, peers_of(store)?.clone())))
            .map(|(store, peers)| Choice {
                route: route.clone(),
                store,
                peers,
            })
            .ok_or(Missing::Store)
    }

    /// Notifies of every later change of what is known.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Takes in an event of the placement driver's stream.
    ///
    /// That a range is gone, or missing in a whole map, is no reason to forget the way to it. The driver says so of ranges that it has not heard
    /// of yet, as after a split; and a large map comes in parts, of which the last may never come.
    pub(crate) fn learn_map(&self, event: MapEvent) {
        let mut known = self.known.write();
        for StoreRoute { id, rpc_address } in event.stores {
            self.set_address(&mut known, id, &rpc_address);
        }
        for RangeRoute { descriptor, leader } in event.ranges {
            known.ranges.insert(descriptor, leader);
        }
        self.tell(&known);
    }

    /// Takes in what a store told when it refused a request.
    pub(crate) fn learn_refusal(&self, choice: &Choice, error: &kv::Error) {
        match error {
            kv::Error::NotLeader { leader, descriptor } => {
                let mut known = self.known.write();
                let range = descriptor.id;
                known.ranges.insert((**descriptor).clone(), None);
                match leader {
                    Some(hint) if hint.store != choice.store => {
                        if let Some(address) = &hint.address {
                            self.set_address(&mut known, hint.store, address);
                        }
                        known.ranges.set_leader(range, &choice.route.span, hint.store);
                    }
                    _ => {
                        known.ranges.clear_leader(range, &choice.route.span, choice.store);
                    }
                }
                self.tell(&known);
            }
            kv::Error::StaleEpoch { current } => {
                let mut known = self.known.write();
                for descriptor in current {
                    known.ranges.insert(descriptor.clone(), None);
                }
                self.tell(&known);
            }
            _ => {}
        }
    }

    /// Notes that who was asked leads, if that was not known: it did not answer somebody in time, perhaps.
    pub(crate) fn learn_leader(&self, choice: &Choice) {
        if choice.route.leader != Some(choice.store) {
            let range = choice.route.descriptor.id;
            let mut known = self.known.write();
            known.ranges.set_leader(range, &choice.route.span, choice.store);
        }
    }

    /// Notes that a presumed leader does not answer, so that others do not go there first.
    pub(crate) fn suspect(&self, choice: &Choice) {
        let range: RangeId = choice.route.descriptor.id;
        if choice.route.leader == Some(choice.store) {
            self.known
                .write()
                .ranges
                .clear_leader(range, &choice.route.span, choice.store);
        }
    }

    fn set_address(&self, known: &mut Known, store: StoreId, address: &str) {
        let present = known.stores.get(&store).map(|peers| &peers.address);
        if present.is_some_and(|present| present == address) {
            return;
        }
        let gone = present.cloned();
        let lanes = |client: &Client| Lanes {
            fast: client.peer(address, Lane::Fast),
            bulk: client.peer(address, Lane::Bulk),
        };
        let peers = Peers {
            address: address.to_owned(),
            of_workers: self.clients.iter().map(lanes).collect(),
        };
        known.stores.insert(store, Arc::new(peers));
        // Another store may have taken the address over.
        if let Some(gone) = gone
            && known.stores.values().all(|peers| peers.address != gone)
        {
            for client in &self.clients {
                client.forget(&gone);
            }
        }
    }

    fn tell(&self, known: &Known) {
        self.metrics.cache_entries(known.ranges.len());
        self.changed.send_replace(());
    }
}

impl Known {
    fn route(&self, place: Place<'_>) -> Option<&Arc<Route>> {
        match place {
            Place::At(key) => self.ranges.lookup(key),
            Place::Before(end) => self.ranges.lookup_before(end),
        }
    }
}

/// The stores to ask, best first. A learner is asked only for what any replica can answer.
fn candidates(route: &Route, ask: Ask) -> impl Iterator<Item = StoreId> + '_ {
    let first = route.leader.filter(|_| ask == Ask::Leader);
    // Mostly the first will do, and the descriptor is not looked at.
    let rotated = iter::once_with(move || {
        let replicas = &route.descriptor.replicas;
        let offset = match ask {
            Ask::Leader => 0,
            Ask::Any(number) => number % replicas.len().max(1),
        };
        replicas[offset..].iter().chain(&replicas[..offset])
    });
    let others = rotated
        .flatten()
        .filter(move |replica| ask != Ask::Leader || replica.role != Role::Learner)
        .map(|replica| replica.store)
        .filter(move |store| Some(*store) != first);
    first.into_iter().chain(others)
}

/// What is left of a span behind a part of it, on the way from its near end.
pub(crate) fn beyond(span: &Span, part: &Span, reverse: bool) -> Option<Span> {
    let (left, is_over) = match reverse {
        false => (
            Span::new(part.end().clone(), span.end().clone()),
            part.end() == span.end(),
        ),
        true => (
            Span::new(span.start().clone(), part.start().clone()),
            part.start() == span.start(),
        ),
    };
    left.ok().filter(|_| !is_over)
}
