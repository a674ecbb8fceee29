//! The `repair` scheduler: keeps every range at its replica count by adding missing voters,
//! replacing lost ones and removing surplus ones. It also moves voters out of a zone whose loss
//! would leave their range without a quorum.
//!
//! The system range comes first, because every write depends on it. No balancing scheduler moves
//! its replicas, so this one spreads them even if there are only two zones.

use std::cmp::Reverse;

use holdfast_api::range::RangeHealth;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::range::{Descriptor, Replica, Role};

use super::selector::{
    can_remove_voter, count_zone_peers, is_zone_skewed, preference_rank, rank_stores, rank_targets,
    score_tier,
};
use super::{Proposal, StoreScore, limit_proposals};
use crate::cluster::view::{ClusterView, StoreHealth};
use crate::fsm::state::{StoreIntent, StoreRecord};
use crate::operator::{OperatorKind, SYSTEM_RANGE};

/// The smallest number of voters that tolerates a failure.
const FAULT_TOLERANT_VOTERS: usize = 3;

/// See [`Propose`](super::Propose).
pub(crate) fn propose(view: &ClusterView<'_>) -> Vec<Proposal> {
    // Skip ranges without a quorum. They cannot be changed, and there may be enough of them to
    // starve the others.
    // A range is *idle* if no operator or joint configuration is in progress on it.
    let idle = view
        .idle_ranges()
        .filter(|range| view.can_run_operator(range));
    let mut unhealthy: Vec<(RepairPriority, &Descriptor, RepairAction)> = idle
        .filter_map(|range| {
            needed_repair(range, view).map(|(priority, action)| (priority, range, action))
        })
        .collect();
    if waits_for_sequencer(view) {
        // Defer the ranges that have two live voters, and would now get their third.
        let deferred = RepairPriority::UnderReplicated(FAULT_TOLERANT_VOTERS - 1);
        unhealthy.retain(|(priority, ..)| *priority != deferred);
    }
    unhealthy.sort_by_key(|(priority, range, _)| (*priority, range.id));
    // The iterator is lazy, so targets are selected only until there are enough proposals.
    let proposals = unhealthy
        .into_iter()
        .filter_map(|(_, range, action)| propose_repair(range, action, view));
    let proposals = repair_sequencer(view).into_iter().chain(proposals);
    let proposals = proposals.chain(super::rebuild::propose(view));
    limit_proposals(proposals, view)
}

/// Returns true if the system range is being created or changed, or is about to be repaired.
pub(crate) fn is_sequencer_changing(view: &ClusterView<'_>) -> bool {
    let Some(range) = view.state.map.system() else {
        let running = view.state.operators.on_range(SYSTEM_RANGE);
        return running.is_some_and(|operator| {
            matches!(operator.intent.kind, OperatorKind::CreateFirst { .. })
        });
    };
    let is_due = view.state.settings.schedulers.repair
        && repair_sequencer(view).is_some_and(|proposal| proposal.is_actionable(view));
    is_due
        || (view.has_operator(range.id) && view.range_status(range).health != RangeHealth::NoLeader)
}

/// Returns true if user ranges must not get a third voter yet, because the sequencer has fewer than
/// three. They would appear fault tolerant, although one failure could stop all writes. They wait
/// only while the sequencer is changing, so one that cannot be repaired does not block them.
fn waits_for_sequencer(view: &ClusterView<'_>) -> bool {
    let system = view.state.map.system();
    system.is_none_or(|range| view.live_voters(range) < FAULT_TOLERANT_VOTERS)
        && is_sequencer_changing(view)
}

fn repair_sequencer(view: &ClusterView<'_>) -> Option<Proposal> {
    let range = view.state.map.system()?;
    if !view.is_idle(range) || !view.can_run_operator(range) {
        return None;
    }
    match needed_repair(range, view) {
        Some((_, action)) => propose_repair(range, action, view),
        None => spread_over_zones(range, view),
    }
}

/// Proposes to move a follower out of a zone whose failure would cost the range its quorum.
fn spread_over_zones(range: &Descriptor, view: &ClusterView<'_>) -> Option<Proposal> {
    // Choose the follower with the most *peers*, which are the range's other replicas in its zone.
    let leader = view.leader(range.id)?.replica;
    let zone_peers = |store, leaving| count_zone_peers(range, Some(leaving), store, view);
    let followers = range.voters().filter(|voter| voter.id != leader);
    let voter = *followers.max_by_key(|voter| {
        (
            zone_peers(voter.store, **voter),
            view.store_health(voter.store),
            Reverse(view.move_count(voter.store)),
        )
    })?;
    // Move it to a zone where it has fewer peers, if its own zone has half of the voters or more.
    let from = voter.store;
    let peers = zone_peers(voter.store, voter);
    let mut scores = rank_targets(range, Some(voter), view);
    scores.retain(|score| zone_peers(score.store, voter) < peers);
    let to = choose_target(&scores, view)?;
    (2 * (peers + 1) >= range.voters().count()).then(|| {
        let reason = format!(
            "a failure of the zone of store {from} would leave no quorum",
            from = view.state.store_name(from)
        );
        let change = OperatorKind::MoveReplica { from, to };
        Proposal::new(range, change, reason, scores)
    })
}

/// Priority of a repair; the lowest comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RepairPriority {
    /// Holds the number of live voters. Fewer is more urgent.
    UnderReplicated(usize),
    /// One zone has half of the voters or more.
    ZoneMajority,
    /// The range has too many voters.
    Surplus,
    /// A learner is left over from an operator that has ended.
    StrayLearner,
}

/// The change that would repair a range.
#[derive(Clone, Copy, Debug)]
enum RepairAction {
    /// Removes a learner whose operator ended before promoting it. It blocks any other replica of
    /// the range on its store.
    RemoveLearner(Replica),
    /// Adds a voter.
    AddVoter,
    /// Removes a voter.
    RemoveVoter,
    /// Replaces this voter with a new one.
    ReplaceVoter(Replica),
    /// Moves a voter to a zone that has fewer of them.
    SpreadOverZones,
}

/// Returns the next repair of an idle range, if it needs one. A voter is *lost* if its store has
/// lost its data, or if it has been down or unreachable for `store_replace_after_ms`.
fn needed_repair(
    range: &Descriptor,
    view: &ClusterView<'_>,
) -> Option<(RepairPriority, RepairAction)> {
    let voters = voters(range);
    let target = view.target_voters(range);
    let live = voters
        .iter()
        .filter(|voter| !view.is_voter_down(range.id, voter));
    let under_replicated = RepairPriority::UnderReplicated(live.count());
    let lost = voters
        .iter()
        .find(|voter| view.is_replica_lost(range.id, voter));

    let learner = range
        .replicas
        .iter()
        .find(|replica| replica.role == Role::Learner);
    if let Some(stray) = learner {
        // A missing voter has to wait for the learner's removal, which therefore gets its priority.
        let needs_voter = voters.len() < target || lost.is_some();
        let priority = if needs_voter {
            under_replicated
        } else {
            RepairPriority::StrayLearner
        };
        return Some((priority, RepairAction::RemoveLearner(*stray)));
    }

    if voters.len() < target {
        return Some((under_replicated, RepairAction::AddVoter));
    }
    if view.has_surplus_voter(range) {
        return Some((RepairPriority::Surplus, RepairAction::RemoveVoter));
    }
    if let Some(lost) = lost {
        return Some((under_replicated, RepairAction::ReplaceVoter(*lost)));
    }

    // No move helps if the voters are already spread evenly, as four are over three zones.
    view.majority_zone(range, voters.iter())?;
    is_zone_skewed(range, view.usable_zones(view.rule(range)), view)
        .then_some((RepairPriority::ZoneMajority, RepairAction::SpreadOverZones))
}

fn propose_repair(
    range: &Descriptor,
    action: RepairAction,
    view: &ClusterView<'_>,
) -> Option<Proposal> {
    match action {
        RepairAction::RemoveLearner(stray) => {
            let reason = format!(
                "learner {} on store {} is left over from an earlier operator",
                stray.id,
                view.state.store_name(stray.store)
            );
            let change = OperatorKind::RemoveReplica { replica: stray.id };
            Some(Proposal::new(range, change, reason, Vec::new()))
        }
        RepairAction::AddVoter => {
            let count = voters(range).len();
            let target = view.target_voters(range);
            let reason = format!("under-replicated: {count} of {target} voters");
            Some(add_voter(range, None, reason, view))
        }
        RepairAction::RemoveVoter => remove_surplus(range, view),
        RepairAction::ReplaceVoter(lost) => Some(replace_voter(range, lost, view)),
        RepairAction::SpreadOverZones => spread_over_zones(range, view)
            .or_else(|| Some(Proposal::no_target(range, "the quorum depends on one zone"))),
    }
}

fn voters(range: &Descriptor) -> Vec<Replica> {
    range.staying_voters().copied().collect()
}

fn replace_voter(range: &Descriptor, lost: Replica, view: &ClusterView<'_>) -> Proposal {
    let name = view.state.store_name(lost.store);
    let record = view.state.stores.get(&lost.store);
    let reason = if record.is_some_and(|store| store.intent == StoreIntent::Lost) {
        format!("store {name} has lost its data")
    } else if view.store_health(lost.store) == StoreHealth::Down {
        let seconds = view.heartbeat_age(lost.store) / 1_000;
        format!("store {name} has been down for {seconds} s")
    } else {
        let seconds = view.unreachable_for(range.id, lost.id) / 1_000;
        format!("store {name} has been unreachable from the leader for {seconds} s")
    };
    add_voter(range, Some(lost), reason, view)
}

/// Proposes a new voter, which takes the place of `replaced` if there is one.
fn add_voter(
    range: &Descriptor,
    replaced: Option<Replica>,
    reason: String,
    view: &ClusterView<'_>,
) -> Proposal {
    let mut scores = rank_targets(range, replaced, view);
    if scores.is_empty() {
        // No store has enough free space, so use one that will be nearly full afterwards. This
        // cannot make the replica move back and forth: the `balance` scheduler moves it away only
        // once another store has space, and that store is then a better place for it.
        scores = rank_stores(view.last_resorts(range), range, replaced, view);
    }
    let change = match (replaced.map(|it| it.store), choose_target(&scores, view)) {
        (Some(from), Some(to)) => OperatorKind::MoveReplica { from, to },
        (None, Some(to)) => OperatorKind::AddReplica { to },
        (_, None) => return Proposal::no_target(range, &reason),
    };
    Proposal::new(range, change, reason, scores)
}

/// Picks the target of a repair from `scores`, which lists the best store first.
///
/// If every repair chose the emptiest store, all would queue for it, and other stores may be unable
/// to reach it. So this considers the best store's *tier*: the stores that differ from it only in
/// their replica counts. It picks the first that is below `max_operators_per_store`, or else the
/// best store.
fn choose_target(scores: &[StoreScore], view: &ClusterView<'_>) -> Option<StoreId> {
    let best = scores.first()?;
    let limit = view.state.settings.max_operators_per_store as usize;
    let best_tier = scores
        .iter()
        .take_while(|score| score_tier(score) == score_tier(best));
    let mut stores = best_tier.map(|score| score.store);
    let free = stores.find(|store| view.move_count(*store) < limit);
    Some(free.unwrap_or(best.store))
}

/// Proposes to remove a surplus voter. Prefers, in order: a voter that is down; one on a store that
/// is leaving the cluster or that the range's rule excludes; the one with the most peers in its
/// zone; the one that is least preferred as leader; the one on the store with the most replicas.
///
/// The leader is removed only if it would have to be moved anyway. A live voter is removed only if
/// enough live voters remain and a majority of the rest are up and do not lag.
fn remove_surplus(range: &Descriptor, view: &ClusterView<'_>) -> Option<Proposal> {
    let voters = voters(range);
    let limit = view.max_voters(range);
    let leader = view.leader(range.id)?.replica;
    let is_down = |voter: &Replica| view.is_voter_down(range.id, voter);
    let live = voters.iter().filter(|voter| !is_down(voter)).count();
    let store = |voter: &Replica| view.state.stores.get(&voter.store);
    let is_leaving = |voter: &Replica| {
        store(voter).is_some_and(StoreRecord::is_leaving) || !view.is_allowed(range, voter.store)
    };

    let removable = voters
        .iter()
        .filter(|voter| voter.id != leader || is_leaving(voter))
        .filter(|voter| {
            is_down(voter) || (live > limit && can_remove_voter(range, voter.id, view))
        });
    let victim = removable.max_by_key(|voter| {
        let replica_count = view.replica_count(voter.store);
        (
            is_down(voter),
            is_leaving(voter),
            count_zone_peers(range, None, voter.store, view),
            preference_rank(range, voter.store, view),
            replica_count,
            voter.id,
        )
    })?;

    let reason = format!(
        "over-replicated: {} voters instead of {limit}",
        voters.len()
    );
    let change = OperatorKind::RemoveReplica { replica: victim.id };
    Some(Proposal::new(range, change, reason, Vec::new()))
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
    use holdfast_common::types::key::Span;
    use holdfast_common::types::range::Epoch;

    use super::*;
    use crate::cluster::lag::LagTracker;
    use crate::fsm::command::Command;
    use crate::schedule::MAX_PROPOSALS;
    use crate::tests::mock_cluster::MockCluster;

    fn changes(cluster: &MockCluster) -> Vec<Option<OperatorKind>> {
        super::propose(&cluster.view())
            .into_iter()
            .map(|proposal| proposal.change)
            .collect()
    }

    fn add(to: u64) -> Vec<Option<OperatorKind>> {
        vec![Some(OperatorKind::AddReplica { to: StoreId(to) })]
    }

    /// Stops a store and lets `seconds` pass.
    fn stop_store_for(cluster: &mut MockCluster, store: u64, seconds: u64) {
        cluster.stores.running.remove(&StoreId(store));
        for _ in 0..seconds {
            cluster.heartbeats();
        }
    }

    #[test]
    fn voter_count_is_capped_by_store_count() {
        let mut cluster = MockCluster::new(&["a"]);
        assert_eq!(changes(&cluster), []);
        cluster = MockCluster::new(&["a", "b"]);
        assert_eq!(changes(&cluster), add(2));
        cluster.replicate(&[2]);
        assert_eq!(changes(&cluster), []);
    }

    #[test]
    fn new_zone_is_preferred_to_emptier_store() {
        let mut cluster = MockCluster::new(&["a", "a", "b"]);
        assert_eq!(changes(&cluster), add(3));
        cluster.replicate(&[3]);
        assert_eq!(
            changes(&cluster),
            add(2),
            "every zone already has a replica"
        );
    }

    #[test]
    fn emptier_store_is_preferred_among_equal_zones() {
        let mut cluster = MockCluster::new(&["a", "b", "b"]);
        cluster.replicate(&[2]);
        cluster
            .start(1, OperatorKind::Split { at: Vec::new() })
            .unwrap();
        cluster.run();
        let scores = |cluster: &MockCluster| super::propose(&cluster.view()).remove(0).scores;
        assert_eq!(
            scores(&cluster)
                .iter()
                .map(|score| score.store.0)
                .collect::<Vec<_>>(),
            [3]
        );
        assert_eq!(
            super::propose(&cluster.view()).len(),
            2,
            "both halves lack a voter"
        );
    }

    #[test]
    fn briefly_down_store_is_not_replaced() {
        let mut cluster = MockCluster::new(&["a", "b", "c", "d"]);
        cluster.replicate(&[2, 3]);
        stop_store_for(&mut cluster, 3, 100);
        assert_eq!(changes(&cluster), []);
        stop_store_for(&mut cluster, 3, 600);
        assert_eq!(
            changes(&cluster),
            [Some(OperatorKind::MoveReplica {
                from: StoreId(3),
                to: StoreId(4)
            })]
        );
        let reason = &super::propose(&cluster.view())[0].reason;
        assert!(
            reason.starts_with("store store-3 has been down for"),
            "{reason}"
        );
    }

    #[test]
    fn lack_of_target_store_is_reported() {
        let mut cluster = MockCluster::new(&["a", "b", "c"]);
        cluster.replicate(&[2, 3]);
        stop_store_for(&mut cluster, 3, 700);
        let proposals = super::propose(&cluster.view());
        assert_eq!(proposals.len(), 1);
        assert_eq!(proposals[0].change, None);
        assert!(
            proposals[0].reason.contains("no eligible target store"),
            "{}",
            proposals[0].reason
        );
    }

    #[test]
    fn full_store_is_not_a_target() {
        let mut cluster = MockCluster::new(&["a", "b"]);
        cluster
            .stores
            .range_mut(holdfast_common::types::ids::RangeId(1))
            .size_bytes = 1_000 << 30;
        cluster.heartbeats();
        assert_eq!(changes(&cluster), [None]);
    }

    #[test]
    fn headroom_is_used_only_as_a_last_resort() {
        let mut cluster = MockCluster::new(&["a", "b", "a"]);
        cluster.stores.range_mut(RangeId(1)).size_bytes = 100 << 30;
        cluster.stores.usable_bytes.insert(StoreId(2), 205 << 30);
        cluster.heartbeats();
        assert_eq!(changes(&cluster), add(3));
        cluster.replicate(&[3]);
        assert_eq!(changes(&cluster), add(2));
    }

    #[test]
    fn repair_is_retargeted_when_target_fills_up() {
        let mut cluster = MockCluster::new(&["a", "b", "b"]);
        assert_eq!(changes(&cluster), add(2));
        let id = cluster
            .start(1, OperatorKind::AddReplica { to: StoreId(2) })
            .unwrap();
        cluster.stores.usable_bytes.insert(StoreId(2), 0);
        cluster.heartbeats();
        cluster.run();
        let status = &cluster.operator(id).status;
        assert_eq!(
            status.reason(),
            Some("create_replica: the disk of store store-2 is full")
        );
        assert_eq!(changes(&cluster), add(3));
    }

    #[test]
    fn surplus_removal_spares_the_leader() {
        let mut cluster = MockCluster::new(&["a", "b", "c", "d"]);
        cluster.replicate(&[2, 3]);
        cluster.state.settings.replication_factor = 2;
        let leader = cluster.stores.ranges[&holdfast_common::types::ids::RangeId(1)].leader;
        let [Some(OperatorKind::RemoveReplica { replica })] = changes(&cluster)[..] else {
            panic!()
        };
        assert_ne!(Some(replica), leader);
    }

    #[test]
    fn surplus_removal_keeps_live_voters() {
        let mut cluster = MockCluster::new(&["a", "b", "c", "d"]);
        cluster.replicate(&[2, 3]);
        stop_store_for(&mut cluster, 3, 100);
        cluster.state.settings.replication_factor = 2;
        // The down voter is removed, and the two live ones stay.
        let down = cluster
            .state
            .map
            .iter()
            .next()
            .unwrap()
            .replica_on(StoreId(3))
            .unwrap()
            .id;
        assert_eq!(
            changes(&cluster),
            [Some(OperatorKind::RemoveReplica { replica: down })]
        );
        cluster.state.settings.replication_factor = 3;
        assert_eq!(changes(&cluster), []);
    }

    #[test]
    fn surplus_removal_prefers_suspect_voters() {
        let mut cluster = MockCluster::new(&["a"; 5]);
        cluster.state.settings.replication_factor = 5;
        cluster.replicate(&[2, 3, 4, 5]);
        cluster.state.settings.replication_factor = 3;
        // The two stores have just failed and are not down yet. Removing another voter would leave
        // only two of four up.
        for store in [2, 3] {
            stop_store_for(&mut cluster, store, 5);
        }
        let range = cluster.state.map.iter().next().unwrap();
        let third = range.replica_on(StoreId(3)).unwrap().id;
        assert_eq!(
            changes(&cluster),
            [Some(OperatorKind::RemoveReplica { replica: third })]
        );
    }

    /// A voter on a full store stays behind, so it cannot form a quorum with the leader.
    #[test]
    fn surplus_removal_does_not_count_on_a_lagging_voter() {
        for store in [2, 3] {
            let mut cluster = MockCluster::new(&["a"; 3]);
            cluster.replicate(&[2, 3]);
            let range = cluster.state.map.iter().next().unwrap();
            let replica = range.replica_on(StoreId(store)).unwrap().id;
            cluster.stores.stalled.insert(replica, 0);
            for _ in 0..10 {
                cluster.heartbeats();
                cluster.reports.lag = LagTracker::observe(&cluster.view());
            }

            cluster.state.settings.replication_factor = 2;
            assert_eq!(
                changes(&cluster),
                [Some(OperatorKind::RemoveReplica { replica })]
            );
        }
    }

    #[test]
    fn leftover_learner_is_removed_first() {
        let mut cluster = MockCluster::new(&["a", "b", "c"]);
        let learner = Replica {
            id: holdfast_common::types::ids::ReplicaId(2),
            store: StoreId(2),
            role: Role::Learner,
        };
        cluster.state.next_ids.range_or_replica += 5;
        let stray = Replica {
            id: holdfast_common::types::ids::ReplicaId(5),
            ..learner
        };
        cluster
            .stores
            .change_members(holdfast_common::types::ids::RangeId(1), |members| {
                members.push(stray)
            });
        cluster.heartbeats();
        assert_eq!(
            changes(&cluster),
            [Some(OperatorKind::RemoveReplica { replica: stray.id })]
        );
    }

    /// Returns a cluster with five voters and a replication factor of three.
    fn over_replicated_cluster(zones: &[&str; 5]) -> MockCluster {
        let mut cluster = MockCluster::new(zones);
        cluster.state.settings.replication_factor = 5;
        cluster.replicate(&[2, 3, 4, 5]);
        cluster.state.settings.replication_factor = 3;
        cluster
    }

    /// Applies repairs until none is proposed. Returns the stores of the first range.
    fn converge(cluster: &mut MockCluster) -> Vec<u64> {
        while let Some(Some(change)) = changes(cluster).pop() {
            cluster.start(1, change).unwrap();
            cluster.run();
        }
        let range = cluster.state.map.iter().next().unwrap();
        let mut stores: Vec<u64> = range
            .replicas
            .iter()
            .map(|replica| replica.store.0)
            .collect();
        stores.sort_unstable();
        stores
    }

    #[test]
    fn surplus_removal_prefers_decommissioning_stores() {
        let mut cluster = over_replicated_cluster(&["a"; 5]);
        for store in [StoreId(1), StoreId(2)] {
            let intent = StoreIntent::Decommissioning;
            cluster.apply(Command::SetStoreIntent { store, intent });
        }
        assert_eq!(
            converge(&mut cluster),
            [3, 4, 5],
            "no replica has to be moved"
        );
    }

    #[test]
    fn surplus_removal_prefers_shared_zones() {
        let mut cluster = over_replicated_cluster(&["a", "a", "b", "b", "c"]);
        assert_eq!(converge(&mut cluster), [1, 3, 5]);
    }

    #[test]
    fn unreachable_voter_on_live_store_is_replaced() {
        let mut cluster = MockCluster::new(&["a", "b", "c", "d"]);
        cluster.replicate(&[2, 3]);
        cluster.stores.running.get_mut(&StoreId(3)).unwrap().clear();
        let health = |cluster: &MockCluster| {
            let range = cluster.state.map.iter().next().unwrap();
            cluster.view().range_status(range).health
        };
        (0..40).for_each(|_| cluster.heartbeats());
        assert_eq!(health(&cluster), RangeHealth::DownReplica);
        assert_eq!(changes(&cluster), []);
        (0..600).for_each(|_| cluster.heartbeats());
        let (from, to) = (StoreId(3), StoreId(4));
        assert_eq!(
            changes(&cluster),
            [Some(OperatorKind::MoveReplica { from, to })]
        );
    }

    #[test]
    fn learner_blocking_a_repair_gets_its_priority() {
        let mut cluster = MockCluster::new(&["a", "b", "c"]);
        cluster.replicate(&[2]);
        cluster
            .start(1, OperatorKind::Split { at: Vec::new() })
            .unwrap();
        cluster.run();
        cluster.state.next_ids.range_or_replica += 1;
        let stray = Replica {
            id: ReplicaId(cluster.state.next_ids.range_or_replica - 1),
            store: StoreId(3),
            role: Role::Learner,
        };
        cluster
            .stores
            .change_members(RangeId(1), |members| members.push(stray));
        cluster.heartbeats();
        let remove = Some(OperatorKind::RemoveReplica { replica: stray.id });
        assert_eq!(changes(&cluster)[0], remove, "both ranges lack a voter");
    }

    #[test]
    fn range_with_fewest_voters_is_repaired_first() {
        const RANGES: u64 = 16 * MAX_PROPOSALS as u64 + 1;
        let mut cluster = MockCluster::new(&["a", "b", "c"]);
        let first = cluster.state.next_ids.range_or_replica;
        cluster.state.next_ids.range_or_replica += 10_000;
        let template = cluster.stores.ranges.remove(&RangeId(1)).unwrap();
        cluster
            .stores
            .running
            .values_mut()
            .for_each(|held| held.clear());
        let start_key = |number: u64| match number {
            0 | RANGES => Vec::new(),
            inside => inside.to_be_bytes().to_vec(),
        };
        for number in 0..RANGES {
            let id = first + 3 * number;
            // The last range has one of three voters, and all others have two.
            let stores = if number + 1 < RANGES { 1..=2 } else { 1..=1 };
            let mut range = template.clone();
            range.leader = Some(ReplicaId(id + 1));
            range.descriptor.id = RangeId(id);
            range.descriptor.span = Span::new(start_key(number), start_key(number + 1)).unwrap();
            range.descriptor.epoch = Epoch {
                bounds: 2,
                membership: 5,
            };
            range.descriptor.replicas.clear();
            for store in stores {
                let replica = ReplicaId(id + store);
                let role = Role::Voter;
                let held = cluster.stores.running.get_mut(&StoreId(store)).unwrap();
                held.insert(replica, RangeId(id));
                range.descriptor.replicas.push(Replica {
                    id: replica,
                    store: StoreId(store),
                    role,
                });
            }
            cluster.stores.ranges.insert(RangeId(id), range);
        }
        cluster.heartbeats();
        let last = RangeId(first + 3 * (RANGES - 1));
        assert_eq!(super::propose(&cluster.view())[0].range, last);
    }
}
