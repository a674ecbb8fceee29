//! W: watchers are told every change of what they watch, each key's in their order, and nothing that did not happen; and with the faults over,
//! they catch up. One that is told that something was forgotten begins anew.

use holdfast_tests::history::watches;

use crate::scenario::Told;

/// What speaks against it.
pub(crate) fn violations(told: &Told) -> Vec<String> {
    let violations = watches::check(&told.recorded.history);
    violations.iter().map(ToString::to_string).collect()
}
