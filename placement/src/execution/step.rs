//! For each operator step: the command to send to a store, and the conditions under which the step
//! is done or has failed.
//!
//! An `OperatorStep` is a part of the placement driver's plan, and a `Step` is the command that it
//! sends for that. A range's *bounds version* is the part of its epoch that splits and merges
//! increase. A store that misses its heartbeats is first *suspect*, and later *down*.

use std::cmp::Reverse;
use std::time::Duration;

use holdfast_common::proto::placement::{Step, VoterChange};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::range::{Descriptor, Replica, Role};

use crate::cluster::view::{ClusterView, Millis, StoreHealth};
use crate::operator::step::voter_ids;
use crate::operator::{Operator, OperatorStep, SYSTEM_RANGE};

/// Maximum lag, in log entries, at which a learner is promoted. It catches up on the rest during
/// the membership change.
const MAX_PROMOTION_LAG: u64 = 256;

/// Time within which the right half of a split must be reported, counted from the first report of
/// the left half's new bounds.
const SPLIT_REPORT_TIMEOUT_MS: Millis = 15_000;

/// Returns the extra time allowed for snapshot transfer. Assumes that the store receives
/// `max_operators_per_store` ranges of this size at once.
pub(super) fn transfer_allowance(
    step: &OperatorStep,
    range: RangeId,
    view: &ClusterView<'_>,
) -> Duration {
    let OperatorStep::CatchUp { .. } = step else {
        return Duration::ZERO;
    };
    let settings = &view.state.settings;
    let size = view.replica_bytes(range);
    let bytes = size.saturating_mul(settings.max_operators_per_store.into());
    Duration::from_secs(bytes / settings.move_bytes_per_second.max(1))
}

/// Returns true if the range map and the reports show that the step is done.
pub(super) fn is_done(step: &OperatorStep, range: RangeId, view: &ClusterView<'_>) -> bool {
    let descriptor = view.state.map.get(range);
    let member = |id| descriptor.and_then(|descriptor| descriptor.replica(id));
    let is_voter = |id| member(id).is_some_and(|replica| replica.role == Role::Voter);

    match step {
        OperatorStep::CreateFirst { .. } => descriptor.is_some(),
        OperatorStep::CreateReplica { replica } => {
            member(replica.id).is_some() || view.reports.has_replica(replica.store, replica.id)
        }
        OperatorStep::AddLearner { replica } => member(replica.id).is_some(),
        OperatorStep::CatchUp { replica } => {
            is_voter(replica.id) || view.is_caught_up(range, replica.id, MAX_PROMOTION_LAG)
        }
        OperatorStep::ChangeVoters(change) => {
            change.promote.iter().all(|id| is_voter(*id))
                && change.remove.iter().all(|id| member(*id).is_none())
                && descriptor.is_some_and(|descriptor| !descriptor.is_joint())
        }
        OperatorStep::TransferLeader { to } => view
            .leader(range)
            .is_some_and(|leader| leader.replica == to.id),
        // The halves are reported separately. Waiting for both leaves no hole in the map.
        OperatorStep::Split { bounds, right, .. } => {
            descriptor.is_some_and(|left| left.epoch.bounds > *bounds)
                && view.state.map.get(*right).is_some()
        }
        OperatorStep::Merge { .. } => descriptor.is_none(),
        // If the store does not respond, the replica checker destroys the replica once the
        // store is back.
        OperatorStep::DestroyReplica { replica } => match view.store_health(replica.store) {
            StoreHealth::Up => view.reports.lacks_replica(replica.store, replica.id),
            StoreHealth::Suspect => view.is_unresponsive(replica.store),
            StoreHealth::Down => true,
        },
        // Unsafe recovery is done once the map lists the new replica. If the range is not in the
        // map, it depends on whether a replica survived (`from`). If one did, the left neighbor's
        // log may have ended with their merge, so the range was recovered as part of that neighbor.
        // If none did, the range is created empty and has yet to appear.
        OperatorStep::Recover { request, .. } => match descriptor {
            Some(_) => member(request.to).is_some(),
            None => request.from.is_some(),
        },
    }
}

/// Returns the command for the current step and the store to send it to, if any.
pub fn next_command(operator: &Operator, view: &ClusterView<'_>) -> Option<(StoreId, Step)> {
    let range = operator.range();
    let to_leader = |step| view.leader(range).map(|leader| (leader.store, step));

    match operator.current_step()? {
        OperatorStep::CreateFirst { replica } => {
            let store = replica.store;
            let replica = replica.id;
            match range {
                SYSTEM_RANGE => Some((store, Step::CreateSystem { range, replica })),
                _ => Some((store, Step::CreateFirst { range, replica })),
            }
        }
        OperatorStep::CreateReplica { replica } => {
            let store = replica.store;
            let replica = replica.id;
            Some((store, Step::CreateReplica { range, replica }))
        }
        OperatorStep::AddLearner { replica } => to_leader(Step::AddLearner {
            range,
            replica: *replica,
        }),
        // Raft replicates to the learner without a command, so this step only waits.
        OperatorStep::CatchUp { .. } => None,
        OperatorStep::ChangeVoters(change) => change_voters_command(range, change, view),
        OperatorStep::TransferLeader { to } => to_leader(Step::TransferLeader { range, to: to.id }),
        OperatorStep::Split {
            bounds,
            at,
            right,
            replicas,
        } => to_leader(Step::Split {
            range,
            bounds: *bounds,
            at: at.clone(),
            right: *right,
            replicas: replicas.clone(),
        }),
        OperatorStep::DestroyReplica { replica } => {
            let store = replica.store;
            let replica = replica.id;
            Some((store, Step::DestroyReplica { range, replica }))
        }
        OperatorStep::Merge { bounds } => to_leader(Step::Merge {
            range,
            bounds: *bounds,
        }),
        OperatorStep::Recover { store, request } => {
            let request = request.clone();
            Some((*store, Step::Recover { range, request }))
        }
    }
}

/// Returns a failure reason if the step waits for stores that are not running.
///
/// A leader transfer is cheap to repeat, so a few missed heartbeats end it. Other steps wait
/// until a store is down or has reported a shutdown.
pub(super) fn outage_reason(
    step: &OperatorStep,
    range: RangeId,
    view: &ClusterView<'_>,
) -> Option<String> {
    let descriptor = view.state.map.get(range)?;
    let is_out = |replica: &Replica| {
        view.reports.is_stopped(replica.store)
            || view.store_health(replica.store) == StoreHealth::Down
            || (matches!(step, OperatorStep::TransferLeader { .. })
                && view.is_unresponsive(replica.store))
    };

    // Find a replica that the step needs but whose store is out. Without one, the step can still
    // lack a quorum.
    let mut replicas = descriptor.replicas.iter().filter(|replica| is_out(replica));
    let missing = match step {
        OperatorStep::CreateReplica { replica }
        | OperatorStep::AddLearner { replica }
        | OperatorStep::CatchUp { replica }
        | OperatorStep::TransferLeader { to: replica } => is_out(replica).then_some(replica),
        OperatorStep::ChangeVoters(change) if !descriptor.is_joint() => {
            replicas.find(|replica| change.promote.contains(&replica.id))
        }
        // A merge that has not begun needs every replica of the range.
        OperatorStep::Merge { bounds } if descriptor.epoch.bounds == *bounds => replicas.next(),
        OperatorStep::ChangeVoters(_) | OperatorStep::Split { .. } => None,
        // A merge that has begun must not be abandoned. The other steps need no quorum.
        OperatorStep::Merge { .. }
        | OperatorStep::CreateFirst { .. }
        | OperatorStep::DestroyReplica { .. }
        | OperatorStep::Recover { .. } => return None,
    };

    match missing {
        Some(replica) => Some(format!(
            "store {} has stopped responding",
            view.state.store_name(replica.store)
        )),
        None => view
            .lacks_quorum(range, is_out)
            .then(|| format!("range {range} has no quorum")),
    }
}

/// Returns the reason why the step cannot succeed, if there is one. Further retries would only
/// delay a better operator.
pub(super) fn failure_reason(
    step: &OperatorStep,
    range: RangeId,
    view: &ClusterView<'_>,
) -> Option<String> {
    match step {
        OperatorStep::CreateReplica { replica }
        | OperatorStep::AddLearner { replica }
        | OperatorStep::CatchUp { replica }
        | OperatorStep::TransferLeader { to: replica } => {
            let name = view.state.store_name(replica.store);
            let is_catch_up = matches!(step, OperatorStep::CatchUp { .. });
            if view.store_health(replica.store) == StoreHealth::Down {
                return Some(format!("store {name} is down"));
            }
            // Do not wait for the timeout if the sequencer's new replica is unreachable. Repairs of
            // user ranges may be waiting for this operator.
            if is_catch_up && view.state.map.is_system(range) && view.is_voter_down(range, replica)
            {
                return Some(format!("the leader cannot reach store {name}"));
            }
            // A full store rejects every snapshot that the leader builds.
            let needs_space = !matches!(step, OperatorStep::TransferLeader { .. });
            (needs_space && view.is_full(replica.store))
                .then(|| format!("the disk of store {name} is full"))
        }
        OperatorStep::Split { bounds, right, .. } => {
            split_failure_reason(range, *bounds, *right, view)
        }
        OperatorStep::Merge { bounds } => {
            merge_failure_reason(view.state.map.get(range)?, *bounds, view)
        }
        OperatorStep::ChangeVoters(change) => view
            .state
            .map
            .get(range)
            .filter(|descriptor| !descriptor.is_joint() && voter_ids(descriptor) != change.from)
            .map(|_| "the voters changed after the operator was planned".to_owned()),
        _ => None,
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

/// Returns the reason why a range cannot be merged, if there is one. `bounds` is the bounds version
/// for which the merge was planned. A merge first *freezes* the range, which increments that
/// version. If it is rolled back, it unfreezes the range, which increments it again
/// (`docs/internals/split-merge.md`).
fn merge_failure_reason(range: &Descriptor, bounds: u64, view: &ClusterView<'_>) -> Option<String> {
    if range.epoch.bounds > bounds + 1 {
        return Some("the merge was rolled back because not all replicas caught up".to_owned());
    }
    let mut replicas = range.replicas.iter();
    let down = replicas.find(|replica| view.store_health(replica.store) == StoreHealth::Down);
    down.filter(|_| range.epoch.bounds == bounds)
        .map(|replica| format!("store {} is down", view.state.store_name(replica.store)))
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
    let to = pick_successor(view.state.map.get(range)?, &change.remove, view)?;
    Some((leader.store, Step::TransferLeader { range, to }))
}

/// Picks the leader for after `leaving` is removed: the remaining voter with the least lag on the
/// fittest store that is up. A store is less *fit* to lead if its disk is full or slow, or if it is
/// reachable only through relays. The leader refuses a transfer to a less fit store.
fn pick_successor(
    descriptor: &Descriptor,
    leaving: &[ReplicaId],
    view: &ClusterView<'_>,
) -> Option<ReplicaId> {
    let voters = descriptor.staying_voters();
    let remaining = voters.filter(|voter| !leaving.contains(&voter.id));
    let healthy = remaining.filter(|replica| view.store_health(replica.store) == StoreHealth::Up);
    let rank = |replica: &&Replica| {
        let fitness = Reverse(view.fitness(replica.store));
        let progress = view.progress(descriptor.id, replica.id);
        let lag = progress.filter(|it| it.live).and_then(|it| it.lag_entries);
        (fitness, lag.unwrap_or(u64::MAX), replica.id)
    };
    healthy.min_by_key(rank).map(|replica| replica.id)
}
