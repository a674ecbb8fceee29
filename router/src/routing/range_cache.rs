//! What the router knows about ranges: which one holds a key, and who leads it. Pure.
//!
//! Descriptions of ranges come from the placement driver's stream and from stores that refuse a request, in any order and
//! of any age. The rule that makes sense of them is one sentence: **a key's route is the newest description seen that
//! covers it.** Bounds versions grow along the history of every key (a split gives both halves a larger version than the
//! parent, a merge a larger one than either side), so "newest" is well defined wherever two descriptions overlap.
//!
//! A newer description therefore covers an older one only where they overlap; what the older one held beyond that stays
//! as a *remnant*. A remnant may be out of date, and that is harmless: the range it names answers with its epoch, from
//! which the router learns better. Without remnants, hearing of the left half of a split would leave a hole over the
//! right half, and no way to ask for it while the placement driver is down.
//!
//! For the same reason nothing is ever taken out: what holds the keys of a range that is no more is newer, and covers it.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use holdfast_common::proto::kv::Target;
use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;

/// Where requests for the keys of [`Route::span`] go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// The store that leads it, if known. Always one that holds a replica.
    pub leader: Option<StoreId>,
    /// The range, as last heard of.
    pub descriptor: Arc<Descriptor>,
    /// The keys this route is for: all of the descriptor's span, or what newer descriptions left of it.
    pub span: Span,
}

impl Route {
    pub(crate) fn new(span: Span, descriptor: Arc<Descriptor>, leader: Option<StoreId>) -> Self {
        Self {
            leader,
            descriptor,
            span,
        }
    }

    /// What a request names to have its epoch checked.
    pub fn target(&self) -> Target {
        Target {
            range: self.descriptor.id,
            bounds: self.descriptor.epoch.bounds,
        }
    }
}

/// The routes of the whole key space, as far as known.
///
/// Invariant (`RangeCache::validate`): routes are keyed by the start of their span, do not overlap, lie within their
/// descriptor's span, and name as leader only a store with a replica.
#[derive(Clone, Debug, Default)]
pub struct RangeCache {
    routes: BTreeMap<Bytes, Arc<Route>>,
}

impl RangeCache {
    /// The route for `key`.
    pub fn lookup(&self, key: &[u8]) -> Option<&Arc<Route>> {
        let (_, route) = self
            .routes
            .range::<[u8], _>((Unbounded, Included(key)))
            .next_back()?;
        route.span.contains(key).then_some(route)
    }

    /// The route for the keys just before `end`, which is exclusive and empty for the end of the key space: where a
    /// reverse scan begins.
    pub fn lookup_before(&self, end: &[u8]) -> Option<&Arc<Route>> {
        let bound = if end.is_empty() { Unbounded } else { Excluded(end) };
        let (_, route) = self.routes.range::<[u8], _>((Unbounded, bound)).next_back()?;
        let reaches = route.span.end().is_empty() || (!end.is_empty() && &route.span.end()[..] >= end);
        reaches.then_some(route)
    }

    /// Number of routes.
    pub fn len(&self) -> usize {
        self.routes.len()
    }

    /// All routes, in the order of their keys.
    pub fn routes(&self) -> impl Iterator<Item = &Route> {
        self.routes.values().map(|route| &**route)
    }

    /// Whether nothing is known at all.
    pub fn is_empty(&self) -> bool {
        self.routes.is_empty()
    }

    /// Takes in a description of a range, and its leader if the teller knows it. Returns whether anything changed.
    ///
    /// A range whose leader is not told keeps its present one, and a range born of a split is presumed to be led where
    /// the parent was.
    pub fn insert(&mut self, descriptor: Descriptor, leader: Option<StoreId>) -> bool {
        let descriptor = Arc::new(descriptor);
        let leader = leader.filter(|store| descriptor.replica_on(*store).is_some());
        let mut changed = false;
        // The part of the new span that has no newer route begins here; none when all of it is dealt with.
        let mut uncovered = Some(descriptor.span.start().clone());
        for old in self.overlapping(&descriptor.span) {
            let age = age(&old.descriptor, &descriptor);
            if age == Age::Same && leader.is_some() && leader != old.leader {
                self.put(Route {
                    leader,
                    ..Route::clone(&old)
                });
                changed = true;
            }
            if age == Age::Older {
                self.keep_remnants(&old, &descriptor.span);
                let leader = leader
                    .or(old.leader)
                    .filter(|store| descriptor.replica_on(*store).is_some());
                let piece = old.span.intersection(&descriptor.span);
                changed |= self.put_piece(piece, &descriptor, leader);
            }
            let gap = uncovered.and_then(|from| Span::new(from, old.span.start().clone()).ok());
            changed |= self.put_piece(gap.filter(|_| !old.span.start().is_empty()), &descriptor, leader);
            uncovered = (!old.span.end().is_empty()).then(|| old.span.end().clone());
        }
        let rest = uncovered.and_then(|from| Span::new(from, descriptor.span.end().clone()).ok());
        changed |= self.put_piece(rest, &descriptor, leader);
        if changed {
            self.join_pieces(&descriptor);
        }
        changed
    }

    /// Notes that `leader` leads `range`, as far as the routes in `span` go. Returns whether that is news.
    pub fn set_leader(&mut self, range: RangeId, span: &Span, leader: StoreId) -> bool {
        self.update_leader(range, span, |route| {
            if route.descriptor.replica_on(leader).is_some() {
                Some(leader)
            } else {
                route.leader
            }
        })
    }

    /// Notes that `store` does not lead `range` or does not answer. Returns whether that is news.
    pub fn clear_leader(&mut self, range: RangeId, span: &Span, store: StoreId) -> bool {
        self.update_leader(range, span, |route| {
            route.leader.filter(|leader| *leader != store)
        })
    }

    /// Checks the invariant, for tests.
    #[cfg(test)]
    pub fn validate(&self) {
        let mut last: Option<&Route> = None;
        for (start, route) in &self.routes {
            assert_eq!(start, route.span.start());
            assert!(
                route.descriptor.span.covers(&route.span),
                "a route lies within its range"
            );
            assert!(
                route
                    .leader
                    .is_none_or(|leader| route.descriptor.replica_on(leader).is_some())
            );
            if let Some(last) = last {
                assert!(
                    !last.span.end().is_empty() && last.span.end() <= route.span.start(),
                    "routes do not overlap"
                );
            }
            last = Some(route);
        }
    }

    /// The routes that share a key with `span`, in order.
    fn overlapping(&self, span: &Span) -> Vec<Arc<Route>> {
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
        leader: impl Fn(&Route) -> Option<StoreId>,
    ) -> bool {
        let mut changed = false;
        for route in self.overlapping(span) {
            let leader = leader(&route);
            if route.descriptor.id == range && leader != route.leader {
                self.put(Route {
                    leader,
                    ..Route::clone(&route)
                });
                changed = true;
            }
        }
        changed
    }

    /// Keeps what a route has on either side of `hole`. If that is nothing on the left, it stays until what fills the hole takes its place.
    fn keep_remnants(&mut self, old: &Route, hole: &Span) {
        let left = Span::new(old.span.start().clone(), hole.start().clone());
        let right = Span::new(hole.end().clone(), old.span.end().clone());
        if let Ok(span) = left
            && !hole.start().is_empty()
        {
            self.put(Route::new(span, old.descriptor.clone(), old.leader));
        }
        if let Ok(span) = right
            && !hole.end().is_empty()
        {
            self.put(Route::new(span, old.descriptor.clone(), old.leader));
        }
    }

    fn put_piece(
        &mut self,
        piece: Option<Span>,
        descriptor: &Arc<Descriptor>,
        leader: Option<StoreId>,
    ) -> bool {
        let Some(span) = piece else { return false };
        self.put(Route::new(span, descriptor.clone(), leader));
        true
    }

    fn put(&mut self, route: Route) {
        let start = route.span.start().clone();
        self.routes.insert(start, Arc::new(route));
    }

    /// Joins the neighbouring pieces of one description into one route, so that a range has one leader.
    fn join_pieces(&mut self, descriptor: &Arc<Descriptor>) {
        let mut joined: Option<Route> = None;
        for piece in self.overlapping(&descriptor.span) {
            if age(&piece.descriptor, descriptor) != Age::Same {
                continue;
            }
            match &mut joined {
                Some(route) if route.span.end() == piece.span.start() => {
                    self.routes.remove(&piece.span.start()[..]);
                    let Ok(span) = Span::new(route.span.start().clone(), piece.span.end().clone()) else {
                        continue;
                    };
                    *route = Route::new(span, route.descriptor.clone(), route.leader.or(piece.leader));
                    self.put(route.clone());
                }
                _ => joined = Some(Route::clone(&piece)),
            }
        }
    }
}

/// How one description relates to another that covers some of the same keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Age {
    Older,
    Same,
    Newer,
}

/// How old `this` is, compared to `that`. Along a key's history bounds versions grow; within one bounds version it is one
/// range, whose membership version grows.
fn age(this: &Descriptor, that: &Descriptor) -> Age {
    let (this_epoch, that_epoch) = (this.epoch, that.epoch);
    match (this_epoch.bounds, this_epoch.membership).cmp(&(that_epoch.bounds, that_epoch.membership)) {
        std::cmp::Ordering::Less => Age::Older,
        std::cmp::Ordering::Equal if this.id == that.id => Age::Same,
        // Two ranges can't own a key at one version. If a broken peer says so, the last word counts.
        std::cmp::Ordering::Equal => Age::Older,
        std::cmp::Ordering::Greater => Age::Newer,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_common::types::ids::ReplicaId;
    use holdfast_common::types::range::{Epoch, Replica, Role};
    use proptest::prelude::*;

    use super::*;

    /// A range on stores 1 to 3.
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
        Span::new(start.to_owned(), end.to_owned()).expect("a span")
    }

    fn range_of(cache: &RangeCache, key: &str) -> Option<u64> {
        cache.lookup(key.as_bytes()).map(|route| route.descriptor.id.0)
    }

    #[test]
    fn a_key_is_looked_up_by_the_span_that_holds_it() {
        let mut cache = RangeCache::default();
        assert_eq!(range_of(&cache, "a"), None);
        cache.insert(descriptor(1, "", "g", 2, 1), None);
        cache.insert(descriptor(2, "m", "", 2, 1), None);
        cache.validate();
        assert_eq!(range_of(&cache, "a"), Some(1));
        assert_eq!(range_of(&cache, "g"), None, "an end is exclusive");
        assert_eq!(range_of(&cache, "m"), Some(2));
        assert_eq!(range_of(&cache, "zzz"), Some(2));
    }

    #[test]
    fn a_reverse_scan_begins_at_the_route_before_its_end() {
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
        assert_eq!(before("p"), None, "nothing is known of [m, p)");
        assert_eq!(before("m"), Some(2));
        assert_eq!(before("g"), Some(1));
        assert_eq!(before("a"), Some(1));
    }

    #[test]
    fn older_news_changes_nothing() {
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
    fn the_left_half_of_a_split_leaves_a_way_to_the_right_half() {
        let mut cache = RangeCache::default();
        cache.insert(descriptor(1, "", "", 1, 1), Some(StoreId(2)));
        cache.insert(descriptor(1, "", "m", 2, 1), None);
        cache.validate();
        let right = cache.lookup(b"z").expect("a remnant");
        assert_eq!(
            right.target(),
            Target {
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
            "led where the parent was"
        );
        assert_eq!(cache.len(), 2);
    }

    #[test]
    fn a_merge_swallows_both_sides() {
        let mut cache = RangeCache::default();
        cache.insert(descriptor(1, "", "m", 2, 1), Some(StoreId(1)));
        cache.insert(descriptor(2, "m", "", 2, 1), Some(StoreId(2)));
        cache.insert(descriptor(1, "", "", 3, 1), Some(StoreId(3)));
        cache.validate();
        assert_eq!(cache.len(), 1, "pieces of one description are joined");
        assert_eq!(cache.lookup(b"q").expect("a route").leader, Some(StoreId(3)));
    }

    #[test]
    fn a_late_parent_fills_only_what_is_unknown() {
        let mut cache = RangeCache::default();
        cache.insert(descriptor(3, "g", "m", 4, 1), None);
        cache.insert(descriptor(1, "", "", 1, 1), None);
        cache.validate();
        assert_eq!(range_of(&cache, "a"), Some(1));
        assert_eq!(range_of(&cache, "h"), Some(3));
        assert_eq!(range_of(&cache, "z"), Some(1));
    }

    #[test]
    fn leaders_are_set_and_cleared_for_their_range_only() {
        let mut cache = RangeCache::default();
        cache.insert(descriptor(1, "", "m", 2, 1), None);
        let all = Span::everything();
        assert!(cache.set_leader(RangeId(1), &all, StoreId(2)));
        assert!(!cache.set_leader(RangeId(1), &all, StoreId(2)), "no news");
        assert!(!cache.set_leader(RangeId(9), &all, StoreId(1)), "another range");
        assert!(
            !cache.set_leader(RangeId(1), &all, StoreId(9)),
            "a store without a replica"
        );
        assert!(
            !cache.clear_leader(RangeId(1), &all, StoreId(3)),
            "not the leader anyway"
        );
        assert!(cache.clear_leader(RangeId(1), &all, StoreId(2)));
        assert_eq!(cache.lookup(b"a").expect("a route").leader, None);
    }

    #[test]
    fn the_whole_map_covers_all_but_what_is_newer() {
        let mut cache = RangeCache::default();
        cache.insert(descriptor(1, "", "g", 2, 1), Some(StoreId(1)));
        cache.insert(descriptor(2, "g", "m", 2, 1), Some(StoreId(1)));
        // A store told of this split; the driver has not heard of it.
        cache.insert(descriptor(3, "m", "t", 5, 1), Some(StoreId(2)));
        cache.insert(descriptor(1, "", "g", 2, 1), Some(StoreId(3)));
        cache.insert(descriptor(4, "g", "", 4, 1), None);
        cache.validate();
        assert_eq!(range_of(&cache, "h"), Some(4), "range 2 is no more");
        assert_eq!(range_of(&cache, "n"), Some(3), "what is newer than the map stays");
        assert_eq!(range_of(&cache, "z"), Some(4));
        assert_eq!(cache.lookup(b"a").expect("a route").leader, Some(StoreId(3)));
    }

    /// One event in the history of a key space.
    #[derive(Clone, Debug)]
    enum Change {
        Split { which: prop::sample::Index, at: u8 },
        Merge { which: prop::sample::Index },
        Membership { which: prop::sample::Index },
    }

    fn changes() -> impl Strategy<Value = Vec<Change>> {
        let which = || any::<prop::sample::Index>();
        let change = prop_oneof![
            3 => (which(), any::<u8>()).prop_map(|(which, at)| Change::Split { which, at }),
            1 => which().prop_map(|which| Change::Merge { which }),
            1 => which().prop_map(|which| Change::Membership { which }),
        ];
        prop::collection::vec(change, 0..40)
    }

    fn byte_key(byte: u8) -> String {
        // Two hex digits keep the order of bytes.
        if byte == 0 {
            String::new()
        } else {
            format!("{byte:02x}")
        }
    }

    /// Every description that ever was true in a history, oldest first.
    fn history(changes: &[Change]) -> Vec<Descriptor> {
        let mut live = vec![descriptor(1, "", "", 1, 1)];
        let mut ever = live.clone();
        let mut next_id = 2;
        for change in changes {
            match change {
                Change::Split { which, at } => {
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
                    ever.extend([left.clone(), right.clone()]);
                    live.splice(at_index..=at_index, [left, right]);
                }
                Change::Merge { which } if live.len() > 1 => {
                    let at = which.index(live.len() - 1);
                    let (left, right) = (live[at].clone(), live[at + 1].clone());
                    let bounds = left.epoch.bounds.max(right.epoch.bounds) + 1;
                    let (start, end) = (text(left.span.start()), text(right.span.end()));
                    let merged = descriptor(left.id.0, &start, &end, bounds, left.epoch.membership);
                    ever.push(merged.clone());
                    live.splice(at..=at + 1, [merged]);
                }
                Change::Merge { .. } => {}
                Change::Membership { which } => {
                    let at = which.index(live.len());
                    live[at].epoch.membership += 1;
                    ever.push(live[at].clone());
                }
            }
        }
        ever
    }

    fn text(bytes: &Bytes) -> String {
        String::from_utf8(bytes.to_vec()).expect("test keys are text")
    }

    proptest! {
        /// Descriptions of a real history arrive in any order, some twice and some never: a key's route is always the newest
        /// that has arrived among those covering it.
        #[test]
        fn the_route_of_a_key_is_the_newest_description_of_it(
            changes in changes(),
            arrivals in prop::collection::vec(any::<prop::sample::Index>(), 0..60),
        ) {
            let ever = history(&changes);
            let mut cache = RangeCache::default();
            let mut arrived: Vec<&Descriptor> = Vec::new();
            for arrival in arrivals {
                let descriptor = arrival.get(&ever);
                let leader = StoreId(1 + descriptor.epoch.bounds % 4);
                cache.insert(descriptor.clone(), Some(leader));
                arrived.push(descriptor);
                cache.validate();
                for byte in 0..=255u8 {
                    let key = format!("{byte:02x}");
                    let newest = arrived
                        .iter()
                        .filter(|descriptor| descriptor.span.contains(key.as_bytes()))
                        .max_by_key(|descriptor| (descriptor.epoch.bounds, descriptor.epoch.membership));
                    let route = cache.lookup(key.as_bytes());
                    prop_assert_eq!(route.map(|route| &*route.descriptor), newest.copied());
                }
            }
        }

        /// Looking up before an end agrees with looking up the keys just below it.
        #[test]
        fn both_ways_to_look_up_agree(changes in changes(), arrivals in prop::collection::vec(any::<prop::sample::Index>(), 0..20)) {
            let ever = history(&changes);
            let mut cache = RangeCache::default();
            for arrival in arrivals {
                cache.insert(arrival.get(&ever).clone(), None);
            }
            for byte in 1..=255u8 {
                let end = format!("{byte:02x}");
                // The largest key below it among those that end in many 0xff.
                let below = [format!("{:02x}", byte - 1).as_bytes(), &[0xff; 4]].concat();
                prop_assert_eq!(cache.lookup_before(end.as_bytes()), cache.lookup(&below));
            }
            prop_assert_eq!(cache.lookup_before(b""), cache.lookup(&[0xff; 8]));
        }

        /// Whatever came before, the whole map leaves no hole, and nothing that is older than it.
        #[test]
        fn a_whole_map_tiles_the_key_space(changes in changes(), arrivals in prop::collection::vec(any::<prop::sample::Index>(), 0..20), known in 0..40usize) {
            let ever = history(&changes);
            let map_is_from = history(&changes[..known.min(changes.len())]);
            let mut cache = RangeCache::default();
            for arrival in arrivals {
                cache.insert(arrival.get(&ever).clone(), None);
            }
            let mut map = RangeCache::default();
            for descriptor in map_is_from {
                map.insert(descriptor, None);
            }
            for route in map.routes() {
                cache.insert(Descriptor::clone(&route.descriptor), None);
            }
            cache.validate();
            for byte in 0..=255u8 {
                let key = format!("{byte:02x}");
                let (mapped, cached) = (map.lookup(key.as_bytes()), cache.lookup(key.as_bytes()));
                let (mapped, cached) = (mapped.expect("mapped"), cached.expect("cached"));
                prop_assert!(age(&cached.descriptor, &mapped.descriptor) != Age::Older);
            }
        }
    }
}
