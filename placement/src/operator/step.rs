//! Operator steps: the command that each step sends to a store, and the condition that shows it is
//! done.

use std::time::Duration;

use holdfast_common::proto::placement::{Step, VoterChange};
use holdfast_common::proto::recovery::RecoverRequest;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Key;
use holdfast_common::types::range::{Descriptor, Replica, Role};
use serde::{Deserialize, Serialize};

use super::bootstrap::SYSTEM_RANGE;
use crate::cluster::view::{ClusterView, Millis, StoreHealth};

/// Maximum lag, in log entries, at which a learner is promoted. It catches up on the rest during
/// the membership change.
const MAX_PROMOTION_LAG: u64 = 256;

/// Time within which the right half of a split must be reported, counted from the first report of
/// the left half's new bounds.
const SPLIT_REPORT_TIMEOUT_MS: Millis = 15_000;

/// One step of an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperatorStep {
    /// Creates the first user range or the system range.
    CreateFirst {
        /// The range's only replica.
        replica: Replica,
    },
    /// Creates an empty replica on its store.
    CreateReplica {
        /// The new replica.
        replica: Replica,
    },
    /// Adds the replica to the Raft group as a learner.
    AddLearner {
        /// The new replica.
        replica: Replica,
    },
    /// Waits until the learner has nearly caught up with the leader.
    CatchUp {
        /// The learner.
        replica: Replica,
    },
    /// Promotes learners and removes other replicas in one joint consensus change. If the leader is
    /// to be removed, it transfers leadership first, so a remaining voter runs the change.
    ChangeVoters(VoterChange),
    /// Transfers leadership.
    TransferLeader {
        /// The voter that becomes leader.
        to: Replica,
    },
    /// Splits the range.
    Split {
        /// Bounds version that the range must have before the split.
        bounds: u64,
        /// Start key of the right half, or `None` to split at the middle of the data.
        at: Option<Key>,
        /// Range ID of the right half.
        right: RangeId,
        /// Replica IDs of the right half, by store.
        replicas: Vec<(StoreId, ReplicaId)>,
    },
    /// Destroys a replica that was removed from the range.
    DestroyReplica {
        /// The removed replica.
        replica: Replica,
    },
    /// Merges the range into its left neighbor, whose replicas are on the same stores.
    Merge {
        /// Bounds version that the range must have before the merge.
        bounds: u64,
    },
    /// Restarts the range from a single survivor (unsafe recovery).
    Recover {
        /// The survivor's store.
        store: StoreId,
        /// The request sent to that store.
        request: Box<RecoverRequest>,
    },
}

impl OperatorStep {
    /// Returns the name used in the admin API.
    pub fn name(&self) -> &'static str {
        match self {
            Self::CreateFirst { .. } => "create_first",
            Self::CreateReplica { .. } => "create_replica",
            Self::AddLearner { .. } => "add_learner",
            Self::CatchUp { .. } => "catch_up",
            Self::ChangeVoters { .. } => "change_voters",
            Self::TransferLeader { .. } => "transfer_leader",
            Self::Split { .. } => "split",
            Self::DestroyReplica { .. } => "destroy_replica",
            Self::Merge { .. } => "merge",
            Self::Recover { .. } => "recover",
        }
    }

    /// Returns the step's timeout, not counting [`OperatorStep::transfer_allowance`], or `None` if
    /// it never times out.
    pub fn timeout(&self) -> Option<Duration> {
        match self {
            // A retry on another store could create a second first range.
            Self::CreateFirst { .. } => None,
            // A retry with another survivor could create a second Raft group.
            Self::Recover { .. } => None,
            Self::TransferLeader { .. } => Some(Duration::from_secs(15)),
            Self::CreateReplica { .. } | Self::AddLearner { .. } | Self::ChangeVoters { .. } => {
                Some(Duration::from_secs(60))
            }
            // A split scans the whole range.
            Self::Split { .. } => Some(Duration::from_secs(10 * 60)),
            Self::DestroyReplica { .. } => Some(Duration::from_secs(120)),
            // The range leaders finish or roll back a started merge on their own, and no other
            // operator should change the ranges meanwhile.
            Self::Merge { .. } => Some(Duration::from_secs(10 * 60)),
            // A snapshot of the whole range is sent, possibly queued behind others.
            Self::CatchUp { .. } => Some(Duration::from_secs(30 * 60)),
        }
    }

    /// Returns the extra time allowed for snapshot transfer. Assumes that the store receives
    /// `max_operators_per_store` ranges of this size at once.
    pub fn transfer_allowance(&self, range: RangeId, view: &ClusterView<'_>) -> Duration {
        let Self::CatchUp { .. } = self else {
            return Duration::ZERO;
        };
        let settings = &view.state.settings;
        let size = view
            .reports
            .leader_stats(range)
            .map_or(0, |stats| stats.replica_bytes());
        let bytes = size.saturating_mul(settings.max_operators_per_store.into());
        Duration::from_secs(bytes / settings.move_bytes_per_second.max(1))
    }

    /// Returns the store that receives a new replica, if the step depends on that store. Adding the
    /// learner depends on the range's leader instead.
    pub fn receiving_store(&self) -> Option<StoreId> {
        match self {
            Self::CreateReplica { replica } | Self::CatchUp { replica } => Some(replica.store),
            _ => None,
        }
    }

    /// Returns true if the step may add or remove this replica.
    pub fn involves_replica(&self, id: ReplicaId) -> bool {
        match self {
            Self::CreateFirst { replica }
            | Self::CreateReplica { replica }
            | Self::AddLearner { replica }
            | Self::CatchUp { replica }
            | Self::DestroyReplica { replica } => replica.id == id,
            Self::TransferLeader { .. } => false,
            Self::ChangeVoters(change) => {
                change.promote.contains(&id) || change.remove.contains(&id)
            }
            Self::Split { replicas, .. } => replicas.iter().any(|(_, replica)| *replica == id),
            Self::Merge { .. } => false,
            Self::Recover { request, .. } => request.to == id,
        }
    }

    /// Returns true if the step creates a range from scratch. Any store that received such a
    /// command would execute it, so it is only sent in responses to the intended store's
    /// heartbeats.
    pub fn creates_empty_range(&self) -> bool {
        match self {
            Self::CreateFirst { .. } => true,
            Self::Recover { request, .. } => !request.from.is_some(),
            _ => false,
        }
    }

    /// Returns true if the range map and the reports show that the step is done.
    pub fn is_done(&self, range: RangeId, view: &ClusterView<'_>) -> bool {
        let descriptor = view.state.map.get(range);
        let member = |id| descriptor.and_then(|descriptor| descriptor.replica(id));
        let is_voter = |id| member(id).is_some_and(|replica| replica.role == Role::Voter);
        match self {
            Self::CreateFirst { .. } => descriptor.is_some(),
            Self::CreateReplica { replica } => {
                member(replica.id).is_some() || view.reports.has_replica(replica.store, replica.id)
            }
            Self::AddLearner { replica } => member(replica.id).is_some(),
            Self::CatchUp { replica } => {
                is_voter(replica.id) || is_caught_up(range, replica.id, view)
            }
            Self::ChangeVoters(change) => {
                change.promote.iter().all(|id| is_voter(*id))
                    && change.remove.iter().all(|id| member(*id).is_none())
                    && descriptor.is_some_and(|descriptor| !descriptor.is_joint())
            }
            Self::TransferLeader { to } => view
                .leader(range)
                .is_some_and(|leader| leader.replica == to.id),
            Self::Split { bounds, right, .. } => {
                descriptor.is_some_and(|left| left.epoch.bounds > *bounds)
                    && view.state.map.get(*right).is_some()
            }
            Self::Merge { .. } => descriptor.is_none(),
            // If the store does not respond, the replica checker destroys the replica once the
            // store is back.
            Self::DestroyReplica { replica } => match view.store_health(replica.store) {
                StoreHealth::Up => view.reports.lacks_replica(replica.store, replica.id),
                StoreHealth::Suspect => view.is_unresponsive(replica.store),
                StoreHealth::Down => true,
            },
            // If the range is not in the map, the left neighbor's log may have ended with their
            // merge, so the range was recovered as part of the neighbor. A range created from
            // scratch has yet to appear.
            Self::Recover { request, .. } => match descriptor {
                Some(_) => member(request.to).is_some(),
                None => request.from.is_some(),
            },
        }
    }

    /// Returns the command to send now and the store to send it to, if any.
    pub fn next_command(&self, range: RangeId, view: &ClusterView<'_>) -> Option<(StoreId, Step)> {
        let to_leader = |step| view.leader(range).map(|leader| (leader.store, step));
        match self {
            Self::CreateFirst { replica } if range == SYSTEM_RANGE => Some((
                replica.store,
                Step::CreateSystem {
                    range,
                    replica: replica.id,
                },
            )),
            Self::CreateFirst { replica } => Some((
                replica.store,
                Step::CreateFirst {
                    range,
                    replica: replica.id,
                },
            )),
            Self::CreateReplica { replica } => Some((
                replica.store,
                Step::CreateReplica {
                    range,
                    replica: replica.id,
                },
            )),
            Self::AddLearner { replica } => to_leader(Step::AddLearner {
                range,
                replica: *replica,
            }),
            Self::CatchUp { .. } => None,
            Self::ChangeVoters(change) => change_voters_command(range, change, view),
            Self::TransferLeader { to } => to_leader(Step::TransferLeader { range, to: to.id }),
            Self::Split {
                bounds,
                at,
                right,
                replicas,
            } => {
                let (bounds, at, right, replicas) = (*bounds, at.clone(), *right, replicas.clone());
                to_leader(Step::Split {
                    range,
                    bounds,
                    at,
                    right,
                    replicas,
                })
            }
            Self::DestroyReplica { replica } => Some((
                replica.store,
                Step::DestroyReplica {
                    range,
                    replica: replica.id,
                },
            )),
            Self::Merge { bounds } => to_leader(Step::Merge {
                range,
                bounds: *bounds,
            }),
            Self::Recover { store, request } => Some((
                *store,
                Step::Recover {
                    range,
                    request: request.clone(),
                },
            )),
        }
    }

    /// Returns a failure reason if the step waits for stores that are not running.
    ///
    /// A leader transfer is cheap to repeat, so a few missed heartbeats end it. Other steps wait
    /// until a store is down or has reported a shutdown.
    pub fn outage_reason(&self, range: RangeId, view: &ClusterView<'_>) -> Option<String> {
        let descriptor = view.state.map.get(range)?;
        let is_out = |replica: &Replica| {
            view.reports.is_stopped(replica.store)
                || view.store_health(replica.store) == StoreHealth::Down
                || (matches!(self, Self::TransferLeader { .. })
                    && view.is_unresponsive(replica.store))
        };
        let mut replicas = descriptor.replicas.iter().filter(|replica| is_out(replica));
        let missing = match self {
            Self::CreateReplica { replica }
            | Self::AddLearner { replica }
            | Self::CatchUp { replica }
            | Self::TransferLeader { to: replica } => is_out(replica).then_some(replica),
            Self::ChangeVoters(change) if !descriptor.is_joint() => {
                replicas.find(|replica| change.promote.contains(&replica.id))
            }
            Self::Merge { bounds } if descriptor.epoch.bounds == *bounds => replicas.next(),
            Self::ChangeVoters(_) | Self::Split { .. } => None,
            // These steps need no quorum or must not be abandoned.
            Self::Merge { .. }
            | Self::CreateFirst { .. }
            | Self::DestroyReplica { .. }
            | Self::Recover { .. } => return None,
        };
        match missing {
            Some(replica) => Some(format!("store {} has stopped responding", replica.store)),
            None => view
                .lacks_quorum(range, is_out)
                .then(|| format!("range {range} has no quorum")),
        }
    }

    /// Returns the reason why the step cannot succeed, if there is one. Further retries would only
    /// delay a better operator.
    pub fn failure_reason(&self, range: RangeId, view: &ClusterView<'_>) -> Option<String> {
        match self {
            Self::CreateReplica { replica }
            | Self::AddLearner { replica }
            | Self::CatchUp { replica }
                if view.store_health(replica.store) == StoreHealth::Down =>
            {
                Some(format!("store {} is down", replica.store))
            }
            // Repairs of user ranges may be waiting for this operator.
            Self::CatchUp { replica }
                if view.state.map.is_system(range) && view.is_voter_down(range, replica) =>
            {
                Some(format!("the leader cannot reach store {}", replica.store))
            }
            // A full store rejects every snapshot that the leader builds.
            Self::CreateReplica { replica }
            | Self::AddLearner { replica }
            | Self::CatchUp { replica }
                if view.is_full(replica.store) =>
            {
                Some(format!("the disk of store {} is full", replica.store))
            }
            Self::TransferLeader { to } if view.store_health(to.store) == StoreHealth::Down => {
                Some(format!("store {} is down", to.store))
            }
            Self::Split { bounds, right, .. } => split_failure_reason(range, *bounds, *right, view),
            Self::Merge { bounds } => {
                merge_failure_reason(view.state.map.get(range)?, *bounds, view)
            }
            Self::ChangeVoters(change) => view
                .state
                .map
                .get(range)
                .filter(|descriptor| !descriptor.is_joint() && voter_ids(descriptor) != change.from)
                .map(|_| "the voters changed after the operator was planned".to_owned()),
            _ => None,
        }
    }
}

/// Returns a failure reason if something other than this split changed the range's bounds. A
/// cancelled split may have completed anyway, or the leader may have split without the placement
/// driver.
fn split_failure_reason(
    range: RangeId,
    bounds: u64,
    right: RangeId,
    view: &ClusterView<'_>,
) -> Option<String> {
    let (version, since) = view.reports.bounds_version(range)?;
    let is_overdue = version > bounds && view.now.saturating_sub(since) >= SPLIT_REPORT_TIMEOUT_MS;
    (is_overdue && view.state.map.get(right).is_none())
        .then(|| format!("the range's bounds changed: version is {version}, expected {bounds}"))
}

/// Returns the reason why a range cannot be merged, if there is one. Freezing increments the bounds
/// version once, and unfreezing increments it again.
fn merge_failure_reason(range: &Descriptor, bounds: u64, view: &ClusterView<'_>) -> Option<String> {
    if range.epoch.bounds > bounds + 1 {
        return Some("the merge was rolled back because not all replicas caught up".to_owned());
    }
    let mut replicas = range.replicas.iter();
    let down = replicas.find(|replica| view.store_health(replica.store) == StoreHealth::Down);
    down.filter(|_| range.epoch.bounds == bounds)
        .map(|replica| format!("store {} is down", replica.store))
}

/// Returns the command for a voter change. While the leader is among the replicas to remove,
/// returns a leader transfer to a remaining voter instead.
pub fn change_voters_command(
    range: RangeId,
    change: &VoterChange,
    view: &ClusterView<'_>,
) -> Option<(StoreId, Step)> {
    let leader = view.leader(range)?;
    if !change.remove.contains(&leader.replica) {
        let change = change.clone();
        return Some((leader.store, Step::ChangeVoters { range, change }));
    }
    let successor = pick_successor(view.state.map.get(range)?, &change.remove, view)?;
    Some((
        leader.store,
        Step::TransferLeader {
            range,
            to: successor,
        },
    ))
}

/// Returns the sorted IDs of a range's voters, as listed in a [`VoterChange`].
pub fn voter_ids(range: &Descriptor) -> Vec<ReplicaId> {
    let mut voters: Vec<_> = range.voters().map(|voter| voter.id).collect();
    voters.sort_unstable();
    voters
}

/// Picks the leader for after `leaving` is removed: the remaining voter with the least lag on a
/// store that is up.
fn pick_successor(
    descriptor: &Descriptor,
    leaving: &[ReplicaId],
    view: &ClusterView<'_>,
) -> Option<ReplicaId> {
    let remaining = descriptor
        .replicas
        .iter()
        .filter(|replica| replica.role == Role::Voter && !leaving.contains(&replica.id));
    let healthy = remaining.filter(|replica| view.store_health(replica.store) == StoreHealth::Up);
    let lag = |replica: &&Replica| {
        let progress = view
            .progress(descriptor.id, replica.id)
            .filter(|progress| progress.live);
        (
            progress
                .and_then(|progress| progress.lag_entries)
                .unwrap_or(u64::MAX),
            replica.id,
        )
    };
    healthy.min_by_key(lag).map(|replica| replica.id)
}

fn is_caught_up(range: RangeId, replica: ReplicaId, view: &ClusterView<'_>) -> bool {
    let progress = view.progress(range, replica);
    progress.is_some_and(|progress| {
        progress.live
            && progress
                .lag_entries
                .is_some_and(|lag| lag <= MAX_PROMOTION_LAG)
    })
}
