//! Checker for watches. Compares the events that watchers received with the operations of the other
//! clients. A watch must deliver every change since it started, in order per key, and no change
//! that did not happen. `docs/internals/watches.md` lists the guarantees.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use super::{
    Event, History, KeyOp, Micros, Violation, WriteCondition, WriteOutcome, span_contains,
};

/// The kind of a watch event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WatchEventKind {
    /// The key was set to this value.
    Put(String),
    /// The key was deleted.
    Deleted,
    /// The key's TTL expired.
    Expired,
}

/// A change, as received by a watcher.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchEvent {
    /// Time at which the watcher received the event.
    pub at: Micros,
    /// The changed key.
    pub key: String,
    /// The revision of the change.
    pub revision: u64,
    /// The kind of change.
    pub kind: WatchEventKind,
}

/// The events received on one connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchConnection {
    /// Events in order of arrival.
    pub changes: Vec<WatchEvent>,
    /// Number of events received up to the last event ID. A watcher that resumes from that ID must
    /// not receive them again.
    pub checkpointed: usize,
}

/// The events of one watch, up to the point where its position was compacted or it had caught up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchHistory {
    /// Start of the watched span (inclusive).
    pub from: String,
    /// End of the watched span (exclusive). Empty for the end of the key space.
    pub to: String,
    /// Time at which the first response headers arrived. Every write that starts later must be
    /// delivered.
    pub started: Micros,
    /// True if the watch ran to the end of the workload, and so must have received every change.
    pub is_complete: bool,
    /// The watch's connections, in order. Empty if it never connected.
    pub connections: Vec<WatchConnection>,
}

impl WatchHistory {
    /// Returns the number of events received.
    pub fn event_count(&self) -> usize {
        let counts = self
            .connections
            .iter()
            .map(|connection| connection.changes.len());
        counts.sum()
    }

    fn by_key(&self) -> BTreeMap<&str, Vec<Delivery<'_>>> {
        let mut keys: BTreeMap<&str, Vec<Delivery<'_>>> = BTreeMap::new();
        for (number, connection) in self.connections.iter().enumerate() {
            for (index, change) in connection.changes.iter().enumerate() {
                keys.entry(&change.key).or_default().push(Delivery {
                    change,
                    connection: number,
                    is_checkpointed: index < connection.checkpointed,
                });
            }
        }
        keys
    }
}

/// One delivery of an event.
struct Delivery<'a> {
    change: &'a WatchEvent,
    connection: usize,
    is_checkpointed: bool,
}

/// The first delivery of each change to a key, by revision.
type DeliveredEvents<'a> = BTreeMap<u64, &'a WatchEvent>;

/// Returns the violations in all watches of a history.
pub fn check(history: &History) -> Vec<Violation> {
    if history.watches.is_empty() {
        return Vec::new();
    }
    let checker = WatchChecker::from_history(history);
    let watches = history.watches.iter();
    watches
        .flat_map(|watch| checker.check(watch, watch.is_complete))
        .collect()
}

/// Checks watches against the reads and writes of each key.
pub(crate) struct WatchChecker(BTreeMap<String, KeyHistory>);

impl WatchChecker {
    pub(crate) fn from_history(history: &History) -> Self {
        let keys = history.by_key().into_iter();
        Self(
            keys.map(|(key, events)| (key, KeyHistory::from_events(&events)))
                .collect(),
        )
    }

    /// Returns the violations in one watch. If `is_complete` is true, the watch must have received
    /// every change.
    pub(crate) fn check(&self, watch: &WatchHistory, is_complete: bool) -> Vec<Violation> {
        let mut violations = Vec::new();
        let mut report = |key: &str, descriptions: Vec<String>| {
            violations.extend(descriptions.into_iter().map(|description| Violation {
                key: key.to_owned(),
                description: format!("watch: {description}"),
            }));
        };
        let span = format!("{}..{}", watch.from, watch.to);
        if watch.connections.is_empty() {
            report(
                &span,
                vec!["failed to start although all faults had ended".to_owned()],
            );
        }
        for connection in &watch.connections {
            report(&span, check_txn_contiguous(connection));
        }
        let mut deliveries = watch.by_key();
        let covered = |key: &str| span_contains(key, &watch.from, &watch.to);
        for (key, key_history) in self.0.iter().filter(|(key, _)| covered(key)) {
            let deliveries = deliveries.remove(&**key).unwrap_or_default();
            report(
                key,
                key_history.check(&deliveries, watch.started, is_complete),
            );
        }
        for key in deliveries.into_keys() {
            let description =
                "event delivered for a key that no client wrote or that is outside the span";
            report(key, vec![description.to_owned()]);
        }
        violations
    }
}

/// The writes, deletes and reads of one key.
#[derive(Default)]
struct KeyHistory {
    /// Writes, indexed by value.
    writes: HashMap<String, RecordedWrite>,
    /// Every revision that was acknowledged or read, with the start time of its write.
    versions: BTreeMap<u64, Micros>,
    /// Number of deletes that may have been applied.
    deletes: usize,
    /// True if any write had a TTL.
    has_ttl: bool,
    /// The start time of each read and the revision that it returned.
    reads: Vec<(Micros, Option<u64>)>,
}

struct RecordedWrite {
    start: Micros,
    condition: WriteCondition,
    outcome: WriteOutcome,
    /// The revision that was acknowledged to the writer or seen by a reader.
    revision: Option<u64>,
}

impl KeyHistory {
    fn from_events(events: &[Event]) -> Self {
        let mut key_history = Self::default();
        for event in events {
            match &event.op {
                KeyOp::Read(_) => {}
                KeyOp::Write {
                    value,
                    lifetime,
                    condition,
                    outcome,
                } => {
                    key_history.has_ttl |= lifetime.is_some();
                    let revision = match outcome {
                        WriteOutcome::Applied(revision) => Some(*revision),
                        WriteOutcome::ConditionFailed(_)
                        | WriteOutcome::Rejected
                        | WriteOutcome::Unknown => None,
                    };
                    if let Some(revision) = revision {
                        key_history.versions.insert(revision, event.start);
                    }
                    let write = RecordedWrite {
                        start: event.start,
                        condition: *condition,
                        outcome: *outcome,
                        revision,
                    };
                    key_history.writes.insert(value.clone(), write);
                }
                KeyOp::Delete { outcome, .. } => {
                    key_history.deletes += usize::from(matches!(
                        outcome,
                        WriteOutcome::Applied(_) | WriteOutcome::Unknown
                    ));
                }
            }
        }
        for event in events {
            let KeyOp::Read(result) = &event.op else {
                continue;
            };
            let revision = result.as_ref().map(|version| version.revision);
            key_history.reads.push((event.start, revision));
            if let Some(version) = result
                && let Some(write) = key_history.writes.get_mut(&version.value)
            {
                write.revision.get_or_insert(version.revision);
                key_history
                    .versions
                    .entry(version.revision)
                    .or_insert(write.start);
            }
        }
        key_history
    }

    fn check(
        &self,
        deliveries: &[Delivery<'_>],
        started: Micros,
        is_complete: bool,
    ) -> Vec<String> {
        let mut violations = Vec::new();
        let delivered = check_order(deliveries, &mut violations);
        self.check_against_writes(&delivered, &mut violations);
        self.check_missing(&delivered, started, is_complete, &mut violations);
        self.check_reads(&delivered, is_complete, &mut violations);
        violations
    }

    /// Checks that each event matches a real write, applied once and consistent with the preceding
    /// event.
    fn check_against_writes(&self, delivered: &DeliveredEvents<'_>, violations: &mut Vec<String>) {
        let mut values = HashMap::new();
        let mut previous: Option<&WatchEvent> = None;
        for (revision, change) in delivered {
            let existed =
                previous.is_none_or(|previous| matches!(previous.kind, WatchEventKind::Put(_)));
            match &change.kind {
                WatchEventKind::Put(value) => {
                    if let Some(other) = values.insert(value, revision) {
                        violations.push(format!(
                            "{value:?} was delivered at revisions {other} and {revision}"
                        ));
                    }
                    match self.writes.get(value) {
                        None => violations.push(format!(
                            "{value:?} was delivered but never \
                            written"
                        )),
                        Some(write) => violations.extend(
                            self.contradiction(write, *revision, previous)
                                .map(|description| {
                                    format!(
                                        "{value:?} was delivered at revision \
                                    {revision}, but {description}"
                                    )
                                }),
                        ),
                    }
                }
                WatchEventKind::Deleted | WatchEventKind::Expired if !existed => {
                    violations.push(format!(
                        "revision {revision} removed a key that did not exist"
                    ));
                }
                WatchEventKind::Expired if !self.has_ttl => {
                    violations.push(format!(
                        "revision {revision} is an expiry, but the key had no TTL"
                    ));
                }
                WatchEventKind::Deleted | WatchEventKind::Expired => {}
            }
            previous = Some(*change);
        }
        let deleted = delivered
            .values()
            .filter(|change| change.kind == WatchEventKind::Deleted);
        let deleted = deleted.count();
        if deleted > self.deletes {
            violations.push(format!(
                "{deleted} deletes were delivered, but at most {} were applied",
                self.deletes
            ));
        }
    }

    /// Returns the reason, if any, why `write` cannot have been applied at `revision` directly
    /// after `previous`.
    fn contradiction(
        &self,
        write: &RecordedWrite,
        revision: u64,
        previous: Option<&WatchEvent>,
    ) -> Option<String> {
        if let WriteOutcome::ConditionFailed(_) | WriteOutcome::Rejected = write.outcome {
            return Some("it was reported as not applied".to_owned());
        }
        if let Some(observed) = write.revision.filter(|observed| *observed != revision) {
            return Some(format!("other clients observed it at revision {observed}"));
        }
        let previous = previous?;
        match write.condition {
            WriteCondition::Revision(expected) if previous.revision != expected => Some(format!(
                "it expected revision {expected} and the previous event has revision {}",
                previous.revision
            )),
            WriteCondition::Absent
                if !self.has_ttl && matches!(previous.kind, WatchEventKind::Put(_)) =>
            {
                Some(format!(
                    "it required an absent key and no event removed revision {}",
                    previous.revision
                ))
            }
            WriteCondition::None | WriteCondition::Absent | WriteCondition::Revision(_) => None,
        }
    }

    /// Checks that no change is missing between the first and last events, nor among the writes
    /// that started after the watch did.
    fn check_missing(
        &self,
        delivered: &DeliveredEvents<'_>,
        started: Micros,
        is_complete: bool,
        violations: &mut Vec<String>,
    ) {
        let first = delivered
            .first_key_value()
            .map_or(u64::MAX, |(revision, _)| *revision);
        let last = delivered
            .last_key_value()
            .map_or(0, |(revision, _)| *revision);
        for (revision, start) in &self.versions {
            let is_after_start = *start >= started || *revision > first;
            let is_before_end = is_complete || *revision < last;
            if is_after_start && is_before_end && !delivered.contains_key(revision) {
                violations.push(format!("revision {revision} was not delivered"));
            }
        }
    }

    /// Checks that a read that starts after an event was delivered sees that change or a newer one.
    fn check_reads(
        &self,
        delivered: &DeliveredEvents<'_>,
        is_complete: bool,
        violations: &mut Vec<String>,
    ) {
        let delivered: Vec<&WatchEvent> = delivered.values().copied().collect();
        for (start, read_revision) in &self.reads {
            let delivered_before = delivered.partition_point(|change| change.at < *start);
            let Some(newest) = delivered_before.checked_sub(1).map(|last| delivered[last]) else {
                continue;
            };
            let (at, revision) = (newest.at, newest.revision);
            match read_revision {
                Some(read_revision) if *read_revision < revision => violations.push(format!(
                    "revision {revision} was delivered at {at}, but a read that started at {start} \
                     returned revision {read_revision}"
                )),
                Some(_) => {}
                None => {
                    let mut since = delivered[delivered_before - 1..].iter();
                    let never_removed =
                        since.all(|change| matches!(change.kind, WatchEventKind::Put(_)));
                    if is_complete && never_removed && !self.has_ttl {
                        violations.push(format!(
                            "revision {revision} was gone for a read that started at {start}, but \
                             its removal was not delivered"
                        ));
                    }
                }
            }
        }
    }
}

/// Checks that a key's events arrive in revision order, and returns them by revision. An event may
/// be redelivered only on another connection, and only if it was not checkpointed.
fn check_order<'a>(
    deliveries: &[Delivery<'a>],
    violations: &mut Vec<String>,
) -> DeliveredEvents<'a> {
    let (mut delivered, mut checkpointed) = (DeliveredEvents::new(), 0);
    let mut previous: Option<&Delivery<'a>> = None;
    for delivery in deliveries {
        let (change, revision) = (delivery.change, delivery.change.revision);
        let newest = delivered
            .last_key_value()
            .map_or(0, |(revision, _)| *revision);
        let regresses = previous.is_some_and(|previous| {
            previous.connection == delivery.connection && previous.change.revision >= revision
        });
        match delivered.get(&revision) {
            _ if regresses => {
                violations.push(format!("revision {revision} was delivered after {newest}"))
            }
            Some(first) if first.kind != change.kind => {
                violations.push(format!(
                    "revision {revision} was delivered as both {:?} and {:?}",
                    first.kind, change.kind
                ));
            }
            Some(_) if revision <= checkpointed => {
                violations.push(format!(
                    "revision {revision} was redelivered to a watcher that resumed after it"
                ));
            }
            None if revision < newest => {
                violations.push(format!("revision {revision} was delivered after {newest}"))
            }
            Some(_) | None => {}
        }
        if delivery.is_checkpointed {
            checkpointed = checkpointed.max(revision);
        }
        delivered.entry(revision).or_insert(change);
        previous = Some(delivery);
    }
    delivered
}

/// Checks that the events of a transaction are not interleaved with others. Only a transaction
/// writes the same value to several keys.
fn check_txn_contiguous(connection: &WatchConnection) -> Vec<String> {
    let (mut violations, mut last) = (Vec::new(), HashMap::new());
    for (index, change) in connection.changes.iter().enumerate() {
        if let WatchEventKind::Put(value) = &change.kind
            && let Some(previous) = last.insert((change.revision, value), index)
            && previous + 1 != index
        {
            violations.push(format!(
                "the events of the transaction at revision {} were not contiguous: {value:?}",
                change.revision
            ));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use WriteOutcome::{Applied, ConditionFailed, Rejected, Unknown};

    use super::*;
    use crate::history::fixtures::{cas, delete, put, put_with_ttl, read, write};

    fn watch_event(at: Micros, revision: u64, kind: WatchEventKind) -> WatchEvent {
        WatchEvent {
            at,
            key: "k".to_owned(),
            revision,
            kind,
        }
    }

    fn put_event(at: Micros, revision: u64, value: &str) -> WatchEvent {
        watch_event(at, revision, WatchEventKind::Put(value.to_owned()))
    }

    /// Builds a watch of all keys that started at time 0. Each connection is a list of events and
    /// the number that are checkpointed.
    fn watch<const N: usize>(connections: [(Vec<WatchEvent>, usize); N]) -> WatchHistory {
        let connection = |(changes, checkpointed)| WatchConnection {
            changes,
            checkpointed,
        };
        WatchHistory {
            is_complete: true,
            connections: connections.into_iter().map(connection).collect(),
            ..WatchHistory::default()
        }
    }

    fn check_watch(events: &[Event], watch: WatchHistory) -> Vec<String> {
        let history = History {
            events: events.to_vec(),
            watches: vec![watch],
            ..History::default()
        };
        check(&history).iter().map(ToString::to_string).collect()
    }

    /// Asserts that the checker reports a violation that contains `reason`.
    fn assert_violation(events: &[Event], watch: WatchHistory, reason: &str) {
        let violations = check_watch(events, watch);
        assert!(
            violations
                .iter()
                .any(|violation| violation.contains(reason)),
            "{reason}: {violations:?}"
        );
    }

    /// A key that is created, replaced, deleted, and then recreated by a write with an unknown
    /// outcome.
    fn key_lifecycle() -> [Event; 6] {
        [
            put(1, 2, "a", Applied(10)),
            cas(3, 4, 10, "b", Applied(20)),
            delete(5, 6, WriteCondition::None, Applied(0)),
            read(7, 8, None),
            write(9, 10, "c", WriteCondition::Absent, Unknown),
            read(20, 21, Some((40, "c"))),
        ]
    }

    #[test]
    fn complete_ordered_watch_with_redelivery_is_accepted() {
        let delete_event = watch_event(8, 30, WatchEventKind::Deleted);
        let connections = [
            (
                vec![
                    put_event(2, 10, "a"),
                    put_event(4, 20, "b"),
                    delete_event.clone(),
                ],
                1,
            ),
            (vec![put_event(9, 20, "b"), delete_event], 2),
            (vec![put_event(30, 40, "c")], 0),
        ];
        assert_eq!(
            check_watch(&key_lifecycle(), watch(connections)),
            Vec::<String>::new()
        );
    }

    #[test]
    fn detects_missing_events() {
        let all_events = || {
            vec![
                put_event(2, 10, "a"),
                put_event(4, 20, "b"),
                watch_event(6, 30, WatchEventKind::Deleted),
                put_event(11, 40, "c"),
            ]
        };
        assert_eq!(
            check_watch(&key_lifecycle(), watch([(all_events(), 4)])),
            Vec::<String>::new()
        );
        let reasons = [
            "10 was not delivered",
            "20 was not delivered",
            "no event removed revision 20",
            "40 was not delivered",
        ];
        for (index, reason) in reasons.into_iter().enumerate() {
            let mut changes = all_events();
            changes.remove(index);
            assert_violation(&key_lifecycle(), watch([(changes, 3)]), reason);
        }
        let last = [
            put(1, 2, "a", Applied(10)),
            delete(3, 4, WriteCondition::None, Applied(0)),
            read(5, 6, None),
        ];
        assert_violation(
            &last,
            watch([(vec![put_event(2, 10, "a")], 1)]),
            "its removal was not delivered",
        );
    }

    #[test]
    fn changes_outside_the_watch_period_may_be_missing() {
        let rest = vec![
            put_event(4, 20, "b"),
            watch_event(6, 30, WatchEventKind::Deleted),
            put_event(11, 40, "c"),
        ];
        let late = WatchHistory {
            started: 3,
            ..watch([(rest, 3)])
        };
        assert_eq!(check_watch(&key_lifecycle(), late), Vec::<String>::new());
        let early = WatchHistory {
            is_complete: false,
            ..watch([(vec![put_event(2, 10, "a")], 1)])
        };
        assert_eq!(check_watch(&key_lifecycle(), early), Vec::<String>::new());
        assert_violation(&key_lifecycle(), watch([]), "failed to start");
    }

    #[test]
    fn detects_reordered_or_needlessly_repeated_events() {
        let events = [put(1, 2, "a", Applied(10)), put(3, 4, "b", Applied(20))];
        let (a, b) = (|| put_event(5, 10, "a"), || put_event(5, 20, "b"));
        assert_violation(
            &events,
            watch([(vec![b(), a()], 2)]),
            "10 was delivered after",
        );
        assert_violation(
            &events,
            watch([(vec![a(), a(), b()], 3)]),
            "10 was delivered after",
        );
        let late = watch([(vec![b()], 0), (vec![a(), b()], 2)]);
        assert_violation(&events, late, "10 was delivered after");
        let again = watch([(vec![a(), b()], 1), (vec![a(), b()], 2)]);
        assert_violation(&events, again, "10 was redelivered");
    }

    #[test]
    fn detects_spurious_events() {
        let a = || put_event(5, 10, "a");
        assert_violation(&[], watch([(vec![a()], 1)]), "no client wrote");
        for (event, reason) in [
            (put(1, 2, "b", Unknown), "never written"),
            (put(1, 2, "a", Rejected), "not applied"),
            (cas(1, 2, 3, "a", ConditionFailed(Some(5))), "not applied"),
            (put(1, 2, "a", Applied(9)), "observed it at revision 9"),
        ] {
            assert_violation(&[event], watch([(vec![a()], 1)]), reason);
        }
        let twice = vec![a(), put_event(6, 11, "a")];
        assert_violation(
            &[put(1, 2, "a", Unknown)],
            watch([(twice, 2)]),
            "at revisions 10 and 11",
        );
        let removed_by = |kind| vec![a(), watch_event(6, 20, kind)];
        let written = [put(1, 2, "a", Applied(10))];
        assert_violation(
            &written,
            watch([(removed_by(WatchEventKind::Deleted), 2)]),
            "1 deletes were delivered",
        );
        assert_violation(
            &written,
            watch([(removed_by(WatchEventKind::Expired), 2)]),
            "is an expiry",
        );
        let ttl_write = [put_with_ttl(1, 2, "a", (100, 200), Applied(10))];
        let expired = watch([(removed_by(WatchEventKind::Expired), 2)]);
        assert_eq!(check_watch(&ttl_write, expired), Vec::<String>::new());
        let deleted = [
            put(1, 2, "a", Applied(10)),
            delete(3, 4, WriteCondition::None, Unknown),
            delete(3, 4, WriteCondition::None, Unknown),
        ];
        let mut again = removed_by(WatchEventKind::Deleted);
        again.push(watch_event(7, 30, WatchEventKind::Deleted));
        assert_violation(&deleted, watch([(again, 3)]), "a key that did not exist");
    }

    #[test]
    fn detects_event_delivered_before_it_is_readable() {
        let events = [
            put(1, 2, "a", Applied(10)),
            put(3, 20, "b", Applied(20)),
            read(6, 7, Some((10, "a"))),
        ];
        let delivered_at = |at| watch([(vec![put_event(4, 10, "a"), put_event(at, 20, "b")], 2)]);
        assert_eq!(check_watch(&events, delivered_at(6)), Vec::<String>::new());
        assert_violation(&events, delivered_at(5), "returned revision 10");
    }

    #[test]
    fn detects_interleaved_transaction_events() {
        let with_key = |key: &str, mut event: Event| {
            event.key = key.to_owned();
            event
        };
        let events = [
            with_key("k", put(1, 2, "a", Applied(10))),
            with_key("l", put(1, 2, "a", Applied(10))),
            with_key("m", put(1, 2, "b", Applied(10))),
        ];
        let change = |key: &str, value| WatchEvent {
            key: key.to_owned(),
            ..put_event(3, 10, value)
        };
        let (k, l, m) = (change("k", "a"), change("l", "a"), change("m", "b"));
        let together = watch([(vec![m.clone(), k.clone(), l.clone()], 3)]);
        assert_eq!(check_watch(&events, together), Vec::<String>::new());
        assert_violation(&events, watch([(vec![k, m, l], 3)]), "not contiguous");
    }
}
