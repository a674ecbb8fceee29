//! Invariant T: a transaction becomes visible atomically, to all clients at the same point in time.
//! The bank workload transfers money between accounts across the key space, and the total must
//! never change.

use crate::scenario::ClientResults;

/// Returns the violations of this invariant.
pub(crate) fn violations(results: &ClientResults) -> Vec<String> {
    results.bank.violations()
}
