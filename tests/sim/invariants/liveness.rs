//! Recovery: after the faults end, every range and the sequencer become writable and fully
//! replicated without manual intervention.

use crate::scenario::ClientResults;

/// Returns the violations of this invariant. The clients waited for recovery and recorded an error
/// if it timed out.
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
