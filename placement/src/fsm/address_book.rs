//! RPC addresses of the placement members, by slot.
//!
//! A [`MemberSlot`] is a place in the member list. A member that is replaced passes its slot to a
//! successor with a higher ID, so the book keeps only the latest member of each slot.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_common::proto::placement::JoinRequest;
use holdfast_common::types::ids::MemberId;
use parking_lot::RwLock;

use super::command::Command;
use super::member_slot::MemberSlot;
use super::state::MemberRecord;

/// Member addresses learned from the replicated state and the Raft log.
///
/// The address of an uncommitted or removed member is harmless, because a process ignores Raft
/// messages for any member ID but its own.
#[derive(Debug, Default)]
pub struct AddressBook(RwLock<BTreeMap<MemberSlot, Occupant>>);

#[derive(Debug)]
struct Occupant {
    id: MemberId,
    name: String,
    address: Arc<str>,
}

impl AddressBook {
    /// Records the addresses in the replicated state.
    pub fn update_from_state(&self, members: &BTreeMap<MemberId, MemberRecord>) {
        for (member_id, member) in members {
            self.record(*member_id, &member.name, &member.rpc_address);
        }
    }

    /// Records the address in a log entry. Entries must be passed in log order. Every member
    /// announces its ID and address before it is added to the Raft group.
    pub fn update_from_command(&self, command: &Command) {
        match command {
            Command::AdmitMember(JoinRequest {
                identity: Some((_, member_id)),
                name,
                rpc_address,
                ..
            }) => self.record(*member_id, name, rpc_address),
            Command::Bootstrap {
                member_id, member, ..
            } => self.record(*member_id, &member.name, &member.rpc_address),
            _ => {}
        }
    }

    /// Sets the address of a member's slot, unless a later member has taken the slot.
    fn record(&self, member_id: MemberId, name: &str, address: &str) {
        let slot = MemberSlot::of(member_id);
        let mut addresses = self.0.write();
        if addresses
            .get(&slot)
            .is_none_or(|latest| latest.id <= member_id)
        {
            let occupant = Occupant {
                id: member_id,
                name: name.to_owned(),
                address: address.into(),
            };
            addresses.insert(slot, occupant);
        }
    }

    /// Returns the RPC address of a member's slot.
    pub fn address(&self, member_id: MemberId) -> Option<Arc<str>> {
        let addresses = self.0.read();
        Some(addresses.get(&MemberSlot::of(member_id))?.address.clone())
    }

    /// Returns the ID and the name of the latest member in each slot.
    pub fn names(&self) -> Vec<(MemberId, String)> {
        self.0
            .read()
            .values()
            .map(|it| (it.id, it.name.clone()))
            .collect()
    }

    /// Returns the latest member in a slot.
    pub fn occupant(&self, slot: MemberSlot) -> Option<MemberId> {
        Some(self.0.read().get(&slot)?.id)
    }

    /// Returns the addresses in the slots after the first `slot_count`.
    pub fn addresses_after(&self, slot_count: usize) -> Vec<Arc<str>> {
        let addresses = self.0.read();
        let later = addresses
            .iter()
            .filter(|(slot, _)| slot.position() >= Some(slot_count));
        later.map(|(_, it)| it.address.clone()).collect()
    }
}
