//! Replica checker: stateless repairs of what crashes and lost messages leave behind, including
//! replica GC. These repairs need no operator. Performs no I/O.
//!
//! - An orphan replica, which is neither in its range's configuration nor in a running operator, is
//!   destroyed. So is a replica of a range that was merged away, unless its left neighbor on the
//!   same store may still have to apply the merge.
//! - A replica of an abandoned Raft group (unsafe recovery restored the range from another
//!   survivor) is destroyed immediately, even if it is the leader.
//! - A member that does not exist on its store is created empty. This happens when the store
//!   learned of a split through a snapshot, or missed the step that creates the replica.
//! - A joint configuration whose operator has ended is completed.
//!
//! Each step is resent with every heartbeat response until the reports show that it is done.
//!
//! The range map itself may lack a range whose report was stale when it arrived: see
//! [`reports_filling_holes`].

use std::collections::{BTreeMap, BTreeSet, HashMap};

use holdfast_common::proto::placement::{ReplicaReport, Step, VoterChange};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::range::{Descriptor, Role};

use crate::cluster::reports::StoreReport;
use crate::cluster::view::{ClusterView, Millis, StoreHealth};
use crate::execution::step::change_voters_command;
use crate::operator::step::voter_ids;

/// Time for which an anomaly must persist before it is repaired. Reports of different stores are
/// taken at different times, so they can disagree briefly.
const GRACE_MS: Millis = 5_000;

/// Maximum number of corrective steps sent to one store at a time.
const MAX_STEPS_PER_STORE: usize = 256;

/// Finds anomalies, tracks when each was first seen, and produces the steps that repair them.
#[derive(Debug, Default)]
pub struct ReplicaChecker {
    first_seen: HashMap<Anomaly, Millis>,
    pending: BTreeMap<StoreId, Vec<Step>>,
}

/// A suspected inconsistency between the range map and the stores' reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Anomaly {
    Orphan(ReplicaId),
    Missing(ReplicaId),
    /// A range in a joint configuration without an operator, and its membership version.
    Joint(RangeId, u64),
}

impl ReplicaChecker {
    /// Checks all replicas and ranges and recomputes the pending steps.
    pub fn check(&mut self, view: &ClusterView<'_>) {
        let mut anomalies = Vec::new();
        for (store, report) in view.reports.stores() {
            let replicas = report.replicas.values();
            for orphan in replicas.filter(|replica| is_orphan(replica, report, view)) {
                let step = destroy_step(orphan, view);
                anomalies.push((Anomaly::Orphan(orphan.replica), store, step));
            }
        }
        for range in view.state.map.iter_with_system() {
            anomalies.extend(create_missing_replicas(range, view));
            anomalies.extend(leave_joint(range, view));
        }

        // An anomaly that has disappeared loses its age, so only a persistent one is repaired.
        let previous = std::mem::take(&mut self.first_seen);
        self.pending.clear();
        for (anomaly, store, step) in anomalies {
            let first_seen = previous.get(&anomaly).copied().unwrap_or(view.now);
            self.first_seen.insert(anomaly, first_seen);
            let pending = self.pending.entry(store).or_default();
            // `Fence` destroys a replica of an abandoned Raft group. That group could still serve
            // requests, so the step does not wait for the grace period.
            let is_urgent = matches!(step, Step::Fence { .. });
            if (is_urgent || view.now.saturating_sub(first_seen) >= GRACE_MS)
                && pending.len() < MAX_STEPS_PER_STORE
            {
                pending.push(step);
            }
        }
    }

    /// Returns the steps to send to a store, in addition to [`abandoned_replica_steps`].
    pub fn pending_steps(&self, store: StoreId) -> &[Step] {
        self.pending.get(&store).map_or(&[], Vec::as_slice)
    }
}

/// Returns the steps that destroy those replicas of a heartbeat that belong to an abandoned Raft
/// group.
///
/// They go into the response to the same heartbeat. Other members of the old group may be back too,
/// and could elect a leader before the next heartbeat.
pub fn abandoned_replica_steps(reports: &[ReplicaReport], view: &ClusterView<'_>) -> Vec<Step> {
    let is_member = |report: &ReplicaReport| {
        let range = view.state.map.get(report.descriptor.id);
        range.is_some_and(|range| range.replica(report.replica).is_some())
    };
    let abandoned = reports
        .iter()
        .filter(|report| is_abandoned(report, view) && !is_member(report));
    let unplanned = abandoned.filter(|report| view.state.is_unplanned_replica(report.replica));
    unplanned.map(|report| destroy_step(report, view)).collect()
}

/// Returns the replicas whose last report was stale when it arrived but would update the range map
/// now.
///
/// A *hole* is a span that no range in the map covers. Suppose that range B was merged into A, and
/// unsafe recovery then restores A from a replica that missed the merge. B's keys become a hole. A
/// surviving replica of B has them, but it was reported long ago, when the map ignored it as stale.
/// So while the map has holes, this checks all stored reports again.
pub fn reports_filling_holes(view: &ClusterView<'_>) -> BTreeSet<(StoreId, ReplicaId)> {
    let map = &view.state.map;
    if map.is_empty() || map.holes().is_empty() {
        return BTreeSet::new();
    }
    let stores = view.reports.stores();
    let live_stores = stores.filter(|(store, _)| view.store_health(*store) != StoreHealth::Down);
    let updates_map = |report: &&ReplicaReport| {
        view.state.next_ids.are_allocated(&report.descriptor)
            && map.would_update(&report.descriptor)
    };
    let updates = live_stores.flat_map(|(store, report)| {
        let updates = report.replicas.values().filter(updates_map);
        updates.map(move |report| (store, report.replica))
    });
    updates.collect()
}

/// Returns true if a replica's range has a newer configuration without it and no operator can add
/// it.
///
/// Replica IDs are never reused, so a removed member never becomes a member again. A replica that
/// was never a member can only become one through an operator.
fn is_orphan(report: &ReplicaReport, store: &StoreReport, view: &ClusterView<'_>) -> bool {
    let Some(range) = view.state.map.get(report.descriptor.id) else {
        return was_merged_away(report, store, view);
    };
    range.replica(report.replica).is_none()
        && range.epoch.membership > report.descriptor.epoch.membership
        && view.state.is_unplanned_replica(report.replica)
}

/// Returns true if the replica's range, which is not in the map, was merged away and the replica is
/// safe to destroy.
///
/// The `owner` is the range that has this range's start key now. The bounds version of a key's
/// range only grows, so if the owner's is higher, it has replaced this range.
///
/// But the replica of the left neighbor on the same store may lag, and needs this replica to apply
/// the merge. A merged range has a higher bounds version than both inputs, so that neighbor is past
/// the merge once its version has reached the owner's.
fn was_merged_away(report: &ReplicaReport, store: &StoreReport, view: &ClusterView<'_>) -> bool {
    let source = &report.descriptor;
    if !view.state.is_unplanned_replica(report.replica) {
        return false;
    }
    if source.voters().next().is_none() {
        // The replica is waiting for an initial snapshot that will never come: replicas are only
        // created for ranges in the map.
        return true;
    }
    let start = source.span.start();
    let version = source.epoch.bounds;
    let owner = view
        .state
        .map
        .find(start)
        .filter(|_| !source.span.is_system());
    let mut others = store.replicas.values();
    let Some(owner) = owner.filter(|owner| owner.epoch.bounds > version) else {
        return false;
    };
    !others.any(|other| {
        let left = &other.descriptor;
        left.span.ends_at(start) && left.epoch.bounds < owner.epoch.bounds
    })
}

/// Returns true if unsafe recovery has replaced the replica's Raft group. Each recovery increases
/// the *generation* in the range's epoch. The replica may still be the leader of the old group, so
/// it must be stopped immediately.
fn is_abandoned(report: &ReplicaReport, view: &ClusterView<'_>) -> bool {
    let range = view.state.map.get(report.descriptor.id);
    let generation = report.descriptor.epoch.generation();
    !report.descriptor.replicas.is_empty()
        && range.is_some_and(|range| range.epoch.generation() > generation)
}

fn destroy_step(orphan: &ReplicaReport, view: &ClusterView<'_>) -> Step {
    let range = orphan.descriptor.id;
    let replica = orphan.replica;
    if is_abandoned(orphan, view) {
        Step::Fence { range, replica }
    } else {
        Step::DestroyReplica { range, replica }
    }
}

fn create_missing_replicas<'a>(
    range: &'a Descriptor,
    view: &'a ClusterView<'_>,
) -> impl Iterator<Item = (Anomaly, StoreId, Step)> + 'a {
    let absent = range
        .replicas
        .iter()
        .filter(|replica| view.reports.lacks_replica(replica.store, replica.id));
    // This includes members that are being removed, because the removal may need their vote. A
    // store does not create a replica that it has destroyed.
    let to_create = absent.filter(|replica| view.store_health(replica.store) == StoreHealth::Up);
    to_create.map(|replica| {
        let step = Step::CreateReplica {
            range: range.id,
            replica: replica.id,
        };
        (Anomaly::Missing(replica.id), replica.store, step)
    })
}

fn leave_joint(range: &Descriptor, view: &ClusterView<'_>) -> Option<(Anomaly, StoreId, Step)> {
    if !range.is_joint() || view.has_operator(range.id) {
        return None;
    }
    let leaving = range
        .replicas
        .iter()
        .filter(|replica| replica.role == Role::Outgoing)
        .map(|replica| replica.id);
    let change = VoterChange {
        from: voter_ids(range),
        promote: Vec::new(),
        remove: leaving.collect(),
    };
    let (store, step) = change_voters_command(range.id, &change, view)?;
    Some((
        Anomaly::Joint(range.id, range.epoch.membership),
        store,
        step,
    ))
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::OperatorId;
    use holdfast_common::types::key::Key;

    use super::*;
    use crate::fsm::command::Command;
    use crate::operator::{OperatorKind, OperatorStatus};
    use crate::tests::mock_cluster::MockCluster;

    fn replicated_cluster() -> MockCluster {
        let mut cluster = MockCluster::new(&["a", "b", "c", "d"]);
        cluster.replicate(&[2, 3]);
        cluster
    }

    /// Returns a store's pending steps after the grace period has passed.
    fn steps_after_grace(cluster: &mut MockCluster, store: u64) -> Vec<Step> {
        let mut checker = ReplicaChecker::default();
        for _ in 0..GRACE_MS / 1_000 {
            checker.check(&cluster.view());
            assert_eq!(
                checker.pending_steps(StoreId(store)),
                [],
                "no steps during the grace period"
            );
            cluster.heartbeats();
        }
        checker.check(&cluster.view());
        checker.pending_steps(StoreId(store)).to_vec()
    }

    #[test]
    fn healthy_cluster_needs_no_corrections() {
        let mut cluster = replicated_cluster();
        for store in 1..=4 {
            assert_eq!(steps_after_grace(&mut cluster, store), []);
        }
    }

    #[test]
    fn leftover_of_cancelled_move_is_destroyed() {
        let mut cluster = replicated_cluster();
        let id = cluster
            .start(
                1,
                OperatorKind::MoveReplica {
                    from: StoreId(2),
                    to: StoreId(4),
                },
            )
            .unwrap();
        cluster.tick();
        cluster.heartbeats();
        assert_eq!(
            steps_after_grace(&mut cluster, 4),
            [],
            "the replica is part of a running operator"
        );
        cluster.apply(Command::EndOperator {
            id,
            status: OperatorStatus::Cancelled("cancelled manually".into()),
            now_ms: cluster.now,
        });
        assert_eq!(
            steps_after_grace(&mut cluster, 4),
            [Step::DestroyReplica {
                range: RangeId(1),
                replica: ReplicaId(5)
            }]
        );
    }

    #[test]
    fn replica_removed_while_store_was_down_is_destroyed() {
        let mut cluster = replicated_cluster();
        let held = cluster.stores.running.remove(&StoreId(2)).unwrap();
        cluster.stores.change_members(RangeId(1), |members| {
            members.retain(|member| member.store != StoreId(2))
        });
        cluster.heartbeats();
        cluster.stores.running.insert(StoreId(2), held);
        assert_eq!(
            steps_after_grace(&mut cluster, 2),
            [Step::DestroyReplica {
                range: RangeId(1),
                replica: ReplicaId(3)
            }]
        );
    }

    #[test]
    fn replica_newer_than_map_is_kept() {
        let mut cluster = replicated_cluster();
        // The leader has added a replica that the map does not know yet. The map lacks it, but does
        // not have a newer epoch.
        let next = cluster.state.next_ids.range_or_replica;
        cluster.state.next_ids.range_or_replica += 1;
        let report = cluster
            .reports
            .replica(StoreId(1), ReplicaId(2))
            .unwrap()
            .clone();
        let unknown = ReplicaReport {
            replica: ReplicaId(next),
            leader_stats: None,
            ..report
        };
        let store = cluster.reports.store(StoreId(4)).unwrap();
        assert!(!is_orphan(&unknown, store, &cluster.view()));
    }

    /// Steps sent to store 3 when its replica is missing.
    const CREATE_STEPS: [Step; 1] = [Step::CreateReplica {
        range: RangeId(1),
        replica: ReplicaId(4),
    }];

    #[test]
    fn missing_voter_is_created() {
        let mut cluster = replicated_cluster();
        cluster.stores.running.get_mut(&StoreId(3)).unwrap().clear();
        cluster.heartbeats();
        assert_eq!(steps_after_grace(&mut cluster, 3), CREATE_STEPS);
    }

    #[test]
    fn missing_leader_transfer_target_is_created() {
        let mut cluster = replicated_cluster();
        cluster.stores.running.get_mut(&StoreId(3)).unwrap().clear();
        cluster
            .start(1, OperatorKind::TransferLeader { to: StoreId(3) })
            .unwrap();
        cluster.heartbeats();
        assert_eq!(steps_after_grace(&mut cluster, 3), CREATE_STEPS);
    }

    #[test]
    fn missing_source_of_a_move_is_created() {
        let mut cluster = replicated_cluster();
        cluster.stores.running.get_mut(&StoreId(3)).unwrap().clear();
        let (from, to) = (StoreId(3), StoreId(4));
        cluster
            .start(1, OperatorKind::MoveReplica { from, to })
            .unwrap();
        cluster.heartbeats();
        assert_eq!(steps_after_grace(&mut cluster, 3), CREATE_STEPS);
    }

    #[test]
    fn missing_outgoing_voter_is_created() {
        let mut cluster = replicated_cluster();
        cluster.stores.change_members(RangeId(1), |members| {
            members[2].role = Role::Outgoing;
        });
        cluster.stores.running.get_mut(&StoreId(3)).unwrap().clear();
        cluster.heartbeats();
        assert_eq!(steps_after_grace(&mut cluster, 3), CREATE_STEPS);
    }

    #[test]
    fn joint_config_is_completed_by_a_remaining_voter() {
        let mut cluster = replicated_cluster();
        cluster.stores.change_members(RangeId(1), |members| {
            members
                .iter_mut()
                .filter(|member| member.store == StoreId(1))
                .for_each(|member| member.role = Role::Outgoing);
        });
        assert!(cluster.state.operators.get(OperatorId(9)).is_none());
        cluster.heartbeats();
        // The leader is the outgoing voter, so it transfers leadership first.
        assert_eq!(
            steps_after_grace(&mut cluster, 1),
            [Step::TransferLeader {
                range: RangeId(1),
                to: ReplicaId(3)
            }]
        );
        cluster.stores.range_mut(RangeId(1)).leader = Some(ReplicaId(3));
        cluster.heartbeats();
        let complete = Step::ChangeVoters {
            range: RangeId(1),
            change: VoterChange {
                from: vec![ReplicaId(2), ReplicaId(3), ReplicaId(4)],
                promote: Vec::new(),
                remove: vec![ReplicaId(2)],
            },
        };
        assert_eq!(steps_after_grace(&mut cluster, 2), [complete]);
    }

    #[test]
    fn leftover_of_merged_range_is_destroyed() {
        let mut cluster = replicated_cluster();
        let at = vec![Key::new("m").unwrap()];
        cluster.start(1, OperatorKind::Split { at }).unwrap();
        cluster.run();
        let (left, right) = (RangeId(1), RangeId(5));
        let report_on_third = |range: RangeId, cluster: &MockCluster| {
            let replicas = cluster.state.map.get(range).unwrap().replicas.clone();
            let on_third = replicas
                .iter()
                .find(|replica| replica.store == StoreId(3))
                .unwrap()
                .id;
            let report = cluster.stores.report(on_third, range);
            ReplicaReport {
                leader_stats: None,
                ..report
            }
        };
        let before = [
            report_on_third(left, &cluster),
            report_on_third(right, &cluster),
        ];
        cluster
            .start(5, OperatorKind::Merge { into: left })
            .unwrap();
        cluster.run();
        assert!(cluster.state.map.get(right).is_none());

        // Store 3 has not applied the merge yet, so its left replica still needs the right one.
        cluster
            .stores
            .stale_reports
            .insert(StoreId(3), before.to_vec());
        assert_eq!(steps_after_grace(&mut cluster, 3), []);
        // The left replica received a snapshot of the merged range instead.
        cluster
            .stores
            .stale_reports
            .insert(StoreId(3), before[1..].to_vec());
        cluster.heartbeats();
        let destroy = Step::DestroyReplica {
            range: right,
            replica: before[1].replica,
        };
        assert_eq!(
            steps_after_grace(&mut cluster, 3),
            std::slice::from_ref(&destroy)
        );

        // The merged range is split again at the same key. The left replica ends there again, but
        // is past the merge.
        let at = vec![Key::new("m").unwrap()];
        cluster.start(1, OperatorKind::Split { at }).unwrap();
        cluster.run();
        let after = vec![report_on_third(left, &cluster), before[1].clone()];
        cluster.stores.stale_reports.insert(StoreId(3), after);
        cluster.heartbeats();
        assert_eq!(steps_after_grace(&mut cluster, 3), [destroy]);
    }

    #[test]
    fn replica_created_after_merge_is_destroyed() {
        let mut cluster = replicated_cluster();
        let at = vec![Key::new("m").unwrap()];
        cluster.start(1, OperatorKind::Split { at }).unwrap();
        cluster.run();
        let id = cluster
            .start(
                5,
                OperatorKind::MoveReplica {
                    from: StoreId(2),
                    to: StoreId(4),
                },
            )
            .unwrap();
        let now_ms = cluster.now;
        let status = OperatorStatus::Cancelled("cancelled manually".into());
        cluster.apply(Command::EndOperator { id, status, now_ms });
        cluster
            .start(5, OperatorKind::Merge { into: RangeId(1) })
            .unwrap();
        cluster.run();
        let range = RangeId(5);
        let replica = ReplicaId(9);
        cluster
            .stores
            .execute(StoreId(4), Step::CreateReplica { range, replica });
        cluster.heartbeats();
        assert_eq!(
            steps_after_grace(&mut cluster, 4),
            [Step::DestroyReplica { range, replica }]
        );
    }
}
