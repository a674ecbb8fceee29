//! Checks that revision order agrees with real time, across all keys.
//!
//! Every operation has a position in revision order, which must not precede that of any operation
//! that ended before it started. Writes and snapshots state their position. A plain GET or a failed
//! condition only states what it found, and gets the earliest position that explains the result.
//! That choice constrains later operations the least, so no other choice can succeed if it fails.
//!
//! A *snapshot* is a read of several keys at one revision. The `Timeline` has the known changes of
//! each key, in revision order.

use std::collections::BTreeMap;

use super::timeline::Timeline;
use super::{History, Interval, KeyState, Micros, Outcome};

/// Maps each time to the highest position of any operation completed by then. Positions increase
/// with time.
#[derive(Default)]
pub(super) struct RealTime(BTreeMap<Micros, u64>);

impl RealTime {
    /// Assigns a position to every operation, and reports the operations that have no valid one.
    pub(super) fn check(
        history: &History,
        timeline: &Timeline<'_>,
        violations: &mut Vec<String>,
    ) -> Self {
        let mut order = Self::default();
        // The start time and the revision of each read that must be up to date.
        let mut current = Vec::new();
        let mut point_reads = Vec::new();
        // Record the operations that state their position, and collect the others in `point_reads`.
        for read in &history.reads {
            let state = read.record.as_ref().map(|record| record.revision);
            point_reads.push((&read.time, &*read.key, state));
        }
        for write in &history.writes {
            let time = &write.time;
            let key = &*write.mutations[0].0;
            match write.outcome {
                Outcome::Applied(revision) => order.complete(time.end, revision),
                Outcome::ElseBranch(revision) => {
                    order.complete(time.end, revision);
                    current.push(("transaction", time.start, revision));
                }
                Outcome::ConditionFailed(state) => point_reads.push((time, key, state)),
                Outcome::WasAbsent => point_reads.push((time, key, None)),
                Outcome::Rejected | Outcome::Unknown => {}
            }
        }
        for snapshot in &history.snapshots {
            order.complete(snapshot.time.end, snapshot.revision);
            if snapshot.is_current {
                current.push(("snapshot", snapshot.time.start, snapshot.revision));
            }
        }
        for watch in &history.watches {
            for event in &watch.events {
                order.complete(event.at, event.id.unwrap_or(0));
            }
            // A watch without a start revision must begin at the current one.
            if let (None, Some((after, _))) = (watch.after, watch.promised()) {
                current.push(("watch", watch.start, after));
            }
        }
        // Place the remaining operations. Then check that no current read is before, and no write
        // is at or before, a position that was reached when it started.
        order.place_reads(point_reads, timeline, violations);
        for (kind, start, revision) in current {
            let (end, reached) = order.reached(start);
            if revision < reached {
                violations.push(format!(
                    "stale {kind}: started at {start} and got revision {revision}, but revision \
                     {reached} was observed at {end}"
                ));
            }
        }
        for (revision, write) in &timeline.applied {
            let (end, reached) = order.reached(write.time.start);
            if *revision <= reached {
                violations.push(format!(
                    "write out of order: got revision {revision}, but revision {reached} was \
                     observed at {end}: {write:?}"
                ));
            }
        }
        order
    }

    /// Gives each point read the earliest position at which its key had the state that it found.
    /// Reads are placed in the order of their start, because each can constrain those that start
    /// after its end.
    fn place_reads(
        &mut self,
        mut reads: Vec<(&Interval, &str, KeyState)>,
        timeline: &Timeline<'_>,
        violations: &mut Vec<String>,
    ) {
        reads.sort_by_key(|(time, ..)| time.start);
        for (time, key, state) in reads {
            let (end, reached) = self.reached(time.start);
            match timeline.earliest(key, state, reached) {
                Some(position) => self.complete(time.end, position),
                None => violations.push(format!(
                    "stale read: {key} was {state:?} during {time:?}, but revision {reached} was \
                     observed at {end}, and the key's last change by then was {:?}",
                    timeline.last_change(key, reached)
                )),
            }
            if timeline.is_overdue(key, state, time.start) {
                violations.push(format!(
                    "{key} was {state:?} during {time:?}, after its deadline"
                ));
            }
        }
    }

    /// Records that an operation at `position` ended at `time`.
    fn complete(&mut self, time: Micros, position: u64) {
        // Keep the positions increasing with time: skip this one if it was already reached, and
        // remove the later entries that do not exceed it.
        if self.has_passed(position, time + 1) {
            return;
        }
        while let Some((&later, &other)) = self.0.range(time..).next()
            && other <= position
        {
            self.0.remove(&later);
        }
        self.0.insert(time, position);
    }

    /// Returns the end time and the position of the furthest operation that ended before `time`.
    fn reached(&self, time: Micros) -> (Micros, u64) {
        let last = self.0.range(..time).next_back();
        last.map_or((0, 0), |(end, position)| (*end, *position))
    }

    /// Returns true if `revision` had certainly taken effect before `time`.
    pub(super) fn has_passed(&self, revision: u64, time: Micros) -> bool {
        revision <= self.reached(time).1
    }
}
