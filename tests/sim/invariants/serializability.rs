//! Strict serializability: the histories of the key-value clients, the watchers and the bank match
//! a serial execution in revision order. This includes durability, at-most-once writes, atomicity
//! and the completeness of watches.

use crate::scenario::ClientResults;

/// Returns the violations of this invariant.
pub(crate) fn violations(results: &ClientResults) -> Vec<String> {
    [results.recording.violations(), results.bank.violations()].concat()
}
