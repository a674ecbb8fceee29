//! Strict serializability: the histories of the key-value clients, the watchers and the bank match
//! a serial execution in revision order. This includes durability, at-most-once writes, atomicity
//! and the completeness of watches.

use holdfast_tests::workload::Recording;

/// Returns the violations of this invariant.
pub(crate) fn violations(workload: &Recording, bank: &Recording) -> Vec<String> {
    [workload.violations(), bank.violations()].concat()
}
