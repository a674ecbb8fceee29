//! Scatter: moves a range's replicas to random stores among the least filled. Performs no I/O.
//!
//! Useful for ranges that were split from one range and are about to be written concurrently. It
//! runs on request and is not a scheduler.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::types::ids::StoreId;
use holdfast_common::types::range::{Descriptor, Replica};

use super::StoreScore;
use super::selector::{
    count_zone_peers, is_schedulable, preference_rank, projected_leader_counts, rank_targets,
    sort_scores, target_score,
};
use crate::cluster::view::ClusterView;
use crate::operator::{OperatorKind, ReplicaMove};

/// A store is eligible if its score is at most this much above the best. A score is the store's
/// number of replicas, plus a much larger cost for each other replica of the range in its zone. So
/// one more replica is acceptable, but a worse zone is not.
const SCORE_SLACK: f64 = 1.5;

/// Chooses new stores for the voters of a range, and its leader. `pick(n)` must return a random
/// number below `n`.
pub fn scatter(
    range: &Descriptor,
    view: &ClusterView<'_>,
    pick: &mut dyn FnMut(usize) -> usize,
) -> OperatorKind {
    let mut voters: Vec<Replica> = range.staying_voters().copied().collect();
    // Shuffle the voters, because the earlier ones have more stores to choose from.
    for i in (1..voters.len()).rev() {
        voters.swap(i, pick(i + 1));
    }

    let mut placed: BTreeSet<StoreId> =
        range.replicas.iter().map(|replica| replica.store).collect();
    let mut moves = Vec::new();
    // The range after the moves chosen so far, which count for zone spread.
    let mut projected = range.clone();
    for voter in voters {
        let Some(to) = choose_store(&projected, voter, &placed, view, pick) else {
            continue;
        };
        placed.insert(to);
        for replica in projected
            .replicas
            .iter_mut()
            .filter(|existing| existing.id == voter.id)
        {
            replica.store = to;
        }
        moves.push(ReplicaMove {
            from: voter.store,
            to,
        });
    }

    let leader = choose_leader(&projected, view, pick);
    OperatorKind::Scatter { moves, leader }
}

/// Picks a store for a voter among those that would hold the fewest replicas. The current store is
/// a candidate too; returns `None` if it is picked.
fn choose_store(
    range: &Descriptor,
    voter: Replica,
    placed: &BTreeSet<StoreId>,
    view: &ClusterView<'_>,
    pick: &mut dyn FnMut(usize) -> usize,
) -> Option<StoreId> {
    let mut scores: Vec<StoreScore> = rank_targets(range, Some(voter), view);
    scores.retain(|score| !placed.contains(&score.store));
    // Score the current store as if it did not have this voter, like the other candidates.
    let store = voter.store;
    if is_schedulable(store, view) && view.is_allowed(range, store) {
        let others = view.replica_count(store).saturating_sub(1);
        let score = target_score(count_zone_peers(range, Some(voter), store, view), others);
        scores.push(StoreScore { store, score });
    }

    sort_scores(&mut scores);
    let best_score = scores.first()?.score;
    scores.retain(|score| score.score <= best_score + SCORE_SLACK);
    let chosen = scores[pick(scores.len()).min(scores.len() - 1)].store;
    (chosen != voter.store).then_some(chosen)
}

/// Picks one of the voters' stores with the best `leader_preference` rank and the fewest leaders.
fn choose_leader(
    range: &Descriptor,
    view: &ClusterView<'_>,
    pick: &mut dyn FnMut(usize) -> usize,
) -> StoreId {
    let counts: BTreeMap<StoreId, usize> = projected_leader_counts(view);
    let leader_count = |store: &StoreId| counts.get(store).copied().unwrap_or(0);
    let mut best = Vec::from_iter(range.staying_voters().map(|voter| voter.store));
    best.retain(|store| is_schedulable(*store, view));
    let rank = |store: &StoreId| (preference_rank(range, *store, view), leader_count(store));
    let best_rank = best.iter().map(rank).min();
    best.retain(|store| Some(rank(store)) == best_rank);
    match best.len() {
        0 => view.leader_store(range.id).unwrap_or(StoreId::NONE),
        count => best[pick(count).min(count - 1)],
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::range::Role;
    use std::collections::BTreeMap;

    use holdfast_common::types::key::Key;

    use super::*;
    use crate::operator::OperatorStatus;
    use crate::schedule::repair;
    use crate::tests::mock_cluster::MockCluster;

    /// Returns a deterministic pseudo-random generator.
    fn test_rng() -> impl FnMut(usize) -> usize {
        let mut state = 7u64;
        move |below| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            usize::try_from(state >> 33).unwrap_or(0) % below.max(1)
        }
    }

    /// Returns six stores in three zones. All ranges are on the first three stores and led by the
    /// first.
    fn unscattered_cluster(ranges: usize) -> MockCluster {
        let mut cluster = MockCluster::new(&["a", "b", "c", "a", "b", "c"]);
        cluster.replicate(&[2, 3]);
        for number in 1..ranges {
            let at = Key::new(format!("{number:04}").into_bytes()).unwrap();
            let last = cluster.state.map.iter().last().unwrap().id;
            cluster
                .start(last.0, OperatorKind::Split { at: vec![at] })
                .unwrap();
            cluster.run();
        }
        assert_eq!(repair::propose(&cluster.view()), []);
        cluster
    }

    #[test]
    fn scatter_spreads_replicas_and_leaders() {
        let mut cluster = unscattered_cluster(24);
        let mut pick = test_rng();
        for range in cluster.state.map.iter().cloned().collect::<Vec<_>>() {
            let range = cluster.state.map.get(range.id).unwrap().clone();
            let change = scatter(&range, &cluster.view(), &mut pick);
            let id = cluster.start(range.id.0, change).unwrap();
            cluster.run();
            cluster.heartbeats();
            assert_eq!(cluster.operator(id).status, OperatorStatus::Done);
        }
        let mut replicas = BTreeMap::new();
        let mut leaders = BTreeMap::new();
        for range in cluster.state.map.iter() {
            let mut zones = BTreeSet::new();
            assert_eq!(range.replicas.len(), 3);
            for replica in &range.replicas {
                assert_eq!(replica.role, Role::Voter);
                *replicas.entry(replica.store).or_insert(0) += 1;
                zones.insert(cluster.state.stores[&replica.store].labels["zone"].clone());
            }
            assert_eq!(zones.len(), 3, "zone spread is preserved");
            let leader = cluster.view().leader(range.id).unwrap().store;
            *leaders.entry(leader).or_insert(0) += 1;
        }
        assert!(
            replicas.len() == 6 && replicas.values().all(|count| (8..=16).contains(count)),
            "{replicas:?}"
        );
        assert!(
            leaders.len() == 6 && leaders.values().all(|count| (2..=7).contains(count)),
            "{leaders:?}"
        );
    }

    #[test]
    fn without_spare_stores_only_the_leader_changes() {
        let mut cluster = MockCluster::new(&["a", "b", "c"]);
        cluster.replicate(&[2, 3]);
        let range = cluster.state.map.iter().next().unwrap().clone();
        let OperatorKind::Scatter { moves, .. } = scatter(&range, &cluster.view(), &mut test_rng())
        else {
            panic!("expected a scatter");
        };
        assert_eq!(moves, []);
    }
}
