//! Linearizability checker for one key, based on revisions. Revisions give the order in which the
//! writes took effect, and the checker compares that order with real-time order in O(n log n).
//!
//! If a key is never deleted and never expires, its absence counts as revision 0. Otherwise absence
//! has no position in the order: this checker still verifies the values that were present, and
//! [`super::search`] verifies the absences.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound::Excluded;

use super::{Event, KeyOp, Micros, WriteCondition, WriteOutcome};

/// An attempted write and its outcome.
struct WriteAttempt {
    start: Micros,
    condition: WriteCondition,
    outcome: WriteOutcome,
    /// For a write with an unknown outcome: the revision at which it was read, and the earliest end
    /// of such a read.
    seen: Option<(u64, Micros)>,
}

/// An operation and its position in revision order.
struct OrderedOp {
    start: Micros,
    end: Micros,
    revision: u64,
    is_write: bool,
}

/// Returns the violations in the history of one key.
pub fn check(events: &[Event]) -> Vec<String> {
    let mut violations = Vec::new();
    let mut attempts = collect_attempts(events, &mut violations);
    let mut values = acknowledged_values(&attempts, &mut violations);
    for event in events {
        if let KeyOp::Read(Some(version)) = &event.op {
            let observed = (version.revision, &*version.value);
            check_read(
                &mut attempts,
                &mut values,
                observed,
                event.end,
                &mut violations,
            );
        }
    }
    let revisions = values.keys().copied().collect();
    let may_be_removed = events.iter().any(|event| event.op.may_remove_key());
    check_conditions(&attempts, &revisions, may_be_removed, &mut violations);
    check_failures(events, &attempts, &revisions, &mut violations);
    let mut ordered = ordered_ops(events, &attempts);
    ordered.retain(|op| !may_be_removed || op.revision > 0);
    check_real_time_order(ordered, &mut violations);
    violations
}

fn collect_attempts<'a>(
    events: &'a [Event],
    violations: &mut Vec<String>,
) -> HashMap<&'a str, WriteAttempt> {
    let mut attempts = HashMap::new();
    for event in events {
        if let KeyOp::Write {
            value,
            condition,
            outcome,
            ..
        } = &event.op
        {
            let attempt = WriteAttempt {
                start: event.start,
                condition: *condition,
                outcome: *outcome,
                seen: None,
            };
            if attempts.insert(&**value, attempt).is_some() {
                violations.push(format!(
                    "cannot check the history: {value:?} was written twice"
                ));
            }
        }
    }
    attempts
}

/// Returns the values of the acknowledged writes, by revision.
fn acknowledged_values<'a>(
    attempts: &HashMap<&'a str, WriteAttempt>,
    violations: &mut Vec<String>,
) -> BTreeMap<u64, &'a str> {
    let mut values = BTreeMap::new();
    for (value, attempt) in attempts {
        if let WriteOutcome::Applied(revision) = attempt.outcome
            && let Some(other) = values.insert(revision, *value)
        {
            violations.push(format!(
                "{value:?} and {other:?} were both assigned revision {revision}"
            ));
        }
    }
    values
}

/// Checks a read that returned `value` at `revision`, and records what it reveals about a write
/// with an unknown outcome.
fn check_read<'a>(
    attempts: &mut HashMap<&'a str, WriteAttempt>,
    values: &mut BTreeMap<u64, &'a str>,
    (revision, value): (u64, &'a str),
    end: Micros,
    violations: &mut Vec<String>,
) {
    let Some(attempt) = attempts.get_mut(value) else {
        return violations.push(format!("{value:?} was read but never written"));
    };
    match attempt.outcome {
        WriteOutcome::Applied(acknowledged) if acknowledged == revision => return,
        WriteOutcome::Applied(acknowledged) => {
            return violations.push(format!(
                "{value:?} was applied twice: acknowledged at revision {acknowledged}, read at \
                 revision {revision}"
            ));
        }
        WriteOutcome::ConditionFailed(_) | WriteOutcome::Rejected => {
            return violations.push(format!(
                "{value:?} was reported as not applied but read at revision {revision}"
            ));
        }
        WriteOutcome::Unknown => {}
    }
    match attempt.seen {
        Some((previous, _)) if previous != revision => {
            return violations.push(format!(
                "{value:?} was applied twice: read at revisions {previous} and {revision}"
            ));
        }
        Some((_, first)) => attempt.seen = Some((revision, first.min(end))),
        None => attempt.seen = Some((revision, end)),
    }
    match values.entry(revision) {
        Entry::Vacant(entry) => drop(entry.insert(value)),
        Entry::Occupied(entry) if *entry.get() == value => {}
        Entry::Occupied(entry) => violations.push(format!(
            "revision {revision} has two values: {value:?} and {:?}",
            entry.get()
        )),
    }
}

/// Checks that no revision falls between an applied conditional write and the revision that it
/// expected.
fn check_conditions(
    attempts: &HashMap<&str, WriteAttempt>,
    revisions: &BTreeSet<u64>,
    may_be_removed: bool,
    violations: &mut Vec<String>,
) {
    for (value, attempt) in attempts {
        let revision = match (attempt.outcome, attempt.seen) {
            (WriteOutcome::Applied(revision), _) | (WriteOutcome::Unknown, Some((revision, _))) => {
                revision
            }
            _ => continue,
        };
        let expected = match attempt.condition {
            WriteCondition::None => continue,
            WriteCondition::Absent if may_be_removed => continue,
            WriteCondition::Absent => 0,
            WriteCondition::Revision(expected) => expected,
        };
        if expected >= revision {
            violations.push(format!(
                "{value:?} expected revision {expected} but was applied at {revision}, which is \
                 not later"
            ));
            continue;
        }
        let between = revisions
            .range((Excluded(expected), Excluded(revision)))
            .next();
        if let Some(between) = between {
            violations.push(format!(
                "lost update: {value:?} expected revision {expected} and was applied at \
                 {revision}, but {between} is in between"
            ));
        }
    }
}

/// Checks failed conditions: the condition must really have been false, and some write must account
/// for the reported current revision.
fn check_failures(
    events: &[Event],
    attempts: &HashMap<&str, WriteAttempt>,
    revisions: &BTreeSet<u64>,
    violations: &mut Vec<String>,
) {
    let mut unexplained = BTreeSet::new();
    for event in events {
        let (value, condition, current) = match &event.op {
            KeyOp::Write {
                value,
                condition,
                outcome: WriteOutcome::ConditionFailed(current),
                ..
            } => (&**value, condition, current),
            KeyOp::Delete {
                condition,
                outcome: WriteOutcome::ConditionFailed(current),
            } => ("a delete", condition, current),
            _ => continue,
        };
        let condition_held = match condition {
            WriteCondition::None => true,
            WriteCondition::Absent => current.is_none(),
            WriteCondition::Revision(expected) => *current == Some(*expected),
        };
        if condition_held {
            violations.push(format!(
                "{value:?} failed although its condition held; current revision: {current:?}"
            ));
        }
        unexplained.extend(current.filter(|revision| !revisions.contains(revision)));
    }
    let unseen = attempts
        .values()
        .filter(|attempt| attempt.outcome == WriteOutcome::Unknown && attempt.seen.is_none())
        .count();
    if unexplained.len() > unseen {
        violations.push(format!(
            "revisions {unexplained:?} were reported, but only {unseen} writes with an unknown \
             outcome could explain them"
        ));
    }
}

fn ordered_ops(events: &[Event], attempts: &HashMap<&str, WriteAttempt>) -> Vec<OrderedOp> {
    let mut ordered: Vec<OrderedOp> = events
        .iter()
        .filter_map(|event| {
            let (revision, is_write) = match &event.op {
                KeyOp::Read(version) => (
                    version.as_ref().map_or(0, |version| version.revision),
                    false,
                ),
                KeyOp::Write { outcome, .. } => match outcome {
                    WriteOutcome::Applied(revision) => (*revision, true),
                    WriteOutcome::ConditionFailed(current) => (current.unwrap_or(0), false),
                    WriteOutcome::Rejected | WriteOutcome::Unknown => return None,
                },
                KeyOp::Delete { outcome, .. } => match outcome {
                    WriteOutcome::ConditionFailed(current) => (current.unwrap_or(0), false),
                    WriteOutcome::Applied(_) | WriteOutcome::Rejected | WriteOutcome::Unknown => {
                        return None;
                    }
                },
            };
            Some(OrderedOp {
                start: event.start,
                end: event.end,
                revision,
                is_write,
            })
        })
        .collect();
    // A write with an unknown outcome took effect before the end of the first read that saw it.
    ordered.extend(attempts.values().filter_map(|attempt| {
        let (revision, end) = attempt.seen?;
        Some(OrderedOp {
            start: attempt.start,
            end,
            revision,
            is_write: true,
        })
    }));
    ordered
}

/// Checks that an operation that started after another one ended also follows it in revision order.
fn check_real_time_order(mut ordered: Vec<OrderedOp>, violations: &mut Vec<String>) {
    let mut completions: Vec<(Micros, u64)> =
        ordered.iter().map(|op| (op.end, op.revision)).collect();
    completions.sort_unstable();
    ordered.sort_by_key(|op| op.start);
    let (mut next, mut newest) = (0, (0, 0));
    for op in &ordered {
        while let Some((end, revision)) = completions.get(next).filter(|(end, _)| *end < op.start) {
            newest = newest.max((*revision, *end));
            next += 1;
        }
        let (revision, end) = newest;
        if op.is_write && op.revision <= revision {
            violations.push(format!(
                "a write that started at {} was assigned revision {}, but revision {revision} was \
                 observed at {end}",
                op.start, op.revision
            ));
        } else if op.revision < revision {
            violations.push(format!(
                "stale read: a read from {} to {} returned revision {}, but revision {revision} \
                 was observed at {end}",
                op.start, op.end, op.revision
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use WriteOutcome::{Applied, ConditionFailed, Rejected, Unknown};

    use super::*;
    use crate::history::fixtures::{assert_violation, cas, delete, put, put_with_ttl, read, write};

    #[test]
    fn linearizable_register_is_accepted() {
        let events = [
            read(0, 1, None),
            put(2, 5, "a", Applied(10)),
            read(3, 4, None),
            read(3, 6, Some((10, "a"))),
            put(7, 9, "b", Unknown),
            read(10, 11, Some((10, "a"))),
            cas(12, 13, 10, "c", ConditionFailed(Some(20))),
            read(14, 15, Some((20, "b"))),
            cas(16, 17, 20, "d", Applied(30)),
            put(18, 19, "e", Rejected),
            put(18, 19, "f", Unknown),
            cas(20, 21, 20, "g", ConditionFailed(Some(40))),
        ];
        assert_eq!(check(&events), Vec::<String>::new());
    }

    #[test]
    fn detects_stale_read() {
        assert_violation(
            check,
            &[
                put(0, 1, "a", Applied(10)),
                put(2, 3, "b", Applied(20)),
                read(4, 5, Some((10, "a"))),
            ],
            "stale",
        );
        assert_violation(
            check,
            &[put(0, 1, "a", Applied(10)), read(2, 3, None)],
            "stale",
        );
    }

    #[test]
    fn detects_reordered_reads_during_in_flight_write() {
        let events = [
            put(0, 100, "a", Unknown),
            read(1, 2, Some((10, "a"))),
            read(3, 4, None),
        ];
        assert_violation(check, &events, "stale");
    }

    #[test]
    fn detects_write_applied_twice() {
        assert_violation(
            check,
            &[put(0, 1, "a", Applied(10)), read(0, 1, Some((9, "a")))],
            "applied twice",
        );
        let unknown = [
            put(0, 1, "a", Unknown),
            read(2, 3, Some((10, "a"))),
            read(4, 5, Some((12, "a"))),
        ];
        assert_violation(check, &unknown, "applied twice");
    }

    #[test]
    fn detects_visible_rejected_write() {
        for outcome in [Rejected, ConditionFailed(Some(9))] {
            assert_violation(
                check,
                &[put(0, 1, "a", outcome), read(2, 3, Some((10, "a")))],
                "not applied",
            );
        }
    }

    #[test]
    fn detects_value_never_written() {
        assert_violation(check, &[read(0, 1, Some((10, "x")))], "never written");
        assert_violation(
            check,
            &[cas(0, 1, 3, "a", ConditionFailed(Some(10)))],
            "could explain them",
        );
    }

    #[test]
    fn detects_lost_update() {
        let events = [
            put(0, 1, "a", Applied(10)),
            cas(2, 9, 10, "b", Applied(20)),
            cas(2, 9, 10, "c", Applied(30)),
        ];
        assert_violation(check, &events, "lost update");
        let created = [
            put(0, 9, "a", Applied(10)),
            write(0, 9, "b", WriteCondition::Absent, Applied(20)),
        ];
        assert_violation(check, &created, "lost update");
    }

    #[test]
    fn detects_spurious_condition_failure() {
        let events = [
            put(0, 1, "a", Applied(10)),
            cas(2, 3, 10, "b", ConditionFailed(Some(10))),
        ];
        assert_violation(check, &events, "its condition held");
    }

    #[test]
    fn detects_duplicate_or_regressing_revision() {
        assert_violation(
            check,
            &[put(0, 1, "a", Applied(10)), put(0, 1, "b", Applied(10))],
            "both assigned",
        );
        assert_violation(
            check,
            &[put(0, 1, "a", Applied(10)), put(2, 3, "b", Applied(9))],
            "was observed at",
        );
    }

    #[test]
    fn removable_key_is_checked_except_for_absence() {
        let deletion = delete(2, 3, WriteCondition::None, Applied(0));
        let events = [
            put(0, 1, "a", Applied(10)),
            deletion.clone(),
            read(4, 5, None),
            write(6, 7, "b", WriteCondition::Absent, Applied(20)),
            delete(
                8,
                9,
                WriteCondition::Revision(10),
                ConditionFailed(Some(20)),
            ),
            put_with_ttl(10, 11, "c", (100, 200), Applied(30)),
            read(900, 901, None),
            delete(
                902,
                903,
                WriteCondition::Revision(30),
                ConditionFailed(None),
            ),
        ];
        assert_eq!(check(&events), Vec::<String>::new());
        let regression = [
            put(0, 1, "a", Applied(10)),
            put(0, 1, "b", Applied(20)),
            deletion.clone(),
            read(4, 5, Some((20, "b"))),
            read(6, 7, Some((10, "a"))),
        ];
        assert_violation(check, &regression, "stale");
        let failed = [
            deletion,
            put(4, 5, "a", Applied(10)),
            delete(
                6,
                7,
                WriteCondition::Revision(10),
                ConditionFailed(Some(10)),
            ),
        ];
        assert_violation(check, &failed, "its condition held");
    }

    #[test]
    fn detects_read_from_the_future() {
        assert_violation(
            check,
            &[read(0, 1, Some((10, "a"))), put(2, 3, "a", Applied(10))],
            "was observed at",
        );
        assert_violation(
            check,
            &[read(0, 1, Some((10, "a"))), put(2, 3, "a", Unknown)],
            "was observed at",
        );
    }
}
