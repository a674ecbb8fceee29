//! The list of placement members by slot, and their addresses.
//!
//! A member's *slot* is its position in the list, and is part of its member ID. A replacement for a
//! removed member takes the same slot under a new ID.
//!
//! `--members` lists the members that a process was first started with. Members added later are in
//! the replicated state, and before that in the Raft log. Existing members therefore need no
//! configuration change, and find the new ones even after a restart with their original flags.

use holdfast_common::proto::placement::{Error, JoinRequest};
use holdfast_common::types::ids::MemberId;

use crate::config::{ConfigError, ConfiguredMembers};
use crate::fsm::member_slot::MemberSlot;
use crate::fsm::state::{ClusterState, MemberRecord};

/// Names and RPC addresses of the members, in slot order. The slot of a removed member is vacant
/// unless `--members` lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberList(Vec<Option<(String, String)>>);

impl MemberList {
    /// Combines `--members` with the replicated state, which takes precedence.
    pub fn new(configured: &ConfiguredMembers, state: &ClusterState) -> Self {
        let mut entries = Vec::from_iter(configured.list.iter().cloned().map(Some));
        let used = state.members.keys().chain(&state.removed_members);
        let used = used
            .filter_map(|member_id| MemberSlot::of(*member_id).position())
            .max();
        let count = used.map_or(0, |last| last + 1).max(entries.len());
        entries.resize(count, None);
        for (member_id, member) in &state.members {
            let Some(position) = MemberSlot::of(*member_id).position() else {
                continue;
            };
            entries[position] = Some((member.name.clone(), member.rpc_address.clone()));
        }
        Self(entries)
    }

    /// Returns all members as `NAME=RPC`, the format of `--members`.
    pub fn to_member_args(&self) -> Vec<String> {
        let occupied = self.0.iter().flatten();
        occupied
            .map(|(name, address)| format!("{name}={address}"))
            .collect()
    }

    /// Returns the names in `--members` whose slots no member has ever taken.
    pub fn never_joined(&self, state: &ClusterState) -> impl Iterator<Item = &str> {
        let slots = (1..).map(MemberSlot).zip(&self.0);
        slots.filter_map(|(slot, entry)| {
            let (name, _) = entry.as_ref()?;
            let mut used = state.members.keys().chain(&state.removed_members);
            used.all(|id| MemberSlot::of(*id) != slot)
                .then_some(name.as_str())
        })
    }

    /// Validates the member list in a first join request. Each listed member must be in the same
    /// slot as here, but the list may be shorter. A restarting member already has its ID, so its
    /// list is not checked.
    ///
    /// # Errors
    /// Fails if the list conflicts with this one or is longer.
    pub fn check_join(&self, join: &JoinRequest) -> Result<(), Error> {
        if join.identity.is_some() {
            return Ok(());
        }
        let mut pairs = join.members.iter().zip(&self.0);
        if pairs.any(|(name, entry)| {
            entry
                .as_ref()
                .is_some_and(|(existing_name, _)| existing_name != name)
        }) {
            return Err(Error::Invalid(format!(
                "--members must list the same members in the same order everywhere: the placement \
                 leader has {:?}",
                self.to_member_args()
            )));
        }
        match join.members.get(self.0.len()) {
            Some(unknown) => Err(Error::Invalid(format!(
                "{unknown} is not a member: first run `holdfast placement add` with all new members"
            ))),
            None => Ok(()),
        }
    }

    /// Returns the IDs and records to reserve in order to add the `NAME=RPC` items in `requested`.
    /// Existing members are skipped. A replacement for a removed member takes its slot, at any
    /// address.
    ///
    /// # Errors
    /// Fails if a member exists with a different address, if the resulting member count is not
    /// allowed, or if a slot would remain vacant.
    pub fn plan_additions(
        &self,
        requested: &[String],
        state: &ClusterState,
    ) -> Result<Vec<(MemberId, MemberRecord)>, ConfigError> {
        let invalid = |message: String| ConfigError::Members(message);
        let mut entries = self.0.clone();
        let mut reserved = Vec::new();
        for item in requested {
            let pair = item.split_once('=');
            let (name, address) =
                pair.ok_or_else(|| invalid(format!("{item:?} is not in the form NAME=RPC")))?;
            let entry = Some((name.to_owned(), address.to_owned()));
            if entries.contains(&entry) {
                continue;
            }

            let mut members = state
                .members
                .values()
                .chain(reserved.iter().map(|(_, member)| member));
            if let Some(existing) = members.find(|member| member.name == name) {
                return Err(invalid(format!(
                    "{name} is already a member, at {}: remove it first",
                    existing.rpc_address
                )));
            }

            // Take the slot that has this name, or else the first vacant one, or else a new one.
            let position = entries
                .iter()
                .position(|entry| entry.as_ref().is_some_and(|(other, _)| other == name))
                .or_else(|| entries.iter().position(Option::is_none))
                .unwrap_or(entries.len());
            let slot = MemberSlot::all().nth(position);
            let member_id = slot.and_then(|slot| state.next_member_id(slot));
            let member_id =
                member_id.ok_or_else(|| invalid(format!("no member ID available for {name}")))?;
            reserved.push((member_id, MemberRecord::reserved(name, address)));
            entries.resize(entries.len().max(position + 1), None);
            entries[position] = entry;
        }

        // `--members` assigns slots by position, so it cannot express a list with a gap. A removed
        // member that `--members` still lists has an entry here, but its slot is vacant too. The
        // list must not grow until that member is replaced.
        let has_vacancy = state.members.len() < self.0.len() && !state.removed_members.is_empty();
        if entries.contains(&None) || (has_vacancy && entries.len() > self.0.len()) {
            let reason = "a removed member's slot is vacant: first add a replacement with the same \
                name, at any address";
            return Err(invalid(reason.to_owned()));
        }
        ConfiguredMembers::parse(&Self(entries).to_member_args())?;
        Ok(reserved)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::ClusterId;
    use holdfast_common::types::version::ClusterVersion;

    use super::*;
    use crate::fsm::address_book::AddressBook;
    use crate::fsm::command::{Command, PlacementResult, StateChanges};

    const CLUSTER: ClusterId = ClusterId(7);

    fn peers(members: &[&str]) -> ConfiguredMembers {
        let members: Vec<String> = members.iter().map(|&member| member.into()).collect();
        ConfiguredMembers::parse(&members).unwrap()
    }

    fn strings(items: &[&str]) -> Vec<String> {
        items.iter().map(|&item| item.into()).collect()
    }

    fn apply(state: &mut ClusterState, command: &Command) -> PlacementResult {
        let outcome = state.apply(command, &mut StateChanges::default());
        state.validate().unwrap();
        outcome
    }

    /// Returns the join request of `name` when started with a new directory and this member list.
    fn join_request(name: &str, members: &[&str]) -> JoinRequest {
        JoinRequest {
            name: name.into(),
            members: strings(members),
            identity: None,
            // The first letter of the name serves as a unique nonce.
            directory_id: name.as_bytes()[0].into(),
            rpc_address: format!("{name}:1"),
            http_address: format!("{name}:2"),
            kind: Default::default(),
        }
    }

    /// Returns the state of a cluster bootstrapped by `a` alone.
    fn single_member_state() -> ClusterState {
        let mut state = ClusterState::default();
        let bootstrap_member = MemberRecord {
            name: "a".into(),
            directory_id: 1,
            rpc_address: "a:1".into(),
            http_address: "a:2".into(),
            is_running: true,
            is_leaving: false,
            is_server: false,
        };
        let bootstrap = Command::Bootstrap {
            version: ClusterVersion::V0_3,
            cluster: CLUSTER,
            member_id: MemberId(1),
            member: bootstrap_member,
            settings: Default::default(),
        };
        apply(&mut state, &bootstrap);
        state
    }

    fn add_members(state: &mut ClusterState, configured: &ConfiguredMembers, requested: &[&str]) {
        let reserved = MemberList::new(configured, state)
            .plan_additions(&strings(requested), state)
            .unwrap();
        assert_eq!(
            apply(state, &Command::ReserveMembers(reserved)),
            PlacementResult::Applied(true)
        );
    }

    fn try_join(state: &mut ClusterState, join: JoinRequest) -> Result<u64, Error> {
        match apply(state, &Command::AdmitMember(join)) {
            PlacementResult::Joined(joined) => joined.map(|joined| joined.member.0),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_added_members_can_join_their_slots() {
        let mut state = single_member_state();
        let configured = peers(&["a=a:1"]);
        let all = ["a", "b", "c"];
        let early = MemberList::new(&configured, &state).check_join(&join_request("b", &all));
        assert!(early.unwrap_err().to_string().contains("placement add"));

        add_members(&mut state, &configured, &["b=b:1", "c=c:1"]);
        add_members(&mut state, &configured, &["c=c:1", "b=b:1"]);
        let list = MemberList::new(&configured, &state);
        assert_eq!(list.to_member_args(), ["a=a:1", "b=b:1", "c=c:1"]);
        list.check_join(&join_request("b", &all)).unwrap();
        list.check_join(&join_request("c", &["a", "c", "b"]))
            .unwrap_err();
        list.check_join(&join_request("d", &["a", "b", "c", "d", "e"]))
            .unwrap_err();

        assert_eq!(try_join(&mut state, join_request("c", &all)), Ok(3));
        assert_eq!(
            try_join(&mut state, join_request("c", &all)),
            Ok(3),
            "retry"
        );
        let other = JoinRequest {
            directory_id: 71,
            ..join_request("c", &all)
        };
        assert_eq!(
            try_join(&mut state, other),
            Err(Error::MemberReplaced { name: "c".into() })
        );
        assert_eq!(try_join(&mut state, join_request("b", &all)), Ok(2));
    }

    #[test]
    fn additions_are_validated() {
        let state = single_member_state();
        let configured = peers(&["a=a:1"]);
        let error_for = |requested: &[&str]| {
            let list = MemberList::new(&configured, &state);
            list.plan_additions(&strings(requested), &state)
                .unwrap_err()
                .to_string()
        };
        assert!(error_for(&["b=b:1"]).contains("1, 3 or 5"));
        assert!(error_for(&["b=b:1", "c=b:1"]).contains("duplicate"));
        assert!(error_for(&["b=b:1", "c"]).contains("NAME=RPC"));
        assert!(error_for(&["a=elsewhere:1"]).contains("a:1"));
    }

    #[test]
    fn vacant_slot_is_filled_by_a_replacement() {
        let mut state = single_member_state();
        let configured = peers(&["a=a:1"]);
        let all = ["a", "b", "c"];
        add_members(&mut state, &configured, &["b=b:1", "c=c:1"]);
        apply(&mut state, &Command::RemoveMember { name: "b".into() });
        let list = MemberList::new(&configured, &state);
        assert_eq!(list.to_member_args(), ["a=a:1", "c=c:1"]);
        let result = list.plan_additions(&strings(&["d=d:1", "e=e:1"]), &state);
        assert!(result.unwrap_err().to_string().contains("slot is vacant"));
        list.check_join(&join_request("b", &all)).unwrap();
        assert_eq!(try_join(&mut state, join_request("b", &all)), Ok(102));
        add_members(&mut state, &configured, &["d=d:1", "e=e:1"]);
    }

    #[test]
    fn removed_member_can_be_added_at_another_address() {
        for configured in [peers(&["a=a:1"]), peers(&["a=a:1", "b=b:1", "c=c:1"])] {
            let mut state = single_member_state();
            add_members(&mut state, &peers(&["a=a:1"]), &["b=b:1", "c=c:1"]);
            apply(&mut state, &Command::RemoveMember { name: "b".into() });
            add_members(&mut state, &configured, &["b=new:1"]);
            let addresses = MemberList::new(&configured, &state).to_member_args();
            assert_eq!(addresses, ["a=a:1", "b=new:1", "c=c:1"]);
            assert_eq!(state.members[&MemberId(102)].name, "b");
        }
    }

    #[test]
    fn addresses_are_learned_from_uncommitted_entries() {
        let book = AddressBook::default();
        for (id, address, expected) in [
            (2, "b:1", "b:1"),
            (2, "moved:1", "moved:1"),
            (102, "replaced:1", "replaced:1"),
            (2, "b:1", "replaced:1"),
        ] {
            book.update_from_command(&Command::AdmitMember(JoinRequest {
                identity: Some((CLUSTER, MemberId(id))),
                rpc_address: address.into(),
                ..join_request("b", &["a", "b", "c"])
            }));
            assert_eq!(book.address(MemberId(102)).as_deref(), Some(expected));
        }
        assert_eq!(book.address(MemberId(3)), None);
        assert_eq!(book.addresses_after(1).len(), 1);
    }
}
