//! Encoding of placement member IDs: `slot + 100 * generation`.
//!
//! A member that has lost its data directory has lost its votes, so its replacement needs a new ID.
//! It keeps the *slot*, which is its place in the member list, and takes the next unused
//! *generation*. For example, the successive members in slot 2 have the IDs 2, 102 and 202.

use holdfast_common::types::ids::MemberId;

/// A member's 1-based position in `--members`. The leader assigns the slots of servers.
///
/// Member IDs encode the slot, so a member can find a peer's address in its own configuration
/// before it has any replicated state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberSlot(pub u64);

/// Upper bound on slots, and the stride between the IDs of one slot.
const MAX_SLOTS: u64 = 100;

impl MemberSlot {
    /// Returns all valid slots.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (1..MAX_SLOTS).map(Self)
    }

    /// Returns the slot encoded in a member ID.
    pub fn of(member_id: MemberId) -> Self {
        Self(member_id.0 % MAX_SLOTS)
    }

    /// Returns the generation of a member ID: the number of strides above the slot's first ID.
    pub(crate) fn generation(member_id: MemberId) -> u64 {
        member_id.0 / MAX_SLOTS
    }

    /// Returns this slot's member ID in `generation`.
    pub(crate) fn member_id(self, generation: u64) -> MemberId {
        MemberId(self.0 + MAX_SLOTS * generation)
    }

    /// Returns this slot's member IDs in allocation order, starting at `first_generation`.
    pub(crate) fn member_ids(self, first_generation: u64) -> impl Iterator<Item = MemberId> {
        let generations = first_generation..first_generation + 10_000;
        generations.map(move |generation| self.member_id(generation))
    }

    /// Returns the 0-based index in the member list.
    pub fn position(self) -> Option<usize> {
        usize::try_from(self.0).ok()?.checked_sub(1)
    }
}
