//! Checker for list-append keys. Each writer reads the list and appends a unique element with a
//! compare-and-set. The checker verifies the list contents, independently of the revisions at which
//! elements were appended.

use std::collections::{BTreeMap, HashSet};

use super::{Event, KeyOp, WriteOutcome};

/// Splits a value into its elements.
fn elements(value: &str) -> Vec<&str> {
    value
        .split(' ')
        .filter(|element| !element.is_empty())
        .collect()
}

/// Returns the violations in the history of one list.
pub fn check(events: &[Event]) -> Vec<String> {
    let mut violations = Vec::new();
    let (mut versions, mut acknowledged, mut rejected) =
        (BTreeMap::new(), Vec::new(), HashSet::new());
    for event in events {
        match &event.op {
            KeyOp::Read(Some(version)) => {
                versions.insert(version.revision, &*version.value);
            }
            KeyOp::Read(None) | KeyOp::Delete { .. } => {}
            KeyOp::Write { value, outcome, .. } => {
                let last = elements(value).last().copied().unwrap_or_default();
                match outcome {
                    WriteOutcome::Applied(revision) => {
                        versions.insert(*revision, &**value);
                        acknowledged.push((*revision, last));
                    }
                    WriteOutcome::ConditionFailed(_) | WriteOutcome::Rejected => {
                        rejected.insert(last);
                    }
                    WriteOutcome::Unknown => {}
                }
            }
        }
    }
    let mut previous: Vec<&str> = Vec::new();
    for (revision, value) in &versions {
        let current = elements(value);
        if !current.starts_with(&previous) {
            violations.push(format!(
                "list at revision {revision} does not extend the previous list"
            ));
        }
        let distinct: HashSet<&&str> = current.iter().collect();
        if distinct.len() < current.len() {
            violations.push(format!(
                "list at revision {revision} contains an element twice"
            ));
        }
        if let Some(element) = current.iter().find(|element| rejected.contains(**element)) {
            violations.push(format!(
                "list at revision {revision} contains {element}, which was reported as not appended"
            ));
        }
        previous = current;
    }
    if let Some((last, _)) = versions.last_key_value() {
        let final_elements: HashSet<&str> = previous.into_iter().collect();
        for (revision, element) in acknowledged {
            if !final_elements.contains(element) {
                violations.push(format!(
                    "{element}, appended at revision {revision}, is lost at revision {last}"
                ));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use WriteOutcome::{Applied, Rejected, Unknown};

    use super::*;
    use crate::history::fixtures::{assert_violation, cas, put, read};

    #[test]
    fn append_only_list_is_accepted() {
        let events = [
            put(0, 1, "a", Applied(1)),
            cas(2, 3, 1, "a b", Unknown),
            cas(4, 5, 2, "a b c", Applied(3)),
            cas(6, 7, 3, "a b c d", Rejected),
            read(8, 9, Some((3, "a b c"))),
        ];
        assert_eq!(check(&events), Vec::<String>::new());
    }

    #[test]
    fn detects_lost_append() {
        let events = [
            put(0, 1, "a", Applied(1)),
            cas(2, 3, 1, "a b", Applied(2)),
            read(4, 5, Some((3, "a c"))),
        ];
        assert_violation(check, &events, "does not extend");
        assert_violation(check, &events, "is lost");
    }

    #[test]
    fn detects_duplicate_append() {
        assert_violation(
            check,
            &[put(0, 1, "a", Applied(1)), read(2, 3, Some((2, "a a")))],
            "twice",
        );
    }

    #[test]
    fn detects_visible_rejected_append() {
        let events = [cas(0, 1, 1, "a b", Rejected), read(2, 3, Some((2, "a b")))];
        assert_violation(check, &events, "not appended");
    }
}
