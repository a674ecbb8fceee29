//! Event builders for the checkers' unit tests.

use super::{Event, KeyOp, Lifetime, Micros, Version, WriteCondition, WriteOutcome};

/// A read between `start` and `end` that returned `result`.
pub(crate) fn read(start: Micros, end: Micros, result: Option<(u64, &str)>) -> Event {
    event(
        start,
        end,
        KeyOp::Read(result.map(|(revision, value)| Version {
            revision,
            value: value.to_owned(),
        })),
    )
}

/// An unconditional write.
pub(crate) fn put(start: Micros, end: Micros, value: &str, outcome: WriteOutcome) -> Event {
    write(start, end, value, WriteCondition::None, outcome)
}

/// A compare-and-set.
pub(crate) fn cas(
    start: Micros,
    end: Micros,
    expected: u64,
    value: &str,
    outcome: WriteOutcome,
) -> Event {
    write(
        start,
        end,
        value,
        WriteCondition::Revision(expected),
        outcome,
    )
}

/// A write with any condition.
pub(crate) fn write(
    start: Micros,
    end: Micros,
    value: &str,
    condition: WriteCondition,
    outcome: WriteOutcome,
) -> Event {
    event(
        start,
        end,
        KeyOp::Write {
            value: value.to_owned(),
            lifetime: None,
            condition,
            outcome,
        },
    )
}

/// A write of a value that expires after `min` to `max` microseconds.
pub(crate) fn put_with_ttl(
    start: Micros,
    end: Micros,
    value: &str,
    (min, max): (Micros, Micros),
    outcome: WriteOutcome,
) -> Event {
    let (value, lifetime) = (value.to_owned(), Some(Lifetime { min, max }));
    let condition = WriteCondition::None;
    event(
        start,
        end,
        KeyOp::Write {
            value,
            lifetime,
            condition,
            outcome,
        },
    )
}

/// A delete.
pub(crate) fn delete(
    start: Micros,
    end: Micros,
    condition: WriteCondition,
    outcome: WriteOutcome,
) -> Event {
    event(start, end, KeyOp::Delete { condition, outcome })
}

/// Asserts that `check` reports a violation that contains `reason`.
pub(crate) fn assert_violation(check: fn(&[Event]) -> Vec<String>, events: &[Event], reason: &str) {
    let violations = check(events);
    assert!(
        violations
            .iter()
            .any(|violation| violation.contains(reason)),
        "{reason}: {violations:?}"
    );
}

fn event(start: Micros, end: Micros, op: KeyOp) -> Event {
    Event {
        client: 0,
        key: "k".to_owned(),
        start,
        end,
        op,
    }
}
