//! Per-replica monitor task: reacts to leadership changes and to the failure of the Raft group.

use std::sync::Arc;

use holdfast_raft::types::TypeConfig;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;

use super::Replica;
use super::read::lease::VoterStatus;
use super::write::stopping_error;
use crate::hibernation::replica::failover::LeaderAndTerm;
use crate::metrics::{ElectionResult, METRICS, Role};

/// Runs until the replica is stopped. Acts whenever the vote, the role, the leader, the membership
/// or the bounds change.
pub(super) async fn run(replica: Arc<Replica>) {
    let mut states = replica.raft.server_metrics();
    let mut was_leader = false;
    let mut previous = None;
    loop {
        let state = states.borrow_watched().clone();
        let current = role_and_term(&state);
        record_metrics(previous, current);
        previous = current;

        let leader_and_term = leader_and_term(&state);
        replica.observe_leader(leader_and_term);
        let is_leader = is_leader(&replica, &state);
        if is_leader != was_leader {
            was_leader = is_leader;
            replica.update_timers(|timers| timers.is_leader = is_leader);
            if is_leader {
                replica.on_became_leader();
            }
            on_leadership_changed(&replica, is_leader);
        }

        if replica.leader_status().voter_status == VoterStatus::Sole {
            // After a restart, a replica stays out of elections until any lease that it granted to
            // a leader has expired. A sole voter cannot have granted one, so it need not wait.
            replica.allow_elections();
        }

        // Report the change to the placement driver early. A new term or leader also ends
        // hibernation, and a leader continues an unfinished merge.
        replica.ctx.dirty_ranges.mark(replica.range);
        replica.wake_if_changed();
        replica.resume_merge();

        tokio::select! {
            biased;
            () = replica.stopped.cancelled() => return,
            () = replica.merge_changed.notified() => {}
            is_running = next_change(&mut states, state) => if !is_running {
                return on_group_failed(&replica);
            },
        }
    }
}

/// Waits until the server metrics differ from `seen`. Returns false if the group has stopped.
///
/// openraft also publishes them for every append that a follower receives, to update
/// `last_leader_contact`. Those updates are ignored.
async fn next_change(
    states: &mut WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    mut seen: RaftServerMetrics<TypeConfig>,
) -> bool {
    while states.changed().await.is_ok() {
        let state = states.borrow_watched();
        seen.last_leader_contact = state.last_leader_contact;
        if *state != seen {
            return true;
        }
    }
    false
}

fn is_leader(replica: &Replica, state: &RaftServerMetrics<TypeConfig>) -> bool {
    state.state.is_leader() && state.current_leader == Some(replica.id)
}

fn leader_and_term(state: &RaftServerMetrics<TypeConfig>) -> LeaderAndTerm {
    (state.current_leader, state.vote.leader_id().term)
}

/// A replica's Raft role and term. `None` once it has stopped.
type RoleAndTerm = Option<(Role, u64)>;

fn role_and_term(state: &RaftServerMetrics<TypeConfig>) -> RoleAndTerm {
    let role = match state.state {
        ServerState::Leader => Role::Leader,
        ServerState::Candidate => Role::Candidate,
        ServerState::Follower => Role::Follower,
        ServerState::Learner => Role::Learner,
        ServerState::Shutdown => return None,
    };
    Some((role, state.vote.leader_id().term))
}

fn record_metrics(before: RoleAndTerm, after: RoleAndTerm) {
    let Some((role, _)) = after else { return };
    if before.map(|(role, _)| role) != after.map(|(role, _)| role) {
        METRICS.role_changes[role].increment(1);
    }
    if let Some(result) = election_result(before, after) {
        METRICS.elections[result].increment(1);
    }
}

/// Returns the result of the election that ended between two observations. A new leader counts as a
/// win even if its candidacy was not observed.
fn election_result(before: RoleAndTerm, after: RoleAndTerm) -> Option<ElectionResult> {
    match (before?, after?) {
        ((Role::Leader, term), (Role::Leader, after)) if term == after => None,
        (_, (Role::Leader, _)) => Some(ElectionResult::Won),
        ((Role::Candidate, _), (Role::Follower | Role::Learner, _)) => Some(ElectionResult::Lost),
        ((Role::Candidate, term), (Role::Candidate, after)) if term < after => {
            Some(ElectionResult::TimedOut)
        }
        _ => None,
    }
}

fn on_leadership_changed(replica: &Replica, is_leader: bool) {
    let range = replica.range;
    let id = replica.id;
    let term = replica.term();

    // Notify the watches of this span that its leader has changed.
    if let Some(descriptor) = replica.descriptor() {
        replica.ctx.subscriptions.lock().refresh(&descriptor.span);
    }
    if is_leader {
        tracing::info!(%range, replica = %id, term, "became range leader");
    } else {
        tracing::info!(%range, replica = %id, term, "lost range leadership");
        // Queued writes can move to the new leader immediately.
        replica.reject_pending(&replica.not_leader());
    }
}

/// Handles the exit of the group's task. Unless it was asked to stop, its state is unknown, and the
/// process must not continue with part of its state missing.
fn on_group_failed(replica: &Replica) {
    replica.reject_pending(&stopping_error());
    let reason = match &replica.metrics.borrow_watched().running_state {
        Ok(()) | Err(Fatal::Stopped) => "stopped unexpectedly".to_owned(),
        Err(fatal) => fatal.to_string(),
    };
    if !replica.is_stopped() {
        replica.ctx.fatal.raise(format!(
            "the Raft group of range {} failed: {reason}",
            replica.range
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_results_are_classified() {
        let result = |before, current| election_result(Some(before), Some(current));
        assert_eq!(
            result((Role::Candidate, 2), (Role::Leader, 2)),
            Some(ElectionResult::Won)
        );
        assert_eq!(
            result((Role::Follower, 1), (Role::Leader, 2)),
            Some(ElectionResult::Won)
        );
        assert_eq!(result((Role::Leader, 2), (Role::Leader, 2)), None);
        assert_eq!(
            result((Role::Candidate, 2), (Role::Follower, 2)),
            Some(ElectionResult::Lost)
        );
        assert_eq!(
            result((Role::Candidate, 2), (Role::Candidate, 3)),
            Some(ElectionResult::TimedOut)
        );
        assert_eq!(result((Role::Candidate, 2), (Role::Candidate, 2)), None);
        assert_eq!(result((Role::Follower, 2), (Role::Candidate, 3)), None);
        assert_eq!(election_result(None, Some((Role::Follower, 1))), None);
    }
}
