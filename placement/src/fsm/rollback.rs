//! Recovery of the replicated state after a disk rollback, from the state that stores retain.
//! Performs no I/O. See `docs/internals/disk-rollback.md`.

use std::collections::BTreeSet;

use holdfast_common::proto::rollback::IdWatermarks;
use holdfast_common::types::ids::{ClusterId, MemberId, StoreId};
use holdfast_common::types::version::ClusterVersion;

use super::command::StateChanges;
use super::member_slot::MemberSlot;
use super::state::{ClusterState, MemberRecord, StoreIntent};
use crate::operator::OperatorStatus;

/// IDs skipped beyond those that a store has seen. Other stores may have seen later ones.
const SKIPPED_STORE_IDS: u64 = 1_000;
const SKIPPED_RANGE_IDS: u64 = 1_000_000;

/// Upper bound of the IDs that a store may claim to have seen. Keeps the counters from overflowing,
/// and IDs exact as JSON numbers.
pub(crate) const MAX_SEEN_ID: u64 = 1 << 52;

impl ClusterState {
    /// Returns the counters for the stores to retain.
    pub(crate) fn watermarks(&self) -> IdWatermarks {
        IdWatermarks {
            store: self.next_ids.store,
            range_or_replica: self.next_ids.range_or_replica,
            access_version: self.access.rules.version,
        }
    }

    /// Returns true if `seen` comes from a later state than this one.
    pub(crate) fn is_behind(&self, seen: IdWatermarks) -> bool {
        seen.store > self.next_ids.store
            || seen.range_or_replica > self.next_ids.range_or_replica
            || self.access.has_lost(seen.access_version)
    }

    /// Takes over the parts of a store's retained state that are newer. Returns false, and changes
    /// nothing, if there are none.
    pub(super) fn restore(
        &mut self,
        seen: IdWatermarks,
        auth_required: bool,
        now_ms: u64,
        changes: &mut StateChanges,
    ) -> bool {
        if !self.is_behind(seen) {
            return false;
        }
        if self.access.has_lost(seen.access_version) {
            self.access
                .continue_from(seen.access_version, auth_required);

            // The lost changes may have withdrawn any of these. Version 0.3 keeps them, and every
            // release must apply its log alike.
            if self.version.active >= ClusterVersion::V0_4 {
                let rules = &mut self.access.rules;
                rules.users.clear();
                rules.roles.clear();
                rules.credentials.clear();
            }
        }

        // Any newer state proves a rollback, so skip IDs even if this store has seen no newer ones.
        self.skip_lost_state(seen, now_ms);
        (changes.scheduling, changes.access) = (true, true);
        true
    }

    /// Continues as `cluster`, with only the server that has `member` and the store `survivor`.
    /// Returns the member's new ID, which starts a new Raft group.
    pub(crate) fn keep_only(
        &mut self,
        member: MemberRecord,
        survivor: StoreId,
        cluster: ClusterId,
        now_ms: u64,
    ) -> Option<MemberId> {
        let id = self.next_member_id(MemberSlot(1))?;
        let old_members = std::mem::replace(&mut self.members, [(id, member)].into());
        let old_cluster = self.cluster.replace(cluster)?;
        self.recovery
            .replaces
            .extend(old_members.keys().map(|id| (old_cluster, *id)));
        self.removed_members.extend(old_members.into_keys());
        self.routers.clear();
        for store in self.stores.values_mut().filter(|store| store.is_alive()) {
            store.intent = if store.id == survivor {
                StoreIntent::Active
            } else {
                StoreIntent::Lost
            };
        }

        // The other members may have committed more than this one received.
        self.access.continue_from(self.access.rules.version, false);
        self.skip_lost_state(IdWatermarks::default(), now_ms);

        self.recovery.survivor = survivor;
        self.recovery.first_new_store = StoreId(self.next_ids.store);
        Some(id)
    }

    /// Returns the stores that [`Self::keep_only`] gave up and that still have replicas.
    pub(crate) fn abandoned_stores(&self) -> BTreeSet<StoreId> {
        let replicas = self
            .map
            .iter_with_system()
            .flat_map(|range| &range.replicas);
        replicas
            .map(|replica| replica.store)
            .filter(|store| {
                *store < self.recovery.first_new_store && *store != self.recovery.survivor
            })
            .collect()
    }

    /// Skips the IDs that the lost state may have allocated, and cancels the operators.
    fn skip_lost_state(&mut self, seen: IdWatermarks, now_ms: u64) {
        let skip =
            |next: &mut u64, seen: u64, count| *next = seen.min(MAX_SEEN_ID).max(*next) + count;
        let next = &mut self.next_ids;
        skip(&mut next.store, seen.store, SKIPPED_STORE_IDS);
        skip(
            &mut next.range_or_replica,
            seen.range_or_replica,
            SKIPPED_RANGE_IDS,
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
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Restores from a store that saw the switch at `access_version`, and returns the new switch.
    fn restore(state: &mut ClusterState, access_version: u64, auth_required: bool) -> bool {
        let seen = IdWatermarks {
            access_version,
            ..IdWatermarks::default()
        };
        state.restore(seen, auth_required, 0, &mut StateChanges::default());
        assert!(!state.is_behind(seen));
        state.access.rules.auth_required
    }

    #[test]
    fn newer_store_turns_authentication_on_but_not_off() {
        let mut state = ClusterState::default();
        assert!(!restore(&mut state, 3, false));
        assert!(!restore(&mut state, 2, true), "it was turned off later");
        assert!(restore(&mut state, 4, true));
        assert!(restore(&mut state, 5, false));
    }

    #[test]
    fn lost_access_change_removes_all_credentials_from_version_0_4() {
        for (version, kept) in [(ClusterVersion::V0_3, 1), (ClusterVersion::V0_4, 0)] {
            let mut state = ClusterState::default();
            state.version.active = version;
            let root = crate::fsm::access::tests::token("root", true);
            state.access.apply(&root, (1, 1)).unwrap();
            assert!(restore(&mut state, 1, true));
            assert_eq!(state.access.rules.credentials.len(), 1);

            assert!(restore(&mut state, 2, true));
            let rules = &state.access.rules;
            assert_eq!((rules.users.len(), rules.credentials.len()), (kept, kept));
        }
    }

    #[test]
    fn only_versions_after_an_adoption_reveal_a_rollback() {
        let mut state = ClusterState::default();
        state.adopt(crate::fsm::adoption::generation(0));
        assert!(!restore(&mut state, 4, true));
        assert!(!state.was_rolled_back);

        // Turning authentication on after the adoption continues from its first ID.
        let version = state.next_ids.store + 1;
        assert!(restore(&mut state, version, true));
    }
}
