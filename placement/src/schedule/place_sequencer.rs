//! Moves the sequencer's leader to the stores that leader preferences name. It is a part of the
//! `balance_leaders` scheduler.
//!
//! A *leader preference* is a list of store labels in a placement rule or in the cluster's
//! settings. A store's *rank* is the position of the first label that it has, and lower is better.
//!
//! A preference can keep a range's leader out of the sequencer's zone, and each of the range's
//! entries then crosses zones for its revision. The sequencer therefore moves instead. Its own
//! preference comes first. Among equally ranked stores, it follows the rules of the *written*
//! ranges, those with recent writes. Such a range *avoids* a store that its rule excludes, or ranks
//! worse than the store of its current leader.
//!
//! A transfer delays all writes, and rules can name different zones. A move *joins* a written range
//! that avoids the old store but not the new one, and *leaves* it in the opposite case. The
//! sequencer follows rules only if it joins more than twice as many ranges as it leaves.
//!
//! The sequencer cannot move back and forth. Each move takes it to a store that its own preference
//! ranks better, or that fewer ranges avoid, and neither measure depends on where it is now.

use std::collections::BTreeMap;

use holdfast_common::types::ids::StoreId;
use holdfast_common::types::range::Descriptor;

use super::Proposal;
use super::selector::{
    PinnedLeaders, is_schedulable, leader_candidates, preference_rank, zone_gain,
};
use crate::cluster::view::ClusterView;
use crate::operator::OperatorKind;

/// The sequencer must join more than this many written ranges for each one that it leaves.
const MIN_JOINED_PER_LEFT: usize = 2;

/// Proposes a transfer to a better store, or else a move of a voter to one.
pub(super) fn propose(view: &ClusterView<'_>) -> Option<Proposal> {
    let range = view.state.map.system().filter(|it| view.is_idle(it))?;
    // Stores that are being evacuated are left to `evacuate`.
    let leader = view.leader_store(range.id);
    let leader = leader.filter(|store| is_schedulable(*store, view))?;

    let plan = SequencerPlan {
        view,
        range,
        leader,
        groups: ruled_ranges(range, view),
    };
    plan.transfer().or_else(|| plan.move_voter())
}

/// Written ranges that have the same rule, and whose leaders have the same rank in it.
struct RuledRanges<'a> {
    /// Any one of the ranges, through which their rule is looked up.
    example: &'a Descriptor,
    leader_rank: usize,
    count: usize,
}

impl RuledRanges<'_> {
    /// Returns true if the rule would not let `store` lead these ranges.
    fn avoid(&self, store: StoreId, view: &ClusterView<'_>) -> bool {
        !view.is_allowed(self.example, store)
            || preference_rank(self.example, store, view) > self.leader_rank
    }
}

/// Returns the ranges that the sequencer follows. There are none while its leader is new, or is
/// where an administrator has placed it.
fn ruled_ranges<'a>(sequencer: &Descriptor, view: &ClusterView<'a>) -> Vec<RuledRanges<'a>> {
    let history = &view.reports.history;
    if view.state.rules.iter().next().is_none()
        || history.stable_sequencer_store(view).is_none()
        || PinnedLeaders::new(view).transferred.contains(&sequencer.id)
    {
        return Vec::new();
    }

    let mut groups = BTreeMap::new();
    for range in view.state.map.iter() {
        if history.is_written(range.id)
            && let Some(rule) = view.rule(range)
            && let Some(leader) = view.leader_store(range.id)
        {
            let leader_rank = preference_rank(range, leader, view);
            let empty = RuledRanges {
                example: range,
                leader_rank,
                count: 0,
            };
            let group = groups.entry((&rule.name, leader_rank)).or_insert(empty);
            group.count += 1;
        }
    }
    groups.into_values().collect()
}

struct SequencerPlan<'a> {
    view: &'a ClusterView<'a>,
    /// The system range.
    range: &'a Descriptor,
    leader: StoreId,
    groups: Vec<RuledRanges<'a>>,
}

impl SequencerPlan<'_> {
    fn rank(&self, store: StoreId) -> usize {
        preference_rank(self.range, store, self.view)
    }

    /// Returns the number of written ranges whose rules avoid `from` but not `to`.
    fn joined(&self, from: StoreId, to: StoreId) -> usize {
        let groups = self.groups.iter();
        let joined = groups.filter(|it| it.avoid(from, self.view) && !it.avoid(to, self.view));
        joined.map(|it| it.count).sum()
    }

    fn is_better(&self, to: StoreId, than: StoreId) -> bool {
        let joins_more = || self.joined(than, to) > MIN_JOINED_PER_LEFT * self.joined(to, than);
        self.rank(to) < self.rank(than) || (self.rank(to) == self.rank(than) && joins_more())
    }

    /// Returns the best of the stores that are better than the leader's.
    fn best(&self, stores: impl Iterator<Item = StoreId>) -> Option<StoreId> {
        let view = self.view;
        let better = stores.filter(|to| {
            self.is_better(*to, self.leader)
                && !view.is_full(*to)
                && view.is_allowed(self.range, *to)
        });
        better.min_by_key(|to| {
            let avoiding = self.groups.iter().filter(|it| it.avoid(*to, view));
            let ranges: usize = avoiding.map(|it| it.count).sum();
            (self.rank(*to), ranges, *to)
        })
    }

    fn transfer(&self) -> Option<Proposal> {
        let to = self.best(leader_candidates(self.range, self.view).into_iter())?;
        Some(self.proposal(OperatorKind::TransferLeader { to }, to))
    }

    /// Replaces a follower, without reducing the zone spread. The target must be better than every
    /// voter's store, so a voter that only lags or restarts does not cause a move.
    fn move_voter(&self) -> Option<Proposal> {
        let (view, range) = (self.view, self.range);
        if !view.is_fully_replicated(range) {
            return None;
        }

        let voters = || range.voters().map(|voter| voter.store);

        // Choose the follower to replace: the one whose move spreads the voters best over zones,
        // and among those the one with the worst rank.
        let source = |to| {
            let followers = voters().filter(|from| *from != self.leader);
            let gains =
                followers.filter_map(|from| Some((zone_gain(range, from, to, view)?, from)));
            let (_, from) = gains.max_by_key(|(gain, from)| (*gain, self.rank(*from), *from))?;
            Some(from)
        };
        let targets = view.candidates(range).map(|store| store.id).filter(|to| {
            view.can_take_load(*to)
                && !view.is_penalized(*to)
                && voters().all(|voter| self.is_better(*to, voter))
                && source(*to).is_some()
        });
        let to = self.best(targets)?;
        let from = source(to)?;
        Some(self.proposal(OperatorKind::MoveReplica { from, to }, to))
    }

    fn proposal(&self, change: OperatorKind, to: StoreId) -> Proposal {
        let [from_name, to_name] = [self.leader, to].map(|it| self.view.state.store_name(it));
        let reason = if self.rank(to) < self.rank(self.leader) {
            format!("leader_preference ranks store {to_name} above store {from_name}")
        } else {
            format!(
                "the rules of {} written ranges rank store {to_name} above store {from_name}, \
                 which leads the sequencer",
                self.joined(self.leader, to)
            )
        };
        Proposal::new(self.range, change, reason, Vec::new())
    }
}
