//! Schedulers: each inspects the cluster and proposes operators for one concern. Performs no I/O.
//!
//! A scheduler only proposes. The [`OperatorController`] checks the proposals against the limits
//! and passes the results to the placement leader, which starts the admitted ones. To add a
//! scheduler, write a [`Propose`] function in a new module, list it in `schedulers`, and add its
//! switch to [`Schedulers`](holdfast_api::settings::Schedulers).

mod balance;
mod balance_leaders;
mod capacity;
pub mod controller;
pub mod decision;
pub mod drain_progress;
mod evacuate;
mod gather_leaders;
mod hot;
pub mod interval;
mod merge;
mod place_sequencer;
pub mod precheck;
mod rebuild;
pub(crate) mod repair;
mod rules;
mod scatter;
mod selector;
mod split;
mod split_by_load;
pub mod store_load;

use holdfast_api::settings::Settings;
use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::range::Descriptor;

pub use self::controller::OperatorController;
pub use self::scatter::scatter;
use crate::cluster::view::ClusterView;
use crate::operator::{OperatorKind, source};

/// Maximum number of proposals per scheduler and pass, counted separately for actionable and
/// blocked ones. The rest are found again in the next pass.
pub const MAX_PROPOSALS: usize = 64;

/// A scheduler. It returns the actionable proposals, most urgent first, followed by those that are
/// blocked or whose range is [backed off](ClusterView::is_backed_off). Each group has at most
/// [`MAX_PROPOSALS`].
///
/// Ranges with a running operator are skipped. A scheduler whose choices depend on each other also
/// skips backed-off ranges.
pub type Propose = fn(&ClusterView<'_>) -> Vec<Proposal>;

/// A scheduler's proposal for one range.
#[derive(Clone, Debug, PartialEq)]
pub struct Proposal {
    /// The range.
    pub range: RangeId,
    /// The proposed change, or `None` if a change is needed but none is possible.
    pub change: Option<OperatorKind>,
    /// Human-readable reason for the change, or for why none is possible.
    pub reason: String,
    /// The store scores behind the choice, best first.
    pub scores: Vec<StoreScore>,
}

impl Proposal {
    fn new(
        range: &Descriptor,
        change: OperatorKind,
        reason: String,
        scores: Vec<StoreScore>,
    ) -> Self {
        Self {
            range: range.id,
            change: Some(change),
            reason,
            scores,
        }
    }

    /// Reports a range that needs a new replica, which no store can receive.
    fn no_target(range: &Descriptor, reason: &str) -> Self {
        Self {
            range: range.id,
            change: None,
            reason: format!("{reason}; no eligible target store"),
            scores: Vec::new(),
        }
    }

    /// Returns true if the proposal can be executed now.
    fn is_actionable(&self, view: &ClusterView<'_>) -> bool {
        self.change.is_some() && !view.is_backed_off(self.range)
    }
}

/// Returns the first [`MAX_PROPOSALS`] actionable proposals, followed by up to as many blocked
/// ones. Blocked proposals are thus reported without displacing actionable ones.
fn limit_proposals(
    proposals: impl Iterator<Item = Proposal>,
    view: &ClusterView<'_>,
) -> Vec<Proposal> {
    let mut actionable = Vec::new();
    let mut blocked = Vec::new();
    for proposal in proposals {
        if proposal.is_actionable(view) {
            actionable.push(proposal);
        } else if blocked.len() < MAX_PROPOSALS {
            blocked.push(proposal);
        }
        if actionable.len() == MAX_PROPOSALS {
            break;
        }
    }
    actionable.append(&mut blocked);
    actionable
}

/// A store's suitability as a target.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct StoreScore {
    /// The store.
    pub store: StoreId,
    /// Lower is better.
    pub score: f64,
}

/// Returns the name of each scheduler, whether it is enabled, and its function, in priority order.
fn schedulers(settings: &Settings) -> [(&'static str, bool, Propose); 10] {
    let on = &settings.schedulers;
    [
        (source::REPAIR, on.repair, repair::propose),
        // `evacuate` has no switch, because it acts only on stores that are being drained or
        // decommissioned. Resume a store to stop its evacuation.
        (source::EVACUATE, true, evacuate::propose),
        // `rules` has no switch either, because a rule's quota is enforced only once the ranges are
        // split at its bounds. Its replica moves obey `on.repair`.
        (source::RULES, true, rules::propose),
        ("split", on.split, split::propose),
        ("split_by_load", on.split_by_load, split_by_load::propose),
        ("merge", on.merge, merge::propose),
        (source::HOT, on.hot, hot::propose),
        (source::BALANCE, on.balance, balance::propose),
        (
            "balance_leaders",
            on.balance_leaders,
            balance_leaders::propose,
        ),
        (source::GATHER, on.balance_leaders, gather_leaders::propose),
    ]
}

#[cfg(test)]
mod tests;
