//! Invariants L, D and A: every key is linearizable, no acknowledged write is lost, and no request
//! is applied twice.

use holdfast_tests::history;

use crate::scenario::ClientResults;

/// Returns the violations of these invariants.
pub(crate) fn violations(results: &ClientResults) -> Vec<String> {
    let result = history::check(&results.recording.history);
    let violations = result.violations.iter().map(ToString::to_string);
    violations
        .chain(results.recording.unexpected.iter().cloned())
        .collect()
}
