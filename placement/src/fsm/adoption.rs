//! Placement driver recovery (`--adopt`, like PD's `pd-recover`): bootstraps a new placement driver
//! for the surviving stores after the old one is permanently lost. Performs no I/O.
//!
//! Each range is the source of truth for its own descriptor, and each store's data directory for
//! its identity, so both simply report to the new placement driver. State that only the old one
//! held is lost, and its loss must be harmless:
//!
//! - *Allocated IDs.* No ID may be reused, because a replica with another's ID could vote in its
//!   place. All ID counters therefore start at the time of adoption, in milliseconds since 1970. To
//!   get that far, the old placement driver would have had to allocate one ID per millisecond since
//!   then.
//! - *Member IDs.* If an old member's directory reappears, that member may still try to reach the
//!   old group, but no new member has one of its IDs.
//! - *Settings.* All schedulers are disabled until an administrator restores the settings.
//!   Otherwise the default replication factor could replace a larger one and remove replicas. The
//!   sequencer likewise keeps its history retention until then.
//! - *Access rules.* Routers keep their cached rules until authentication is turned on
//!   ([`AccessControl::starting_after`]). New routers require credentials if a store reports that
//!   it was on. Otherwise they wait until an administrator turns it on or off.

use holdfast_api::settings::Schedulers;
use holdfast_common::types::ids::StoreId;

use super::access::AccessControl;
use super::state::ClusterState;

/// Lower bound for IDs after adoption, in case the wall clock has not been set. A counter at or
/// above it also shows that the cluster was adopted.
pub(super) const MIN_ADOPTED_ID: u64 = 1 << 40;

/// Returns the generation of the member IDs for an adoption at wall-clock time `now_ms`. A member
/// ID is `slot + 100 * generation`, where the slot is the member's place in the member list.
pub(crate) fn generation(now_ms: u64) -> u64 {
    now_ms.max(MIN_ADOPTED_ID)
}

impl ClusterState {
    /// Initializes the state for an existing cluster. ID counters start at `first_id`.
    pub(super) fn adopt(&mut self, first_id: u64) {
        self.next_ids.store = first_id;
        self.next_ids.range_or_replica = first_id;
        self.access = AccessControl::starting_after(first_id);
    }

    /// Returns true if this placement driver adopted an existing cluster.
    pub(crate) fn is_adopted(&self) -> bool {
        self.next_ids.store >= MIN_ADOPTED_ID
    }

    /// Returns true from an adoption until an administrator enables a scheduler.
    pub(crate) fn awaits_settings(&self) -> bool {
        self.is_adopted() && self.settings.schedulers == Schedulers::OFF
    }

    /// Returns true from an adoption until an administrator turns authentication on or off.
    pub(crate) fn awaits_access_rules(&self) -> bool {
        self.is_adopted() && self.access.is_behind_lost_rules()
    }

    /// Returns true while the range map of an adopted cluster has *holes*: spans for which no store
    /// has reported a range yet. An administrator can end this state by enabling a scheduler.
    pub(crate) fn is_adoption_in_progress(&self) -> bool {
        self.awaits_settings() && !self.map.holes().is_empty()
    }

    /// Returns true if stores and ranges may exist that this state has no record of. That is so
    /// after an adoption, and after a *rollback* of the placement driver's disk to an older state.
    pub(crate) fn has_lost_history(&self) -> bool {
        self.is_adopted() || self.was_rolled_back
    }

    /// Returns true if the record of the system range was lost and no store has reported it since.
    pub(crate) fn is_system_range_missing(&self) -> bool {
        self.has_lost_history() && self.map.system().is_none()
    }

    /// Returns true if the ID may belong to a store from before an adoption or a rollback that has
    /// not registered since.
    pub(crate) fn is_adoptable_store(&self, store: StoreId) -> bool {
        let was_allocated = store.is_some() && store.0 < self.next_ids.store;
        self.has_lost_history() && was_allocated && !self.stores.contains_key(&store)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::access::AccessChange;
    use holdfast_common::proto::placement::{
        Error, JoinRequest, RegisterRequest, RegisterResponse,
    };
    use holdfast_common::types::ids::{ClusterId, RangeId, ReplicaId};
    use holdfast_common::types::key::Span;
    use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
    use holdfast_common::types::version::ClusterVersion;

    use super::*;
    use crate::fsm::command::{Command, PlacementResult, StateChanges};
    use crate::fsm::member_slot::MemberSlot;
    use crate::fsm::settings;
    use crate::fsm::state::MemberRecord;
    use crate::plan::Planner;
    use crate::tests::mock_cluster::register;

    const CLUSTER: ClusterId = ClusterId(7);
    const NOW: u64 = 1_766_000_000_000;

    fn apply(state: &mut ClusterState, command: Command) -> PlacementResult {
        let outcome = state.apply(&command, &mut StateChanges::default());
        state.validate().unwrap();
        outcome
    }

    /// Returns the state right after member `q` has adopted the cluster, before any store has
    /// registered.
    fn adopted_state() -> ClusterState {
        let mut state = ClusterState::default();
        let bootstrap_member = MemberRecord {
            name: "q".into(),
            directory_id: 2,
            rpc_address: "q:1".into(),
            http_address: "q:2".into(),
            is_running: true,
            is_server: false,
            is_leaving: false,
        };
        let member_id = MemberSlot(2).member_id(generation(NOW));
        apply(
            &mut state,
            Command::Bootstrap {
                version: ClusterVersion::V0_3,
                cluster: CLUSTER,
                member_id,
                member: bootstrap_member,
                settings: settings::initial(member_id),
            },
        );
        state
    }

    fn join(
        state: &mut ClusterState,
        store_number: u64,
        store_id: Option<u64>,
    ) -> Result<u64, Error> {
        let store = RegisterRequest {
            identity: store_id.map(|id| (CLUSTER, StoreId(id))),
            ..register(store_number, "a")
        };
        match apply(state, Command::RegisterStore { store, now_ms: 0 }) {
            PlacementResult::Registered(response) => {
                response.map(|RegisterResponse { store, .. }| store.0)
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn stores_keep_their_ids_and_new_ids_are_not_reused() {
        let mut state = adopted_state();
        assert_eq!(
            join(&mut state, 9, None),
            Ok(NOW),
            "a new store registers before the existing ones"
        );
        assert_eq!(join(&mut state, 3, Some(3)), Ok(3));
        assert_eq!(join(&mut state, 3, Some(3)), Ok(3), "retry");
        let other = join(&mut state, 4, Some(3));
        assert_eq!(
            other,
            Err(Error::StateLost(StoreId(3))),
            "different data directory"
        );
        assert_eq!(join(&mut state, 8, None), Ok(NOW + 1));
        let mut planner = Planner::new(&state);
        planner.add_initial_ranges();
        assert_eq!(planner.finish(0), None, "no range is created again");
        assert_eq!(state.next_ids.range_or_replica, NOW);
    }

    #[test]
    fn ranges_are_learned_from_store_reports() {
        let mut state = adopted_state();
        join(&mut state, 3, Some(3)).unwrap();
        let replica = Replica {
            id: ReplicaId(70),
            store: StoreId(3),
            role: Role::Voter,
        };
        let descriptor = Descriptor {
            id: RangeId(69),
            span: Span::everything(),
            epoch: Epoch {
                bounds: 4,
                membership: 5,
            },
            replicas: vec![replica],
        };
        assert!(state.is_adoption_in_progress());
        apply(&mut state, Command::UpdateRanges(vec![descriptor.clone()]));
        assert_eq!(state.map.get(RangeId(69)), Some(&descriptor));
        assert!(!state.is_adoption_in_progress());
    }

    #[test]
    fn member_ids_of_the_lost_group_are_not_reused() {
        let mut state = adopted_state();
        let join = JoinRequest {
            name: "p".into(),
            members: vec!["p".into(), "q".into(), "r".into()],
            identity: None,
            directory_id: 1,
            rpc_address: "p:1".into(),
            http_address: "p:2".into(),
            kind: Default::default(),
        };
        let PlacementResult::Joined(Ok(joined)) = apply(&mut state, Command::AdmitMember(join))
        else {
            panic!("expected the join to succeed");
        };
        assert_eq!(joined.member, MemberSlot(1).member_id(NOW));
    }

    #[test]
    fn first_credential_supersedes_the_lost_rules() {
        let mut state = adopted_state();
        assert_eq!(
            state.access.rules.version, 0,
            "routers keep their cached rules"
        );
        let user = AccessChange::AddUser("a".into(), None, false);
        state.access.apply(&user, (1, 1)).unwrap();
        assert!(state.access.is_behind_lost_rules());
        state
            .access
            .apply(&crate::fsm::access::tests::token("root", true), (1, 2))
            .unwrap();
        assert!(state.access.rules.version > NOW);
    }
}
