//! Lock ordering for cross-range transactions: ranges are locked in parallel if there are no
//! conflicts, otherwise sequentially from the largest key down. Performs no I/O.
//!
//! There is no deadlock detector. Instead, a transaction may wait for a key only while all keys
//! that it holds are larger, so waits cannot form a cycle. Parallel requests do not wait, and may
//! therefore fail in any combination. If a smaller key is then locked but a larger one is not, that
//! lock is *stray*, and the transaction must release its locks and start again.

use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

use holdfast_common::types::key::Key;

use crate::cluster::dispatch::sender::RequestError;
use crate::problem::ProblemCode;

/// Maximum number of ranges locked in parallel. Each response can be as large as a transaction's
/// whole read limit.
const MAX_PARALLEL_RANGES: usize = 16;

/// Number of transactions that skip parallel locking after one has had to release its parallel
/// locks.
const SEQUENTIAL_TXNS_AFTER_CONFLICT: u32 = 8;

/// Strategy for sending a transaction's lock requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockStrategy {
    /// Several ranges at a time, without waiting for conflicting locks.
    Parallel,
    /// One range at a time from the largest key down, waiting for conflicting locks.
    Sequential,
}

/// Groups the sorted `keys` by range, from the largest down. Omits the range of the first key, the
/// anchor, because the commit handles that range without locks. Returns at most
/// [`MAX_PARALLEL_RANGES`] index ranges.
pub(super) fn group_by_range(
    keys: &[Key],
    in_same_range: impl Fn(&Key, &Key) -> bool,
) -> Vec<Range<usize>> {
    let mut parts = Vec::new();
    let mut end = keys.len();
    while parts.len() < MAX_PARALLEL_RANGES
        && let [first, .., last] = &keys[..end]
        && !in_same_range(first, last)
    {
        let start = keys[..end].partition_point(|key| !in_same_range(key, last));
        parts.push(start..end);
        end = start;
    }
    parts
}

/// Given the results of the lock requests for the groups of `group_by_range`, returns the number
/// of leading groups that were locked, provided that no later group was. A transaction that then
/// waits for the next group holds only larger keys.
///
/// # Errors
/// A group after the locked prefix is or may be locked.
pub(super) fn locked_prefix_len<T>(
    results: &[Result<T, RequestError>],
) -> Result<usize, RequestError> {
    let locked = results.iter().take_while(|results| results.is_ok()).count();
    let has_stray_locks = results[locked..].iter().any(may_be_locked);
    let failures = results.iter().filter_map(|results| results.as_ref().err());
    // Prefer an unknown outcome to a rejection, because it determines the next step.
    match failures.max_by_key(|error| error.code == ProblemCode::OutcomeUnknown) {
        Some(error) if has_stray_locks => Err(error.clone()),
        _ => Ok(locked),
    }
}

/// Returns true if the keys of a lock request with this result may be locked.
pub(super) fn may_be_locked<T>(result: &Result<T, RequestError>) -> bool {
    match result {
        Ok(_) => true,
        Err(error) => error.code == ProblemCode::OutcomeUnknown,
    }
}

/// Tracks recent lock contention. Under contention, parallel locks too often have to be released
/// unused.
#[derive(Debug, Default)]
pub(super) struct ContentionTracker(AtomicU32);

impl ContentionTracker {
    /// Records that a transaction had to release its parallel locks.
    pub(super) fn record_conflict(&self) {
        self.0
            .store(SEQUENTIAL_TXNS_AFTER_CONFLICT, Ordering::Relaxed);
    }

    /// Returns true if a new transaction may lock in parallel. Otherwise counts it as one of those
    /// that must lock sequentially.
    pub(super) fn allow_parallel(&self) -> bool {
        let decrement = |count: u32| count.checked_sub(1);
        let decremented = self
            .0
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, decrement);
        decremented.is_err()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::dispatch::retry::AttemptFailure;

    fn keys(names: &[&str]) -> Vec<Key> {
        let key = |name: &&str| Key::new((*name).to_owned()).expect("valid key");
        names.iter().map(key).collect()
    }

    /// Treats keys with the same first letter as one range.
    fn same_first_letter(first: &Key, last: &Key) -> bool {
        first.as_bytes()[0] == last.as_bytes()[0]
    }

    #[test]
    fn keys_are_grouped_by_range_except_anchor_range() {
        let parts_of = |names: &[&str]| group_by_range(&keys(names), same_first_letter);
        let expected = [5..6, 3..5, 2..3];
        assert_eq!(parts_of(&["a1", "a2", "c1", "d1", "d2", "e1"]), expected);
        assert!(parts_of(&["a1", "a2"]).is_empty() && parts_of(&["a1"]).is_empty());
    }

    #[test]
    fn parallel_ranges_are_limited() {
        let names: Vec<String> = ('A'..='Z').map(String::from).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let parts = group_by_range(&keys(&names), same_first_letter);
        assert_eq!(
            (parts.len(), parts.last()),
            (MAX_PARALLEL_RANGES, Some(&(10..11)))
        );
    }

    /// Builds one lock result per letter: `l` locked, `r` rejected, `d` in doubt.
    fn lock_results(letters: &str) -> Vec<Result<(), RequestError>> {
        let error = |code| {
            let failure = AttemptFailure::Locked;
            Err(RequestError::new(code, failure))
        };
        let results = letters.chars().map(|letter| match letter {
            'l' => Ok(()),
            'r' => error(ProblemCode::Unavailable),
            _ => error(ProblemCode::OutcomeUnknown),
        });
        results.collect()
    }

    #[test]
    fn txn_never_waits_while_holding_smaller_keys() {
        for (letters, expected) in [
            ("ll", Ok(2)),
            ("lrr", Ok(1)),
            ("rr", Ok(0)),
            ("rl", Err(ProblemCode::Unavailable)),
            ("lrlr", Err(ProblemCode::Unavailable)),
            ("ldr", Err(ProblemCode::OutcomeUnknown)),
            ("rd", Err(ProblemCode::OutcomeUnknown)),
            ("rdlr", Err(ProblemCode::OutcomeUnknown)),
        ] {
            let locked = locked_prefix_len(&lock_results(letters)).map_err(|error| error.code);
            assert_eq!(locked, expected, "{letters}");
        }
    }

    #[test]
    fn conflict_disables_parallel_locking_temporarily() {
        let contention = ContentionTracker::default();
        assert!(contention.allow_parallel() && contention.allow_parallel());
        contention.record_conflict();
        let count = (0..100)
            .take_while(|_| !contention.allow_parallel())
            .count();
        assert_eq!(count, SEQUENTIAL_TXNS_AFTER_CONFLICT as usize);
        assert!(contention.allow_parallel());
    }
}
