//! In which order ranges are asked to lock a transaction's keys: side by side where nobody is in the way, else one after the other, from the
//! largest keys down. Pure.

use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

use holdfast_common::types::key::Key;

use crate::dispatch::retry::Code;
use crate::dispatch::sender::Failed;

/// Ranges that are asked side by side, at most: each may answer with as much as a transaction may read.
const MAX_ABREAST: usize = 16;

/// Transactions that don't try that once one has locked keys in vain.
const CAREFUL: u32 = 8;

/// How the ranges of one transaction are asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// Many at a time, of which none waits for anybody.
    SideBySide,
    /// From the largest keys down, and each waits for whoever holds some.
    InTurn,
}

/// Cuts those of some ascending keys that lie in other ranges than the first into parts, from the largest down: one for each range, and
/// [`MAX_ABREAST`] at most.
pub(super) fn parts(keys: &[Key], lie_together: impl Fn(&Key, &Key) -> bool) -> Vec<Range<usize>> {
    let (mut parts, mut end) = (Vec::new(), keys.len());
    while parts.len() < MAX_ABREAST
        && let [first, .., last] = &keys[..end]
        && !lie_together(first, last)
    {
        let start = keys[..end].partition_point(|key| !lie_together(key, last));
        parts.push(start..end);
        end = start;
    }
    parts
}

/// How many parts are locked, of which their ranges told this: the first ones, and nothing behind them. So whoever goes on to wait for the next
/// holds only larger keys than that has.
///
/// # Errors
/// One behind a part that is not locked is, or may be.
pub(super) fn locked<T>(told: &[Result<T, Failed>]) -> Result<usize, Failed> {
    let locked = told.iter().take_while(|told| told.is_ok()).count();
    let is_astray = told[locked..].iter().any(may_be_locked);
    let failures = told.iter().filter_map(|told| told.as_ref().err());
    // Doubt comes first: it says more of what follows than a refusal.
    match failures.max_by_key(|failed| failed.code == Code::OutcomeUnknown) {
        Some(failed) if is_astray => Err(failed.clone()),
        _ => Ok(locked),
    }
}

/// Whether keys may be locked of which their range told this.
pub(super) fn may_be_locked<T>(told: &Result<T, Failed>) -> bool {
    match told {
        Ok(_) => true,
        Err(failed) => failed.code == Code::OutcomeUnknown,
    }
}

/// Whether transactions have been in each other's way lately. While they are, what they lock side by side is locked in vain too often.
#[derive(Debug, Default)]
pub(super) struct Crowd(AtomicU32);

impl Crowd {
    /// One has locked keys in vain.
    pub(super) fn noticed(&self) {
        self.0.store(CAREFUL, Ordering::Relaxed);
    }

    /// Whether a transaction that comes now may ask side by side. If not, it has been careful, and that is one less to be.
    pub(super) fn lets_pass(&self) -> bool {
        let one_less = |careful: u32| careful.checked_sub(1);
        let was_careful = self
            .0
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_less);
        was_careful.is_err()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dispatch::retry::Failure;

    fn keys(names: &[&str]) -> Vec<Key> {
        let key = |name: &&str| Key::new((*name).to_owned()).expect("a key");
        names.iter().map(key).collect()
    }

    /// Each range has the keys that begin with one letter.
    fn have_one_letter(first: &Key, last: &Key) -> bool {
        first.as_bytes()[0] == last.as_bytes()[0]
    }

    #[test]
    fn each_range_has_its_part_but_that_of_the_first_key() {
        let parts_of = |names: &[&str]| parts(&keys(names), have_one_letter);
        let expected = [5..6, 3..5, 2..3];
        assert_eq!(parts_of(&["a1", "a2", "c1", "d1", "d2", "e1"]), expected);
        assert!(parts_of(&["a1", "a2"]).is_empty() && parts_of(&["a1"]).is_empty());
    }

    #[test]
    fn only_so_many_ranges_are_asked_at_a_time() {
        let names: Vec<String> = ('A'..='Z').map(String::from).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let parts = parts(&keys(&names), have_one_letter);
        assert_eq!((parts.len(), parts.last()), (MAX_ABREAST, Some(&(10..11))));
    }

    /// Whether ranges have locked their part, refused, or are in doubt.
    fn told(letters: &str) -> Vec<Result<(), Failed>> {
        let failed = |code| {
            let failure = Failure::Locked;
            Err(Failed::new(code, failure))
        };
        let told = letters.chars().map(|letter| match letter {
            'l' => Ok(()),
            'r' => failed(Code::Unavailable),
            _ => failed(Code::OutcomeUnknown),
        });
        told.collect()
    }

    #[test]
    fn nothing_is_held_that_is_smaller_than_what_is_waited_for() {
        for (letters, expected) in [
            ("ll", Ok(2)),
            ("lrr", Ok(1)),
            ("rr", Ok(0)),
            ("rl", Err(Code::Unavailable)),
            ("lrlr", Err(Code::Unavailable)),
            ("ldr", Err(Code::OutcomeUnknown)),
            ("rd", Err(Code::OutcomeUnknown)),
            ("rdlr", Err(Code::OutcomeUnknown)),
        ] {
            let locked = locked(&told(letters)).map_err(|failed| failed.code);
            assert_eq!(locked, expected, "{letters}");
        }
    }

    #[test]
    fn who_has_locked_in_vain_makes_others_careful_for_a_while() {
        let crowd = Crowd::default();
        assert!(crowd.lets_pass() && crowd.lets_pass());
        crowd.noticed();
        let careful = (0..100).take_while(|_| !crowd.lets_pass()).count();
        assert_eq!(careful, CAREFUL as usize);
        assert!(crowd.lets_pass());
    }
}
