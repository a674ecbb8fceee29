//! Filters and scores for selecting the target store of a replica or a leader. Performs no I/O.
//!
//! A *score* is a sum of costs, so the lowest is the best. A *pass* is one run of a scheduler. It
//! proposes several operators before any of them starts.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::range::{Descriptor, Replica, Role};

use super::{Proposal, StoreScore};
use crate::cluster::view::{ClusterView, StoreHealth, count_by_store};
use crate::fsm::state::{StoreIntent, StoreRecord};
use crate::operator::{Operator, OperatorKind, source};

/// Cost of another replica in the same zone. It exceeds any store's replica count, so zone spread
/// takes priority.
const SAME_ZONE_COST: f64 = 1e6;

/// Cost of a store that is penalized because a new replica on it has recently timed out. It exceeds
/// any zone cost.
const PENALTY_COST: f64 = 1e9;

/// Maximum lag, in log entries, of the target of a leader transfer.
const MAX_TRANSFER_LAG: u64 = 1_000;

/// Time for which a leader stays where an administrator has placed it, in milliseconds.
const PIN_MS: u64 = 600_000;

/// Returns the possible target stores for a replica, best first. Prefers stores that are not
/// [penalized](ClusterView::is_penalized), then zones with the fewest replicas of the range (not
/// counting `leaving`), then stores with the fewest replicas.
pub(super) fn rank_targets(
    range: &Descriptor,
    leaving: Option<Replica>,
    view: &ClusterView<'_>,
) -> Vec<StoreScore> {
    rank_stores(view.candidates(range), range, leaving, view)
}

/// Ranks `stores` as [`rank_targets`] does.
pub(super) fn rank_stores<'a>(
    stores: impl Iterator<Item = &'a StoreRecord>,
    range: &Descriptor,
    leaving: Option<Replica>,
    view: &ClusterView<'_>,
) -> Vec<StoreScore> {
    ranked(stores.map(|store| {
        let zone_peers = count_zone_peers(range, leaving, store.id, view);
        let score = target_score(zone_peers, view.replica_count(store.id));
        let penalty = if view.is_penalized(store.id) {
            PENALTY_COST
        } else {
            0.0
        };
        (store.id, penalty + score)
    }))
}

/// Scores a store that has `zone_peers` of the range's other replicas in its zone and holds
/// `replicas` replicas.
pub(super) fn target_score(zone_peers: usize, replicas: usize) -> f64 {
    SAME_ZONE_COST * as_f64(zone_peers) + as_f64(replicas)
}

/// Returns the tier of a score. Stores in the same tier differ only in their replica counts.
pub(super) fn score_tier(score: &StoreScore) -> u64 {
    (score.score / SAME_ZONE_COST) as u64
}

/// Like [`rank_targets`], but also counts the replicas `assigned` to each store in this pass, so
/// that they do not all go to the same store.
pub(super) fn rank_targets_with_assigned(
    range: &Descriptor,
    leaving: Replica,
    assigned: &BTreeMap<StoreId, usize>,
    view: &ClusterView<'_>,
) -> Vec<StoreScore> {
    let mut scores = rank_targets(range, Some(leaving), view);
    for score in &mut scores {
        score.score += as_f64(assigned.get(&score.store).copied().unwrap_or(0));
    }
    sort_scores(&mut scores);
    scores
}

/// Proposes to move a voter to the best target store, and counts the move in `assigned`.
pub(super) fn propose_move(
    range: &Descriptor,
    voter: Replica,
    reason: String,
    assigned: &mut BTreeMap<StoreId, usize>,
    view: &ClusterView<'_>,
) -> Proposal {
    let scores = rank_targets_with_assigned(range, voter, assigned, view);
    let Some(best) = scores.first() else {
        return Proposal::no_target(range, &reason);
    };

    let (from, to) = (voter.store, best.store);
    *assigned.entry(to).or_default() += 1;
    let change = OperatorKind::MoveReplica { from, to };
    Proposal::new(range, change, reason, scores)
}

/// Returns true if a voter can be removed without replacement: a majority of the remaining voters
/// are on stores that are up, and do not lag. The range's leader would refuse the change otherwise.
pub(super) fn can_remove_voter(
    range: &Descriptor,
    voter: ReplicaId,
    view: &ClusterView<'_>,
) -> bool {
    let remaining = || range.voters().filter(move |other| other.id != voter);
    let current = remaining().filter(|other| {
        view.store_health(other.store) == StoreHealth::Up && !view.reports.lag.is_lagging(other.id)
    });
    2 * current.count() > remaining().count()
}

/// Returns how many of the range's other replicas are in a store's zone, not counting `leaving`.
pub(super) fn count_zone_peers(
    range: &Descriptor,
    leaving: Option<Replica>,
    store: StoreId,
    view: &ClusterView<'_>,
) -> usize {
    let Some(zone) = view.zone(store) else {
        return 0;
    };
    let is_other = |it: &&Replica| it.store != store && leaving.is_none_or(|gone| gone.id != it.id);
    let others = range.replicas.iter().filter(is_other);
    others
        .filter(|it| view.zone(it.store) == Some(zone))
        .count()
}

/// Returns the gain in zone spread from moving the replica on `from` to `to`: the number of the
/// range's other replicas in its old zone, minus the number in its new zone. Returns `None` if that
/// would be negative.
pub(super) fn zone_gain(
    range: &Descriptor,
    from: StoreId,
    to: StoreId,
    view: &ClusterView<'_>,
) -> Option<usize> {
    view.state.stores.get(&from)?;
    let leaving = Some(*range.replica_on(from)?);
    let peers = |store| count_zone_peers(range, leaving, store, view);
    peers(from).checked_sub(peers(to))
}

/// Returns true if some zone has at least two more replicas of the range than one of `zones`.
/// Moving a replica from the former to the latter would then spread the range more evenly.
pub(super) fn is_zone_skewed<'z>(
    range: &Descriptor,
    zones: impl IntoIterator<Item = &'z String>,
    view: &ClusterView<'_>,
) -> bool {
    let replica_zones = Vec::from_iter(range.replicas.iter().filter_map(|it| view.zone(it.store)));
    let count = |zone: &String| replica_zones.iter().filter(|other| **other == zone).count();
    let max_count = replica_zones.iter().map(|zone| count(zone)).max();
    let min_count = zones.into_iter().map(count).min();
    max_count
        .zip(min_count)
        .is_some_and(|(max_count, min_count)| max_count > min_count + 1)
}

/// Returns the stores that could take over a range's leadership: those that are active and up, and
/// whose voter is nearly caught up. Of these, returns only the fittest, and none that is less fit
/// than the leader's store. A full disk, a slow disk or the need for relays makes a store less fit.
pub(super) fn leader_candidates(range: &Descriptor, view: &ClusterView<'_>) -> Vec<StoreId> {
    let Some(leader) = view.leader(range.id) else {
        return Vec::new();
    };
    let is_eligible = |replica: &&Replica| {
        replica.role == Role::Voter
            && replica.id != leader.replica
            && is_schedulable(replica.store, view)
            && view.is_caught_up(range.id, replica.id, MAX_TRANSFER_LAG)
    };
    let eligible = range.replicas.iter().filter(is_eligible);
    let mut stores = Vec::from_iter(eligible.map(|replica| replica.store));

    let best = stores
        .iter()
        .map(|store| view.fitness(*store))
        .fold(view.fitness(leader.store), Ord::max);
    stores.retain(|store| view.fitness(*store) == best);
    stores
}

/// Returns true if a store takes part in balancing: it is up and is not being evacuated.
pub(super) fn is_schedulable(store: StoreId, view: &ClusterView<'_>) -> bool {
    let record = view.state.stores.get(&store);
    record.is_some_and(|record| record.intent == StoreIntent::Active)
        && view.store_health(store) == StoreHealth::Up
}

/// Returns a map with a zero for each [schedulable](is_schedulable) store.
pub(super) fn schedulable_stores<T: Default>(view: &ClusterView<'_>) -> BTreeMap<StoreId, T> {
    let stores = view.state.stores.keys();
    let schedulable = stores.filter(|store| is_schedulable(**store, view));
    schedulable.map(|store| (*store, T::default())).collect()
}

/// Returns the number of leaders on each store after the running transfers.
pub(super) fn projected_leader_counts(view: &ClusterView<'_>) -> BTreeMap<StoreId, usize> {
    count_by_store(view.state.map.iter().filter_map(|range| {
        let next = view.operator_on(range.id).and_then(Operator::next_leader);
        next.or_else(|| view.leader_store(range.id))
    }))
}

/// Returns the stores whose reported utilization is still a valid basis for moving leaders. Such a
/// store has had the same number of leaders for long enough to measure their cost, and the running
/// transfers do not change that number.
pub(super) fn measured_stores(view: &ClusterView<'_>) -> BTreeSet<StoreId> {
    let counts = projected_leader_counts(view);
    let is_measured = |store: &StoreId| {
        let leaders = counts.get(store).copied().unwrap_or(0);
        view.reports.history.is_measured(*store, leaders, view.now)
    };
    view.state
        .stores
        .keys()
        .copied()
        .filter(is_measured)
        .collect()
}

/// The ranges whose leader is still where an administrator has recently placed it.
#[derive(Default)]
pub(super) struct PinnedLeaders {
    /// The administrator transferred the leader to this store.
    pub(super) transferred: BTreeSet<RangeId>,
    /// The leader was placed by a scatter, which spreads ranges over the stores. The administrator
    /// did not choose the store, so balancing may move the leader. Only `gather_leaders`, which
    /// moves leaders to the sequencer's store and would undo the scatter, leaves it alone.
    pub(super) scattered: BTreeSet<RangeId>,
}

impl PinnedLeaders {
    /// Finds them in the operator history, which survives a change of the placement leader.
    pub(super) fn new(view: &ClusterView<'_>) -> Self {
        let mut pinned = Self::default();
        let cutoff_ms = view.reports.history.wall_ms.saturating_sub(PIN_MS);
        for operator in view.state.operators.finished() {
            let (ranges, store) = match operator.intent.kind {
                OperatorKind::TransferLeader { to } => (&mut pinned.transferred, to),
                OperatorKind::Scatter { leader, .. } => (&mut pinned.scattered, leader),
                _ => continue,
            };
            if operator.intent.source == source::ADMIN
                && operator.ended_ms >= Some(cutoff_ms)
                && view.leader_store(operator.range()) == Some(store)
            {
                ranges.insert(operator.range());
            }
        }
        pinned
    }
}

/// Returns a store's rank in the `leader_preference` of a range's rule, or else of the cluster.
/// Lower is better.
pub(super) fn preference_rank(range: &Descriptor, store: StoreId, view: &ClusterView<'_>) -> usize {
    let preferred = match view.rule(range) {
        Some(rule) if !rule.leader_preference.is_empty() => &rule.leader_preference,
        _ => &view.state.settings.leader_preference,
    };
    let record = view.state.stores.get(&store);
    record.map_or(preferred.len(), |store| store.preference_rank(preferred))
}

/// Collects the scores of stores, best first.
pub(super) fn ranked(scores: impl Iterator<Item = (StoreId, f64)>) -> Vec<StoreScore> {
    let mut scores = Vec::from_iter(scores.map(|(store, score)| StoreScore { store, score }));
    sort_scores(&mut scores);
    scores
}

/// Sorts scores, best first.
pub(super) fn sort_scores(scores: &mut [StoreScore]) {
    scores.sort_by(|a, b| a.score.total_cmp(&b.score).then(a.store.cmp(&b.store)));
}

/// Converts a count to a float. Exact up to 2³².
pub(super) fn as_f64(count: usize) -> f64 {
    u32::try_from(count).map_or(f64::from(u32::MAX), f64::from)
}
