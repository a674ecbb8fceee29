//! The range cache: maps each key to its range and that range's leader. Performs no I/O.
//!
//! Descriptors arrive from the placement driver's stream and from store rejections, in any order
//! and of any age. One rule reconciles them: **a key's route is the newest descriptor seen that
//! covers it.** Bounds versions increase along the history of every key (a split gives both halves
//! a larger version than the parent, and a merge a larger one than either side), so "newest" is
//! well defined wherever two descriptors overlap.
//!
//! A newer descriptor therefore replaces an older one only where they overlap. The rest of the
//! older route stays as a *remnant*. A stale remnant is harmless: its range rejects the request
//! with the current descriptors, which update the cache. Without remnants, learning only the left
//! half of a split would leave a hole over the right half, and no way to fill it while the
//! placement driver is down.
//!
//! For the same reason routes are never evicted. When a range ceases to exist, the range that takes
//! its keys has a newer descriptor, which replaces it.
//!
//! For example, range 1 splits at `m` and later merges again. `v` is the bounds version:
//!
//! ```text
//! inserted        routes afterwards
//! r1 v1 [a, z)    [a, z) r1 v1
//! r1 v2 [a, m)    [a, m) r1 v2   [m, z) r1 v1     the right half is a remnant
//! r2 v2 [m, z)    [a, m) r1 v2   [m, z) r2 v2     from the rejection of a request for key p
//! r1 v1 [a, z)    [a, m) r1 v2   [m, z) r2 v2     a delayed descriptor changes nothing
//! r1 v3 [a, z)    [a, z) r1 v3                    the merge replaces both
//! ```

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use holdfast_common::proto::kv::TargetRange;
use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;
use holdfast_common::types::span_set::SpanSet;

/// Cached range and leader for the keys of [`CachedRoute::span`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CachedRoute {
    /// Leader's store, if known. Always a store that has a replica of the range.
    pub leader: Option<StoreId>,
    /// Latest known descriptor of the range.
    pub descriptor: Arc<Descriptor>,
    /// Keys covered by this route: the descriptor's span, minus any part that newer descriptors
    /// replaced.
    pub span: Span,
}

impl CachedRoute {
    pub(crate) fn new(span: Span, descriptor: Arc<Descriptor>, leader: Option<StoreId>) -> Self {
        Self {
            leader,
            descriptor,
            span,
        }
    }

    /// Returns the range ID and bounds version that a request carries for the store's epoch check.
    pub fn target(&self) -> TargetRange {
        TargetRange {
            range: self.descriptor.id,
            bounds: self.descriptor.epoch.bounds,
        }
    }
}

/// All known routes, ordered by key.
///
/// Invariant (`RangeCache::validate`): routes are keyed by the start of their span, do not overlap,
/// are contained in their descriptor's span, and name as leader only a store that has a replica.
#[derive(Clone, Debug, Default)]
pub struct RangeCache {
    routes: BTreeMap<Bytes, Arc<CachedRoute>>,
}

impl RangeCache {
    /// Returns the route for `key`.
    pub fn lookup(&self, key: &[u8]) -> Option<&Arc<CachedRoute>> {
        let (_, route) = self
            .routes
            .range::<[u8], _>((Unbounded, Included(key)))
            .next_back()?;
        route.span.contains(key).then_some(route)
    }

    /// Returns the route for the keys just before `end`, where a reverse scan starts. `end` is
    /// exclusive; empty means the end of the key space.
    pub fn lookup_before(&self, end: &[u8]) -> Option<&Arc<CachedRoute>> {
        let bound = if end.is_empty() {
            Unbounded
        } else {
            Excluded(end)
        };
        let (_, route) = self
            .routes
            .range::<[u8], _>((Unbounded, bound))
            .next_back()?;
        let covers_end =
            route.span.end().is_empty() || (!end.is_empty() && &route.span.end()[..] >= end);
        covers_end.then_some(route)
    }

    /// Returns the number of routes.
    pub fn len(&self) -> usize {
        self.routes.len()
    }

    /// Returns all routes in key order.
    pub fn routes(&self) -> impl Iterator<Item = &CachedRoute> {
        self.routes.values().map(|route| &**route)
    }

    /// Returns true if the cache has no routes.
    pub fn is_empty(&self) -> bool {
        self.routes.is_empty()
    }

    /// Inserts a descriptor and, if known, its leader. Returns true if the cache changed.
    ///
    /// If `leader` is `None`, the range keeps its cached leader, and a range created by a split is
    /// assumed to have its parent's leader. The system range is ignored.
    pub fn insert(&mut self, descriptor: Descriptor, leader: Option<StoreId>) -> bool {
        if descriptor.span.is_system() {
            return false;
        }

        let descriptor = Arc::new(descriptor);
        let leader = leader.filter(|store| descriptor.replica_on(*store).is_some());
        let mut changed = false;

        let overlapping = self.overlapping(&descriptor.span);
        for old in &overlapping {
            let recency = compare_epochs(&old.descriptor, &descriptor);

            // A leader can change without a new epoch.
            if recency == Recency::Same && leader.is_some() && leader != old.leader {
                self.put(CachedRoute {
                    leader,
                    ..CachedRoute::clone(old)
                });
                changed = true;
            }

            if recency == Recency::Older {
                self.keep_remnants(old, &descriptor.span);
                let leader = leader
                    .or(old.leader)
                    .filter(|store| descriptor.replica_on(*store).is_some());
                let fragment = old.span.intersection(&descriptor.span);
                changed |= self.put_fragment(fragment, &descriptor, leader);
            }
        }

        // Keys without any route get this descriptor, whatever its age.
        let routed = SpanSet::from_iter(overlapping.iter().map(|old| old.span.clone()));
        for gap in routed.missing_from(&descriptor.span) {
            changed |= self.put_fragment(Some(gap), &descriptor, leader);
        }

        if changed {
            self.merge_fragments(&descriptor);
        }
        changed
    }

    /// Like [`insert`](Self::insert), but also replaces descriptors that seem to be newer. After a
    /// rollback of all disks, the cached epochs may exceed the real ones, so `insert` would keep
    /// the old routes forever.
    pub fn overwrite(&mut self, descriptor: Descriptor, leader: Option<StoreId>) {
        for old in self.overlapping(&descriptor.span) {
            if old.span.overlaps(&descriptor.span) && *old.descriptor != descriptor {
                self.routes.remove(&old.span.start()[..]);
                self.keep_remnants(&old, &descriptor.span);
            }
        }
        self.insert(descriptor, leader);
    }

    /// Sets the leader of `range` on its routes that overlap `span`. Returns true if the cache
    /// changed.
    pub fn set_leader(&mut self, range: RangeId, span: &Span, leader: StoreId) -> bool {
        self.update_leader(range, span, |route| {
            if route.descriptor.replica_on(leader).is_some() {
                Some(leader)
            } else {
                route.leader
            }
        })
    }

    /// Clears the cached leader of `range` if it is `store`, which is no longer the leader or is
    /// not responding. Returns true if the cache changed.
    pub fn clear_leader(&mut self, range: RangeId, span: &Span, store: StoreId) -> bool {
        self.update_leader(range, span, |route| {
            route.leader.filter(|leader| *leader != store)
        })
    }

    /// Asserts the invariant.
    #[cfg(test)]
    pub fn validate(&self) {
        let mut last: Option<&CachedRoute> = None;
        for (start, route) in &self.routes {
            assert_eq!(start, route.span.start());
            assert!(
                route.descriptor.span.covers(&route.span),
                "a route must be contained in its range"
            );
            assert!(
                route
                    .leader
                    .is_none_or(|leader| route.descriptor.replica_on(leader).is_some())
            );
            if let Some(last) = last {
                assert!(
                    !last.span.end().is_empty() && last.span.end() <= route.span.start(),
                    "routes must not overlap"
                );
            }
            last = Some(route);
        }
    }

    /// Returns the routes that overlap `span`, in key order.
    pub(super) fn overlapping(&self, span: &Span) -> Vec<Arc<CachedRoute>> {
        let first = self
            .lookup(span.start())
            .map_or(span.start(), |route| route.span.start());
        self.routes
            .range::<Bytes, _>(first..)
            .map(|(_, route)| route)
            .take_while(|route| span.end().is_empty() || route.span.start() < span.end())
            .cloned()
            .collect()
    }

    fn update_leader(
        &mut self,
        range: RangeId,
        span: &Span,
        leader: impl Fn(&CachedRoute) -> Option<StoreId>,
    ) -> bool {
        let mut changed = false;
        for route in self.overlapping(span) {
            let leader = leader(&route);
            if route.descriptor.id == range && leader != route.leader {
                self.put(CachedRoute {
                    leader,
                    ..CachedRoute::clone(&route)
                });
                changed = true;
            }
        }
        changed
    }

    /// Keeps the parts of `old` on either side of `hole`. If nothing remains on the left, the old
    /// entry stays until the route that fills the hole overwrites it.
    fn keep_remnants(&mut self, old: &CachedRoute, hole: &Span) {
        let remnants = [old.span.before(hole.start()), old.span.after(hole)];
        for remnant in remnants {
            self.put_fragment(remnant, &old.descriptor, old.leader);
        }
    }

    fn put_fragment(
        &mut self,
        fragment: Option<Span>,
        descriptor: &Arc<Descriptor>,
        leader: Option<StoreId>,
    ) -> bool {
        let Some(span) = fragment else { return false };
        self.put(CachedRoute::new(span, descriptor.clone(), leader));
        true
    }

    fn put(&mut self, route: CachedRoute) {
        let start = route.span.start().clone();
        self.routes.insert(start, Arc::new(route));
    }

    /// Merges adjacent fragments of one descriptor into a single route, so that the range has one
    /// cached leader.
    fn merge_fragments(&mut self, descriptor: &Arc<Descriptor>) {
        let mut merged: Option<CachedRoute> = None;
        for fragment in self.overlapping(&descriptor.span) {
            if compare_epochs(&fragment.descriptor, descriptor) != Recency::Same {
                continue;
            }
            match &mut merged {
                Some(route) if route.span.end() == fragment.span.start() => {
                    self.routes.remove(&fragment.span.start()[..]);
                    route.span = route.span.covering(&fragment.span);
                    route.leader = route.leader.or(fragment.leader);
                    self.put(route.clone());
                }
                _ => merged = Some(CachedRoute::clone(&fragment)),
            }
        }
    }
}

/// Age of a descriptor relative to another that overlaps it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Recency {
    Older,
    Same,
    Newer,
}

/// Compares the age of `this` with that of `that`. Bounds versions increase along a key's history.
/// Within one bounds version the key belongs to one range, whose membership version increases.
fn compare_epochs(this: &Descriptor, that: &Descriptor) -> Recency {
    let this_epoch = this.epoch;
    let that_epoch = that.epoch;
    match (this_epoch.bounds, this_epoch.membership)
        .cmp(&(that_epoch.bounds, that_epoch.membership))
    {
        std::cmp::Ordering::Less => Recency::Older,
        std::cmp::Ordering::Equal if this.id == that.id => Recency::Same,
        // Two ranges cannot own a key at the same version. If a faulty peer claims that, the latest
        // report wins.
        std::cmp::Ordering::Equal => Recency::Older,
        std::cmp::Ordering::Greater => Recency::Newer,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_common::types::ids::ReplicaId;
    use holdfast_common::types::range::{Epoch, Replica, Role};
    use proptest::prelude::*;

    use super::*;

    /// Returns a descriptor with replicas on stores 1 to 3.
    fn descriptor(id: u64, start: &str, end: &str, bounds: u64, membership: u64) -> Descriptor {
        let replica = |store| Replica {
            id: ReplicaId(id * 10 + store),
            store: StoreId(store),
            role: Role::Voter,
        };
        Descriptor {
            id: RangeId(id),
            span: span(start, end),
            epoch: Epoch { bounds, membership },
            replicas: (1..=3).map(replica).collect(),
        }
    }

    fn span(start: &str, end: &str) -> Span {
        Span::new(start.to_owned(), end.to_owned()).expect("valid span")
    }

    fn range_of(cache: &RangeCache, key: &str) -> Option<u64> {
        cache
            .lookup(key.as_bytes())
            .map(|route| route.descriptor.id.0)
    }

    #[test]
    fn lookup_finds_containing_range() {
        let mut cache = RangeCache::default();
        assert_eq!(range_of(&cache, "a"), None);
        cache.insert(descriptor(1, "", "g", 2, 1), None);
        cache.insert(descriptor(2, "m", "", 2, 1), None);
        cache.validate();
        assert_eq!(range_of(&cache, "a"), Some(1));
        assert_eq!(range_of(&cache, "g"), None, "end keys are exclusive");
        assert_eq!(range_of(&cache, "m"), Some(2));
        assert_eq!(range_of(&cache, "zzz"), Some(2));
    }

    #[test]
    fn lookup_before_finds_range_preceding_bound() {
        let mut cache = RangeCache::default();
        cache.insert(descriptor(1, "", "g", 2, 1), None);
        cache.insert(descriptor(2, "g", "m", 2, 1), None);
        cache.insert(descriptor(3, "p", "", 2, 1), None);
        let before = |end: &str| {
            cache
                .lookup_before(end.as_bytes())
                .map(|route| route.descriptor.id.0)
        };
        assert_eq!(before(""), Some(3));
        assert_eq!(before("q"), Some(3));
        assert_eq!(before("p"), None, "[m, p) is not cached");
        assert_eq!(before("m"), Some(2));
        assert_eq!(before("g"), Some(1));
        assert_eq!(before("a"), Some(1));
    }

    #[test]
    fn older_descriptor_is_ignored() {
        let mut cache = RangeCache::default();
        assert!(cache.insert(descriptor(1, "", "", 3, 7), Some(StoreId(1))));
        for (bounds, membership) in [(2, 9), (3, 6)] {
            assert!(!cache.insert(descriptor(1, "", "", bounds, membership), Some(StoreId(2))));
        }
        assert!(!cache.insert(descriptor(1, "", "", 3, 7), None));
        assert_eq!(
            cache.lookup(b"x").and_then(|route| route.leader),
            Some(StoreId(1))
        );
    }

    #[test]
    fn left_half_of_split_leaves_remnant_for_right_half() {
        let mut cache = RangeCache::default();
        cache.insert(descriptor(1, "", "", 1, 1), Some(StoreId(2)));
        cache.insert(descriptor(1, "", "m", 2, 1), None);
        cache.validate();
        let right = cache.lookup(b"z").expect("remnant route");
        assert_eq!(
            right.target(),
            TargetRange {
                range: RangeId(1),
                bounds: 1
            }
        );
        assert_eq!(right.span, span("m", ""));
        assert_eq!(
            cache.lookup(b"a").expect("the left half").leader,
            Some(StoreId(2)),
            "the leader is kept"
        );

        cache.insert(descriptor(2, "m", "", 2, 5), None);
        let right = cache.lookup(b"z").expect("the right half");
        assert_eq!(
            (right.descriptor.id, right.leader),
            (RangeId(2), Some(StoreId(2))),
            "inherits the parent's leader"
        );
        assert_eq!(cache.len(), 2);
    }

    #[test]
    fn merge_replaces_both_sides() {
        let mut cache = RangeCache::default();
        cache.insert(descriptor(1, "", "m", 2, 1), Some(StoreId(1)));
        cache.insert(descriptor(2, "m", "", 2, 1), Some(StoreId(2)));
        cache.insert(descriptor(1, "", "", 3, 1), Some(StoreId(3)));
        cache.validate();
        assert_eq!(cache.len(), 1, "fragments of one descriptor are merged");
        assert_eq!(
            cache.lookup(b"q").expect("route exists").leader,
            Some(StoreId(3))
        );
    }

    #[test]
    fn stale_parent_fills_only_gaps() {
        let mut cache = RangeCache::default();
        cache.insert(descriptor(3, "g", "m", 4, 1), None);
        cache.insert(descriptor(1, "", "", 1, 1), None);
        cache.validate();
        assert_eq!(range_of(&cache, "a"), Some(1));
        assert_eq!(range_of(&cache, "h"), Some(3));
        assert_eq!(range_of(&cache, "z"), Some(1));
    }

    #[test]
    fn leader_updates_apply_only_to_their_range() {
        let mut cache = RangeCache::default();
        cache.insert(descriptor(1, "", "m", 2, 1), None);
        let all = Span::everything();
        assert!(cache.set_leader(RangeId(1), &all, StoreId(2)));
        assert!(!cache.set_leader(RangeId(1), &all, StoreId(2)), "unchanged");
        assert!(
            !cache.set_leader(RangeId(9), &all, StoreId(1)),
            "different range"
        );
        assert!(
            !cache.set_leader(RangeId(1), &all, StoreId(9)),
            "store has no replica"
        );
        assert!(
            !cache.clear_leader(RangeId(1), &all, StoreId(3)),
            "store is not the cached leader"
        );
        assert!(cache.clear_leader(RangeId(1), &all, StoreId(2)));
        assert_eq!(cache.lookup(b"a").expect("route exists").leader, None);
    }

    #[test]
    fn full_map_replaces_all_but_newer_routes() {
        let mut cache = RangeCache::default();
        cache.insert(descriptor(1, "", "g", 2, 1), Some(StoreId(1)));
        cache.insert(descriptor(2, "g", "m", 2, 1), Some(StoreId(1)));
        // A store reported this split, and the placement driver does not know of it yet.
        cache.insert(descriptor(3, "m", "t", 5, 1), Some(StoreId(2)));
        cache.insert(descriptor(1, "", "g", 2, 1), Some(StoreId(3)));
        cache.insert(descriptor(4, "g", "", 4, 1), None);
        cache.validate();
        assert_eq!(range_of(&cache, "h"), Some(4), "range 2 no longer exists");
        assert_eq!(
            range_of(&cache, "n"),
            Some(3),
            "routes newer than the map are kept"
        );
        assert_eq!(range_of(&cache, "z"), Some(4));
        assert_eq!(
            cache.lookup(b"a").expect("route exists").leader,
            Some(StoreId(3))
        );
    }

    /// One event in the history of a key space.
    #[derive(Clone, Debug)]
    enum RangeChange {
        Split { which: prop::sample::Index, at: u8 },
        Merge { which: prop::sample::Index },
        Membership { which: prop::sample::Index },
    }

    fn changes() -> impl Strategy<Value = Vec<RangeChange>> {
        let which = || any::<prop::sample::Index>();
        let change = prop_oneof![
            3 => (which(), any::<u8>()).prop_map(|(which, at)| RangeChange::Split { which, at }),
            1 => which().prop_map(|which| RangeChange::Merge { which }),
            1 => which().prop_map(|which| RangeChange::Membership { which }),
        ];
        prop::collection::vec(change, 0..40)
    }

    fn byte_key(byte: u8) -> String {
        // Two hex digits preserve byte order.
        if byte == 0 {
            String::new()
        } else {
            format!("{byte:02x}")
        }
    }

    /// Returns every descriptor that existed during a history, oldest first.
    fn history(changes: &[RangeChange]) -> Vec<Descriptor> {
        let mut live = vec![descriptor(1, "", "", 1, 1)];
        let mut all_descriptors = live.clone();
        let mut next_id = 2;
        for change in changes {
            match change {
                RangeChange::Split { which, at } => {
                    let at_index = which.index(live.len());
                    let parent = live[at_index].clone();
                    let key = byte_key(*at);
                    let bounds = parent.epoch.bounds + 1;
                    let inside = !key.is_empty() && parent.span.contains(key.as_bytes());
                    if !inside || parent.span.start()[..] == *key.as_bytes() {
                        continue;
                    }
                    let membership = parent.epoch.membership;
                    let (start, end) = (text(parent.span.start()), text(parent.span.end()));
                    let left = descriptor(parent.id.0, &start, &key, bounds, membership);
                    let right = descriptor(next_id, &key, &end, bounds, 5);
                    next_id += 1;
                    all_descriptors.extend([left.clone(), right.clone()]);
                    live.splice(at_index..=at_index, [left, right]);
                }
                RangeChange::Merge { which } if live.len() > 1 => {
                    let at = which.index(live.len() - 1);
                    let (left, right) = (live[at].clone(), live[at + 1].clone());
                    let bounds = left.epoch.bounds.max(right.epoch.bounds) + 1;
                    let (start, end) = (text(left.span.start()), text(right.span.end()));
                    let merged = descriptor(left.id.0, &start, &end, bounds, left.epoch.membership);
                    all_descriptors.push(merged.clone());
                    live.splice(at..=at + 1, [merged]);
                }
                RangeChange::Merge { .. } => {}
                RangeChange::Membership { which } => {
                    let at = which.index(live.len());
                    live[at].epoch.membership += 1;
                    all_descriptors.push(live[at].clone());
                }
            }
        }
        all_descriptors
    }

    fn text(bytes: &Bytes) -> String {
        String::from_utf8(bytes.to_vec()).expect("test keys are text")
    }

    proptest! {
        /// Descriptors from a valid history arrive in any order, some twice and some never. A key's
        /// route is always the newest received descriptor that covers it.
        #[test]
        fn route_is_newest_covering_descriptor(
            changes in changes(),
            arrivals in prop::collection::vec(any::<prop::sample::Index>(), 0..60),
        ) {
            let all_descriptors = history(&changes);
            let mut cache = RangeCache::default();
            let mut arrived: Vec<&Descriptor> = Vec::new();
            for arrival in arrivals {
                let descriptor = arrival.get(&all_descriptors);
                let leader = StoreId(1 + descriptor.epoch.bounds % 4);
                cache.insert(descriptor.clone(), Some(leader));
                arrived.push(descriptor);
                cache.validate();
                for byte in 0..=255u8 {
                    let key = format!("{byte:02x}");
                    let newest = arrived
                        .iter()
                        .filter(|descriptor| descriptor.span.contains(key.as_bytes()))
                        .max_by_key(|descriptor| {
                            (descriptor.epoch.bounds, descriptor.epoch.membership)
                        });
                    let route = cache.lookup(key.as_bytes());
                    prop_assert_eq!(route.map(|route| &*route.descriptor), newest.copied());
                }
            }
        }

        /// `lookup_before` agrees with `lookup` of a key just below the bound.
        #[test]
        fn lookup_before_agrees_with_lookup(
            changes in changes(),
            arrivals in prop::collection::vec(any::<prop::sample::Index>(), 0..20),
        ) {
            let all_descriptors = history(&changes);
            let mut cache = RangeCache::default();
            for arrival in arrivals {
                cache.insert(arrival.get(&all_descriptors).clone(), None);
            }
            for byte in 1..=255u8 {
                let end = format!("{byte:02x}");
                // A key just below the bound: the previous prefix followed by 0xff bytes.
                let below = [format!("{:02x}", byte - 1).as_bytes(), &[0xff; 4]].concat();
                prop_assert_eq!(cache.lookup_before(end.as_bytes()), cache.lookup(&below));
            }
            prop_assert_eq!(cache.lookup_before(b""), cache.lookup(&[0xff; 8]));
        }

        /// Regardless of the cache's earlier contents, a full map leaves no holes and no routes
        /// older than the map.
        #[test]
        fn full_map_covers_key_space(
            changes in changes(),
            arrivals in prop::collection::vec(any::<prop::sample::Index>(), 0..20),
            map_len in 0..40usize,
        ) {
            let all_descriptors = history(&changes);
            let map_history = history(&changes[..map_len.min(changes.len())]);
            let mut cache = RangeCache::default();
            for arrival in arrivals {
                cache.insert(arrival.get(&all_descriptors).clone(), None);
            }
            let mut map = RangeCache::default();
            for descriptor in map_history {
                map.insert(descriptor, None);
            }
            for route in map.routes() {
                cache.insert(Descriptor::clone(&route.descriptor), None);
            }
            cache.validate();
            for byte in 0..=255u8 {
                let key = format!("{byte:02x}");
                let mapped = map.lookup(key.as_bytes());
                let cached = cache.lookup(key.as_bytes());
                let mapped = mapped.expect("mapped");
                let cached = cached.expect("cached");
                prop_assert!(
                    compare_epochs(&cached.descriptor, &mapped.descriptor) != Recency::Older
                );
            }
        }
    }
}
