//! Which numbers a member of the placement driver may have.

use holdfast_common::types::ids::MemberId;

/// The place of a member in `--members`, from one. The numbers that members at this place are given carry it, so that
/// every member finds the address of another in its own configuration before it has learned anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Seat(pub u64);

/// Most places; numbers count on in steps of this.
const SEATS: u64 = 100;

impl Seat {
    /// The place of a member with this number.
    pub fn of(number: MemberId) -> Self {
        Self(number.0 % SEATS)
    }

    /// The generation of a number: how many steps it is above the first of its place.
    pub(crate) fn generation(number: MemberId) -> u64 {
        number.0 / SEATS
    }

    /// The number of this place in a generation.
    pub(crate) fn number(self, generation: u64) -> MemberId {
        MemberId(self.0 + SEATS * generation)
    }

    /// The numbers of this place, in the order in which they are given, from a generation on.
    pub(crate) fn numbers(self, first: u64) -> impl Iterator<Item = MemberId> {
        let generations = if (1..SEATS).contains(&self.0) { 10_000 } else { 0 };
        (first..first + generations).map(move |generation| self.number(generation))
    }

    /// Its position in the list of members, from zero.
    pub fn position(self) -> Option<usize> {
        usize::try_from(self.0).ok()?.checked_sub(1)
    }
}
