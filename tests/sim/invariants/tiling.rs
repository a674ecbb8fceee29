//! Coverage: the user ranges cover the key space without gaps or overlaps.

use holdfast_tests::check_tiling;

use crate::scenario::ClientResults;

/// Returns the violation of this invariant, if any.
pub(crate) fn violations(results: &ClientResults) -> Option<String> {
    check_tiling(&results.ranges)
        .err()
        .map(|error| error.to_string())
}
