//! Histories of client operations, and the checkers that verify strict serializability.
//!
//! Revisions state the order in which the writes took effect, so no checker has to search for an
//! order. [`timeline`] collects every change that any client observed. [`writes`], [`snapshots`]
//! and [`watches`] verify that each response is what a serial execution in revision order returns,
//! and [`real_time`] verifies that this order agrees with real time across all keys. Reads on the
//! nearest replica may be stale, and [`local_reads`] verifies the bounds on that.
//!
//! A write with an unknown outcome may take effect at any later time, or never. Written values are
//! unique, so any read or watch event that returns one reveals the write's revision.

mod local_reads;
mod real_time;
mod snapshots;
#[cfg(test)]
mod tests;
mod timeline;
mod watches;
mod writes;

use real_time::RealTime;
use serde::Serialize;
use timeline::Timeline;

/// A timestamp in microseconds, on the single clock of the process that recorded the history.
pub type Micros = u64;

/// The times before a request was sent and after its response arrived or the client gave up.
pub type Interval = std::ops::Range<Micros>;

/// The revision of a key's record, or `None` if the key is absent.
pub type KeyState = Option<u64>;

/// A value with its metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Record {
    /// The revision of the put.
    pub revision: u64,
    /// The revision of the first put since the key was last absent.
    pub create_revision: u64,
    /// Number of puts since the key was last absent.
    pub version: u64,
    /// The value.
    pub value: String,
}

/// A span of keys. The default is the whole key space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct KeySpan {
    /// Start key (inclusive).
    pub from: String,
    /// End key (exclusive). Empty for the end of the key space.
    pub to: String,
}

impl KeySpan {
    /// Returns the span `[from, to)`.
    pub fn new(from: &str, to: &str) -> Self {
        Self {
            from: from.to_owned(),
            to: to.to_owned(),
        }
    }

    /// Returns the span that contains only `key`.
    pub fn of_key(key: &str) -> Self {
        Self::new(key, &format!("{key}\0"))
    }

    pub(crate) fn contains(&self, key: &str) -> bool {
        *key >= *self.from && (self.to.is_empty() || *key < *self.to)
    }
}

/// A requested change to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Mutation {
    /// Stores a value that no other write stores under this key, with an optional TTL in seconds.
    Put(String, Option<u64>),
    /// Removes the key if it exists.
    Delete,
}

/// The outcome of a write, as reported to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Outcome {
    /// Applied at this revision.
    Applied(u64),
    /// A transaction's conditions did not all hold at this revision.
    ElseBranch(u64),
    /// The condition of a single-key write did not hold, because the key was in this state.
    ConditionFailed(KeyState),
    /// A single-key delete found nothing to remove.
    WasAbsent,
    /// Definitely not applied.
    Rejected,
    /// May have been applied, or may be applied later.
    Unknown,
}

/// A put, a delete or a transaction, including all its retries.
#[derive(Clone, Debug, Serialize)]
pub struct Write {
    /// The duration of the operation.
    pub time: Interval,
    /// The state that each of these keys must be in.
    pub conditions: Vec<(String, KeyState)>,
    /// The requested changes. A transaction has at least one put, which identifies it.
    pub mutations: Vec<(String, Mutation)>,
    /// The reported outcome.
    pub outcome: Outcome,
}

/// A linearizable GET. Its response does not state the revision at which the key was read.
#[derive(Clone, Debug, Serialize)]
pub struct Read {
    /// The duration of the operation.
    pub time: Interval,
    /// The key.
    pub key: String,
    /// The record, or `None` if the key was absent.
    pub record: Option<Record>,
}

/// The contents of a span at a revision, from a scan, a historical GET or a transaction's get.
#[derive(Clone, Debug, Serialize)]
pub struct Snapshot {
    /// The duration of the operation.
    pub time: Interval,
    /// The revision that was read.
    pub revision: u64,
    /// True if the cluster chose the revision, which must then include all completed operations.
    pub is_current: bool,
    /// The keys that were read.
    pub span: KeySpan,
    /// The rows as returned, or in the opposite order for a reverse scan.
    pub rows: Vec<(String, Record)>,
}

/// A write, and the `serializable` reads that its client then sent to the same router on one
/// connection. The first read is of a written key.
#[derive(Clone, Debug, Serialize)]
pub struct ReadsAfterWrite {
    /// From the start of the write to the end of the last read.
    pub time: Interval,
    /// The revision of the write.
    pub written: u64,
    /// The revision in the header of each read. The rows are recorded as [`Snapshot`]s.
    pub headers: Vec<u64>,
}

/// The effect of a change.
#[derive(Clone, Debug, Serialize)]
pub enum ChangeKind {
    /// The key was set to this record.
    Put(Record),
    /// The key was deleted.
    Delete,
    /// The key's TTL expired.
    Expire,
    /// The key was removed. etcd's events do not state the cause.
    DeleteOrExpire,
}

/// A committed change to one key.
#[derive(Clone, Debug, Serialize)]
pub struct Change {
    /// The key.
    pub key: String,
    /// The revision of the change.
    pub revision: u64,
    /// The effect.
    pub kind: ChangeKind,
    /// The key's previous record, if the client asked for it.
    pub previous: Option<Option<Record>>,
}

/// An event of a watch.
#[derive(Clone, Debug, Serialize)]
pub struct WatchEvent {
    /// Time of arrival.
    pub at: Micros,
    /// The event ID, which promises that every change up to this revision has been sent.
    pub id: Option<u64>,
    /// `None` for a progress event.
    pub change: Option<Change>,
}

/// The changes to a span in revision order: one connection of a watch, or a key's history.
#[derive(Clone, Debug, Serialize)]
pub struct Watch {
    /// A time before the request was sent.
    pub start: Micros,
    /// The watched keys.
    pub span: KeySpan,
    /// The revision after which the changes begin. `None` if the cluster chose it.
    pub after: Option<u64>,
    /// The events in order of arrival.
    pub events: Vec<WatchEvent>,
}

impl Watch {
    /// Returns the changes in order of arrival.
    pub fn changes(&self) -> impl Iterator<Item = &Change> {
        self.events.iter().filter_map(|event| event.change.as_ref())
    }

    /// Returns the revisions `(after, through]` for which the watch promised every change.
    fn promised(&self) -> Option<(u64, u64)> {
        let mut ids = self.events.iter().filter_map(|event| event.id);
        let after = self.after.or_else(|| ids.next())?;
        Some((after, ids.fold(after, u64::max)))
    }
}

/// All recorded operations on a set of keys that were absent at the start.
#[derive(Clone, Debug, Default, Serialize)]
pub struct History {
    /// The most by which clock errors can shorten or extend a TTL.
    pub ttl_tolerance: Micros,
    /// Writes.
    pub writes: Vec<Write>,
    /// Linearizable GETs.
    pub reads: Vec<Read>,
    /// Reads at a revision.
    pub snapshots: Vec<Snapshot>,
    /// Reads on the nearest replica that followed a write.
    pub reads_after_writes: Vec<ReadsAfterWrite>,
    /// Watch connections and key histories.
    pub watches: Vec<Watch>,
}

/// Returns the violations in a history.
pub fn check(history: &History) -> Vec<String> {
    let mut violations = Vec::new();
    let timeline = Timeline::new(history, &mut violations);
    let real_time = RealTime::check(history, &timeline, &mut violations);
    writes::check(history, &timeline, &real_time, &mut violations);
    for snapshot in &history.snapshots {
        snapshots::check(snapshot, &timeline, &mut violations);
    }
    for reads in &history.reads_after_writes {
        local_reads::check(reads, &mut violations);
    }
    watches::check(&history.watches, &timeline, &mut violations);
    violations
}
