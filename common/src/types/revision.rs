//! Revisions: hybrid logical clock (HLC) timestamps.
//!
//! A revision has 64 bits: milliseconds since the Unix epoch in the upper 44 and a counter in the
//! lower 20. The leader stamps each batch with its wall clock, and apply raises the stamp above
//! every revision that the range has assigned. Revisions therefore increase across backward clock
//! jumps and leader changes (Kulkarni et al., "Logical Physical Clocks", 2014).

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Number of low bits used by the logical counter.
const COUNTER_BITS: u32 = 20;

/// A hybrid logical timestamp. See the module documentation for its layout.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Revision(pub u64);

impl Revision {
    /// Less than every assigned revision.
    pub const ZERO: Self = Self(0);

    /// Returns the smallest revision in the given millisecond since the Unix epoch.
    pub fn at_millis(unix_ms: u64) -> Self {
        Self(unix_ms << COUNTER_BITS)
    }

    /// Returns the physical part, in milliseconds since the Unix epoch. It can be ahead of the wall
    /// clock if the counter carried.
    pub fn millis(self) -> u64 {
        self.0 >> COUNTER_BITS
    }

    /// Returns the next revision.
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Returns the smallest revision that is at least `proposed` and greater than `self`.
    pub fn advance_to(self, proposed: Revision) -> Self {
        proposed.max(self.next())
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Revision({}ms+{})",
            self.millis(),
            self.0 & ((1 << COUNTER_BITS) - 1)
        )
    }
}

impl FromStr for Revision {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        text.parse().map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_increase_when_the_clock_goes_back() {
        let last = Revision::at_millis(2_000);
        assert_eq!(last.advance_to(Revision::at_millis(1_000)), last.next());
        assert_eq!(
            last.advance_to(Revision::at_millis(3_000)),
            Revision::at_millis(3_000)
        );
        assert_eq!(last.advance_to(last), last.next());
    }

    #[test]
    fn decimal_string_round_trips() {
        let revision = Revision::at_millis(1_790_000_000_000).next();
        assert_eq!(revision.to_string().parse(), Ok(revision));
        assert_eq!(revision.millis(), 1_790_000_000_000);
    }
}
