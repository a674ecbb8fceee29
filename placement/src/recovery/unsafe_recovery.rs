//! Unsafe recovery planning: finds the ranges that have permanently lost their quorum and picks the
//! surviving replica to restart each from. Performs no I/O.
//!
//! An administrator names the stores that will never return. The choice is based on what the
//! surviving replicas report: the log that is most up to date by Raft's election rule contains
//! every committed entry that any survivor has (`docs/operations/unsafe-recovery.md`). A range that
//! could reach a quorum without the lost stores is left alone.
//!
//! Each recovery starts a new *generation* of the range's epoch, which shuts out the replicas of
//! the old Raft group. The sequencer's generation also determines which revisions it allocates. A
//! range's *bounds version* is the part of its epoch that splits and merges raise.
//!
//! The range map itself can be incomplete, and even lack the system range. That happens after an
//! *adoption*, which starts a new placement driver for existing stores, and after the placement
//! driver's disk is restored from an older copy.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::proto::placement::ReplicaReport;
use holdfast_common::proto::recovery::{LogEnd, SurvivingReplica};
use holdfast_common::proto::sequencer::generation_of;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use holdfast_common::types::revision::Revision;

use crate::cluster::view::{ClusterView, StoreHealth};
use crate::operator::{Operator, RecoverySpec, SYSTEM_RANGE};

/// Generations that a sequencer skips if the system range is missing from the map. Its last
/// generation must then be derived from the highest revision on the stores, which does not show
/// later generations in which they applied no write.
const SKIPPED_GENERATIONS: u64 = 16;

/// Reason for leaving a range alone.
const HAS_QUORUM: &str = "a quorum of its replicas is on stores that are not lost";

/// Reports of the surviving replicas, by store.
pub type SurvivorReports = BTreeMap<StoreId, Vec<SurvivingReplica>>;

/// Recovery assessment of one range that lost replicas.
#[derive(Clone, Debug, PartialEq)]
pub struct RangeAssessment {
    /// The range.
    pub range: RangeId,
    /// Its span according to the range map.
    pub span: Span,
    /// Its surviving replicas, most up to date first.
    pub survivors: Vec<(StoreId, SurvivingReplica)>,
    /// Number of entries by which the chosen survivor lagged in the lost leader's last report.
    /// `None` if this placement member has no such report.
    pub lag_entries: Option<u64>,
    /// The recovery decision.
    pub decision: RecoveryDecision,
}

/// Decision on whether and how to recover a range.
#[derive(Clone, Debug, PartialEq)]
pub enum RecoveryDecision {
    /// The range has, or may have, a quorum without the lost stores.
    HasQuorum(String),
    /// The range cannot be recovered now, for the given reason.
    Blocked(String),
    /// No replica with data remains.
    NoSurvivor,
    /// The range can be recovered from this survivor.
    Recover(Box<RecoverySpec>),
}

/// Checks that `lost` is not empty and that every store in it is known and down. Returns the reason
/// otherwise.
pub fn check_lost_stores(lost: &BTreeSet<StoreId>, view: &ClusterView<'_>) -> Result<(), String> {
    if lost.is_empty() {
        return Err("no stores given: name the stores that are permanently lost".to_owned());
    }

    for store in lost {
        // A store that was lost before adoption never registered, and appears only in range
        // descriptors. If the system range's descriptor is missing, the store may appear in none.
        let state = view.state;
        let is_known = state.stores.contains_key(store)
            || state.map.has_replica_on(*store)
            || (state.is_system_range_missing() && state.is_adoptable_store(*store));
        if !is_known {
            return Err(format!("store {store} not found"));
        }

        // A store that is still running would keep serving the ranges that are recovered without
        // it.
        let name = state.store_name(*store);
        match view.store_health(*store) {
            StoreHealth::Down => {}
            StoreHealth::Up => {
                return Err(format!("store {name} is up, so it cannot be declared lost"));
            }
            StoreHealth::Suspect => {
                return Err(format!(
                    "store {name} is not down yet (last heartbeat {} ms ago, down after \
                     {} ms): it may still return",
                    view.heartbeat_age(*store),
                    view.state.settings.store_down_after_ms
                ));
            }
        }
    }
    Ok(())
}

/// Returns the ranges that, according to the map, may have lost their quorum with these stores. The
/// map may be out of date, so a range that has lost only a minority counts too if it has no leader.
pub fn affected_ranges(lost: &BTreeSet<StoreId>, view: &ClusterView<'_>) -> Vec<RangeId> {
    let is_affected = |range: &&Descriptor| {
        let (voters, surviving) = count_voters(range, lost);
        surviving < voters && (2 * surviving <= voters || view.leader(range.id).is_none())
    };
    let missing = view.state.is_system_range_missing().then_some(SYSTEM_RANGE);
    let ranges = view.state.map.iter().chain(view.state.map.system());
    ranges
        .filter(is_affected)
        .map(|range| range.id)
        .chain(missing)
        .collect()
}

/// Returns the number of voters, and the number of voters not on a lost store.
fn count_voters(range: &Descriptor, lost: &BTreeSet<StoreId>) -> (usize, usize) {
    let surviving = range.voters().filter(|voter| !lost.contains(&voter.store));
    (range.voters().count(), surviving.count())
}

/// Assesses each of `ranges` for recovery.
pub fn assess(
    ranges: &[RangeId],
    lost: &BTreeSet<StoreId>,
    reports: &SurvivorReports,
    view: &ClusterView<'_>,
) -> Vec<RangeAssessment> {
    let assess = |id: &RangeId| match view.state.map.get(*id) {
        Some(range) => Some(assess_range(range, lost, reports, view)),
        None => (*id == SYSTEM_RANGE).then(|| RangeAssessment {
            range: *id,
            span: Span::system(),
            survivors: Vec::new(),
            lag_entries: None,
            decision: decide_missing_sequencer(lost, reports, view),
        }),
    };
    ranges.iter().filter_map(assess).collect()
}

/// Decides on a system range that is not in the map. Any store may still have a replica of it.
fn decide_missing_sequencer(
    lost: &BTreeSet<StoreId>,
    reports: &SurvivorReports,
    view: &ClusterView<'_>,
) -> RecoveryDecision {
    if let Some(in_progress) = check_in_progress(&Descriptor::unknown(SYSTEM_RANGE), lost, view) {
        return in_progress;
    }
    let replicas = view.state.map.iter().flat_map(|range| &range.replicas);
    let registered = view.state.live_stores().map(|store| store.id);
    let mut stores = registered.chain(replicas.map(|replica| replica.store));
    let may_have_replica = |store: &StoreId| {
        let has_replica = |survivors: &Vec<SurvivingReplica>| {
            survivors
                .iter()
                .any(|survivor| survivor.descriptor.span.is_system())
        };
        !lost.contains(store) && reports.get(store).is_none_or(has_replica)
    };
    stores
        .find(may_have_replica)
        .map_or(RecoveryDecision::NoSurvivor, |store| {
            RecoveryDecision::Blocked(format!(
                "store {store} may have a replica: wait for its heartbeat, or declare it lost too",
                store = view.state.store_name(store)
            ))
        })
}

/// Completes the plan for the system range, given the highest revision on the surviving stores.
///
/// The range holds no user data, so if the map shows that no replica survives, it is recreated even
/// if the request has not set `create_empty`. Its generation determines its revisions, and must
/// exceed every generation in use even if the map is out of date.
///
/// A store needs the sequencer to recover a user range, so those are blocked if it stays down.
pub fn plan_sequencer(
    assessments: &mut [RangeAssessment],
    last_revision: Revision,
    lost: &BTreeSet<StoreId>,
    view: &ClusterView<'_>,
) {
    let Some(assessment) = assessments
        .iter_mut()
        .find(|assessment| assessment.span.is_system())
    else {
        return;
    };

    let mut generation = generation_of(last_revision);
    if view.state.is_system_range_missing() {
        generation += SKIPPED_GENERATIONS;
    } else {
        plan_empty_ranges(std::slice::from_mut(assessment), lost, view);
    }
    if let RecoveryDecision::Recover(recovery) = &mut assessment.decision {
        recovery.max_epoch = recovery.max_epoch.max(Epoch::of_generation(generation));
    }

    // Block the user ranges, unless the sequencer has a quorum, is in this plan, or is already
    // being recovered.
    let running = view.state.operators.on_range(SYSTEM_RANGE);
    match assessment.decision {
        RecoveryDecision::Recover(_) | RecoveryDecision::HasQuorum(_) => return,
        _ if running.and_then(Operator::chosen_survivor).is_some() => return,
        _ => {}
    }

    for other in assessments {
        if let RecoveryDecision::Recover(_) = other.decision {
            let reason = format!("the sequencer (range {SYSTEM_RANGE}) must be recovered first");
            other.decision = RecoveryDecision::Blocked(reason);
        }
    }
}

/// Plans to recreate the ranges without survivors as empty ranges, except those whose keys are
/// recovered as part of another range.
pub fn plan_empty_ranges(
    assessments: &mut [RangeAssessment],
    lost: &BTreeSet<StoreId>,
    view: &ClusterView<'_>,
) {
    let recovered_spans: Vec<Span> = assessments
        .iter()
        .filter_map(|assessment| match &assessment.decision {
            RecoveryDecision::Recover(recovery) => Some(recovery.span.clone()),
            _ => None,
        })
        .collect();

    let mut assigned: BTreeMap<StoreId, usize> = BTreeMap::new();
    for assessment in assessments {
        let is_covered = |span: &Span| span.overlaps(&assessment.span);
        if assessment.decision != RecoveryDecision::NoSurvivor
            || recovered_spans.iter().any(is_covered)
        {
            continue;
        }

        // Choose the eligible store with the fewest replicas, including those planned in this loop.
        let unknown = Descriptor::unknown(assessment.range);
        let range = view.state.map.get(assessment.range).unwrap_or(&unknown);
        let load =
            |store: StoreId| view.replica_count(store) + assigned.get(&store).copied().unwrap_or(0);
        let stores = view.candidates(range).map(|store| store.id);
        let Some(store) = stores.min_by_key(|store| (load(*store), *store)) else {
            assessment.decision = RecoveryDecision::Blocked("no eligible target store".to_owned());
            continue;
        };

        *assigned.entry(store).or_default() += 1;
        assessment.decision = RecoveryDecision::Recover(Box::new(RecoverySpec {
            survivor: Replica {
                id: ReplicaId::NONE,
                store,
                role: Role::Voter,
            },
            log_end: LogEnd::default(),
            lost_stores: lost.iter().copied().collect(),
            span: assessment.span.clone(),
            max_epoch: range.epoch,
        }));
    }
}

fn assess_range(
    range: &Descriptor,
    lost: &BTreeSet<StoreId>,
    reports: &SurvivorReports,
    view: &ClusterView<'_>,
) -> RangeAssessment {
    // A survivor must be a member according to the map, and must have data. A replica whose own
    // descriptor lists no members has not been initialized.
    let mut survivors: Vec<(StoreId, SurvivingReplica)> = reports
        .iter()
        .filter(|(store, _)| !lost.contains(store))
        .flat_map(|(store, reported)| reported.iter().map(|survivor| (*store, survivor.clone())))
        .filter(|(_, survivor)| {
            survivor.descriptor.id == range.id && !survivor.descriptor.replicas.is_empty()
        })
        .filter(|(_, survivor)| range.replica(survivor.replica).is_some())
        .collect();
    survivors.sort_by_key(|(store, survivor)| (std::cmp::Reverse(rank(range, survivor)), *store));
    let decision = decide(range, lost, &survivors, reports, view);
    let lag_entries = survivors
        .first()
        .and_then(|(_, best)| last_reported_lag(range, best.replica, lost, view));
    RangeAssessment {
        range: range.id,
        span: view.state.map.effective_span(range),
        survivors,
        lag_entries,
        decision,
    }
}

/// Orders survivors by their last log entry. Voters win ties.
fn rank(range: &Descriptor, survivor: &SurvivingReplica) -> impl Ord + use<> {
    let is_voter = range
        .replica(survivor.replica)
        .is_some_and(|replica| replica.role == Role::Voter);
    (survivor.log_end, is_voter)
}

/// Decides on a range that is in the map. `survivors` are ordered most up to date first.
fn decide(
    range: &Descriptor,
    lost: &BTreeSet<StoreId>,
    survivors: &[(StoreId, SurvivingReplica)],
    reports: &SurvivorReports,
    view: &ClusterView<'_>,
) -> RecoveryDecision {
    if let Some(in_progress) = check_in_progress(range, lost, view) {
        return in_progress;
    }

    // Recovery can lose writes, so rule out every way for the range to continue without it.
    let mut stores = range.replicas.iter().map(|replica| replica.store);
    let unresponsive = stores.find(|store| !lost.contains(store) && !reports.contains_key(store));
    if let Some((store, _)) = survivors.iter().find(|(_, survivor)| survivor.has_quorum) {
        return RecoveryDecision::HasQuorum(format!(
            "the replica on store {store} is the leader or follows one, and a quorum is reachable",
            store = view.state.store_name(*store)
        ));
    }

    let Some((store, best)) = survivors.first() else {
        return match unresponsive {
            Some(store) => blocked_by_store(store, view),
            None => quorum_from_map(range, lost)
                .or_else(|| blocked_by_unsplit_parent(range, lost, view))
                .unwrap_or(RecoveryDecision::NoSurvivor),
        };
    };
    if has_quorum_without(best, lost) {
        return RecoveryDecision::HasQuorum(HAS_QUORUM.to_owned());
    }

    // A store that has not responded may have a longer log than the best known survivor.
    if let Some(store) = unresponsive {
        return blocked_by_store(store, view);
    }

    let Some((span, next_bounds)) = recovered_span(range, best, survivors, lost, view) else {
        return RecoveryDecision::Blocked("its keys now belong to another range".to_owned());
    };

    let mut max_epoch = survivors
        .iter()
        .fold(range.epoch, |max_epoch, (_, survivor)| {
            max_epoch.max(max_possible_epoch(survivor))
        });

    // If the survivor's log ends at a higher bounds version than `max_epoch`, its store assumes an
    // unreported split or merge, and keeps the survivor's own span instead of `span`. But the log
    // can be ahead of this range's map entry and still lack the split that gave keys to the next
    // range. Both would then own those keys. So raise the version to that of the next range. Only a
    // log that later took the keys back exceeds it.
    max_epoch.bounds = max_epoch.bounds.max(next_bounds);

    let survivor = Replica {
        id: best.replica,
        store: *store,
        role: Role::Voter,
    };
    RecoveryDecision::Recover(Box::new(RecoverySpec {
        survivor,
        log_end: best.log_end,
        lost_stores: lost.iter().copied().collect(),
        span,
        max_epoch,
    }))
}

/// Blocks a range whose recovery is already running, so that repeating an interrupted command
/// starts only the remaining ranges.
fn check_in_progress(
    range: &Descriptor,
    lost: &BTreeSet<StoreId>,
    view: &ClusterView<'_>,
) -> Option<RecoveryDecision> {
    let operator = view.state.operators.on_range(range.id)?;
    let (store, _) = operator
        .chosen_survivor()
        .filter(|(store, _)| !lost.contains(store))?;
    Some(RecoveryDecision::Blocked(format!(
        "operator {} is already recovering it on store {store}",
        operator.id,
        store = view.state.store_name(store)
    )))
}

/// Blocks a range if a surviving replica of its parent has not applied the split that created it,
/// and so still has all of its initial data. That data is recovered as part of the parent, unless
/// this range is recreated empty first.
fn blocked_by_unsplit_parent(
    range: &Descriptor,
    lost: &BTreeSet<StoreId>,
    view: &ClusterView<'_>,
) -> Option<RecoveryDecision> {
    let is_unsplit_parent = |report: &&ReplicaReport| {
        let descriptor = &report.descriptor;
        let parent = view
            .state
            .map
            .get(descriptor.id)
            .filter(|parent| parent.id != range.id && !range.span.is_system());
        let is_member = parent.is_some_and(|parent| parent.replica(report.replica).is_some());
        let is_older =
            !descriptor.replicas.is_empty() && descriptor.epoch.bounds < range.epoch.bounds;
        is_member && is_older && descriptor.span.contains(range.span.start())
    };

    let mut surviving = view
        .reports
        .stores()
        .filter(|(store, _)| !lost.contains(store));
    let (store, parent) = surviving.find_map(|(store, report)| {
        let parent = report.replicas.values().find(is_unsplit_parent)?;
        Some((store, parent.descriptor.id))
    })?;
    Some(RecoveryDecision::Blocked(format!(
        "store {store} has not applied the split of range {parent} and still has these keys: \
         recover that range first, or declare the store lost too",
        store = view.state.store_name(store)
    )))
}

fn blocked_by_store(store: StoreId, view: &ClusterView<'_>) -> RecoveryDecision {
    RecoveryDecision::Blocked(format!(
        "store {store} has a replica but is not responding: start it, or declare it lost too",
        store = view.state.store_name(store)
    ))
}

/// Returns `HasQuorum` if the map alone shows a quorum outside the lost stores.
fn quorum_from_map(range: &Descriptor, lost: &BTreeSet<StoreId>) -> Option<RecoveryDecision> {
    let (voters, surviving) = count_voters(range, lost);
    (2 * surviving > voters).then(|| RecoveryDecision::HasQuorum(HAS_QUORUM.to_owned()))
}

/// Returns true if every voter configuration known to the survivor has a quorum without the lost
/// stores.
fn has_quorum_without(survivor: &SurvivingReplica, lost: &BTreeSet<StoreId>) -> bool {
    let store_of: BTreeMap<ReplicaId, StoreId> = survivor.members.iter().copied().collect();
    let survives = |id: &&ReplicaId| store_of.get(id).is_some_and(|store| !lost.contains(store));
    survivor
        .configs
        .iter()
        .all(|config| 2 * config.iter().filter(survives).count() > config.len())
}

/// Returns an upper bound on the survivor's epoch. The membership version is the log index of the
/// last membership change, and any entry in the survivor's log may be one.
fn max_possible_epoch(survivor: &SurvivingReplica) -> Epoch {
    survivor.descriptor.epoch.max(Epoch {
        bounds: 0,
        membership: survivor.log_end.index,
    })
}

/// Returns the span that the survivor keeps, or `None` if its start key now belongs to another live
/// range.
///
/// The span ends where another live range starts in the map. It includes ranges that were split off
/// without the survivor's knowledge and are completely lost. It also includes keys that the
/// survivor is about to merge in, because its log may hold an unapplied merge and its store deletes
/// whatever it does not keep.
///
/// The second value is the bounds version of the range that owns the following keys if those were
/// in the survivor's span, and otherwise 0.
fn recovered_span(
    range: &Descriptor,
    survivor: &SurvivingReplica,
    survivors: &[(StoreId, SurvivingReplica)],
    lost: &BTreeSet<StoreId>,
    view: &ClusterView<'_>,
) -> Option<(Span, u64)> {
    if range.span.is_system() {
        return Some((Span::system(), 0));
    }

    let survivor_span = &survivor.descriptor.span;
    // Replicas on one store never overlap. A store whose replica still covers the child's keys has
    // not applied the split, and so has no replica of the child.
    let has_unsplit_parent = |store: StoreId, child: &Descriptor| {
        survivors.iter().any(|(survivor_store, other)| {
            *survivor_store == store && other.descriptor.span.contains(child.span.start())
        })
    };
    // A range is lost if it is newer than the survivor, and no remaining store has its data. The
    // survivor may then keep its keys.
    let is_lost = |other: &Descriptor| {
        let has_no_data =
            |store: StoreId| lost.contains(&store) || has_unsplit_parent(store, other);
        other.epoch.bounds > survivor.descriptor.epoch.bounds
            && other
                .replicas
                .iter()
                .all(|replica| has_no_data(replica.store))
            && view
                .reports
                .replicas_of(other.id)
                .all(|(store, _)| has_no_data(store))
    };

    let owner = view.state.map.find(survivor_span.start());
    if owner.is_some_and(|owner| owner.id != range.id && !is_lost(owner)) {
        return None;
    }

    // End at the first live range within the survivor's span. If there is none, use the survivor's
    // own end, or the map's if a merge has extended the range.
    let mut inside = view
        .state
        .map
        .iter_from(survivor_span.start())
        .take_while(|other| survivor_span.contains(other.span.start()));
    let next = inside.find(|other| other.id != range.id && !is_lost(other));
    let mapped = view.state.map.effective_span(range);
    let outer = if mapped.covers(survivor_span) {
        &mapped
    } else {
        survivor_span
    };
    let end = next.map_or_else(|| outer.end().clone(), |next| next.span.start().clone());
    let next_bounds = next.map_or(0, |next| next.epoch.bounds);
    Some((
        Span::new(survivor_span.start().clone(), end).ok()?,
        next_bounds,
    ))
}

/// Returns the survivor's replication lag according to the lost leader's last report.
fn last_reported_lag(
    range: &Descriptor,
    survivor: ReplicaId,
    lost: &BTreeSet<StoreId>,
    view: &ClusterView<'_>,
) -> Option<u64> {
    let leading = view
        .reports
        .replicas_of(range.id)
        .filter(|(store, _)| lost.contains(store))
        .filter_map(|(_, report)| Some((report.term, report.leader_stats.as_ref()?)))
        .max_by_key(|(term, _)| *term);
    let peers = &leading?.1.peers;
    peers
        .iter()
        .find(|peer| peer.replica == survivor)?
        .lag_entries
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::sequencer::initial_revision;
    use holdfast_common::types::key::Key;

    use super::*;
    use crate::fsm::command::Command;
    use crate::operator::{OperatorKind, OperatorStatus, OperatorStep, PlanError};
    use crate::tests::mock_cluster::MockCluster;

    /// Returns a cluster of five stores with one range on the first three, led by store 1.
    fn five_stores() -> MockCluster {
        let mut cluster = MockCluster::new(&["a", "b", "c", "d", "e"]);
        cluster.replicate(&[2, 3]);
        cluster.heartbeats();
        cluster
    }

    fn store_ids(stores: &[u64]) -> BTreeSet<StoreId> {
        stores.iter().copied().map(StoreId).collect()
    }

    /// Stops the stores' heartbeats and advances time until they are down.
    fn take_down(cluster: &mut MockCluster, stores: &[u64]) {
        for store in stores {
            cluster.stores.stop(StoreId(*store));
        }
        for _ in 0..=cluster.state.settings.store_down_after_ms / 1_000 {
            cluster.heartbeats();
        }
    }

    /// Returns the report of the replica on `store`, with a log that ends at `term` and `index`.
    fn survivor(cluster: &MockCluster, store: u64, term: u64, index: u64) -> SurvivingReplica {
        let range = cluster.state.map.get(RangeId(1)).unwrap();
        let replica = range.replica_on(StoreId(store)).unwrap();
        SurvivingReplica {
            replica: replica.id,
            descriptor: range.clone(),
            log_end: LogEnd { term, index },
            configs: vec![range.voters().map(|voter| voter.id).collect()],
            members: range
                .replicas
                .iter()
                .map(|member| (member.id, member.store))
                .collect(),
            has_quorum: false,
        }
    }

    fn survivor_reports(entries: &[(u64, Option<SurvivingReplica>)]) -> SurvivorReports {
        entries
            .iter()
            .map(|(store, survivor)| (StoreId(*store), survivor.clone().into_iter().collect()))
            .collect()
    }

    fn decision_for(
        cluster: &MockCluster,
        lost: &[u64],
        reports: &SurvivorReports,
    ) -> RecoveryDecision {
        let assessments = assess(&[RangeId(1)], &store_ids(lost), reports, &cluster.view());
        assessments.into_iter().next().unwrap().decision
    }

    /// Recovers the system range, and returns its new generation and its store.
    fn recover_sequencer(cluster: &mut MockCluster, assessment: &RangeAssessment) -> (u64, u64) {
        let RecoveryDecision::Recover(recovery) = &assessment.decision else {
            panic!("{assessment:?}");
        };
        let kind = OperatorKind::Recover(recovery.clone());
        cluster.start(SYSTEM_RANGE.0, kind.clone()).unwrap();
        cluster.run();
        assert!(cluster.start(SYSTEM_RANGE.0, kind).is_err(), "a duplicate");
        let range = cluster.state.map.system().unwrap();
        (range.epoch.generation(), range.replicas[0].store.0)
    }

    #[test]
    fn sequencer_is_recovered_with_or_without_a_survivor() {
        for (lost, store) in [(&[1, 2][..], 3), (&[1, 2, 3], 4)] {
            let mut cluster = MockCluster::with_sequencer(&["a", "b", "c", "a"]);
            take_down(&mut cluster, lost);
            let lost = store_ids(lost);
            let view = cluster.view();
            let descriptor = view.state.map.system().unwrap().clone();
            let survivor = SurvivingReplica {
                replica: descriptor.replica_on(StoreId(3)).unwrap().id,
                descriptor,
                ..survivor(&cluster, 3, 1, 9)
            };
            let reports = survivor_reports(&[(3, Some(survivor)), (4, None)]);
            let mut plan = assess(&affected_ranges(&lost, &view), &lost, &reports, &view);
            plan_sequencer(&mut plan, Revision(9), &lost, &view);
            assert_eq!(recover_sequencer(&mut cluster, &plan[1]), (1, store));
        }
    }

    #[test]
    fn missing_sequencer_is_recreated_only_on_request_and_in_an_unused_generation() {
        let mut cluster = MockCluster::with_sequencer(&["a", "b", "c", "a"]);
        take_down(&mut cluster, &[1, 2, 3]);
        (cluster.state.map, cluster.state.was_rolled_back) = (Default::default(), true);
        let plan = |lost: &[u64], create_empty: bool| {
            let lost = store_ids(lost);
            let view = cluster.view();
            let reports = survivor_reports(&[(4, None)]);
            let mut plan = assess(&affected_ranges(&lost, &view), &lost, &reports, &view);
            if create_empty {
                plan_empty_ranges(&mut plan, &lost, &view);
            }
            plan_sequencer(&mut plan, initial_revision(100), &lost, &view);
            plan.remove(0)
        };
        assert!(matches!(
            plan(&[1, 2], true).decision,
            RecoveryDecision::Blocked(_)
        ));
        assert_eq!(
            plan(&[1, 2, 3], false).decision,
            RecoveryDecision::NoSurvivor
        );
        let assessment = plan(&[1, 2, 3], true);
        assert_eq!(recover_sequencer(&mut cluster, &assessment), (117, 4));
    }

    #[test]
    fn lost_stores_must_be_given_known_and_down() {
        let mut cluster = five_stores();
        for (lost, expected) in [(&[][..], "name"), (&[9], "not found"), (&[1], "is up")] {
            let error = check_lost_stores(&store_ids(lost), &cluster.view()).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        cluster.stores.stop(StoreId(2));
        for _ in 0..6 {
            cluster.heartbeats();
        }
        assert_eq!(
            cluster.view().store_health(StoreId(2)),
            StoreHealth::Suspect
        );
        let error = check_lost_stores(&store_ids(&[2]), &cluster.view()).unwrap_err();
        assert!(error.contains("may still return"), "{error}");
        take_down(&mut cluster, &[3]);
        assert_eq!(
            check_lost_stores(&store_ids(&[2, 3]), &cluster.view()),
            Ok(())
        );
    }

    #[test]
    fn range_with_a_quorum_is_left_alone() {
        let mut cluster = five_stores();
        take_down(&mut cluster, &[3]);
        assert_eq!(affected_ranges(&store_ids(&[3]), &cluster.view()), []);
        let reports = survivor_reports(&[
            (1, Some(survivor(&cluster, 1, 2, 9))),
            (2, Some(survivor(&cluster, 2, 2, 9))),
        ]);
        assert!(matches!(
            decision_for(&cluster, &[3], &reports),
            RecoveryDecision::HasQuorum(_)
        ));
        // The same holds if the map is stale and a survivor knows a newer membership.
        take_down(&mut cluster, &[2]);
        assert_eq!(
            affected_ranges(&store_ids(&[2, 3]), &cluster.view()),
            [RangeId(1)]
        );
        let mut newer = survivor(&cluster, 1, 2, 9);
        newer.configs = vec![vec![newer.replica, ReplicaId(70), ReplicaId(71)]];
        newer
            .members
            .extend([(ReplicaId(70), StoreId(4)), (ReplicaId(71), StoreId(2))]);
        let reports = survivor_reports(&[(1, Some(newer)), (4, None), (5, None)]);
        assert!(matches!(
            decision_for(&cluster, &[2, 3], &reports),
            RecoveryDecision::HasQuorum(_)
        ));
    }

    #[test]
    fn unresponsive_store_not_declared_lost_blocks_recovery() {
        let mut cluster = five_stores();
        take_down(&mut cluster, &[2, 3]);
        // Store 3 is not declared lost.
        let reports = survivor_reports(&[(1, Some(survivor(&cluster, 1, 2, 9)))]);
        assert!(matches!(
            decision_for(&cluster, &[2], &reports),
            RecoveryDecision::HasQuorum(_)
        ));
        // Two of five replicas remain, and one of them does not respond.
        let mut cluster = five_stores();
        cluster.replicate(&[4, 5]);
        take_down(&mut cluster, &[1, 2, 3]);
        let reports = survivor_reports(&[(4, Some(survivor(&cluster, 4, 2, 9)))]);
        assert!(matches!(
            decision_for(&cluster, &[1, 2, 3], &reports),
            RecoveryDecision::Blocked(_)
        ));
    }

    #[test]
    fn most_up_to_date_log_is_chosen() {
        let mut cluster = five_stores();
        cluster.replicate(&[4, 5]);
        take_down(&mut cluster, &[1, 2, 3]);
        let (shorter, longer) = (survivor(&cluster, 4, 7, 3), survivor(&cluster, 5, 6, 90));
        let reports = survivor_reports(&[(4, Some(shorter)), (5, Some(longer))]);
        let RecoveryDecision::Recover(recovery) = decision_for(&cluster, &[1, 2, 3], &reports)
        else {
            panic!("expected a recoverable range");
        };
        assert_eq!(
            recovery.survivor.store,
            StoreId(4),
            "the higher term wins, as in an election"
        );
        let before = cluster.state.map.get(RangeId(1)).unwrap().clone();
        let id = cluster.start(1, OperatorKind::Recover(recovery)).unwrap();
        cluster.run();
        assert_eq!(cluster.operator(id).status, OperatorStatus::Done);
        let after = cluster.state.map.get(RangeId(1)).unwrap();
        assert_eq!(after.replicas.len(), 1);
        assert_eq!(after.epoch.generation(), before.epoch.generation() + 1);
        assert!(
            before.replica(after.replicas[0].id).is_none(),
            "the replica has a new ID"
        );
    }

    #[test]
    fn only_one_survivor_is_chosen_at_a_time() {
        let mut cluster = five_stores();
        cluster.replicate(&[4, 5]);
        take_down(&mut cluster, &[1, 2, 3]);
        let reports = survivor_reports(&[
            (4, Some(survivor(&cluster, 4, 7, 9))),
            (5, Some(survivor(&cluster, 5, 7, 9))),
        ]);
        let recovery_kind =
            |cluster: &MockCluster, lost: &[u64], reports: &SurvivorReports| match decision_for(
                cluster, lost, reports,
            ) {
                RecoveryDecision::Recover(recovery) => OperatorKind::Recover(recovery),
                other => panic!("{other:?}"),
            };
        let only_five = survivor_reports(&[(4, None), (5, Some(survivor(&cluster, 5, 7, 9)))]);
        let other = recovery_kind(&cluster, &[1, 2, 3], &only_five);
        let first = cluster
            .start(1, recovery_kind(&cluster, &[1, 2, 3], &reports))
            .unwrap();
        // The first operator's step may have been executed and its response lost.
        assert_eq!(
            cluster.start(1, other),
            Err(PlanError::RangeBusy(RangeId(1), first))
        );
        // Repeating the command starts only the other ranges.
        let repeated = decision_for(&cluster, &[1, 2, 3], &reports);
        assert!(
            matches!(repeated, RecoveryDecision::Blocked(_)),
            "{repeated:?}"
        );
        // Another survivor is chosen only once the first one's store is declared lost too, and in a
        // later generation.
        take_down(&mut cluster, &[4]);
        let second = cluster
            .start(1, recovery_kind(&cluster, &[1, 2, 3, 4], &only_five))
            .unwrap();
        assert!(matches!(
            cluster.operator(first).status,
            OperatorStatus::Cancelled(_)
        ));
        let epoch = |id| match &cluster.operator(id).steps[0] {
            OperatorStep::Recover { request: order, .. } => order.epoch,
            other => panic!("{other:?}"),
        };
        assert!(epoch(second).generation() > epoch(first).generation());
        assert!(epoch(second).bounds > epoch(first).bounds);
    }

    #[test]
    fn recovery_cancels_the_running_operator() {
        let mut cluster = five_stores();
        let moving = cluster
            .start(
                1,
                OperatorKind::MoveReplica {
                    from: StoreId(3),
                    to: StoreId(4),
                },
            )
            .unwrap();
        take_down(&mut cluster, &[2, 3]);
        let reports = survivor_reports(&[(1, Some(survivor(&cluster, 1, 2, 9))), (4, None)]);
        let RecoveryDecision::Recover(recovery) = decision_for(&cluster, &[2, 3], &reports) else {
            panic!("expected a recoverable range");
        };
        cluster.start(1, OperatorKind::Recover(recovery)).unwrap();
        assert!(matches!(
            cluster.operator(moving).status,
            OperatorStatus::Cancelled(_)
        ));
    }

    #[test]
    fn live_split_off_range_is_not_reclaimed() {
        let mut cluster = five_stores();
        take_down(&mut cluster, &[2, 3]);
        let mut old = survivor(&cluster, 1, 2, 9);
        // The two lost replicas split the range without the survivor. The right half either moved
        // to live stores or was lost with them.
        let split = |cluster: &mut MockCluster, stores: [u64; 3]| {
            cluster.state.next_ids.range_or_replica += 10;
            let first = cluster.state.next_ids.range_or_replica - 10;
            let (left, right) = Span::everything()
                .split_at(&Key::new("m").unwrap())
                .unwrap();
            let mut parent = cluster.state.map.get(RangeId(1)).unwrap().clone();
            (parent.span, parent.epoch.bounds) = (left, parent.epoch.bounds + 1);
            let replicas = stores.iter().zip(first + 1..).map(|(store, id)| Replica {
                id: ReplicaId(id),
                store: StoreId(*store),
                role: Role::Voter,
            });
            let child = Descriptor {
                id: RangeId(first),
                span: right,
                epoch: Epoch {
                    bounds: parent.epoch.bounds,
                    membership: 5,
                },
                replicas: replicas.collect(),
            };
            cluster.apply(Command::UpdateRanges(vec![parent, child]));
        };
        old.descriptor = cluster.state.map.get(RangeId(1)).unwrap().clone();
        // The survivor's store has no data of the right half, even if it is listed as a member.
        for (stores, expected_end) in [([3, 4, 5], "m"), ([2, 3, 2], ""), ([1, 2, 3], "")] {
            let mut cluster = five_stores();
            take_down(&mut cluster, &[2, 3]);
            split(&mut cluster, stores);
            let reports = survivor_reports(&[(1, Some(old.clone())), (4, None), (5, None)]);
            let RecoveryDecision::Recover(recovery) = decision_for(&cluster, &[2, 3], &reports)
            else {
                panic!("expected a recoverable range");
            };
            assert_eq!(&recovery.span.end()[..], expected_end.as_bytes());
            cluster.start(1, OperatorKind::Recover(recovery)).unwrap();
            cluster.run();
            let range = cluster.state.map.get(RangeId(1)).unwrap();
            assert_eq!(
                &range.span.end()[..],
                expected_end.as_bytes(),
                "the map is updated"
            );
            assert_eq!(cluster.state.map.holes(), []);
        }
    }

    #[test]
    fn live_range_is_not_reclaimed_by_a_log_with_an_earlier_split() {
        let mut cluster = five_stores();
        take_down(&mut cluster, &[2, 3]);
        let reports =
            survivor_reports(&[(1, Some(survivor(&cluster, 1, 2, 9))), (4, None), (5, None)]);
        // The range was split twice. Only the second child has been reported, and it has moved to
        // other stores.
        cluster.state.next_ids.range_or_replica += 10;
        let first = cluster.state.next_ids.range_or_replica - 10;
        let before = cluster.state.map.get(RangeId(1)).unwrap().epoch.bounds;
        let replicas = [3, 4, 5].map(|store| Replica {
            id: ReplicaId(first + store),
            store: StoreId(store),
            role: Role::Voter,
        });
        let part = Descriptor {
            id: RangeId(first),
            span: Span::new("f", "m").unwrap(),
            epoch: Epoch {
                bounds: before + 2,
                membership: 5,
            },
            replicas: replicas.to_vec(),
        };
        cluster.apply(Command::UpdateRanges(vec![part]));
        let RecoveryDecision::Recover(recovery) = decision_for(&cluster, &[2, 3], &reports) else {
            panic!("expected a recoverable range");
        };
        assert_eq!(&recovery.span.end()[..], b"f");
        // A log with only the first split has a lower bounds version, so the survivor accepts the
        // given span.
        assert_eq!(recovery.max_epoch.bounds, before + 2);
    }

    #[test]
    fn range_without_survivors_is_not_recovered() {
        let mut cluster = five_stores();
        take_down(&mut cluster, &[1, 2, 3]);
        assert_eq!(
            decision_for(
                &cluster,
                &[1, 2, 3],
                &survivor_reports(&[(4, None), (5, None)])
            ),
            RecoveryDecision::NoSurvivor
        );
    }

    #[test]
    fn range_without_survivors_is_recreated_empty_on_request() {
        let mut cluster = five_stores();
        take_down(&mut cluster, &[1, 2, 3]);
        let lost = store_ids(&[1, 2, 3]);
        let reports = survivor_reports(&[(4, None), (5, None)]);
        let mut assessments = assess(&[RangeId(1)], &lost, &reports, &cluster.view());
        plan_empty_ranges(&mut assessments, &lost, &cluster.view());
        let RecoveryDecision::Recover(recovery) = assessments.remove(0).decision else {
            panic!("expected the range to be recreated");
        };
        assert_eq!(
            (recovery.survivor.id, recovery.survivor.store),
            (ReplicaId::NONE, StoreId(4))
        );
        assert_eq!(recovery.span, Span::everything());
        let id = cluster.start(1, OperatorKind::Recover(recovery)).unwrap();
        cluster.run();
        assert_eq!(cluster.operator(id).status, OperatorStatus::Done);
        let range = cluster.state.map.get(RangeId(1)).unwrap();
        assert_eq!((range.replicas.len(), range.epoch.generation()), (1, 1));
    }

    #[test]
    fn span_of_an_unapplied_merge_is_kept() {
        let mut cluster = five_stores();
        let at = vec![Key::new("m").unwrap()];
        cluster.start(1, OperatorKind::Split { at }).unwrap();
        cluster.run();
        // The survivor's log ends with the merge below, which it has not applied.
        let before = survivor(&cluster, 1, 2, 9);
        assert_eq!(&before.descriptor.span.end()[..], b"m");
        let right = cluster.state.map.iter().last().unwrap().id;
        cluster
            .start(right.0, OperatorKind::Merge { into: RangeId(1) })
            .unwrap();
        cluster.run();
        take_down(&mut cluster, &[2, 3]);
        let reports = survivor_reports(&[(1, Some(before)), (4, None), (5, None)]);
        let RecoveryDecision::Recover(recovery) = decision_for(&cluster, &[2, 3], &reports) else {
            panic!("expected a recoverable range");
        };
        assert_eq!(recovery.span, Span::everything());
    }

    #[test]
    fn child_of_an_unapplied_split_is_not_recreated_empty() {
        let mut cluster = five_stores();
        let left = RangeId(1);
        let store = StoreId(1);
        let replica = cluster
            .state
            .map
            .get(left)
            .unwrap()
            .replica_on(store)
            .unwrap()
            .id;
        let unsplit = ReplicaReport {
            leader_stats: None,
            ..cluster.stores.report(replica, left)
        };
        let at = vec![Key::new("m").unwrap()];
        cluster.start(left.0, OperatorKind::Split { at }).unwrap();
        cluster.run();
        let right = cluster.state.map.iter().last().unwrap().id;
        // Store 1 had not applied the split when the other two were lost.
        let held = cluster.stores.running.get_mut(&store).unwrap();
        held.retain(|_, range| *range == left);
        cluster.stores.stale_reports.insert(store, vec![unsplit]);
        take_down(&mut cluster, &[2, 3]);
        let decide = |lost: &[u64]| {
            let lost = store_ids(lost);
            let reports = survivor_reports(&[(1, None), (4, None), (5, None)]);
            let mut assessments = assess(&[right], &lost, &reports, &cluster.view());
            plan_empty_ranges(&mut assessments, &lost, &cluster.view());
            assessments.remove(0).decision
        };
        let blocked = decide(&[2, 3]);
        assert!(
            matches!(blocked, RecoveryDecision::Blocked(_)),
            "{blocked:?}"
        );
        let all_lost = decide(&[1, 2, 3]);
        assert!(
            matches!(all_lost, RecoveryDecision::Recover(_)),
            "{all_lost:?}"
        );
    }

    /// The left neighbor's recovery can take over a range's keys, if its log ends with their merge.
    /// The range's own recovery then has no replica to work on and cannot be cancelled, so it must
    /// finish by itself.
    #[test]
    fn operator_ends_if_the_range_is_recovered_with_its_neighbor() {
        let mut cluster = five_stores();
        let at = vec![Key::new("m").unwrap()];
        cluster.start(1, OperatorKind::Split { at }).unwrap();
        cluster.run();
        take_down(&mut cluster, &[2, 3]);
        let right = cluster.state.map.iter().last().unwrap().clone();
        let recovery = RecoverySpec {
            survivor: *right.replica_on(StoreId(1)).unwrap(),
            log_end: LogEnd::default(),
            lost_stores: vec![StoreId(2), StoreId(3)],
            span: right.span.clone(),
            max_epoch: right.epoch,
        };
        let id = cluster
            .start(right.id.0, OperatorKind::Recover(Box::new(recovery)))
            .unwrap();
        let mut left = cluster.state.map.get(RangeId(1)).unwrap().clone();
        left.span = Span::everything();
        left.epoch = left.epoch.after_unsafe_recovery();
        cluster.apply(Command::UpdateRanges(vec![left]));
        cluster.tick();
        assert_eq!(cluster.operator(id).status, OperatorStatus::Done);
    }
}
