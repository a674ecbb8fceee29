//! The range map: the placement driver's routing table from keys to range descriptors. Performs no
//! I/O.
//!
//! Each range's own Raft group is the source of truth. The map learns descriptors from replica
//! reports through [`RangeMap::update`]. Reports arrive in any order and with any delay; two rules
//! make the order irrelevant:
//!
//! - *Each part of a descriptor has its own version.* The span changes only with [`Epoch::bounds`]
//!   and the replicas only with [`Epoch::membership`]. If a report is newer in one and older in the
//!   other, only the newer part is used.
//! - *A key belongs to the range with the highest bounds version that was reported to contain it.*
//!   Every split and merge gives its output ranges a higher version than its inputs, so the
//!   versions of a key's successive owners strictly increase. A range whose start key was reported
//!   in a range with a higher version no longer exists.
//!
//! The two halves of a split are reported separately, so the map can briefly have a hole (the left
//! half has shrunk but the right half is unknown) or an overlap (the right half is known but the
//! left has not shrunk). A key in a hole has no owner. A key in an overlap belongs to the range
//! that starts last, which is the newer one because a split never moves a range's start key.
//!
//! The system range (the sequencer) owns no user key, so the map keeps it apart. Lookups by key,
//! [`RangeMap::iter`] and the counts cover only user ranges.
//!
//! # Example
//! Range 1 splits at `m`, and the new range 2 is later merged back. `v` is the bounds version.
//!
//! ```text
//! report          map afterwards
//! 1 [a, z) v0     1 [a, z) v0
//! 2 [m, z) v1     1 [a, z) v0, 2 [m, z) v1    overlap: keys from `m` go to range 2
//! 1 [a, m) v1     1 [a, m) v1, 2 [m, z) v1
//! 1 [a, z) v0     unchanged                   a lagging replica: v0 is not newer than v1
//! 1 [a, z) v3     1 [a, z) v3                 the merge: range 2 starts inside a newer range
//! 2 [m, z) v2     unchanged                   a late report: `m` has an owner at v3
//! ```
//!
//! If the second and third reports are swapped, `[m, z)` is a hole between them instead.
//!
//! [`Epoch::bounds`]: holdfast_common::types::range::Epoch::bounds
//! [`Epoch::membership`]: holdfast_common::types::range::Epoch::membership

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;

use bytes::Bytes;
use holdfast_common::types::ids::{IdHash, RangeId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;
use serde::{Deserialize, Serialize, Serializer};

/// The latest known descriptor of every range.
///
/// Invariants, which debug builds assert: every range is indexed by its start key; no two
/// ranges have the same start key; no range starts inside another with an equal or higher bounds
/// version.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "StoredMap")]
pub struct RangeMap {
    /// A hash map, because iterating in key order looks up every range by ID.
    #[serde(serialize_with = "serialize_sorted")]
    ranges: HashMap<RangeId, Descriptor, IdHash>,
    by_start: BTreeMap<Bytes, RangeId>,
    system: Option<Descriptor>,
    /// Start keys of the few ranges that overlap the next range. Only these can contain a key
    /// without being the last range that starts at or before it.
    #[serde(skip)]
    overlapping: BTreeSet<Bytes>,
}

/// Serializes the ranges in ID order, so that equal maps have equal encodings.
fn serialize_sorted<S: Serializer>(
    ranges: &HashMap<RangeId, Descriptor, IdHash>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    BTreeMap::from_iter(ranges).serialize(serializer)
}

/// The serialized fields of a [`RangeMap`].
#[derive(Deserialize)]
struct StoredMap {
    /// Not a `HashMap`, which serde would preallocate from the unverified length prefix.
    ranges: BTreeMap<RangeId, Descriptor>,
    by_start: BTreeMap<Bytes, RangeId>,
    system: Option<Descriptor>,
}

impl From<StoredMap> for RangeMap {
    fn from(stored: StoredMap) -> Self {
        let mut map = Self {
            ranges: stored.ranges.into_iter().collect(),
            by_start: stored.by_start,
            system: stored.system,
            overlapping: BTreeSet::new(),
        };
        map.overlapping = map.filter_overlapping(map.by_start.keys());
        map
    }
}

/// Effect of merging one descriptor into the map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MapUpdate {
    /// True if the reported range was added or updated.
    pub changed: bool,
    /// Ranges that were superseded and removed.
    pub removed: Vec<RangeId>,
}

/// A violated invariant of the map. Always indicates a bug.
#[cfg(any(test, debug_assertions))]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MapInvariantError {
    /// The index and the ranges disagree.
    #[error("range {0} is not indexed by its start key")]
    NotIndexed(RangeId),
    /// A range starts inside a newer range.
    #[error("range {0} starts inside the newer range {1}")]
    Shadowed(RangeId, RangeId),
}

impl RangeMap {
    /// Merges the newer parts of a reported descriptor into the map.
    pub fn update(&mut self, reported: &Descriptor) -> MapUpdate {
        let mut update = MapUpdate::default();
        if !self.would_update(reported) {
            return update;
        }
        update.changed = true;

        // The system range never splits or merges, so only its membership can be newer.
        if reported.span.is_system() {
            self.system = Some(reported.clone());
            return update;
        }

        // Keep any part of the known descriptor that is newer than the report's.
        let merged = match self.ranges.get(&reported.id) {
            Some(current) => self.merge_descriptors(current, reported),
            None => reported.clone(),
        };
        if let Some(current) = self.ranges.get(&reported.id) {
            debug_assert!(current.epoch.bounds <= merged.epoch.bounds);
            debug_assert!(current.epoch.membership <= merged.epoch.membership);
            self.by_start.remove(current.span.start());
        }

        // No report states that a range was merged away. The only evidence is a range with a higher
        // bounds version that covers its start key.
        update.removed = self.superseded_by(&merged);
        for id in &update.removed {
            if let Some(removed) = self.ranges.remove(id) {
                self.by_start.remove(removed.span.start());
            }
        }

        let start = merged.span.start().clone();
        self.by_start.insert(start.clone(), merged.id);
        self.ranges.insert(merged.id, merged);

        // Only this range and its predecessor can have begun to overlap their successors.
        let affected = self.by_start.range(..=start).rev().take(2);
        let candidates = affected.map(|(start, _)| start).chain(&self.overlapping);
        self.overlapping = self.filter_overlapping(candidates);
        update
    }

    /// Returns true if [`RangeMap::update`] would change the map.
    pub fn would_update(&self, reported: &Descriptor) -> bool {
        if reported.voters().next().is_none() {
            // An uninitialized replica, waiting for its first snapshot, has no valid descriptor.
            return false;
        }
        let is_system = reported.span.is_system();
        match self.get(reported.id) {
            Some(current) if current.span.is_system() != is_system => false,
            Some(current) if is_system => reported.epoch.membership > current.epoch.membership,

            // There is only one system range. A report of a second one is ignored.
            None if is_system => self.system.is_none(),
            Some(current) => {
                reported.epoch.membership > current.epoch.membership
                    || self.has_newer_bounds(current, reported)
            }

            // An unknown range is either new, or was merged away and must not reappear.
            None => !self.is_superseded(reported),
        }
    }

    /// Returns the user range or the system range with this ID.
    pub fn get(&self, id: RangeId) -> Option<&Descriptor> {
        let system = self.system().filter(|system| system.id == id);
        system.or_else(|| self.ranges.get(&id))
    }

    /// Returns the system range, once a store has reported it.
    pub fn system(&self) -> Option<&Descriptor> {
        self.system.as_ref()
    }

    /// Returns true if this is the ID of the system range.
    pub fn is_system(&self, id: RangeId) -> bool {
        self.system().is_some_and(|system| system.id == id)
    }

    /// Iterates over the system range, and then the user ranges in key order.
    pub fn iter_with_system(&self) -> impl Iterator<Item = &Descriptor> {
        self.system.iter().chain(self.iter())
    }

    /// Returns the range that contains `key`, or `None` if the key is in a hole.
    pub fn find(&self, key: &[u8]) -> Option<&Descriptor> {
        let up_to = (Bound::Unbounded, Bound::Included(key));
        let (_, nearest) = self.by_start.range::<[u8], _>(up_to).next_back()?;
        self.ranges
            .get(nearest)
            .filter(|range| range.span.contains(key))
    }

    /// Iterates over the user ranges in key order.
    pub fn iter(&self) -> impl Iterator<Item = &Descriptor> {
        self.by_start.values().filter_map(|id| self.ranges.get(id))
    }

    /// Iterates in key order over the ranges that start at or after `start`.
    pub fn iter_from(&self, start: &[u8]) -> impl Iterator<Item = &Descriptor> {
        let from = (Bound::Included(start), Bound::Unbounded);
        self.by_start
            .range::<[u8], _>(from)
            .filter_map(|(_, id)| self.ranges.get(id))
    }

    /// Returns true if a user range or the system range has a replica on `store`.
    pub fn has_replica_on(&self, store: StoreId) -> bool {
        self.iter_with_system()
            .any(|range| range.replica_on(store).is_some())
    }

    /// Returns the number of known user ranges.
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Returns true if no user range is known yet.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the span that a range still owns. It ends at the start of any range split off from
    /// it, even if the range itself has not reported the split yet.
    pub fn effective_span(&self, range: &Descriptor) -> Span {
        let after = (Bound::Excluded(&range.span.start()[..]), Bound::Unbounded);
        match self.by_start.range::<[u8], _>(after).next() {
            Some((next, _)) if range.span.contains(next) => {
                Span::new(range.span.start().clone(), next.clone())
                    .unwrap_or_else(|_| range.span.clone())
            }
            _ => range.span.clone(),
        }
    }

    /// Returns the spans without a known owner, in key order.
    pub fn holes(&self) -> Vec<Span> {
        let mut holes = Vec::new();
        // Expected start of the next range, or `None` at the end of the key space.
        let mut expected = Some(Bytes::new());
        for range in self.iter() {
            let Some(from) = expected else { break };
            holes.extend(
                (from < *range.span.start())
                    .then(|| Span::new(from, range.span.start().clone()).ok())
                    .flatten(),
            );
            let end = if self.overlapping.contains(range.span.start()) {
                self.effective_span(range).end().clone()
            } else {
                range.span.end().clone()
            };
            expected = (!end.is_empty()).then_some(end);
        }
        holes.extend(expected.and_then(|from| Span::new(from, Bytes::new()).ok()));
        holes
    }

    /// Checks the invariants.
    ///
    /// # Errors
    /// Returns the first violation.
    #[cfg(any(test, debug_assertions))]
    pub fn validate(&self) -> Result<(), MapInvariantError> {
        if let Some((_, id)) = self.by_start.iter().find(|(start, id)| {
            self.ranges
                .get(id)
                .is_none_or(|range| range.span.start() != *start)
        }) {
            return Err(MapInvariantError::NotIndexed(*id));
        }
        for range in self.ranges.values() {
            if self.by_start.get(range.span.start()) != Some(&range.id) {
                return Err(MapInvariantError::NotIndexed(range.id));
            }
            if let Some(newer) = self
                .other_owner_of_start(range)
                .filter(|other| other.epoch.bounds >= range.epoch.bounds)
            {
                return Err(MapInvariantError::Shadowed(range.id, newer.id));
            }
        }
        Ok(())
    }

    /// Returns true if another, later range owns the start key of `reported`. The descriptor is
    /// then a stale report of a range that was merged away.
    fn is_superseded(&self, reported: &Descriptor) -> bool {
        self.other_owner_of_start(reported)
            .is_some_and(|other| other.epoch.bounds >= reported.epoch.bounds)
    }

    fn has_newer_bounds(&self, current: &Descriptor, reported: &Descriptor) -> bool {
        reported.epoch.bounds > current.epoch.bounds && !self.is_superseded(reported)
    }

    /// Returns `current` with each part replaced that is newer in `reported`.
    fn merge_descriptors(&self, current: &Descriptor, reported: &Descriptor) -> Descriptor {
        let mut merged = current.clone();
        if self.has_newer_bounds(current, reported) {
            merged.span = reported.span.clone();
            merged.epoch.bounds = reported.epoch.bounds;
        }
        if reported.epoch.membership > current.epoch.membership {
            merged.replicas = reported.replicas.clone();
            merged.epoch.membership = reported.epoch.membership;
        }
        merged
    }

    /// Returns the known ranges that `newer` supersedes.
    fn superseded_by(&self, newer: &Descriptor) -> Vec<RangeId> {
        let inside = self
            .iter_from(newer.span.start())
            .take_while(|other| newer.span.contains(other.span.start()));
        let replaced =
            inside.filter(|other| other.id != newer.id && other.epoch.bounds < newer.epoch.bounds);
        replaced.map(|other| other.id).collect()
    }

    /// Returns another range that contains the start key of `range`, if any. If several do, returns
    /// the one that starts last, which by the invariants is the newest.
    fn other_owner_of_start(&self, range: &Descriptor) -> Option<&Descriptor> {
        let start = &range.span.start()[..];
        let up_to = (Bound::Unbounded, Bound::Included(start));
        let overlapping = self.overlapping.range::<[u8], _>(up_to).rev();
        let overlapping = overlapping.filter_map(|key| self.find(key));
        let mut candidates = self.find(start).into_iter().chain(overlapping);
        candidates.find(|other| other.id != range.id && other.span.contains(start))
    }

    /// Returns those of `starts` at which a range starts that overlaps the next range.
    fn filter_overlapping<'a>(&self, starts: impl Iterator<Item = &'a Bytes>) -> BTreeSet<Bytes> {
        let ranges = starts.filter_map(|start| self.ranges.get(self.by_start.get(start)?));
        ranges
            .filter(|range| self.effective_span(range) != range.span)
            .map(|range| range.span.start().clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    //! Range map tests. Given a cluster's whole history in any order and with duplicates, the map
    //! must converge to the final state.

    use holdfast_common::proto;
    use holdfast_common::types::ids::{ReplicaId, StoreId};
    use holdfast_common::types::key::Key;
    use holdfast_common::types::range::{Epoch, Replica, Role};
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    fn range(id: u64, start: &str, end: &str, bounds: u64, membership: u64) -> Descriptor {
        let replica = Replica {
            id: ReplicaId(100 * id + membership),
            store: StoreId(1),
            role: Role::Voter,
        };
        Descriptor {
            id: RangeId(id),
            span: Span::new(start.to_owned(), end.to_owned()).unwrap(),
            epoch: Epoch { bounds, membership },
            replicas: vec![replica],
        }
    }

    fn map(reported: &[Descriptor]) -> RangeMap {
        let mut map = RangeMap::default();
        for range in reported {
            map.update(range);
            map.validate().unwrap();
        }
        map
    }

    fn spans(map: &RangeMap) -> Vec<String> {
        map.iter()
            .map(|range| format!("{}{}", range.id, map.effective_span(range)))
            .collect()
    }

    #[test]
    fn split_halves_can_be_reported_in_either_order() {
        let whole = range(1, "a", "z", 1, 1);
        let left = range(1, "a", "m", 2, 1);
        let right = range(2, "m", "z", 2, 5);

        let right_first = map(&[whole.clone(), right.clone()]);
        assert_eq!(spans(&right_first), ["1[a, m)", "2[m, z)"]);
        assert_eq!(right_first.find(b"x").unwrap().id, RangeId(2));

        let left_first = map(&[whole.clone(), left.clone()]);
        assert_eq!(spans(&left_first), ["1[a, m)"]);
        assert_eq!(left_first.find(b"x"), None);
        assert_eq!(
            left_first
                .holes()
                .iter()
                .map(Span::to_string)
                .collect::<Vec<_>>(),
            ["[, a)", "[m, ∞)"]
        );

        let expected = map(&[left.clone(), right.clone()]);
        assert_eq!(map(&[whole.clone(), left.clone(), right.clone()]), expected);
        assert_eq!(map(&[whole, right, left]), expected);
    }

    #[test]
    fn stale_report_does_not_undo_a_split() {
        let whole = range(1, "a", "z", 1, 1);
        let left = range(1, "a", "m", 2, 1);
        let right = range(2, "m", "z", 2, 5);
        let mut map = map(&[left, right]);
        let before = map.clone();
        assert_eq!(map.update(&whole), MapUpdate::default());
        assert_eq!(map, before);
    }

    #[test]
    fn bounds_and_membership_are_versioned_separately() {
        let mut map = map(&[range(1, "a", "z", 1, 7)]);
        // A replica with stale membership reports a split.
        map.update(&range(1, "a", "m", 2, 3));
        let stored = map.get(RangeId(1)).unwrap();
        assert_eq!(
            (stored.epoch, stored.replicas[0].id),
            (
                Epoch {
                    bounds: 2,
                    membership: 7
                },
                ReplicaId(107)
            )
        );
        assert_eq!(stored.span.end(), &Bytes::from_static(b"m"));
    }

    #[test]
    fn merged_range_is_not_resurrected() {
        let left = range(1, "a", "m", 2, 1);
        let right = range(2, "m", "z", 4, 5);
        let merged = range(1, "a", "z", 5, 1);
        let mut map = map(&[left, right.clone()]);
        assert_eq!(map.update(&merged).removed, [RangeId(2)]);
        assert_eq!(map.update(&right), MapUpdate::default());
        assert_eq!(spans(&map), ["1[a, z)"]);
    }

    #[test]
    fn range_supersedes_reports_beyond_a_newer_range_inside_it() {
        let map = map(&[range(1, "a", "z", 5, 1), range(3, "f", "g", 7, 1)]);
        assert!(!map.would_update(&range(2, "m", "z", 4, 1)));
        assert!(map.would_update(&range(4, "m", "z", 7, 1)));
    }

    #[test]
    fn uninitialized_replica_is_ignored() {
        let mut empty = range(1, "", "", 0, 0);
        empty.replicas.clear();
        assert!(map(&[empty]).is_empty());
    }

    /// A change to the ranges of the model cluster.
    #[derive(Clone, Debug)]
    enum Event {
        Split { target: Index, at: u8 },
        Merge { target: Index },
        ChangeMembers { target: Index },
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            3 => (any::<Index>(), any::<u8>()).prop_map(|(target, at)| Event::Split { target, at }),
            1 => any::<Index>().prop_map(|target| Event::Merge { target }),
            2 => any::<Index>().prop_map(|target| Event::ChangeMembers { target }),
        ]
    }

    /// Model cluster: the current ranges in key order, and every descriptor that ever existed.
    struct Cluster {
        current: Vec<Descriptor>,
        history: Vec<Descriptor>,
        next_id: u64,
    }

    impl Cluster {
        fn from_events(events: &[Event]) -> Self {
            let first = range(1, "", "", 1, 1);
            let mut cluster = Self {
                current: vec![first.clone()],
                history: vec![first],
                next_id: 2,
            };
            for event in events {
                cluster.apply(event);
                cluster.history.extend(cluster.current.clone());
            }
            cluster
        }

        fn apply(&mut self, event: &Event) {
            let count = self.current.len();
            match event {
                Event::Split { target, at } => {
                    let i = target.index(count);
                    let Some((left, right)) =
                        self.current[i].span.split_at(&Key::new(vec![*at]).unwrap())
                    else {
                        return;
                    };
                    let mut new_range = self.current[i].clone();
                    self.current[i].span = left;
                    self.current[i].epoch.bounds += 1;
                    (new_range.id, new_range.span) = (RangeId(self.next_id), right);
                    new_range.epoch = Epoch {
                        bounds: self.current[i].epoch.bounds,
                        membership: 5,
                    };
                    self.next_id += 1;
                    self.current.insert(i + 1, new_range);
                }
                Event::Merge { target } if count > 1 => {
                    let i = target.index(count - 1);
                    let right = self.current.remove(i + 1);
                    let left = &mut self.current[i];
                    left.span =
                        Span::new(left.span.start().clone(), right.span.end().clone()).unwrap();
                    left.epoch.bounds = left.epoch.bounds.max(right.epoch.bounds) + 1;
                }
                Event::Merge { .. } => {}
                Event::ChangeMembers { target } => {
                    let range = &mut self.current[target.index(count)];
                    range.epoch.membership += 3;
                    range.replicas[0].id = ReplicaId(range.id.0 * 1_000 + range.epoch.membership);
                }
            }
        }
    }

    proptest! {
        #[test]
        fn map_converges_for_any_report_order(
            events in prop::collection::vec(event(), 1..40),
            order in prop::collection::vec(any::<Index>(), 0..200),
        ) {
            let cluster = Cluster::from_events(&events);
            let mut map = RangeMap::default();
            let old = order
                .iter()
                .map(|index| &cluster.history[index.index(cluster.history.len())]);
            for reported in old.chain(&cluster.current).chain(&cluster.history) {
                let before = map.clone();
                let update = map.update(reported);
                map.validate()
                    .map_err(|error| TestCaseError::fail(error.to_string()))?;
                prop_assert_eq!(update.changed, before != map);
                // Decoding rebuilds the index of overlaps, which `update` maintains incrementally.
                let decoded: RangeMap = proto::decode(&proto::encode(&map)).unwrap();
                prop_assert_eq!(&decoded, &map);
                for previous in before.iter() {
                    // A known range is either reported as removed or keeps at least its epoch.
                    let now = map.get(previous.id);
                    prop_assert!(now.map_or(
                        update.removed.contains(&previous.id),
                        |now| now.epoch.is_at_least(previous.epoch)
                    ));
                }
            }
            prop_assert_eq!(map.iter().cloned().collect::<Vec<_>>(), cluster.current);
            prop_assert_eq!(map.holes(), Vec::new());
        }

        #[test]
        fn without_merges_lookup_never_returns_an_older_owner(
            events in prop::collection::vec(event(), 1..30),
            reports in prop::collection::vec(any::<Index>(), 1..30),
            key in any::<u8>(),
        ) {
            let splits: Vec<_> = events
                .into_iter()
                .filter(|event| matches!(event, Event::Split { .. }))
                .collect();
            let cluster = Cluster::from_events(&splits);
            let mut map = RangeMap::default();
            let mut newest: Option<&Descriptor> = None;
            for index in &reports {
                let reported = &cluster.history[index.index(cluster.history.len())];
                map.update(reported);
                if reported.span.contains(&[key])
                    && newest.is_none_or(|newest| newest.epoch.bounds < reported.epoch.bounds)
                {
                    newest = Some(reported);
                }
            }
            let owner = map.find(&[key]);
            prop_assert!(owner.is_none_or(
                |owner| newest.is_some_and(|newest| owner.epoch.bounds >= newest.epoch.bounds)
            ));
        }
    }
}
