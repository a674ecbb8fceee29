//! Checks whether placement rules can be satisfied, and whether they are. Performs no I/O.
//!
//! A *rule* sets the replica count, the allowed stores, the leader preference or the storage quota
//! of a key prefix. The longest matching prefix decides a key's placement, so ranges must be split
//! at the *bounds* of every prefix. A rule that has only a quota takes no part in placement.

use std::collections::BTreeMap;

use holdfast_api::rule::RuleState;
use holdfast_common::proto::store_status::Fitness;
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;

use super::view::{ClusterView, StoreHealth};
use super::{quota, sequencer};
use crate::fsm::rules::{Rule, Rules};
use crate::fsm::state::{StoreIntent, StoreRecord};

/// The state of one rule's ranges.
pub(crate) struct RuleStatus<'a> {
    pub(crate) rule: &'a Rule,
    /// Required number of voters per range.
    pub(crate) replicas: usize,
    /// The allowed stores that are not leaving the cluster.
    pub(crate) stores: Vec<&'a StoreRecord>,
    /// Number of ranges, once they are split at the rules' bounds.
    pub(crate) ranges: usize,
    /// Number of those that need a split, a replica change or a leader transfer.
    pub(crate) pending: usize,
    /// Number of those that need a split or have a voter on an excluded store.
    pub(crate) misplaced: usize,
    /// Number of ranges without a voter that has the first preferred label.
    without_preferred_voter: usize,
    /// A range that the schedulers cannot fix now, and the reason.
    blocked: Option<(RangeId, &'static str)>,
}

/// Returns the status of each of `rules`, by name. They may differ from the cluster's rules.
pub(crate) fn evaluate<'a>(
    rules: &'a Rules,
    view: &ClusterView<'a>,
) -> BTreeMap<&'a str, RuleStatus<'a>> {
    let mut statuses: BTreeMap<_, _> = rules
        .iter()
        .map(|rule| (rule.name.as_str(), RuleStatus::new(rule, rules, view)))
        .collect();
    if statuses.is_empty() {
        return statuses;
    }

    // The map has a hole during a split, which must not make a rule appear satisfied.
    let holes = view.state.map.holes();
    let ranges = view
        .state
        .map
        .iter()
        .map(|range| (&range.span, Some(range)));
    for (span, range) in ranges.chain(holes.iter().map(|hole| (hole, None))) {
        let needs_split = rules.has_bound_in(span);
        for rule in rules_of_parts(rules, span) {
            if let Some(status) = statuses.get_mut(rule.name.as_str()) {
                status.ranges += 1;
                match range {
                    Some(range) => status.check_range(range, needs_split, view),
                    None => status.pending += 1,
                }
            }
        }
    }

    // The sequencer's range has no user keys, but it also follows a rule.
    if let Some(range) = view.state.map.system()
        && let Some(rule) = rules.for_sequencer(view.state.settings.replication_factor)
        && let Some(status) = statuses.get_mut(rule.name.as_str())
    {
        status.ranges += 1;
        status.check_range(range, false, view);
    }
    statuses
}

/// Divides `span` into parts at the rules' bounds. For each part, returns the rule that decides its
/// placement, followed by each matching rule that has only a quota.
fn rules_of_parts<'a>(rules: &'a Rules, span: &'a Span) -> impl Iterator<Item = &'a Rule> {
    let starts = rules
        .split_keys(span)
        .map(|key| key.as_bytes())
        .chain([span.start()]);
    starts.flat_map(move |start| {
        let quotas = rules
            .all_matching(start)
            .filter(|it| !it.affects_placement());
        rules.matching(start).take(1).chain(quotas)
    })
}

impl<'a> RuleStatus<'a> {
    fn new(rule: &'a Rule, rules: &Rules, view: &ClusterView<'a>) -> Self {
        let stores = view.state.stores.values();
        // This is `rule` itself, unless that has only a quota.
        let placing = rules.for_span(&rule.span);
        Self {
            rule,
            replicas: view.state.required_voters(placing),
            stores: stores
                .filter(|store| store.is_staying() && placing.is_none_or(|it| it.allows(store)))
                .collect(),
            ranges: 0,
            pending: 0,
            misplaced: 0,
            without_preferred_voter: 0,
            blocked: None,
        }
    }

    fn check_range(&mut self, range: &Descriptor, needs_split: bool, view: &ClusterView<'_>) {
        // A quota needs only the splits.
        if !self.rule.affects_placement() {
            self.misplaced += usize::from(needs_split);
            self.pending += usize::from(needs_split);
            if needs_split && self.blocked.is_none() {
                let reason = self.blocked_reason(range, false, view);
                self.blocked = reason.map(|reason| (range.id, reason));
            }
            return;
        }

        // An outgoing voter counts, because the range may still need it for a quorum.
        let voters: Vec<_> = range
            .voters()
            .filter_map(|voter| view.state.stores.get(&voter.store))
            .collect();
        let allowed = voters
            .iter()
            .filter(|store| self.rule.allows(store))
            .count();

        // The sequencer gets up to five voters if there are enough stores. Those beyond the
        // required number are not surplus.
        let wanted = if range.span.is_system() {
            sequencer::required_voters(self.replicas).max(allowed)
        } else {
            self.replicas
        };

        let is_misplaced = needs_split || allowed < voters.len();
        self.misplaced += usize::from(is_misplaced);
        if is_misplaced || allowed != wanted {
            self.pending += 1;
            if self.blocked.is_none() {
                let reason = self.blocked_reason(range, allowed < wanted, view);
                self.blocked = reason.map(|reason| (range.id, reason));
            }
            return;
        }

        // The replicas are in place, so only the leader may still have to move. A lower rank is
        // more preferred, and rank 0 matches the first label of the preference.
        let rank = |store: &StoreRecord| store.preference_rank(&self.rule.leader_preference);
        self.without_preferred_voter += usize::from(voters.iter().all(|store| rank(store) > 0));
        let leader = view
            .leader(range.id)
            .and_then(|leader| view.state.stores.get(&leader.store));
        let leader_rank = leader.map_or(self.rule.leader_preference.len(), rank);
        let has_better_leader = voters.iter().any(|store| {
            rank(store) < leader_rank
                && is_usable(store, view)
                && view.fitness(store.id) == Fitness::Fit
        });
        self.pending +=
            usize::from(has_better_leader && view.state.settings.schedulers.balance_leaders);
    }

    /// Returns the reason why the schedulers cannot fix `range` now, if any. `needs_target` is true
    /// if the range needs a replica on another store.
    fn blocked_reason(
        &self,
        range: &Descriptor,
        needs_target: bool,
        view: &ClusterView<'_>,
    ) -> Option<&'static str> {
        let is_target = |store: &&StoreRecord| {
            is_usable(store, view)
                && range.voters().all(|voter| voter.store != store.id)
                && view.has_space_for(store.id, range.id)
        };
        if !view.state.settings.schedulers.repair && self.rule.affects_placement() {
            Some("schedulers.repair is off")
        } else if view.lacks_quorum(range.id, |voter| view.is_voter_down(range.id, voter)) {
            Some("it has no quorum")
        } else if needs_target
            && !self.stores.iter().any(is_target)
            && view.is_idle(range)
            && view.has_all_reports()
        {
            Some("no other allowed store is up and active and has enough free space")
        } else {
            None
        }
    }

    /// Returns the name of the rule's state in the admin API.
    pub(crate) fn state(&self) -> RuleState {
        match self.blocked {
            _ if !self.problems().is_empty() => RuleState::Unsatisfiable,
            Some(_) => RuleState::Blocked,
            None if self.pending > 0 => RuleState::Converging,
            None => RuleState::Satisfied,
        }
    }

    /// Returns the reasons why the cluster's stores cannot satisfy the rule, even if all are up.
    pub(crate) fn problems(&self) -> Vec<String> {
        let name = &self.rule.name;
        let replicas = self.replicas;
        let stores = self.stores.len();
        let mut problems = Vec::new();
        if stores < replicas && self.rule.affects_placement() {
            problems.push(format!(
                "rule {name} needs {replicas} stores, one per replica, but allows only {stores}"
            ));
        }
        let preferred = &self.rule.leader_preference;
        let is_preferred =
            |store: &&StoreRecord| store.preference_rank(preferred) < preferred.len();
        if !preferred.is_empty() && !self.stores.iter().any(is_preferred) {
            problems.push(format!(
                "rule {name} allows no store that matches its leader preference"
            ));
        }
        problems
    }

    /// Returns true if the replicas fit on the allowed stores with a minority in every zone.
    fn can_survive_zone_failure(&self) -> bool {
        let mut zones = BTreeMap::<_, usize>::new();
        for store in &self.stores {
            // A store without a zone label counts as a zone of its own.
            *zones.entry(store.zone().ok_or(store.id)).or_default() += 1;
        }
        let minority = self.replicas.saturating_sub(1) / 2;
        let usable = zones.into_values().map(|stores| stores.min(minority));
        usable.sum::<usize>() >= self.replicas
    }

    /// An administrator may exclude stores with a rule in order to shut them down. But every write
    /// also needs the sequencer, which may follow another rule. Returns true if its quorum depends
    /// on stores that this rule excludes and that the sequencer's rule still allows.
    fn needs_excluded_stores(&self, rules: &Rules, view: &ClusterView<'_>) -> bool {
        let own = rules.for_sequencer(view.state.settings.replication_factor);
        let stays_excluded =
            |store| !self.rule.allows(store) && own.is_none_or(|rule| rule.allows(store));
        view.state.map.system().is_some_and(|range| {
            view.lacks_quorum(range.id, |voter| {
                view.state
                    .stores
                    .get(&voter.store)
                    .is_some_and(stays_excluded)
            })
        })
    }

    /// Returns warnings about a blocked range and about effects of the rule that may be unintended.
    pub(crate) fn warnings(&self, rules: &Rules, view: &ClusterView<'_>) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some((range, reason)) = self.blocked {
            warnings.push(format!("range {range} cannot be changed: {reason}"));
        }
        if self.rule.quota.is_some_and(|quota| quota.is_exceeded) {
            warnings.push("the quota is exceeded, so puts are rejected".into());
        }
        if self.rule.quota.is_some() && quota::is_lower_bound(&self.rule.span, view) {
            warnings.push("the usage may be higher: not every range has reported its size".into());
        }
        if !self.rule.affects_placement() {
            return warnings;
        }

        for label in self.rule.labels() {
            if !view
                .state
                .live_stores()
                .any(|store| store.has_label(&label))
            {
                warnings.push(format!("no store has the label {label}"));
            }
        }

        if self.replicas == 1 {
            warnings.push("with one replica, the loss of a disk loses the data".into());
        } else if self.replicas < 3 {
            warnings.push("with fewer than 3 replicas, one store failure causes an outage".into());
        } else if self.stores.len() >= self.replicas && !self.can_survive_zone_failure() {
            warnings
                .push("one zone failure can cause an outage: allow more zones or stores".into());
        }

        // The first match is this rule, and the second is the one with the next shorter prefix.
        if let Some(outer) = rules.matching(self.rule.span.start()).nth(1)
            && self.stores.iter().any(|store| !outer.allows(store))
        {
            warnings.push(format!(
                "the rule overrides rule {} and allows stores that it excludes",
                outer.name
            ));
        }
        if self.needs_excluded_stores(rules, view) {
            warnings.push(
                "writes still need stores that the rule excludes, because the sequencer is on \
                 them: exclude them in a rule for all keys before you shut them down"
                    .into(),
            );
        }
        if self.without_preferred_voter > 0 {
            warnings.push(format!(
                "ranges without a replica that matches the first leader preference: {}",
                self.without_preferred_voter
            ));
        }
        warnings
    }
}

/// Returns true if a store can receive replicas and leaders, possibly after a brief outage.
fn is_usable(store: &StoreRecord, view: &ClusterView<'_>) -> bool {
    store.intent == StoreIntent::Active && view.store_health(store.id) != StoreHealth::Down
}
