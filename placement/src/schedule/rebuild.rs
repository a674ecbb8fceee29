//! The part of the `repair` scheduler that removes [stuck](crate::cluster::space) replicas from
//! full stores, so that they can be rebuilt.
//!
//! A full store receives no entries, so it also misses the deletes that would free its disk, and it
//! has no room for a snapshot. It would stay full forever. Removing one of its replicas frees
//! space, and repair later adds a new one. Meanwhile the range has one copy fewer, so a store loses
//! only one replica at a time, and only if the other voters are a healthy quorum.
//!
//! A voter is *stuck* if it is behind, has acknowledged nothing for a while, and its store has no
//! room for a snapshot.

use std::collections::BTreeMap;

use holdfast_common::types::range::{Descriptor, Replica};

use super::Proposal;
use super::selector::is_schedulable;
use crate::cluster::view::ClusterView;
use crate::operator::{OperatorKind, OperatorStep};

/// Maximum lag, in log entries, of a voter that counts toward the remaining quorum.
const MAX_LAG: u64 = 1_024;

/// Proposes to remove one stuck voter from each store. Once enough space is free, the store's other
/// replicas catch up and need no rebuild.
///
/// The smallest range goes first. It is the cheapest to rebuild, and the most likely to have been
/// deleted.
pub(super) fn propose(view: &ClusterView<'_>) -> Vec<Proposal> {
    // Find the smallest stuck voter of each store that its range can do without.
    let mut smallest = BTreeMap::new();
    for range in view.idle_ranges() {
        let is_stuck = |voter: &&Replica| view.reports.space.is_stuck(range, voter, view);
        for voter in range.voters().filter(is_stuck) {
            if !view.is_backed_off(range.id) && has_quorum_without(range, voter, view) {
                let candidate = (view.size_bytes(range.id), range, *voter);
                let best = smallest.entry(voter.store).or_insert(candidate);
                if candidate.0 < best.0 {
                    *best = candidate;
                }
            }
        }
    }

    // Skip a store that is about to lose a replica, because that may free enough.
    let running = view.state.operators.running();
    for step in running.flat_map(|operator| &operator.steps) {
        if let OperatorStep::DestroyReplica { replica } = step {
            smallest.remove(&replica.store);
        }
    }

    let proposals = smallest.into_values().map(|(_, range, voter)| {
        let reason = format!(
            "store {} has no disk space to bring its replica up to date; it will be rebuilt",
            view.state.store_name(voter.store)
        );
        let change = OperatorKind::RemoveReplica { replica: voter.id };
        Proposal::new(range, change, reason, Vec::new())
    });
    proposals.collect()
}

/// Returns true if a majority of all voters, `stuck` included, are up and caught up. The membership
/// change needs them, and at least that many copies remain.
fn has_quorum_without(range: &Descriptor, stuck: &Replica, view: &ClusterView<'_>) -> bool {
    let leader = view.leader(range.id).map(|leader| leader.replica);
    let current = range.voters().filter(|voter| {
        voter.id != stuck.id
            && is_schedulable(voter.store, view)
            && (Some(voter.id) == leader || view.is_caught_up(range.id, voter.id, MAX_LAG))
    });
    2 * current.count() > range.voters().count()
}
