//! Stream of range map changes for routers and stores.
//!
//! Every member keeps the IDs of recently changed ranges and stores in a ring buffer, and a watcher
//! holds only a position in it. Events are built from the current state and reports when they are
//! sent, so repeated changes to a range coalesce and a slow watcher uses no memory. A watcher whose
//! position has left the ring is disconnected and starts over. Positions are valid within one
//! stream, which ends when the serving member loses leadership.

use std::collections::{BTreeSet, VecDeque};

use holdfast_common::env::clock;
use holdfast_common::proto::placement::{MapEvent, MapVersion, RangeRoute, StoreRoute};
use holdfast_common::types::ids::{RangeId, StoreId};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::command::StateChanges;
use super::state::{ClusterState, StoreRecord};

/// Minimum capacity of the ring buffer.
const MIN_CAPACITY: usize = 16_384;

/// Capacity of the ring buffer per range. A new placement leader publishes the leader of every
/// range while the routers read the full map. If those changes overflowed the ring, each router
/// would read the full map again and again until all stores have reported.
const CAPACITY_PER_RANGE: usize = 2;

/// Maximum number of ranges per event, well below the frame size limit.
const MAX_RANGES_PER_EVENT: usize = 1_024;

/// ID of a range or store that changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum MapChange {
    Range(RangeId),
    Store(StoreId),
}

/// Buffers recent changes and notifies watchers.
#[derive(Default)]
pub struct WatchHub {
    ring: Mutex<ChangeRing>,
    /// Notifies of each new position of the stream.
    pub map: watch::Sender<()>,
    /// Notifies of changes to operators or settings.
    pub scheduling: watch::Sender<()>,
    /// Notifies of changes to the access rules.
    pub access: watch::Sender<()>,
    /// Notifies of changes to the store records.
    pub stores: watch::Sender<()>,
}

struct ChangeRing {
    changes: VecDeque<MapChange>,
    capacity: usize,
    version: MapVersion,
}

impl Default for ChangeRing {
    /// Starts a new stream. Number 0 is reserved for a partially sent map.
    fn default() -> Self {
        let stream = clock::random_id();
        Self {
            changes: VecDeque::new(),
            capacity: MIN_CAPACITY,
            version: MapVersion { stream, number: 1 },
        }
    }
}

/// Checks `condition` now and after each notification, until it holds or the hub is dropped.
pub async fn wait_until(mut changes: watch::Receiver<()>, condition: impl Fn() -> bool) {
    while !condition() && changes.changed().await.is_ok() {}
}

/// The watcher's position is from another stream or has left the ring, so it must start over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PositionLost;

impl WatchHub {
    /// Publishes the changes made by a command.
    pub fn publish(&self, changes: StateChanges) {
        if changes.scheduling {
            self.scheduling.send_replace(());
        }
        if !changes.stores.is_empty() {
            self.stores.send_replace(());
        }
        if changes.access {
            self.access.send_replace(());
        }
        let ranges = changes
            .ranges
            .into_iter()
            .chain(changes.removed_ranges)
            .map(MapChange::Range);
        self.push(ranges.chain(changes.stores.into_iter().map(MapChange::Store)));
    }

    /// Grows the ring to suit a map of `range_count` ranges, until the stream ends.
    pub fn reserve(&self, range_count: usize) {
        let mut ring = self.ring.lock();
        ring.capacity = ring.capacity.max(CAPACITY_PER_RANGE * range_count);
    }

    /// Publishes leader changes of these ranges.
    pub fn publish_leaders(&self, ranges: Vec<RangeId>) {
        self.push(ranges.into_iter().map(MapChange::Range));
    }

    fn push(&self, changes: impl Iterator<Item = MapChange>) {
        let mut changes = changes.peekable();
        if changes.peek().is_none() {
            return;
        }
        let mut ring = self.ring.lock();
        for change in changes {
            ring.changes.push_back(change);
            ring.version.number += 1;
            if ring.changes.len() > ring.capacity {
                ring.changes.pop_front();
            }
        }
        self.map.send_replace(());
    }

    /// Starts a new stream, which invalidates all earlier positions.
    pub fn restart(&self) {
        *self.ring.lock() = ChangeRing::default();
        self.map.send_replace(());
        self.access.send_replace(());
    }

    /// Returns an event with all stores and no ranges. No watcher can resume from its position.
    pub fn store_addresses(&self, state: &ClusterState) -> MapEvent {
        let stores = state.present_stores().map(store_route);
        let stream = self.ring.lock().version.stream;
        MapEvent {
            version: MapVersion { stream, number: 0 },
            full: true,
            ranges: Vec::new(),
            removed_ranges: Vec::new(),
            stores: stores.collect(),
        }
    }

    /// Returns true if so many changes follow `from` that the caller should list them through the
    /// leader's queue for bulk work.
    pub fn is_far_behind(&self, from: MapVersion) -> bool {
        let latest = self.ring.lock().version;
        latest.number.saturating_sub(from.number) > MIN_CAPACITY as u64
    }

    /// Returns the changes after `from`, and the latest position.
    fn changes_since(
        &self,
        from: MapVersion,
    ) -> Result<(BTreeSet<MapChange>, MapVersion), PositionLost> {
        let ring = self.ring.lock();
        if from.stream != ring.version.stream || from.number == 0 {
            return Err(PositionLost);
        }
        let lag = ring.version.number.checked_sub(from.number);
        let first = lag.and_then(|lag| ring.changes.len().checked_sub(lag.try_into().ok()?));
        let changes = ring.changes.range(first.ok_or(PositionLost)?..);
        Ok((changes.copied().collect(), ring.version))
    }

    /// Returns the events that bring a watcher from `from` to the current state.
    ///
    /// # Errors
    /// Fails if `from` is no longer valid. Start over with [`WatchHub::full_map`].
    pub fn events(
        &self,
        from: MapVersion,
        state: &ClusterState,
    ) -> Result<Vec<MapPage>, PositionLost> {
        let (changes, version) = self.changes_since(from)?;
        let mut ranges = Vec::new();
        let mut stores = Vec::new();
        for change in changes {
            match change {
                MapChange::Range(id) => ranges.push(id),
                MapChange::Store(id) => stores.push(id),
            }
        }
        Ok(build_pages(false, from, version, &ranges, &stores, state))
    }

    /// Returns the whole current map. `state` must be locked before the call, so that concurrent
    /// changes are sent again instead of missed.
    ///
    /// An event that is marked `full` replaces the watcher's cached map. No event is marked while
    /// this map has *holes*, spans without a known range. The watcher's cached routes for those
    /// keys may be correct, and all of them are if the placement driver has lost its state.
    pub fn full_map(&self, state: &ClusterState) -> Vec<MapPage> {
        let version = self.ring.lock().version;
        let ranges: Vec<RangeId> = state.map.iter_with_system().map(|range| range.id).collect();
        let stores: Vec<StoreId> = state.present_stores().map(|store| store.id).collect();
        let partial = MapVersion {
            number: 0,
            ..version
        };
        let full = state.map.holes().is_empty();
        build_pages(full, partial, version, &ranges, &stores, state)
    }
}

/// An event whose routes are looked up just before it is sent. A watcher thus holds range IDs
/// instead of a copy of the map. A range that changes in the meantime is sent again later.
#[derive(Debug, PartialEq, Eq)]
pub struct MapPage {
    event: MapEvent,
    ranges: Vec<RangeId>,
}

impl MapPage {
    /// Returns the event, with the current routes of its ranges. `leader` looks up the store that
    /// leads a range.
    pub fn into_event(
        self,
        state: &ClusterState,
        leader: impl Fn(RangeId) -> Option<StoreId>,
    ) -> MapEvent {
        let mut event = self.event;
        for id in self.ranges {
            match state.map.get(id) {
                Some(descriptor) => event.ranges.push(RangeRoute {
                    descriptor: descriptor.clone(),
                    leader: leader(id),
                }),
                None => event.removed_ranges.push(id),
            }
        }
        event
    }
}

fn store_route(store: &StoreRecord) -> StoreRoute {
    StoreRoute {
        id: store.id,
        name: store.is_alive().then(|| store.name.clone()),
        rpc_address: store.rpc_address.clone(),
    }
}

/// Builds one page, or several if there are many ranges. Only the last page advances the watcher's
/// position.
fn build_pages(
    full: bool,
    before: MapVersion,
    after: MapVersion,
    ranges: &[RangeId],
    stores: &[StoreId],
    state: &ClusterState,
) -> Vec<MapPage> {
    let stores = stores.iter().filter_map(|id| state.stores.get(id));
    let stores = stores.map(store_route).collect();
    let page = |full, stores, ranges: &[RangeId]| MapPage {
        event: MapEvent {
            version: before,
            full,
            ranges: Vec::new(),
            removed_ranges: Vec::new(),
            stores,
        },
        ranges: ranges.to_vec(),
    };

    // A full event replaces the watcher's map, so only the first page may be marked as full.
    let mut chunks = ranges.chunks(MAX_RANGES_PER_EVENT);
    let mut pages = vec![page(full, stores, chunks.next().unwrap_or_default())];
    pages.extend(chunks.map(|ranges| page(false, Vec::new(), ranges)));

    if let Some(last) = pages.last_mut() {
        last.event.version = after;
    }
    pages
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_common::types::key::{Key, Span};
    use holdfast_common::types::range::{Descriptor, Epoch};

    use super::*;
    use crate::tests::mock_cluster::MockCluster;

    fn resolve(pages: Vec<MapPage>, cluster: &MockCluster) -> Vec<MapEvent> {
        pages
            .into_iter()
            .map(|page| {
                page.into_event(&cluster.state, |id| Some(cluster.reports.leader(id)?.store))
            })
            .collect()
    }

    fn changed(ranges: &[u64]) -> StateChanges {
        StateChanges {
            ranges: ranges.iter().map(|id| RangeId(*id)).collect(),
            ..StateChanges::default()
        }
    }

    #[test]
    fn watcher_receives_changes_since_its_position() {
        let cluster = MockCluster::new(&["a"]);
        let hub = WatchHub::default();
        let events = resolve(hub.full_map(&cluster.state), &cluster);
        assert_eq!(
            (
                events.len(),
                events[0].full,
                events[0].ranges.len(),
                events[0].stores.len()
            ),
            (1, true, 1, 1)
        );
        assert_eq!(events[0].ranges[0].leader, Some(StoreId(1)));
        let from = events[0].version;
        hub.publish(changed(&[1, 9]));
        hub.publish(StateChanges {
            stores: vec![StoreId(1)],
            ..changed(&[1])
        });
        let events = resolve(hub.events(from, &cluster.state).unwrap(), &cluster);
        assert_eq!(
            (events.len(), events[0].full, events[0].ranges.len()),
            (1, false, 1)
        );
        assert_eq!(
            (&events[0].removed_ranges[..], events[0].stores.len()),
            (&[RangeId(9)][..], 1)
        );
        assert_eq!(events[0].version.number, from.number + 4);
        let nothing = resolve(
            hub.events(events[0].version, &cluster.state).unwrap(),
            &cluster,
        );
        assert!(nothing[0].ranges.is_empty() && nothing[0].stores.is_empty());
    }

    #[test]
    fn map_with_holes_is_not_marked_full() {
        let mut cluster = MockCluster::new(&["a"]);
        let hub = WatchHub::default();
        let is_full = |state: &ClusterState| hub.full_map(state)[0].event.full;
        assert!(!is_full(&ClusterState::default()), "the map is empty");
        assert!(is_full(&cluster.state));
        let whole = cluster.state.map.get(RangeId(1)).unwrap().clone();
        let (left, _) = whole.span.split_at(&Key::new("m").unwrap()).unwrap();
        let epoch = Epoch {
            bounds: 2,
            ..whole.epoch
        };
        cluster.state.map.update(&Descriptor {
            span: left,
            epoch,
            ..whole
        });
        assert!(
            !is_full(&cluster.state),
            "the right half has not been reported yet"
        );
    }

    #[test]
    fn foreign_or_evicted_position_is_lost() {
        let cluster = MockCluster::new(&["a"]);
        let hub = WatchHub::default();
        let from = hub.full_map(&cluster.state)[0].event.version;
        for _ in 0..=MIN_CAPACITY {
            hub.publish(changed(&[1]));
        }
        assert_eq!(hub.events(from, &cluster.state), Err(PositionLost));
        let near = MapVersion {
            number: from.number + 1,
            ..from
        };
        assert!(hub.events(near, &cluster.state).is_ok());
        assert_eq!(
            hub.events(MapVersion { number: 0, ..from }, &cluster.state),
            Err(PositionLost)
        );
        hub.restart();
        assert_eq!(hub.events(near, &cluster.state), Err(PositionLost));
    }

    #[test]
    fn position_survives_a_leader_report_for_every_range() {
        let cluster = MockCluster::new(&["a"]);
        let hub = WatchHub::default();
        let from = hub.full_map(&cluster.state)[0].event.version;
        assert!(!hub.is_far_behind(from));

        let range_count = 3 * MIN_CAPACITY;
        hub.reserve(range_count);
        hub.publish_leaders((1..=range_count as u64).map(RangeId).collect());
        assert!(hub.is_far_behind(from));
        let pages = hub.events(from, &cluster.state).unwrap();
        assert_eq!(pages.len(), range_count / MAX_RANGES_PER_EVENT);

        hub.publish_leaders(vec![RangeId(1); CAPACITY_PER_RANGE * range_count]);
        assert_eq!(hub.events(from, &cluster.state), Err(PositionLost));
    }

    #[test]
    fn large_map_is_paged_and_only_the_last_page_advances() {
        let mut cluster = MockCluster::new(&["a"]);
        let hub = WatchHub::default();
        let whole = cluster.state.map.get(RangeId(1)).unwrap().clone();
        let bound = |i: u64| {
            if i == 0 || i > MAX_RANGES_PER_EVENT as u64 {
                Bytes::new()
            } else {
                i.to_be_bytes().to_vec().into()
            }
        };
        for i in 0..=MAX_RANGES_PER_EVENT as u64 {
            let id = RangeId(i + 1);
            let span = Span::new(bound(i), bound(i + 1)).unwrap();
            let epoch = Epoch {
                bounds: 2,
                ..whole.epoch
            };
            cluster.state.map.update(&Descriptor {
                id,
                span,
                epoch,
                ..whole.clone()
            });
        }
        let events = resolve(hub.full_map(&cluster.state), &cluster);
        let shape: Vec<_> = events
            .iter()
            .map(|event| (event.full, event.ranges.len(), event.version.number))
            .collect();
        assert_eq!(shape, [(true, MAX_RANGES_PER_EVENT, 0), (false, 1, 1)]);
    }
}
