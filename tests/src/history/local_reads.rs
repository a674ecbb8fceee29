//! Checks what a client of one server may expect of `serializable` reads: they include its own
//! writes, and their header revisions do not decrease on a connection.

use super::{Micros, ReadsAfterWrite};

/// A router that finds no quorum for this long serves any revision that a replica has. A write and
/// its reads that together took this long may have met that case, and are not checked.
const QUORUM_WAIT: Micros = 1_000_000;

pub(super) fn check(reads: &ReadsAfterWrite, violations: &mut Vec<String>) {
    if reads.time.end - reads.time.start >= QUORUM_WAIT {
        return;
    }
    if reads.headers.first().is_some_and(|at| *at < reads.written) {
        violations.push(format!("local read misses its client's write: {reads:?}"));
    }
    if !reads.headers.is_sorted() {
        violations.push(format!("header revisions decrease: {reads:?}"));
    }
}
