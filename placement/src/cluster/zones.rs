//! Finds the Raft groups that would lose their quorum with one zone. Performs no I/O.
//!
//! If one zone has half or more of a group's voters, an outage of that zone stops the group. That
//! is worth reporting only if it can be avoided. With one or two zones, some zone always has half
//! of the voters. A group is therefore expected to survive the loss of a zone only if it may use
//! three. A store without a `zone` label is in no zone.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::types::range::{Descriptor, Replica};

use super::view::ClusterView;
use crate::fsm::rules::Rule;
use crate::fsm::state::StoreRecord;

/// The smallest number of voters, and of zones, that tolerates the loss of one.
pub(super) const FAULT_TOLERANT_COUNT: usize = 3;

/// The results of [`ClusterView::usable_zones`].
pub(super) struct UsableZones {
    without_rule: BTreeSet<String>,
    by_rule: BTreeMap<String, BTreeSet<String>>,
}

impl<'a> ClusterView<'a> {
    /// Returns the zones with a responding store that `rule` allows and that is not leaving. A zone
    /// that is down does not count, because its stores are reported instead.
    pub(crate) fn usable_zones(&self, rule: Option<&Rule>) -> &BTreeSet<String> {
        // Every range needs this, so compute it once per view, for all rules.
        let zones = self.usable_zones.get_or_init(|| {
            let is_usable = |store: &&StoreRecord| store.is_staying() && !self.is_absent(store.id);
            let zones = |rule: Option<&Rule>| {
                let stores = self.state.stores.values().filter(is_usable);
                let allowed = stores.filter(|store| rule.is_none_or(|rule| rule.allows(store)));
                allowed.filter_map(StoreRecord::zone).cloned().collect()
            };
            let rules = self.state.rules.iter();
            UsableZones {
                without_rule: zones(None),
                by_rule: rules.map(|it| (it.name.clone(), zones(Some(it)))).collect(),
            }
        });

        let own = rule.and_then(|rule| zones.by_rule.get(&rule.name));
        own.unwrap_or(&zones.without_rule)
    }

    /// Returns true if `rule` allows enough zones to survive the loss of one.
    pub(crate) fn has_enough_zones(&self, rule: Option<&Rule>) -> bool {
        self.usable_zones(rule).len() >= FAULT_TOLERANT_COUNT
    }

    /// Returns the zone that has half or more of these voters of `range`, unless the range is not
    /// expected to survive the loss of a zone.
    pub(crate) fn majority_zone<'r>(
        &self,
        range: &Descriptor,
        voters: impl Iterator<Item = &'r Replica>,
    ) -> Option<&'a String> {
        if !self.has_enough_zones(self.rule(range)) {
            return None;
        }
        let zone = find_majority(voters.map(|voter| self.zone(voter.store)))?;
        (self.max_voters(range) >= FAULT_TOLERANT_COUNT).then_some(zone)
    }
}

/// Returns the zone of half or more of the voters, given the zone of each. Returns `None` for fewer
/// than three voters, which do not even survive the loss of a store.
pub(super) fn find_majority<'a>(
    zones: impl Iterator<Item = Option<&'a String>>,
) -> Option<&'a String> {
    let zones = Vec::from_iter(zones);
    let voters_in = |zone| zones.iter().filter(|other| **other == Some(zone)).count();
    let mut labeled = zones.iter().copied().flatten();
    labeled.find(|zone| zones.len() >= FAULT_TOLERANT_COUNT && 2 * voters_in(*zone) >= zones.len())
}
