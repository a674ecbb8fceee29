//! Histories of client operations, and the checkers that verify linearizability and the other
//! consistency guarantees.
//!
//! Every written value is unique and every response carries a revision, so the order in which
//! writes took effect is known. Most guarantees are checked by comparing that order with real-time
//! order ([`revisions`]). Other checkers verify the values themselves ([`lists`], [`counters`],
//! [`scans`]). A sample of keys is checked again by a linearizability search that does not rely on
//! revision order ([`search`]). Watch events are checked against all other operations
//! ([`watches`]).
//!
//! An operation with an unknown outcome is never treated as failed: it may take effect at any later
//! time, or never. A checker that gives up reports a violation.

pub mod counters;
pub mod lists;
pub mod revisions;
pub mod scans;
pub mod search;
pub mod watches;

#[cfg(test)]
pub(crate) mod fixtures;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use watches::WatchHistory;

/// A timestamp in microseconds, on the single clock of the process that recorded the history.
pub type Micros = u64;

/// A value and the revision at which it was written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The revision of the write.
    pub revision: u64,
    /// The written value.
    pub value: String,
}

/// The precondition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteCondition {
    /// The write is unconditional.
    None,
    /// The key must not exist.
    Absent,
    /// The key must have this revision.
    Revision(u64),
}

/// The outcome of a write, as reported to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteOutcome {
    /// Applied at this revision.
    Applied(u64),
    /// Not applied, because the condition did not hold. Holds the key's current revision, if the
    /// key existed.
    ConditionFailed(Option<u64>),
    /// Definitely not applied.
    Rejected,
    /// May have been applied, or may be applied later.
    Unknown,
}

/// Bounds on when a value with a TTL expires, unless it is overwritten or deleted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lifetime {
    /// The value must exist until this long after the start of the write.
    pub min: Micros,
    /// The value must be gone this long after the end of the write.
    pub max: Micros,
}

/// An operation on one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyOp {
    /// A linearizable read and its result.
    Read(Option<Version>),
    /// A write.
    Write {
        /// The value, which is unique among all writes.
        value: String,
        /// Expiry bounds. `None` if the value has no TTL or outlives the history.
        lifetime: Option<Lifetime>,
        /// The precondition.
        condition: WriteCondition,
        /// The reported outcome.
        outcome: WriteOutcome,
    },
    /// A delete. Deletes return no revision, so an applied one records 0.
    Delete {
        /// The precondition.
        condition: WriteCondition,
        /// The reported outcome.
        outcome: WriteOutcome,
    },
}

impl KeyOp {
    /// Returns true for a delete or a write with a TTL.
    pub fn may_remove_key(&self) -> bool {
        matches!(
            self,
            Self::Delete { .. }
                | Self::Write {
                    lifetime: Some(_),
                    ..
                }
        )
    }
}

/// An operation with its invocation and completion times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The client that issued the operation.
    pub client: u32,
    /// The key operated on.
    pub key: String,
    /// A time before the request was sent.
    pub start: Micros,
    /// A time after the response arrived or the client gave up.
    pub end: Micros,
    /// The operation and its result.
    pub op: KeyOp,
}

/// One page of a scan. Every key in its span was read at some point between `start` and `end`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The client that issued the scan.
    pub client: u32,
    /// A time before the request was sent.
    pub start: Micros,
    /// A time after the response arrived.
    pub end: Micros,
    /// Start of the covered span (inclusive).
    pub from: String,
    /// End of the covered span (exclusive). Empty for the end of the key space.
    pub to: String,
    /// True if the scan was in descending order.
    pub reverse: bool,
    /// The returned rows.
    pub rows: Vec<(String, Version)>,
}

impl Page {
    /// Returns true if `key` is in the page's span.
    pub fn covers(&self, key: &str) -> bool {
        span_contains(key, &self.from, &self.to)
    }
}

/// Returns true if `key` is in `[from, to)`. An empty `to` means the end of the key space.
fn span_contains(key: &str, from: &str, to: &str) -> bool {
    key >= from && (to.is_empty() || key < to)
}

/// All recorded operations.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct History {
    /// Single-key operations.
    pub events: Vec<Event>,
    /// Scan pages.
    pub pages: Vec<Page>,
    /// Watches and the events they received.
    pub watches: Vec<WatchHistory>,
}

impl History {
    /// Appends another client's history.
    pub fn merge(&mut self, other: History) {
        self.events.extend(other.events);
        self.pages.extend(other.pages);
        self.watches.extend(other.watches);
    }

    /// Groups the operations by key, sorted by start time. A scan page counts as a read of every
    /// key that it covers.
    pub fn by_key(&self) -> BTreeMap<String, Vec<Event>> {
        let mut keys: BTreeMap<String, Vec<Event>> = BTreeMap::new();
        for event in &self.events {
            keys.entry(event.key.clone())
                .or_default()
                .push(event.clone());
        }
        for page in &self.pages {
            let mut rows: BTreeMap<&str, &Version> = page
                .rows
                .iter()
                .map(|(key, version)| (&**key, version))
                .collect();
            let read = |key: &str, version: Option<&Version>| Event {
                client: page.client,
                key: key.to_owned(),
                start: page.start,
                end: page.end,
                op: KeyOp::Read(version.cloned()),
            };
            for (key, events) in keys.range_mut(page.from.clone()..) {
                if !page.covers(key) {
                    break;
                }
                events.push(read(key, rows.remove(&**key)));
            }
            // Keys that no client wrote. The checkers will report them.
            for (key, version) in rows {
                keys.entry(key.to_owned())
                    .or_default()
                    .push(read(key, Some(version)));
            }
        }
        for events in keys.values_mut() {
            events.sort_by_key(|event| event.start);
        }
        keys
    }
}

/// A violated consistency guarantee.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Violation {
    /// The affected key or span.
    pub key: String,
    /// Description of the violation.
    pub description: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.key, self.description)
    }
}

/// The result of checking a history.
#[derive(Clone, Debug, Default, Serialize)]
pub struct HistoryCheckResult {
    /// Number of keys checked by revision order.
    pub keys: usize,
    /// Number of keys also checked by the linearizability search.
    pub searched: usize,
    /// The violations found.
    pub violations: Vec<Violation>,
}

/// Runs all checkers except [`watches::check`]. A key's name determines which value checkers apply;
/// see [`is_list`] and [`is_counter`].
pub fn check(history: &History) -> HistoryCheckResult {
    let mut result = HistoryCheckResult::default();
    let mut report = |key: &str, violations: Vec<String>| {
        result
            .violations
            .extend(violations.into_iter().map(|description| Violation {
                key: key.to_owned(),
                description,
            }));
    };
    for page in &history.pages {
        report(
            &format!("{}..{}", page.from, page.to),
            scans::check_order(page),
        );
    }
    for (key, description) in scans::check_set_membership(&history.events, &history.pages) {
        report(&key, vec![description]);
    }
    let (mut keys, mut searched) = (0, 0);
    for (key, events) in history.by_key() {
        keys += 1;
        report(&key, revisions::check(&events));
        if is_list(&key) {
            report(&key, lists::check(&events));
        }
        if is_counter(&key) {
            report(&key, counters::check(&events));
        }
        if search::is_searchable(&events) {
            searched += 1;
            report(&key, search::check(&events));
        }
    }
    result.keys = keys;
    result.searched = searched;
    result
}

/// Returns true if the key holds a list that writers append to.
pub fn is_list(key: &str) -> bool {
    key.contains("list")
}

/// Returns true if the key holds a counter that writers increment.
pub fn is_counter(key: &str) -> bool {
    key.contains("count")
}
