//! The map of the key space: which range holds which keys, as far as it is known. Pure.
//!
//! The truth about a range lies in its own group; the map learns it from what replicas report, in any order and with any
//! delay, by [`RangeMap::observe`]. Two rules make the order of reports irrelevant:
//!
//! - *Each part of a description is taken by its own version.* Bounds change only with [`Epoch::bounds`], membership only
//!   with [`Epoch::membership`], so a report that is newer in one part and older in the other is taken in part.
//! - *A key belongs to the range with the largest bounds version that was seen to hold it.* Every split and merge gives
//!   the ranges that it makes a larger version than those that it takes from, so along the life of one key the versions of
//!   its owners strictly grow. A range whose first key was seen in a range of a larger version no longer exists.
//!
//! The halves of a split are reported apart, so for a moment the map has a hole (the left half has shrunk, the right one is
//! not known yet) or an overlap (the right half is known, the left one has not shrunk yet). A hole is answered by nobody, an
//! overlap by the range that begins last, which is the newer one: a split leaves the beginning of a range where it is.
//!
//! [`Epoch::bounds`]: holdfast_common::types::range::Epoch::bounds
//! [`Epoch::membership`]: holdfast_common::types::range::Epoch::membership

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;
use serde::{Deserialize, Serialize};

/// What is known of all ranges.
///
/// Invariants, checked by [`RangeMap::validate`]: every range is indexed by the beginning of its span; no two begin at the
/// same key; no range begins inside another of an equal or larger bounds version.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RangeMap {
    ranges: BTreeMap<RangeId, Descriptor>,
    by_start: BTreeMap<Bytes, RangeId>,
}

/// What an observation changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Learned {
    /// Whether the observed range is new or was changed.
    pub changed: bool,
    /// Ranges that are no more.
    pub gone: Vec<RangeId>,
}

/// What is wrong with a map; only a bug can cause it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Inconsistency {
    /// The index and the ranges disagree.
    #[error("range {0} is not indexed by the beginning of its span")]
    Index(RangeId),
    /// A range begins where a newer one lies.
    #[error("range {0} begins inside range {1}, which is newer")]
    Shadowed(RangeId, RangeId),
}

impl RangeMap {
    /// Takes from a description what is newer than what is known.
    pub fn observe(&mut self, seen: &Descriptor) -> Learned {
        let mut learned = Learned::default();
        if !self.would_learn(seen) {
            return learned;
        }
        learned.changed = true;
        let merged = match self.ranges.get(&seen.id) {
            Some(known) => self.newer_parts(known, seen),
            None => seen.clone(),
        };
        if let Some(known) = self.ranges.get(&seen.id) {
            self.by_start.remove(known.span.start());
        }
        learned.gone = self.replaced_by(&merged);
        for id in &learned.gone {
            if let Some(gone) = self.ranges.remove(id) {
                self.by_start.remove(gone.span.start());
            }
        }
        self.by_start.insert(merged.span.start().clone(), merged.id);
        self.ranges.insert(merged.id, merged);
        learned
    }

    /// Whether [`RangeMap::observe`] would change anything.
    pub fn would_learn(&self, seen: &Descriptor) -> bool {
        if seen.voters().next().is_none() {
            // A replica that waits for its first snapshot knows nothing of its range.
            return false;
        }
        match self.ranges.get(&seen.id) {
            Some(known) => {
                seen.epoch.membership > known.epoch.membership || self.has_newer_bounds(known, seen)
            }
            None => !self.was_replaced(seen),
        }
    }

    /// The range with this id.
    pub fn get(&self, id: RangeId) -> Option<&Descriptor> {
        self.ranges.get(&id)
    }

    /// The range that holds `key`, unless its owner is not known at present.
    pub fn at(&self, key: &[u8]) -> Option<&Descriptor> {
        let upto = (Bound::Unbounded, Bound::Included(key));
        let (_, nearest) = self.by_start.range::<[u8], _>(upto).next_back()?;
        self.ranges.get(nearest).filter(|range| range.span.contains(key))
    }

    /// Every range, in key order.
    pub fn iter(&self) -> impl Iterator<Item = &Descriptor> {
        self.by_start.values().filter_map(|id| self.ranges.get(id))
    }

    /// The ranges that begin at or after `start`, in key order.
    pub fn iter_from(&self, start: &[u8]) -> impl Iterator<Item = &Descriptor> {
        let from = (Bound::Included(start), Bound::Unbounded);
        self.by_start
            .range::<[u8], _>(from)
            .filter_map(|(_, id)| self.ranges.get(id))
    }

    /// Whether any range has a replica on a store.
    pub fn is_on(&self, store: StoreId) -> bool {
        self.iter().any(|range| range.replica_on(store).is_some())
    }

    /// How many ranges are known.
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Whether no range is known yet.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// The part of its span that a range still holds: a neighbour that was split off it ends it, even if its own word of
    /// the split has not come yet.
    pub fn effective_span(&self, range: &Descriptor) -> Span {
        let after = (Bound::Excluded(&range.span.start()[..]), Bound::Unbounded);
        match self.by_start.range::<[u8], _>(after).next() {
            Some((next, _)) if range.span.contains(next) => {
                Span::new(range.span.start().clone(), next.clone()).unwrap_or_else(|_| range.span.clone())
            }
            _ => range.span.clone(),
        }
    }

    /// The parts of the key space whose owner is not known at present, in order.
    pub fn holes(&self) -> Vec<Span> {
        let mut holes = Vec::new();
        // Where the next range has to begin; none once the end of the key space is reached.
        let mut expected = Some(Bytes::new());
        for range in self.iter() {
            let Some(from) = expected else { break };
            holes.extend(
                (from < *range.span.start())
                    .then(|| Span::new(from, range.span.start().clone()).ok())
                    .flatten(),
            );
            let end = self.effective_span(range).end().clone();
            expected = (!end.is_empty()).then_some(end);
        }
        holes.extend(expected.and_then(|from| Span::new(from, Bytes::new()).ok()));
        holes
    }

    /// Checks the invariants.
    ///
    /// # Errors
    /// The first that does not hold.
    pub fn validate(&self) -> Result<(), Inconsistency> {
        if let Some((_, id)) = self.by_start.iter().find(|(start, id)| {
            self.ranges
                .get(id)
                .is_none_or(|range| range.span.start() != *start)
        }) {
            return Err(Inconsistency::Index(*id));
        }
        for range in self.ranges.values() {
            if self.by_start.get(range.span.start()) != Some(&range.id) {
                return Err(Inconsistency::Index(range.id));
            }
            if let Some(newer) = self
                .holder(range)
                .filter(|other| other.epoch.bounds >= range.epoch.bounds)
            {
                return Err(Inconsistency::Shadowed(range.id, newer.id));
            }
        }
        Ok(())
    }

    /// Whether the first key of a range was seen in another that came to hold it later: then the description is a memory of
    /// a range that was merged away.
    fn was_replaced(&self, seen: &Descriptor) -> bool {
        self.holder(seen)
            .is_some_and(|other| other.epoch.bounds >= seen.epoch.bounds)
    }

    fn has_newer_bounds(&self, known: &Descriptor, seen: &Descriptor) -> bool {
        seen.epoch.bounds > known.epoch.bounds && !self.was_replaced(seen)
    }

    /// `known`, with each part replaced that is newer in `seen`.
    fn newer_parts(&self, known: &Descriptor, seen: &Descriptor) -> Descriptor {
        let mut merged = known.clone();
        if self.has_newer_bounds(known, seen) {
            merged.span = seen.span.clone();
            merged.epoch.bounds = seen.epoch.bounds;
        }
        if seen.epoch.membership > known.epoch.membership {
            merged.replicas = seen.replicas.clone();
            merged.epoch.membership = seen.epoch.membership;
        }
        merged
    }

    /// The known ranges that can't exist any more beside `newer`.
    fn replaced_by(&self, newer: &Descriptor) -> Vec<RangeId> {
        let inside = self
            .iter_from(newer.span.start())
            .take_while(|other| newer.span.contains(other.span.start()));
        let replaced = inside.filter(|other| other.id != newer.id && other.epoch.bounds < newer.epoch.bounds);
        replaced.map(|other| other.id).collect()
    }

    /// The other range that holds the first key of `range`, if one does. If several overlap there, the one that begins
    /// last is the newest, by the invariants.
    fn holder(&self, range: &Descriptor) -> Option<&Descriptor> {
        let start = &range.span.start()[..];
        let upto = (Bound::Unbounded, Bound::Included(start));
        let mut earlier = self
            .by_start
            .range::<[u8], _>(upto)
            .rev()
            .filter_map(|(_, id)| self.ranges.get(id));
        earlier.find(|other| other.id != range.id && other.span.contains(start))
    }
}

#[cfg(test)]
mod tests {
    //! The map is fed the whole history of a cluster in any order, with repetitions, and must end where the cluster is.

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

    fn map(seen: &[Descriptor]) -> RangeMap {
        let mut map = RangeMap::default();
        for range in seen {
            map.observe(range);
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
    fn a_split_may_be_reported_from_either_side_first() {
        let (whole, left, right) = (
            range(1, "a", "z", 1, 1),
            range(1, "a", "m", 2, 1),
            range(2, "m", "z", 2, 5),
        );

        let right_first = map(&[whole.clone(), right.clone()]);
        assert_eq!(spans(&right_first), ["1[a, m)", "2[m, z)"]);
        assert_eq!(right_first.at(b"x").unwrap().id, RangeId(2));

        let left_first = map(&[whole.clone(), left.clone()]);
        assert_eq!(spans(&left_first), ["1[a, m)"]);
        assert_eq!(left_first.at(b"x"), None);
        assert_eq!(
            left_first.holes().iter().map(Span::to_string).collect::<Vec<_>>(),
            ["[, a)", "[m, ∞)"]
        );

        let expected = map(&[left.clone(), right.clone()]);
        assert_eq!(map(&[whole.clone(), left.clone(), right.clone()]), expected);
        assert_eq!(map(&[whole, right, left]), expected);
    }

    #[test]
    fn an_old_report_does_not_undo_a_split() {
        let (whole, left, right) = (
            range(1, "a", "z", 1, 1),
            range(1, "a", "m", 2, 1),
            range(2, "m", "z", 2, 5),
        );
        let mut map = map(&[left, right]);
        let before = map.clone();
        assert_eq!(map.observe(&whole), Learned::default());
        assert_eq!(map, before);
    }

    #[test]
    fn each_part_of_a_description_is_taken_by_its_own_version() {
        let mut map = map(&[range(1, "a", "z", 1, 7)]);
        // A replica that lags in membership tells of a split.
        map.observe(&range(1, "a", "m", 2, 3));
        let known = map.get(RangeId(1)).unwrap();
        assert_eq!(
            (known.epoch, known.replicas[0].id),
            (
                Epoch {
                    bounds: 2,
                    membership: 7
                },
                ReplicaId(107)
            )
        );
        assert_eq!(known.span.end(), &Bytes::from_static(b"m"));
    }

    #[test]
    fn a_merged_range_does_not_come_back() {
        let (left, right, merged) = (
            range(1, "a", "m", 2, 1),
            range(2, "m", "z", 4, 5),
            range(1, "a", "z", 5, 1),
        );
        let mut map = map(&[left, right.clone()]);
        assert_eq!(map.observe(&merged).gone, [RangeId(2)]);
        assert_eq!(map.observe(&right), Learned::default());
        assert_eq!(spans(&map), ["1[a, z)"]);
    }

    #[test]
    fn a_replica_without_a_snapshot_teaches_nothing() {
        let mut empty = range(1, "", "", 0, 0);
        empty.replicas.clear();
        assert!(map(&[empty]).is_empty());
    }

    /// What a cluster may do to its ranges.
    #[derive(Clone, Debug)]
    enum Event {
        Split { which: Index, at: u8 },
        Merge { which: Index },
        ChangeMembers { which: Index },
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            3 => (any::<Index>(), any::<u8>()).prop_map(|(which, at)| Event::Split { which, at }),
            1 => any::<Index>().prop_map(|which| Event::Merge { which }),
            2 => any::<Index>().prop_map(|which| Event::ChangeMembers { which }),
        ]
    }

    /// The ranges as they are, in key order, and every description that was ever true.
    struct Cluster {
        now: Vec<Descriptor>,
        ever: Vec<Descriptor>,
        next: u64,
    }

    impl Cluster {
        fn live(events: &[Event]) -> Self {
            let first = range(1, "", "", 1, 1);
            let mut cluster = Self {
                now: vec![first.clone()],
                ever: vec![first],
                next: 2,
            };
            for event in events {
                cluster.apply(event);
                cluster.ever.extend(cluster.now.clone());
            }
            cluster
        }

        fn apply(&mut self, event: &Event) {
            let count = self.now.len();
            match event {
                Event::Split { which, at } => {
                    let i = which.index(count);
                    let Some((left, right)) = self.now[i].span.split_at(&Key::new(vec![*at]).unwrap()) else {
                        return;
                    };
                    let mut born = self.now[i].clone();
                    self.now[i].span = left;
                    self.now[i].epoch.bounds += 1;
                    (born.id, born.span) = (RangeId(self.next), right);
                    born.epoch = Epoch {
                        bounds: self.now[i].epoch.bounds,
                        membership: 5,
                    };
                    self.next += 1;
                    self.now.insert(i + 1, born);
                }
                Event::Merge { which } if count > 1 => {
                    let i = which.index(count - 1);
                    let right = self.now.remove(i + 1);
                    let left = &mut self.now[i];
                    left.span = Span::new(left.span.start().clone(), right.span.end().clone()).unwrap();
                    left.epoch.bounds = left.epoch.bounds.max(right.epoch.bounds) + 1;
                }
                Event::Merge { .. } => {}
                Event::ChangeMembers { which } => {
                    let range = &mut self.now[which.index(count)];
                    range.epoch.membership += 3;
                    range.replicas[0].id = ReplicaId(range.id.0 * 1_000 + range.epoch.membership);
                }
            }
        }
    }

    proptest! {
        #[test]
        fn whatever_the_order_of_reports_the_map_ends_where_the_cluster_is(
            events in prop::collection::vec(event(), 1..40),
            order in prop::collection::vec(any::<Index>(), 0..200),
        ) {
            let cluster = Cluster::live(&events);
            let mut map = RangeMap::default();
            let old = order.iter().map(|index| &cluster.ever[index.index(cluster.ever.len())]);
            for seen in old.chain(&cluster.now).chain(&cluster.ever) {
                let before = map.clone();
                let learned = map.observe(seen);
                map.validate().map_err(|error| TestCaseError::fail(error.to_string()))?;
                prop_assert_eq!(learned.changed, before != map);
                for known in before.iter() {
                    // Nothing that was known is forgotten, unless the range is gone.
                    let now = map.get(known.id);
                    prop_assert!(now.map_or(learned.gone.contains(&known.id), |now| now.epoch.is_at_least(known.epoch)));
                }
            }
            prop_assert_eq!(map.iter().cloned().collect::<Vec<_>>(), cluster.now);
            prop_assert_eq!(map.holes(), Vec::new());
        }

        #[test]
        fn without_merges_a_key_is_never_found_in_an_older_owner_than_is_known(
            events in prop::collection::vec(event(), 1..30),
            known in prop::collection::vec(any::<Index>(), 1..30),
            key in any::<u8>(),
        ) {
            let splits: Vec<_> = events.into_iter().filter(|event| matches!(event, Event::Split { .. })).collect();
            let cluster = Cluster::live(&splits);
            let mut map = RangeMap::default();
            let mut newest: Option<&Descriptor> = None;
            for index in &known {
                let seen = &cluster.ever[index.index(cluster.ever.len())];
                map.observe(seen);
                if seen.span.contains(&[key]) && newest.is_none_or(|newest| newest.epoch.bounds < seen.epoch.bounds) {
                    newest = Some(seen);
                }
            }
            let found = map.at(&[key]);
            prop_assert!(found.is_none_or(|found| newest.is_some_and(|newest| found.epoch.bounds >= newest.epoch.bounds)));
        }
    }
}
