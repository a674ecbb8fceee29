//! Invariant W: a watcher receives every change in its span, in order per key, and no change that
//! did not happen. It catches up after the faults end. A watcher whose position was compacted
//! starts a new watch.

use holdfast_tests::history::watches;

use crate::scenario::ClientResults;

/// Returns the violations of this invariant.
pub(crate) fn violations(results: &ClientResults) -> Vec<String> {
    let violations = watches::check(&results.recording.history);
    violations.iter().map(ToString::to_string).collect()
}
