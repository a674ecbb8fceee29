//! Generates idempotency keys of the form `PREFIX/NUMBER` and tracks their completion watermark.
//!
//! A range retains a write's idempotency key so that the write can be retried. The watermark
//! (`Idempotency-Done` in `docs/guide/http-api.md`) lets the range drop the keys of completed
//! writes. Without it, a busy client would fill the range's memory.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

/// Number of independent sequences. A slow write holds back only the watermark of its own sequence.
const SEQUENCES: usize = 16;

/// A client's source of idempotency keys.
#[derive(Clone)]
pub(crate) struct KeyGenerator(Arc<[Mutex<KeySequence>]>);

struct KeySequence {
    /// Random prefix, unique to this sequence.
    prefix: String,
    next: u64,
    /// Numbers of in-flight writes.
    in_flight: BTreeSet<u64>,
}

/// An idempotency key in use. The write may be sent or retried with it until the guard is dropped.
pub(crate) struct KeyGuard {
    generator: KeyGenerator,
    sequence: usize,
    number: u64,
    /// Value of the `Idempotency-Key` header.
    pub(crate) key: String,
    /// Watermark: all writes with smaller numbers in this sequence are complete.
    pub(crate) done_below: u64,
}

/// Source of the idempotency key that a range uses to deduplicate a retried write.
#[derive(Clone, Debug)]
pub(crate) enum IdempotencyMode {
    /// The client generates a unique key.
    Generated,
    /// The caller supplies the key.
    Explicit(String),
    /// No key is sent, so a retry may apply the write again.
    Disabled,
}

impl KeyGenerator {
    /// Creates a generator with random prefixes.
    pub(crate) fn new() -> Self {
        let new_sequence = |_| {
            Mutex::new(KeySequence {
                prefix: format!("{:032x}", rand::random::<u128>()),
                next: 1,
                in_flight: BTreeSet::new(),
            })
        };
        Self((0..SEQUENCES).map(new_sequence).collect())
    }

    /// Allocates a key for a write that is about to be sent.
    pub(crate) fn next_key(&self) -> KeyGuard {
        let width = |index: &usize| {
            self.with_sequence(*index, |sequence| sequence.next - sequence.done_below())
        };
        // Pick the sequence whose next number is closest to its watermark. A purely random choice
        // could pick one that a slow write is holding back.
        let start = rand::random_range(0..SEQUENCES);
        let candidates = (0..SEQUENCES).map(|offset| (start + offset) % SEQUENCES);
        let narrowest = candidates.min_by_key(width).unwrap_or(start);
        self.with_sequence(narrowest, |sequence| {
            let number = sequence.next;
            sequence.next += 1;
            sequence.in_flight.insert(number);
            KeyGuard {
                generator: self.clone(),
                sequence: narrowest,
                number,
                key: format!("{}/{number}", sequence.prefix),
                done_below: sequence.done_below(),
            }
        })
    }

    fn with_sequence<T>(&self, index: usize, f: impl FnOnce(&mut KeySequence) -> T) -> T {
        // Poisoning is harmless: no update under this lock can panic halfway.
        f(&mut self.0[index].lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl KeySequence {
    fn done_below(&self) -> u64 {
        self.in_flight.first().copied().unwrap_or(self.next)
    }
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        let number = self.number;
        self.generator
            .with_sequence(self.sequence, |sequence| sequence.in_flight.remove(&number));
    }
}

impl fmt::Debug for KeyGenerator {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("KeyGenerator")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn watermark_never_passes_in_flight_write() {
        let generator = KeyGenerator::new();
        let mut in_flight: Vec<KeyGuard> = Vec::new();
        let mut seen = std::collections::HashSet::new();
        for step in 0..2_000 {
            let guard = generator.next_key();
            assert!(seen.insert(guard.key.clone()), "keys are unique");
            assert!((1..=guard.number).contains(&guard.done_below));
            let same_sequence = in_flight
                .iter()
                .filter(|other| other.sequence == guard.sequence);
            for other in same_sequence {
                assert!(guard.done_below <= other.number);
            }
            in_flight.push(guard);
            if in_flight.len() > 40 {
                in_flight.swap_remove(step * 7 % in_flight.len());
            }
        }
    }

    #[test]
    fn slow_write_does_not_hold_back_other_sequences() {
        let generator = KeyGenerator::new();
        let slow = generator.next_key();
        let mut lag: HashMap<usize, u64> = HashMap::new();
        for _ in 0..1_000 {
            let guard = generator.next_key();
            lag.insert(guard.sequence, guard.number - guard.done_below);
        }
        assert_eq!(
            lag.get(&slow.sequence),
            None,
            "the blocked sequence is avoided"
        );
        assert!(lag.values().all(|lag| *lag == 0));
    }
}
