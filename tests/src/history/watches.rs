//! Checks that a watch delivers exactly the changes to its span: in revision order, with whole
//! transactions in the order of their actions, with correct previous records, and with no event ID
//! ahead of the changes.
//!
//! An *event ID* is a revision. It promises that all changes up to that revision have been sent, so
//! only the last event of a revision has one. The *timeline* lists the known changes to every key.
//!
//! Delivered changes are part of the timeline, so [`super::writes`] reports those that no write
//! explains. But etcd's events do not state whether a key was deleted or has expired. Such a
//! removal is instead compared with the timeline here.

use std::collections::BTreeSet;

use super::timeline::Timeline;
use super::{Change, ChangeKind, Watch};

pub(super) fn check(watches: &[Watch], timeline: &Timeline<'_>, violations: &mut Vec<String>) {
    let mut changes = BTreeSet::new();
    for (key, known) in &timeline.keys {
        changes.extend(known.changes.keys().map(|revision| (*revision, *key)));
    }
    for watch in watches {
        let Watch {
            span, start, after, ..
        } = watch;
        let mut report = |problem: String| {
            violations.push(format!(
                "watch of {span:?} after {after:?} at {start}: {problem}"
            ));
        };
        check_order(watch, &mut report);

        // The changes of one revision must arrive in the order of their transaction.
        let positions = watch.changes().filter_map(|change| {
            let mut mutations = timeline.applied.get(&change.revision)?.mutations.iter();
            let position = mutations.position(|(key, _)| *key == change.key)?;
            Some((change.revision, position))
        });
        for pair in Vec::from_iter(positions).windows(2) {
            if pair[0] > pair[1] {
                report(format!("revisions and positions out of order: {pair:?}"));
            }
        }

        // Each change must be in the span, arrive once, and agree with the timeline.
        let mut delivered = BTreeSet::new();
        for Change {
            key,
            revision,
            kind,
            previous,
        } in watch.changes()
        {
            if !span.contains(key) || !delivered.insert((*revision, &**key)) {
                report(format!(
                    "{key} at revision {revision} is repeated or outside the span"
                ));
            }
            if matches!(kind, ChangeKind::DeleteOrExpire)
                && (timeline.certain_state(key, revision - 1) == Some(None)
                    || timeline.contradiction(key, None, *revision).is_some())
            {
                report(format!("{key} was not removed at revision {revision}"));
            }
            let Some(previous) = previous else { continue };
            let state = previous.as_ref().map(|record| record.revision);
            if let Some(reason) = timeline.contradiction(key, state, revision - 1) {
                report(format!("wrong previous record: {reason}"));
            }
        }

        // Every known change in the revisions that the event IDs cover must have arrived.
        let (after, through) = watch.promised().unwrap_or_default();
        for &(revision, key) in changes.range((after + 1, "")..(through + 1, "")) {
            if span.contains(key) && !delivered.contains(&(revision, key)) {
                report(format!("{key} at revision {revision} was not delivered"));
            }
        }
    }
}

/// Checks that each change is after the last event ID, that a revision ends with its ID before the
/// next begins, and that IDs never decrease.
fn check_order(watch: &Watch, report: &mut impl FnMut(String)) {
    let mut position = watch.after;
    // The revision whose last event, which carries the ID, has not arrived.
    let mut open = None;
    for event in &watch.events {
        let mut is_ordered = true;
        if let Some(change) = &event.change {
            is_ordered &= position.is_some_and(|position| position < change.revision);
            is_ordered &= open
                .replace(change.revision)
                .is_none_or(|open| open == change.revision);
        }
        if let Some(id) = event.id {
            is_ordered &= open.take().is_none_or(|open| open == id) && position <= Some(id);
        }
        if !is_ordered {
            report(format!(
                "event out of order after ID {position:?}: {event:?}"
            ));
        }
        position = event.id.or(position);
    }
}
