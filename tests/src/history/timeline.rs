//! The known changes to every key, in revision order.
//!
//! A revision is *watched* if a watch of the whole key space has delivered all its changes. Other
//! revisions, such as those that were compacted before the watcher reached them, can hold *unknown
//! changes*: expiries, and writes with an unknown outcome. The queries allow for such changes only
//! at those revisions, and only on the keys that can have them.
//!
//! A key's *state* is the revision of the put that wrote its record, or `None` if it is absent.

use std::collections::{BTreeMap, HashMap};

use super::{ChangeKind, History, KeySpan, KeyState, Micros, Mutation, Outcome, Record, Write};

/// The effect of a known change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect<'a> {
    Put(&'a str),
    Delete,
    Expire,
}

impl Effect<'_> {
    pub(super) fn is_put(self) -> bool {
        matches!(self, Self::Put(_))
    }
}

/// The known changes to one key. The maps are indexed by revision.
#[derive(Default)]
pub(super) struct KeyTimeline<'a> {
    pub(super) changes: BTreeMap<u64, Effect<'a>>,
    /// The records that were read.
    pub(super) records: BTreeMap<u64, &'a Record>,
    /// The earliest and the latest possible deadline of each put with a TTL.
    pub(super) deadlines: BTreeMap<u64, (Micros, Micros)>,
    /// True if a put has an unknown outcome and no client has seen its value.
    may_lack_puts: bool,
    /// True if the key may have expired or been deleted without an entry in `changes`.
    may_lack_removals: bool,
}

#[derive(Default)]
pub(super) struct Timeline<'a> {
    pub(super) keys: BTreeMap<&'a str, KeyTimeline<'a>>,
    /// The writes that were acknowledged or whose values were read, by revision.
    pub(super) applied: BTreeMap<u64, &'a Write>,
    /// The sorted intervals `(after, through]` of revisions whose changes are all known.
    watched: Vec<(u64, u64)>,
}

impl<'a> Timeline<'a> {
    /// Builds the timeline and reports observations that contradict each other.
    pub(super) fn new(history: &'a History, violations: &mut Vec<String>) -> Self {
        let mut timeline = Self::default();
        timeline.add_observations(history, violations);

        // Written values are unique. So if a client has seen the value of a write with an unknown
        // outcome, the write was applied at the revision of that record.
        let mut observed_at = HashMap::new();
        for (key, known) in &timeline.keys {
            for record in known.records.values().copied() {
                observed_at.insert((*key, &*record.value), record.revision);
            }
        }
        for write in &history.writes {
            let revision = match write.outcome {
                Outcome::Applied(revision) => Some(revision),
                Outcome::Unknown => write.mutations.iter().find_map(|(key, mutation)| {
                    let Mutation::Put(value, _) = mutation else {
                        return None;
                    };
                    observed_at.get(&(&**key, &**value)).copied()
                }),
                _ => continue,
            };
            timeline.add_write(write, revision, history.ttl_tolerance, violations);
        }
        timeline
    }

    /// Adds the changes that reads, scans and watches have revealed.
    fn add_observations(&mut self, history: &'a History, violations: &mut Vec<String>) {
        for read in &history.reads {
            if let Some(record) = &read.record {
                self.add_record(&read.key, record, violations);
            }
        }
        for (key, record) in history.snapshots.iter().flat_map(|snapshot| &snapshot.rows) {
            self.add_record(key, record, violations);
        }
        for watch in &history.watches {
            for change in watch.changes() {
                let key = &*change.key;
                let revision = change.revision;
                match &change.kind {
                    ChangeKind::Put(record) => self.add_record(key, record, violations),
                    ChangeKind::Delete => self.add(key, revision, Effect::Delete, violations),
                    ChangeKind::Expire => self.add(key, revision, Effect::Expire, violations),
                    // etcd's events do not state the cause, so the effect is unknown.
                    ChangeKind::DeleteOrExpire => {}
                }
                if let Some(Some(record)) = &change.previous {
                    self.add_record(key, record, violations);
                }
            }
            if watch.span == KeySpan::default() {
                self.watched.extend(watch.promised());
            }
        }
        self.watched.sort_unstable();
    }

    /// Adds a write that was applied at `revision`, or that may have been applied at any revision.
    fn add_write(
        &mut self,
        write: &'a Write,
        revision: Option<u64>,
        ttl_tolerance: Micros,
        violations: &mut Vec<String>,
    ) {
        if let Some(revision) = revision
            && let Some(other) = self.applied.insert(revision, write)
        {
            violations.push(format!(
                "two writes share revision {revision}: {write:?}, {other:?}"
            ));
        }
        for (key, mutation) in &write.mutations {
            let known = self.keys.entry(key).or_default();
            known.may_lack_removals |= matches!(mutation, Mutation::Put(_, Some(_)));
            match (mutation, revision) {
                (Mutation::Put(value, ttl), Some(revision)) => {
                    // The TTL starts at some time during the request, or at any later time if the
                    // outcome is unknown. Clock errors can shift it by the tolerance.
                    if let Some(ttl) = ttl.map(|seconds| seconds * 1_000_000) {
                        let earliest = (write.time.start + ttl).saturating_sub(ttl_tolerance);
                        let latest = match write.outcome {
                            Outcome::Unknown => Micros::MAX,
                            _ => write.time.end + ttl + ttl_tolerance,
                        };
                        known.deadlines.insert(revision, (earliest, latest));
                    }
                    self.add(key, revision, Effect::Put(value), violations);
                }
                (Mutation::Put(..), None) => known.may_lack_puts = true,
                (Mutation::Delete, Some(revision)) if write.mutations.len() == 1 => {
                    self.add(key, revision, Effect::Delete, violations);
                }
                // A transaction does not report whether its delete removed anything.
                (Mutation::Delete, _) => known.may_lack_removals = true,
            }
        }
    }

    fn add_record(&mut self, key: &'a str, record: &'a Record, violations: &mut Vec<String>) {
        let records = &mut self.keys.entry(key).or_default().records;
        match records.insert(record.revision, record) {
            None => self.add(key, record.revision, Effect::Put(&record.value), violations),
            Some(other) if other == record => {}
            Some(other) => violations.push(format!("{key}: read as both {other:?} and {record:?}")),
        }
    }

    fn add(
        &mut self,
        key: &'a str,
        revision: u64,
        effect: Effect<'a>,
        violations: &mut Vec<String>,
    ) {
        let changes = &mut self.keys.entry(key).or_default().changes;
        let other = *changes.entry(revision).or_insert(effect);
        if other != effect {
            violations.push(format!(
                "{key}: revision {revision} is both {other:?} and {effect:?}"
            ));
        }
    }

    /// Returns the first revision above `revision` that can hold an unknown change.
    fn first_unwatched(&self, mut revision: u64) -> u64 {
        for (after, through) in &self.watched {
            if *after <= revision {
                revision = revision.max(*through);
            }
        }
        revision + 1
    }

    /// Returns the last known change to `key` up to `revision`.
    pub(super) fn last_change(&self, key: &str, revision: u64) -> Option<(u64, Effect<'a>)> {
        let (revision, effect) = self.keys.get(key)?.changes.range(..=revision).next_back()?;
        Some((*revision, *effect))
    }

    /// Returns the state of `key` at `revision`, unless an unknown change may have replaced it.
    pub(super) fn certain_state(&self, key: &str, revision: u64) -> Option<KeyState> {
        let (since, effect) = self
            .last_change(key, revision)
            .unwrap_or((0, Effect::Delete));
        let may_differ = self.keys.get(key).is_some_and(|known| {
            known.may_lack_puts || (known.may_lack_removals && effect.is_put())
        });
        (!may_differ || self.first_unwatched(since) > revision)
            .then_some(effect.is_put().then_some(since))
    }

    /// Returns the first revision, starting at `from`, at which `key` may be in `state`.
    pub(super) fn earliest(&self, key: &str, state: KeyState, from: u64) -> Option<u64> {
        let Some(put) = state else {
            return self.earliest_absence(key, from);
        };
        let known = self.keys.get(key)?;
        let revision = from.max(put);

        // If the last known change is at or after `put`, it must be that put. Otherwise the put is
        // an unknown change, which is possible only at an unwatched revision.
        let is_possible = match self.last_change(key, revision) {
            Some((last, effect)) if last >= put => last == put && effect.is_put(),
            _ => known.may_lack_puts && self.first_unwatched(put.saturating_sub(1)) == put,
        };
        is_possible.then_some(revision)
    }

    /// Returns the first revision, starting at `from`, at which `key` may be absent. If it exists
    /// at `from`, that is its next known removal or the first revision that can hide one.
    fn earliest_absence(&self, key: &str, from: u64) -> Option<u64> {
        let Some((put, Effect::Put(_))) = self.last_change(key, from) else {
            return Some(from);
        };
        let known = &self.keys[key];
        let removal = known
            .changes
            .range(from..)
            .find(|(_, effect)| !effect.is_put());
        let unknown = known
            .may_lack_removals
            .then(|| self.first_unwatched(put).max(from));
        removal
            .map(|(revision, _)| *revision)
            .into_iter()
            .chain(unknown)
            .min()
    }

    /// Returns a description of the contradiction if `key` cannot be in `state` at `revision`.
    pub(super) fn contradiction(
        &self,
        key: &str,
        state: KeyState,
        revision: u64,
    ) -> Option<String> {
        (self.earliest(key, state, revision) != Some(revision)).then(|| {
            let last = self.last_change(key, revision);
            format!("{key} was not {state:?} at revision {revision}; its last change was {last:?}")
        })
    }

    /// Returns true if the record in `state` had certainly passed its deadline at `time`.
    pub(super) fn is_overdue(&self, key: &str, state: KeyState, time: Micros) -> bool {
        let deadline = state.and_then(|put| self.keys.get(key)?.deadlines.get(&put));
        deadline.is_some_and(|(_, latest)| *latest < time)
    }
}
