//! Execution of operators: decides from the stores' reports which command to send, and whether an
//! operator waits, advances or ends. Performs no I/O.
//!
//! Sending a command never counts as completing a step. Only the range map and the reports do, so
//! commands may be lost or repeated, and a new placement leader needs no record of what was sent.

pub mod step;
#[cfg(test)]
mod tests;

use holdfast_common::types::range::Descriptor;

use crate::cluster::view::{ClusterView, Millis};
use crate::operator::{Operator, OperatorIntent, OperatorStatus, OperatorStep};
use crate::plan::bootstrap;

/// Time for which a step waits for a store that seems to have stopped. The store may have just
/// restarted and not sent a heartbeat yet.
const OUTAGE_GRACE_MS: Millis = 2_000;

/// The result of an operator's progress check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorProgress {
    /// The current step is not done yet.
    Wait,
    /// The current step is done.
    Advance,
    /// The operator ends with this status.
    End(OperatorStatus),
}

/// Checks an operator whose current step was first seen at `step_started`.
///
/// Timeouts use the placement leader's monotonic clock, so a wall clock jump cannot end an
/// operator. A new placement leader restarts the timeout of every step.
pub fn check_progress(
    operator: &Operator,
    step_started: Millis,
    view: &ClusterView<'_>,
) -> OperatorProgress {
    let Some(step) = operator.current_step() else {
        return OperatorProgress::Wait;
    };
    let range = operator.range();
    if step::is_done(step, range, view) {
        return OperatorProgress::Advance;
    }

    // Check for failure only after completion: a finished step has changed the range, which can
    // look like a conflicting change.
    let elapsed = view.now.saturating_sub(step_started);
    let outage = || step::outage_reason(step, range, view).filter(|_| elapsed >= OUTAGE_GRACE_MS);
    if let Some(reason) = step::failure_reason(step, range, view).or_else(outage) {
        return OperatorProgress::End(OperatorStatus::Failed(format!("{}: {reason}", step.name())));
    }

    // An operator can be planned from an outdated range map, for example after the placement
    // driver's disk was restored from an older copy. Fail it if one of its ranges has since left
    // the map. There are two exceptions. An *irrevocable* operator, which creates an initial range
    // or performs an unsafe recovery, must run to completion. And a replica can be destroyed
    // without its range.
    let needs_ranges = !operator.intent.kind.is_irrevocable()
        && !matches!(step, OperatorStep::DestroyReplica { .. });
    let is_gone = |range: &_| needs_ranges && view.state.map.get(*range).is_none();
    if let Some(range) = operator.ranges().find(is_gone) {
        let reason = format!("range {range} was merged into another range");
        return OperatorProgress::End(OperatorStatus::Failed(reason));
    }

    // A step that waits for a Raft snapshot gets extra time for the size of the range.
    let timeout = step.timeout();
    match timeout.map(|timeout| timeout + step::transfer_allowance(step, range, view)) {
        Some(timeout) if u128::from(elapsed) > timeout.as_millis() => {
            OperatorProgress::End(OperatorStatus::TimedOut(format!(
                "{} timed out after {} s",
                step.name(),
                timeout.as_secs()
            )))
        }
        _ => OperatorProgress::Wait,
    }
}

/// One store is chosen to create each *initial range* of a new cluster: the first user range and
/// the system range. If that store has left the cluster without reporting the range, this returns
/// the intent to create it on another store.
pub fn reassign_initial_range(view: &ClusterView<'_>) -> Option<OperatorIntent> {
    let (range, departed) = bootstrap::abandoned_range(view.state)?;
    let descriptor = Descriptor::unknown(range);
    let on = view.candidates(&descriptor).next()?.id;
    let reason = format!(
        "store {departed} left the cluster without reporting range {range}",
        departed = view.state.store_name(departed)
    );
    Some(bootstrap::intent(range, on, reason))
}
