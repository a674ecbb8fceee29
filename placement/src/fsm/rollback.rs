//! Recovery of the replicated state after a disk rollback, from the state that stores retain.
//! Performs no I/O. See `docs/internals/disk-rollback.md`.

use holdfast_api::settings::Settings;
use holdfast_common::proto::rollback::IdWatermarks;
use serde::{Deserialize, Serialize};

use super::access::AccessControl;
use super::command::StateChanges;
use super::rules::Rules;
use super::state::{ClusterState, IdCounters, RestoreRecord};
use crate::operator::OperatorStatus;

/// IDs skipped beyond those that a store has seen. Other stores may have seen later ones.
const SKIPPED_IDS: IdWatermarks = IdWatermarks {
    store: 1_000,
    range_or_replica: 1_000_000,
};

/// Upper bound of the IDs that a store may claim to have seen. Keeps the counters from overflowing,
/// and IDs exact as JSON numbers.
pub(crate) const MAX_SEEN_ID: u64 = 1 << 52;

/// The live settings, the placement rules and the access rules: the contents of a
/// [`ConfigBackup`](holdfast_common::proto::rollback::ConfigBackup).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ClusterConfig {
    settings: Settings,
    rules: Rules,
    unfinished_restore: Option<RestoreRecord>,
    settings_version: u64,
    access: AccessControl,
}

impl IdCounters {
    /// Returns the bounds of the allocated IDs.
    pub(crate) fn watermarks(&self) -> IdWatermarks {
        IdWatermarks {
            store: self.store,
            range_or_replica: self.range_or_replica,
        }
    }

    /// Returns true if `seen` includes IDs that these counters would allocate again.
    pub(crate) fn are_behind(&self, seen: IdWatermarks) -> bool {
        seen.store > self.store || seen.range_or_replica > self.range_or_replica
    }
}

impl ClusterState {
    /// Returns a copy of the settings, the placement rules and the access rules.
    pub(crate) fn config(&self) -> ClusterConfig {
        ClusterConfig {
            settings: self.settings.clone(),
            rules: self.rules.clone(),
            unfinished_restore: self.unfinished_restore.clone(),
            settings_version: self.settings_version,
            access: self.access.clone(),
        }
    }

    /// Returns a number that increases with every change to [`ClusterState::config`].
    pub(crate) fn config_version(&self) -> u64 {
        self.settings_version.saturating_add(self.access.changed_ms)
    }

    /// Takes over the parts of a store's retained state that are newer. Returns false, and changes
    /// nothing, if there are none.
    pub(super) fn restore(
        &mut self,
        seen: IdWatermarks,
        config: Option<&ClusterConfig>,
        now_ms: u64,
        changes: &mut StateChanges,
    ) -> bool {
        let settings = config.filter(|config| config.settings_version > self.settings_version);
        let access = config.filter(|config| config.access.changed_ms > self.access.changed_ms);
        if !self.next_ids.are_behind(seen) && settings.is_none() && access.is_none() {
            return false;
        }

        if let Some(newer) = settings {
            self.settings = newer.settings.clone();
            self.rules = newer.rules.clone();
            self.unfinished_restore = newer.unfinished_restore.clone();
            self.settings_version = newer.settings_version;
        }
        if let Some(newer) = access {
            // Routers take new rules only with a higher version.
            let version = newer
                .access
                .rules
                .version
                .max(self.access.rules.version + 1);
            self.access = newer.access.clone();
            self.access.rules.version = version;
        }

        // Any newer state proves a rollback, so skip IDs even if this store has seen no newer ones.
        let skip =
            |next: &mut u64, seen: u64, count| *next = seen.min(MAX_SEEN_ID).max(*next) + count;
        let next = &mut self.next_ids;
        skip(&mut next.store, seen.store, SKIPPED_IDS.store);
        skip(
            &mut next.range_or_replica,
            seen.range_or_replica,
            SKIPPED_IDS.range_or_replica,
        );

        // These operators were planned for an old range map, possibly with IDs that are in use.
        let running = self.operators.running();
        let outdated = running.filter(|operator| !operator.intent.kind.is_irrevocable());
        for id in outdated.map(|operator| operator.id).collect::<Vec<_>>() {
            let reason = "the placement driver's disk was rolled back".to_owned();
            self.operators
                .end(id, OperatorStatus::Cancelled(reason), now_ms);
        }
        self.was_rolled_back = true;
        (changes.scheduling, changes.access) = (true, true);
        true
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::access::AccessChange;

    use super::*;

    #[test]
    fn change_after_a_rollback_wins_over_a_backup_with_more_changes() {
        let apply = |state: &mut ClusterState, change, now_ms| {
            state.access.apply(&change, (now_ms, now_ms)).unwrap();
        };
        let add_role = |name: &str| AccessChange::AddRole(name.into(), Vec::new());
        let restore = |state: &mut ClusterState, from: &ClusterState| {
            let ids = from.next_ids.watermarks();
            let config = from.config();
            state.restore(ids, Some(&config), 0, &mut StateChanges::default())
        };

        // Only a store that is down has the two changes after the snapshot.
        let mut lost = ClusterState::default();
        apply(&mut lost, add_role("revoked"), 1_000);
        let mut current = lost.clone();
        apply(&mut lost, add_role("a"), 2_000);
        apply(&mut lost, add_role("b"), 3_000);
        apply(
            &mut current,
            AccessChange::DeleteRole("revoked".into()),
            4_000,
        );

        assert!(current.config_version() > lost.config_version());
        assert!(!restore(&mut current, &lost));
        assert!(restore(&mut lost, &current));
        assert!(lost.access.rules.roles.is_empty());
        assert_eq!(lost.access.rules.version, 4);
    }

    #[test]
    fn revocation_of_a_lost_grant_wins_over_the_backup_that_has_it() {
        let mut lost = ClusterState::default();
        let mut current = ClusterState::default();
        let grant = AccessChange::AddRole("app".into(), Vec::new());
        lost.access.apply(&grant, (1_000, 1)).unwrap();
        let revocation = AccessChange::DeleteRole("app".into());
        current.access.apply(&revocation, (2_000, 2)).unwrap_err();

        let ids = lost.next_ids.watermarks();
        let config = lost.config();
        current.restore(ids, Some(&config), 0, &mut StateChanges::default());
        assert!(current.access.rules.roles.is_empty());
    }
}
