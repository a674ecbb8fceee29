//! Checker for counter keys. A value has the form `N TAG`, where the tag makes it unique. Each
//! writer reads the counter and increments it with a compare-and-set. The checker verifies the
//! counts themselves.

use std::collections::BTreeMap;

use super::{Event, KeyOp, WriteOutcome};

fn parse_count(value: &str) -> Option<usize> {
    value.split(' ').next()?.parse().ok()
}

/// Returns the violations in the history of one counter.
pub fn check(events: &[Event]) -> Vec<String> {
    let mut violations = Vec::new();
    let (mut versions, mut acknowledged, mut unknown) = (BTreeMap::new(), Vec::new(), 0);
    for event in events {
        match &event.op {
            KeyOp::Read(Some(version)) => drop(versions.insert(version.revision, &*version.value)),
            KeyOp::Write { value, outcome, .. } => match outcome {
                WriteOutcome::Applied(revision) => {
                    versions.insert(*revision, value);
                    acknowledged.push(*revision);
                }
                WriteOutcome::Unknown => unknown += 1,
                WriteOutcome::ConditionFailed(_) | WriteOutcome::Rejected => {}
            },
            KeyOp::Read(None) | KeyOp::Delete { .. } => {}
        }
    }
    acknowledged.sort_unstable();
    let mut previous = None;
    for (revision, value) in versions {
        let Some(count) = parse_count(value) else {
            violations.push(format!("{value:?} is not a count"));
            continue;
        };
        let min_count = acknowledged.partition_point(|earlier| *earlier <= revision);
        if !(min_count..=min_count + unknown).contains(&count) {
            violations.push(format!(
                "count at revision {revision} is {count}, but {min_count} increments were \
                 acknowledged by then and {unknown} are unknown"
            ));
        }
        if previous.is_some_and(|previous| count <= previous) {
            violations.push(format!(
                "count at revision {revision} is {count} and did not increase"
            ));
        }
        previous = Some(count);
    }
    violations
}

#[cfg(test)]
mod tests {
    use WriteOutcome::{Applied, Rejected, Unknown};

    use super::*;
    use crate::history::fixtures::{assert_violation, cas, put, read};

    #[test]
    fn count_within_bounds_is_accepted() {
        let events = [
            put(0, 1, "1 a", Applied(1)),
            cas(2, 3, 1, "2 b", Unknown),
            cas(4, 5, 2, "3 c", Applied(3)),
            cas(6, 7, 3, "4 d", Rejected),
            read(8, 9, Some((3, "3 c"))),
        ];
        assert_eq!(check(&events), Vec::<String>::new());
    }

    #[test]
    fn detects_lost_increment() {
        let events = [put(0, 1, "1 a", Applied(1)), put(2, 3, "1 b", Applied(2))];
        assert_violation(check, &events, "were acknowledged by then");
        assert_violation(check, &events, "did not increase");
    }

    #[test]
    fn detects_duplicate_increment() {
        let events = [put(0, 1, "1 a", Applied(1)), read(2, 3, Some((2, "2 a")))];
        assert_violation(check, &events, "were acknowledged by then");
    }
}
