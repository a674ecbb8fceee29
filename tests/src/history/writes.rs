//! Checks that each write did what its outcome states, and that each change has exactly one cause.
//!
//! The *timeline* holds every change that any client has observed. A key's *state* is the revision
//! of its record, or `None` if it is absent. The state is not *certain* where an unobserved change,
//! such as an expiry or a write with an unknown outcome, may have replaced it.

use std::collections::BTreeSet;

use super::real_time::RealTime;
use super::timeline::{Effect, Timeline};
use super::{History, KeyState, Mutation, Outcome, Write};

pub(super) fn check(
    history: &History,
    timeline: &Timeline<'_>,
    real_time: &RealTime,
    violations: &mut Vec<String>,
) {
    for (revision, write) in &timeline.applied {
        check_applied(write, *revision, timeline, violations);
    }

    // A write may fail its conditions only if at least one of them may have been false.
    for write in &history.writes {
        let held = |(key, expected): &(String, KeyState)| match write.outcome {
            Outcome::ElseBranch(revision) => {
                timeline.certain_state(key, revision) == Some(*expected)
            }
            outcome => outcome == Outcome::ConditionFailed(*expected),
        };
        let has_failed = matches!(
            write.outcome,
            Outcome::ElseBranch(_) | Outcome::ConditionFailed(_)
        );
        if has_failed && write.conditions.iter().all(held) {
            violations.push(format!("failed although its conditions held: {write:?}"));
        }
    }
    check_causes(history, timeline, real_time, violations);
    for key in timeline.keys.keys() {
        check_versions(key, timeline, violations);
    }
}

/// Checks that the conditions of a write held just before `revision`, and that its deletes took
/// effect.
fn check_applied(
    write: &Write,
    revision: u64,
    timeline: &Timeline<'_>,
    violations: &mut Vec<String>,
) {
    for (key, expected) in &write.conditions {
        if let Some(reason) = timeline.contradiction(key, *expected, revision - 1) {
            violations.push(format!(
                "applied with a false condition: {reason}: {write:?}"
            ));
        }
        if timeline.is_overdue(key, *expected, write.time.start) {
            violations.push(format!(
                "{key} met a condition after its deadline: {write:?}"
            ));
        }
    }
    for (key, mutation) in &write.mutations {
        if *mutation == Mutation::Delete
            && let Some(reason) = timeline.contradiction(key, None, revision)
        {
            violations.push(format!("lost delete: {reason}: {write:?}"));
        }
    }
}

/// Reports changes that no request or deadline explains. These include rejected writes that took
/// effect, writes that were applied twice, and parts of a transaction with their own revision.
fn check_causes(
    history: &History,
    timeline: &Timeline<'_>,
    real_time: &RealTime,
    violations: &mut Vec<String>,
) {
    let is_unknown_delete = |write: &&Write| {
        write.outcome == Outcome::Unknown && matches!(write.mutations[..], [(_, Mutation::Delete)])
    };
    let mut unknown_deletes: Vec<&Write> =
        history.writes.iter().filter(is_unknown_delete).collect();
    // A conditional delete can explain only one change, so it is used before an unconditional one.
    unknown_deletes.sort_by_key(|write| write.conditions.is_empty());

    // Find the cause of each change. `before` is `Some(None)` if the key was certainly absent.
    let mut removals = BTreeSet::new();
    for (&key, known) in &timeline.keys {
        for (&revision, &effect) in &known.changes {
            let before = timeline.certain_state(key, revision - 1);
            let has_cause = match (timeline.applied.get(&revision), effect) {
                // An absent key cannot be removed.
                (_, Effect::Delete | Effect::Expire) if before == Some(None) => false,
                // A write is known to have this revision, so it must have asked for the change.
                (Some(write), _) => requests(write, key, effect),
                // Values are unique, so the write of any observed put would be known.
                (None, Effect::Put(_)) => false,
                // The remaining causes remove one key, so no two removals can share a revision.
                (None, _) if !removals.insert(revision) => false,
                // Use up a delete with an unknown outcome that may have been sent in time.
                (None, Effect::Delete) => {
                    let may_hold = |(key, state): &(String, KeyState)| {
                        timeline.contradiction(key, *state, revision - 1).is_none()
                    };
                    let cause = unknown_deletes.iter().position(|write| {
                        requests(write, key, effect)
                            && !real_time.has_passed(revision, write.time.start)
                            && write.conditions.iter().all(may_hold)
                    });
                    cause.map(|index| unknown_deletes.remove(index)).is_some()
                }
                // The record needs a TTL, and must not have expired before its earliest deadline.
                // If the record is not certain, the expiry is accepted.
                (None, Effect::Expire) => before.flatten().is_none_or(|put| {
                    let deadline = known.deadlines.get(&put);
                    deadline.is_some_and(|(earliest, _)| !real_time.has_passed(revision, *earliest))
                }),
            };
            if !has_cause {
                let mut writes = history.writes.iter();
                let request = writes.find(|write| effect.is_put() && requests(write, key, effect));
                violations.push(format!(
                    "{key}: unexplained {effect:?} at revision {revision}; state before: \
                     {before:?}; request: {request:?}"
                ));
            }
        }
    }
}

/// Returns true if `write` asks for this change.
fn requests(write: &Write, key: &str, effect: Effect<'_>) -> bool {
    write
        .mutations
        .iter()
        .any(|(other, mutation)| match mutation {
            _ if other != key => false,
            Mutation::Put(value, _) => effect == Effect::Put(value),
            Mutation::Delete => effect == Effect::Delete,
        })
}

/// Checks `create_revision` and `version` of a key's records.
fn check_versions(key: &str, timeline: &Timeline<'_>, violations: &mut Vec<String>) {
    let known = &timeline.keys[key];
    let mut previous = None;
    for (&revision, _) in known.changes.iter().filter(|(_, effect)| effect.is_put()) {
        // A put of an absent key creates version 1, and any other continues the previous put. If
        // the earlier state is not certain, nothing is expected.
        let expected = match timeline.certain_state(key, revision - 1) {
            Some(None) => Some((revision, 1)),
            Some(Some(_)) => previous.map(|(created, version)| (created, version + 1)),
            None => None,
        };
        let record = known.records.get(&revision);
        let actual = record.map(|record| (record.create_revision, record.version));
        if let (Some(actual), Some(expected)) = (actual, expected)
            && actual != expected
        {
            violations.push(format!(
                "{key}: revision {revision} has create revision and version {actual:?} instead of \
                 {expected:?}"
            ));
        }
        previous = actual.or(expected);
    }
}
