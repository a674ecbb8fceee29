//! Recovery of the replicated state after a disk rollback, from the state that stores retain.
//! Performs no I/O. See `docs/internals/disk-rollback.md`.
//!
//! A placement driver with one member has no peer to recover from if it restarts from an older copy
//! of its disk. It would allocate used IDs again and accept revoked credentials. So the stores
//! retain its *watermarks*: its ID counters and the version of its access rules. A store that has
//! seen higher ones proves a rollback.
//!
//! `holdfast server recover` continues a cluster from the servers that survive the loss of a
//! quorum. Their state may be behind too, so it is also repaired here.

use std::collections::BTreeSet;

use holdfast_common::proto::rollback::IdWatermarks;
use holdfast_common::types::ids::{ClusterId, MemberId, StoreId};
use holdfast_common::types::version::ClusterVersion;

use super::command::StateChanges;
use super::member_slot::MemberSlot;
use super::state::{ClusterState, StoreIntent};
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

    /// Repairs the state if a store has `seen` higher watermarks. `auth_required` is the last
    /// authentication setting that the store saw, and can only turn authentication on. Returns
    /// false, and changes nothing, if the store has seen nothing newer.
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

            // The lost changes may have removed any user, role or credential, so delete them all.
            // Release 0.3 did not, and all releases must apply a log in the same way, so this
            // depends on the cluster version.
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

    /// Rewrites the state for `holdfast server recover`. The cluster gets the ID `cluster`,
    /// `old_id` becomes its only member, and all stores except `survivors` are given up as lost.
    /// Returns the member's new ID, which starts a new Raft group. Other members can join that as
    /// new ones.
    pub(crate) fn keep_only(
        &mut self,
        old_id: MemberId,
        survivors: &BTreeSet<StoreId>,
        cluster: ClusterId,
        now_ms: u64,
    ) -> Option<MemberId> {
        // Replace all members with one that has a new ID, and remember the old ones.
        let id = self.next_member_id(MemberSlot::of(old_id))?;
        let member = self.members.get(&old_id)?.clone();
        let old_members = std::mem::replace(&mut self.members, [(id, member)].into());
        let old_cluster = self.cluster.replace(cluster)?;
        self.recovery
            .replaces
            .extend(old_members.keys().map(|id| (old_cluster, *id)));
        self.removed_members.extend(old_members.into_keys());
        self.routers.clear();

        // Directory ID 0 marks a store as given up, unlike one that is lost later.
        for store in self.stores.values_mut() {
            if survivors.contains(&store.id) {
                store.intent = StoreIntent::Active;
            } else if store.intent != StoreIntent::Removed {
                store.intent = StoreIntent::Lost;
                store.directory_id = 0;
            }
        }

        // The other members may have committed more than this one received, so skip the IDs that
        // they may have allocated.
        self.access.continue_from(self.access.rules.version, false);
        self.skip_lost_state(IdWatermarks::default(), now_ms);

        // Record what `abandoned_stores` needs. A sole survivor is also named, because release 0.4
        // knows only that form.
        let sole = survivors.first().filter(|_| survivors.len() == 1);
        self.recovery.survivor = sole.copied().unwrap_or(StoreId::NONE);
        self.recovery.first_new_store = StoreId(self.next_ids.store);
        Some(id)
    }

    /// Returns the stores that [`Self::keep_only`] gave up and that still have replicas.
    ///
    /// The leader runs unsafe recovery on their ranges automatically, because the administrator has
    /// accepted the loss of these stores. That does not extend to a survivor that is lost later, so
    /// the result must not include it.
    pub(crate) fn abandoned_stores(&self) -> BTreeSet<StoreId> {
        let recovery = &self.recovery;
        let was_given_up = |id: &StoreId| {
            if recovery.survivor.is_some() {
                *id != recovery.survivor
            } else {
                // `keep_only` cleared the directory ID of each store that it gave up. A store has
                // no record at all if it joined after the state that survived.
                self.stores.get(id).is_none_or(|it| it.directory_id == 0)
            }
        };
        let replicas = self.map.iter_with_system().flat_map(|it| &it.replicas);
        let stores = replicas.map(|replica| replica.store);
        stores
            .filter(|id| *id < recovery.first_new_store && was_given_up(id))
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
        // Those that start a new Raft group are irrevocable, because the store may already have
        // done so.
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

    /// Restores from a store that saw `auth_required` at `access_version`. Returns true if
    /// authentication is on afterwards.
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
    fn survivor_that_is_lost_later_was_not_given_up() {
        for survivors in [&[3][..], &[2, 3]] {
            let mut cluster = crate::tests::mock_cluster::MockCluster::new(&["a", "b", "c"]);
            cluster.replicate(&[2, 3]);
            let state = &mut cluster.state;
            assert_eq!(state.abandoned_stores(), [].into());

            let kept = BTreeSet::from_iter(survivors.iter().copied().map(StoreId));
            state
                .keep_only(MemberId(1), &kept, ClusterId(9), 0)
                .unwrap();
            state.stores.get_mut(&StoreId(3)).unwrap().intent = StoreIntent::Lost;
            let given_up = (1..=3).map(StoreId).filter(|id| !kept.contains(id));
            assert_eq!(state.abandoned_stores(), given_up.collect());
        }
    }

    /// An *adoption* rebuilds a lost placement driver from the stores, with empty access rules. The
    /// stores still report versions from before it, which must not look like a rollback.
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
