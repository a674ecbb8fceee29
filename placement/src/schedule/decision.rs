//! Bounded log of scheduler decisions and their reasons, served by the admin API.

use std::collections::VecDeque;

use holdfast_common::types::ids::OperatorId;

use super::Proposal;
use crate::operator::OperatorKind;

/// Maximum number of decisions retained.
const MAX_DECISIONS: usize = 500;

/// A scheduler's proposal and its outcome.
#[derive(Clone, Debug, PartialEq)]
pub struct Decision {
    /// Decision ID; increases monotonically.
    pub id: u64,
    /// Time at which the decision was last made, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// Number of times that the decision was made.
    pub count: u64,
    /// Name of the scheduler.
    pub scheduler: &'static str,
    /// The latest proposal.
    pub proposal: Proposal,
    /// The outcome of the proposal.
    pub outcome: DecisionOutcome,
}

/// The outcome of a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DecisionOutcome {
    /// An operator was started.
    Started(OperatorId),
    /// No operator was started, for this reason.
    Rejected(String),
}

/// The most recent scheduler decisions.
#[derive(Debug, Default)]
pub struct DecisionLog {
    entries: VecDeque<Decision>,
    last_id: u64,
}

impl DecisionLog {
    /// Records a decision. A repeat of a retained decision only increments its count, because
    /// schedulers run often and a blocked proposal can stay blocked for a long time.
    pub fn record(
        &mut self,
        scheduler: &'static str,
        proposal: Proposal,
        outcome: DecisionOutcome,
        now_ms: u64,
    ) {
        let is_same = |existing: &&mut Decision| {
            existing.scheduler == scheduler
                && existing.proposal.range == proposal.range
                && is_same_change(existing.proposal.change.as_ref(), proposal.change.as_ref())
                && existing.outcome == outcome
        };
        if let Some(existing) = self.entries.iter_mut().rev().find(is_same) {
            (existing.at_ms, existing.proposal) = (now_ms, proposal);
            existing.count += 1;
            return;
        }

        self.last_id += 1;
        self.entries.push_back(Decision {
            id: self.last_id,
            at_ms: now_ms,
            count: 1,
            scheduler,
            proposal,
            outcome,
        });
        if self.entries.len() > MAX_DECISIONS {
            self.entries.pop_front();
        }
    }

    /// Returns the decisions, latest first.
    pub fn iter(&self) -> impl Iterator<Item = &Decision> {
        self.entries.iter().rev()
    }
}

/// Returns true if two changes count as the same. Split keys are ignored, because they follow the
/// load from pass to pass.
fn is_same_change(one: Option<&OperatorKind>, other: Option<&OperatorKind>) -> bool {
    match (one, other) {
        (Some(OperatorKind::Split { .. }), Some(OperatorKind::Split { .. })) => true,
        _ => one == other,
    }
}
