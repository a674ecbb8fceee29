//! Checks that a read at a revision returns exactly the changes up to that revision.
//!
//! The *timeline* holds every change that any client has observed. All reads are compared with it,
//! so a snapshot that changes later is a violation too.

use super::Snapshot;
use super::timeline::Timeline;

pub(super) fn check(snapshot: &Snapshot, timeline: &Timeline<'_>, violations: &mut Vec<String>) {
    let Snapshot {
        time, span, rows, ..
    } = snapshot;
    let is_ordered = rows.is_sorted_by(|(first, _), (second, _)| first < second);
    if !is_ordered || !rows.iter().all(|(key, _)| span.contains(key)) {
        return violations.push(format!(
            "rows out of order or outside the span: {snapshot:?}"
        ));
    }

    // Visit every known key of the span, to also find those that the read has omitted. The state of
    // a key is the revision of its record, or `None` if it is absent.
    let mut rows = rows.iter().peekable();
    let keys = timeline.keys.range(&*span.from..).map(|(key, _)| *key);
    for key in keys.take_while(|key| span.contains(key)) {
        let row = rows.next_if(|(other, _)| other == key);
        let state = row.map(|(_, record)| record.revision);
        if let Some(reason) = timeline.contradiction(key, state, snapshot.revision) {
            violations.push(format!("wrong snapshot during {time:?}: {reason}"));
        }
    }
}
