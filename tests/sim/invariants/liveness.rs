//! Recovery: after the faults end, every range and the sequencer become writable and fully
//! replicated without manual intervention.

use crate::scenario::ClientResults;

/// Returns the violations of this invariant. The simulation's clients have already waited for
/// recovery, and recorded an error if it timed out. They record the final ranges only once those
/// have settled, so an empty list is a violation too.
pub(crate) fn violations(results: &ClientResults) -> Vec<String> {
    let mut violations = results.errors.clone();
    violations.extend(
        results
            .ranges
            .is_empty()
            .then(|| "the ranges did not settle".to_owned()),
    );
    violations
}
