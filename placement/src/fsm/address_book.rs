//! RPC addresses of the placement members, by slot.

use std::collections::BTreeMap;
use std::sync::Arc;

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
pub struct AddressBook(RwLock<BTreeMap<MemberSlot, Arc<str>>>);

impl AddressBook {
    /// Records the addresses in the replicated state, overwriting earlier ones.
    pub fn update_from_state(&self, members: &BTreeMap<MemberId, MemberRecord>) {
        let mut addresses = self.0.write();
        for (member_id, member) in members {
            addresses.insert(
                MemberSlot::of(*member_id),
                member.rpc_address.as_str().into(),
            );
        }
    }

    /// Records the addresses in a log entry, for slots that have none yet.
    pub fn update_from_command(&self, command: &Command) {
        let mut addresses = self.0.write();
        match command {
            Command::ReserveMembers(members) => {
                for (member_id, member) in members {
                    let address = || member.rpc_address.as_str().into();
                    addresses
                        .entry(MemberSlot::of(*member_id))
                        .or_insert_with(address);
                }
            }
            Command::AdmitMember(join) => {
                let mut slots = (1..).map(MemberSlot).zip(&join.members);
                if let Some((slot, _)) = slots.find(|(_, name)| **name == join.name) {
                    let address = || join.rpc_address.as_str().into();
                    addresses.entry(slot).or_insert_with(address);
                }
            }
            _ => {}
        }
    }

    /// Returns the RPC address of a member's slot.
    pub fn address(&self, member_id: MemberId) -> Option<Arc<str>> {
        self.0.read().get(&MemberSlot::of(member_id)).cloned()
    }

    /// Returns the addresses in the slots after the first `slot_count`.
    pub fn addresses_after(&self, slot_count: usize) -> Vec<Arc<str>> {
        let addresses = self.0.read();
        let later = addresses
            .iter()
            .filter(|(slot, _)| slot.position() >= Some(slot_count));
        later.map(|(_, address)| address.clone()).collect()
    }
}
