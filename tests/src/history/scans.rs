//! Checkers for scans. Rows must be ordered, unique and within the span. For sets, whose members
//! are keys that are created and never removed, a scan must return every member that was added
//! before it started.
//!
//! The value of each row is checked together with the other reads of its key; see
//! [`History::by_key`](super::History::by_key).

use std::collections::{HashMap, HashSet};

use super::{Event, KeyOp, Micros, Page, WriteCondition, WriteOutcome};

/// Returns the ordering and span violations within one page.
pub fn check_order(page: &Page) -> Vec<String> {
    let mut violations = Vec::new();
    for pair in page.rows.windows(2) {
        let (first, second) = (&pair[0].0, &pair[1].0);
        let ordered = if page.reverse {
            first > second
        } else {
            first < second
        };
        if !ordered {
            violations.push(format!("rows out of order: {second} follows {first}"));
        }
    }
    for (key, _) in &page.rows {
        if !page.covers(key) {
            violations.push(format!("{key} is outside the span"));
        }
    }
    violations
}

/// Returns the set membership violations as (key, description) pairs.
pub fn check_set_membership(events: &[Event], pages: &[Page]) -> Vec<(String, String)> {
    let mut violations = Vec::new();
    // The time each key was first known to be a member: the response to its write, or the end of a
    // page that contains it.
    let mut member_since: HashMap<&str, Micros> = HashMap::new();
    let mut add_started: HashMap<&str, Micros> = HashMap::new();
    let removed: HashSet<&str> = events
        .iter()
        .filter(|event| event.op.may_remove_key())
        .map(|event| &*event.key)
        .collect();
    for event in events.iter().filter(|event| !removed.contains(&*event.key)) {
        if let KeyOp::Write {
            condition: WriteCondition::Absent,
            outcome,
            ..
        } = &event.op
        {
            let first = add_started.entry(&event.key).or_insert(event.start);
            *first = event.start.min(*first);
            if let WriteOutcome::Applied(_) | WriteOutcome::ConditionFailed(Some(_)) = outcome {
                let since = member_since.entry(&event.key).or_insert(event.end);
                *since = event.end.min(*since);
            }
        }
    }
    for page in pages {
        for (key, _) in &page.rows {
            if let Some(add_started) = add_started.get(&**key) {
                let since = member_since.entry(key).or_insert(page.end);
                *since = page.end.min(*since);
                if *add_started > page.end {
                    violations.push((
                        key.clone(),
                        format!("seen at {} but not added until {add_started}", page.end),
                    ));
                }
            }
        }
    }
    let mut members: Vec<(&str, Micros)> = member_since.into_iter().collect();
    members.sort_unstable();
    for page in pages {
        let rows: HashSet<&str> = page.rows.iter().map(|(key, _)| &**key).collect();
        let first = members.partition_point(|(key, _)| *key < &*page.from);
        let covered = members[first..]
            .iter()
            .take_while(|(key, _)| page.covers(key));
        for (key, since) in covered {
            if *since < page.start && !rows.contains(key) {
                let description = format!(
                    "set member since {since} but missing from the scan that ran from {} to {}",
                    page.start, page.end
                );
                violations.push(((*key).to_owned(), description));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::fixtures::write;
    use crate::history::{History, Version};

    fn page(start: Micros, end: Micros, keys: &[&str]) -> Page {
        let row = |key: &&str| {
            let version = Version {
                revision: 10,
                value: format!("{key}!"),
            };
            ((*key).to_owned(), version)
        };
        Page {
            client: 0,
            start,
            end,
            from: "a".to_owned(),
            to: "n".to_owned(),
            reverse: false,
            rows: keys.iter().map(row).collect(),
        }
    }

    fn add(start: Micros, end: Micros, key: &str, outcome: WriteOutcome) -> Event {
        let mut event = write(
            start,
            end,
            &format!("{key}!"),
            WriteCondition::Absent,
            outcome,
        );
        event.key = key.to_owned();
        event
    }

    #[test]
    fn detects_unordered_duplicate_or_out_of_span_rows() {
        assert!(check_order(&page(0, 1, &["a", "b", "m"])).is_empty());
        assert!(!check_order(&page(0, 1, &["b", "a"])).is_empty());
        assert!(!check_order(&page(0, 1, &["b", "b"])).is_empty());
        assert!(!check_order(&page(0, 1, &["b", "n"])).is_empty());
        let reversed = Page {
            reverse: true,
            ..page(0, 1, &["b", "a"])
        };
        assert!(check_order(&reversed).is_empty());
    }

    #[test]
    fn detects_set_member_missing_from_scan() {
        let events = [
            add(0, 1, "a", WriteOutcome::Applied(10)),
            add(0, 9, "b", WriteOutcome::Unknown),
            add(9, 12, "c", WriteOutcome::Applied(10)),
        ];
        assert!(
            check_set_membership(&events, &[page(2, 10, &["a"]), page(11, 14, &["a", "b"])])
                .is_empty()
        );
        assert!(!check_set_membership(&events, &[page(2, 3, &["b"])]).is_empty());
        assert!(
            !check_set_membership(&events, &[page(2, 3, &["a", "b"]), page(4, 5, &["a"])])
                .is_empty()
        );
        assert!(!check_set_membership(&events, &[page(2, 3, &["a", "c"])]).is_empty());
    }

    #[test]
    fn page_counts_as_read_of_every_covered_key() {
        let mut history = History {
            events: vec![
                add(0, 1, "a", WriteOutcome::Applied(10)),
                add(0, 1, "x", WriteOutcome::Applied(10)),
            ],
            pages: vec![page(2, 3, &["b"])],
            ..History::default()
        };
        history.events[1].client = 1;
        let keys = history.by_key();
        assert_eq!(keys["a"].len(), 2);
        assert_eq!(keys["a"][1].op, KeyOp::Read(None));
        assert_eq!(keys["x"].len(), 1);
        assert_eq!(keys["b"].len(), 1);
    }
}
