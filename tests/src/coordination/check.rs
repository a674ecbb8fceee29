//! The checker of the coordination workload.
//!
//! It derives from the watcher's events the revisions at which each version of a key existed. If
//! the watcher skips compacted revisions, later versions are still known to exist, but the checks
//! that depend on a key's absence stop.
//!
//! The workload has four groups of keys. Each value describes the request that wrote it:
//!
//! * A key under `LEASED` holds the ID of its lease, or 0. Only the end of that lease may remove
//!   it.
//! * The keys under `LOCK` are the contenders for a lock. Each holder writes `LOCK_KEY LEASE_ID` to
//!   the key under `GUARDED`.
//! * The keys under `SET` are removed only by a range delete of all of them.
//! * A *range comparison* is a transaction that deletes the set if all its keys were written before
//!   a revision, the operand. It writes `RESULT OPERAND` to the key under `COMPARISON`.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use super::{COMPARISON, GUARDED, LEASED, LOCK, SET};
use crate::history::{ChangeKind, Micros, Record, Watch};
use crate::workload::Recording;

/// The most by which a lease may seem to end early. All monotonic clocks in the tests run at the
/// same rate, but simulated machines advance in turns of one millisecond.
const CLOCK_TOLERANCE: Micros = 3_000;

/// One grant of a lease ID.
#[derive(Clone, Debug, Default)]
pub(super) struct Grant {
    pub(super) id: u64,
    pub(super) ttl: Micros,
    /// The time at which the grant or the last acknowledged keep-alive was sent.
    pub(super) renewed: Micros,
    /// The time at which the first revocation was sent.
    pub(super) revoked: Option<Micros>,
    /// The time of the first response that reported the lease as revoked or not found.
    pub(super) ended: Option<Micros>,
    /// The current revision after that response, and before the next grant of the ID.
    pub(super) end_revision: Option<u64>,
}

impl Grant {
    fn may_be_expired(&self, at: Micros) -> bool {
        self.renewed + self.ttl <= at + CLOCK_TOLERANCE
    }

    fn may_be_revoked(&self, at: Micros) -> bool {
        self.revoked.is_some_and(|sent| sent <= at)
    }
}

/// Everything that the coordination workload observed.
#[derive(Clone, Debug, Default)]
pub struct CoordinationHistory {
    /// The watcher's connections, the final scans and the unexpected responses.
    pub(super) recording: Recording,
    /// The grants in the order in which they were sent.
    pub(super) grants: Vec<Grant>,
    /// The key and revision of each acknowledged put.
    pub(super) puts: Vec<(String, u64)>,
    /// The revision and the number of deleted keys of each acknowledged range delete.
    pub(super) range_deletes: Vec<(u64, u64)>,
}

/// One version of a key.
#[derive(Debug)]
struct Version<'a> {
    key: &'a str,
    record: &'a Record,
    /// The revisions at which it is known to be the latest.
    live: Range<u64>,
    /// The delete or expiry at `live.end`, if any, and the arrival time of its event.
    removal: Option<(&'a ChangeKind, Micros)>,
}

/// All known versions, in revision order.
struct Versions<'a> {
    all: Vec<Version<'a>>,
    /// No version up to this revision is missing.
    complete_through: u64,
}

impl<'a> Versions<'a> {
    fn new(watches: &'a [Watch]) -> Self {
        let mut all = Vec::<Version<'a>>::new();
        let mut latest = BTreeMap::<&str, usize>::new();
        let mut position = 0;
        let mut first_gap = None;
        for watch in watches {
            // This connection did not resume from a revision, so changes may be missing before it.
            if watch.after.is_none() {
                first_gap.get_or_insert(position);
                latest.clear();
            }
            for events in watch.events.split_inclusive(|event| event.id.is_some()) {
                // Only the last event of a revision has an ID. If the connection broke before that
                // event, the next connection repeats the whole revision.
                let Some(id) = events.last().and_then(|event| event.id) else {
                    break;
                };
                for change in events.iter().filter_map(|event| event.change.as_ref()) {
                    let is_removal = !matches!(change.kind, ChangeKind::Put(_));
                    if let Some(index) = latest.remove(&*change.key) {
                        all[index].live.end = change.revision;
                        all[index].removal = is_removal.then_some((&change.kind, events[0].at));
                    }
                    if let ChangeKind::Put(record) = &change.kind {
                        latest.insert(&change.key, all.len());
                        all.push(Version {
                            key: &change.key,
                            record,
                            live: change.revision..id + 1,
                            removal: None,
                        });
                    }
                }
                position = id;
                for index in latest.values() {
                    all[*index].live.end = id + 1;
                }
            }
        }
        Self {
            all,
            complete_through: first_gap.unwrap_or(position),
        }
    }

    fn under(&self, prefixes: &[&str]) -> Vec<&Version<'a>> {
        let matches = |key: &str| prefixes.iter().any(|prefix| key.starts_with(prefix));
        self.all
            .iter()
            .filter(|version| matches(version.key))
            .collect()
    }
}

impl Version<'_> {
    fn removed_at(&self) -> Option<u64> {
        self.removal.map(|_| self.live.end)
    }

    /// Splits a value of the form `[TEXT ]NUMBER`.
    fn fields(&self) -> (&str, u64) {
        let value = &*self.record.value;
        let (text, number) = value.split_once(' ').unwrap_or(("", value));
        (text, number.parse().unwrap_or_default())
    }
}

impl CoordinationHistory {
    /// Checks the history. Returns its violations and the unexpected responses.
    pub fn violations(&self) -> Vec<String> {
        let versions = Versions::new(&self.recording.history.watches);
        let mut violations = Vec::new();
        self.check_events(&versions, &mut violations);
        self.check_set(&versions, &mut violations);
        let mut leased = check_lock(&versions, &mut violations);
        let keys = versions.under(&LEASED).into_iter();
        leased.extend(keys.map(|version| (version, version.fields().1)));
        self.check_leases(&leased, &mut violations);
        [violations, self.recording.unexpected.clone()].concat()
    }

    /// Checks that the events agree with the acknowledged puts and the scans.
    fn check_events(&self, versions: &Versions<'_>, violations: &mut Vec<String>) {
        for (key, revision) in &self.puts {
            let is_put = |put: &Version<'_>| put.live.start == *revision && put.key == key;
            if *revision <= versions.complete_through && !versions.all.iter().any(is_put) {
                violations.push(format!("no event for the put of {key} at {revision}"));
            }
        }
        for scan in &self.recording.history.snapshots {
            let all = versions.all.iter();
            let expected: BTreeMap<_, _> = all
                .filter(|row| row.live.contains(&scan.revision) && scan.span.contains(row.key))
                .map(|row| (row.key, row.record))
                .collect();
            let rows = scan.rows.iter().map(|(key, record)| (&**key, record));
            if scan.revision <= versions.complete_through && !rows.eq(expected) {
                violations.push(format!("scan differs from the events: {scan:?}"));
            }
        }
    }

    /// Checks the versions in `leased`, each of which comes with its lease ID or 0.
    fn check_leases(&self, leased: &[(&Version<'_>, u64)], violations: &mut Vec<String>) {
        for grant in &self.grants {
            let is_early = |at| !grant.may_be_expired(at) && !grant.may_be_revoked(at);
            if grant.ended.is_some_and(is_early) {
                violations.push(format!("lease ended early: {grant:?}"));
            }
        }
        // An ID can be granted several times. Assign each version to the first grant of its ID that
        // had not ended when it was written.
        let mut attached = vec![Vec::new(); self.grants.len()];
        for &(version, id) in leased {
            let index = self.grants.iter().position(|grant| {
                grant.id == id
                    && grant
                        .end_revision
                        .is_none_or(|end| version.live.start <= end)
            });
            match index {
                Some(index) => attached[index].push(version),
                None if id != 0 => violations.push(format!("put with an ended lease: {version:?}")),
                None if version.removal.is_none() => {}
                None => violations.push(format!("key without a lease was removed: {version:?}")),
            }
        }
        // All keys of a grant must be removed at one revision, and only once it may have ended.
        for (grant, versions) in self.grants.iter().zip(attached) {
            let removals = versions.iter().filter_map(|version| version.removed_at());
            let end = removals.chain(grant.end_revision).min();
            for version in versions {
                if let Some(end) = end.filter(|end| *end < version.live.end) {
                    violations.push(format!(
                        "key outlived its lease, which had ended at revision {end}: {version:?}"
                    ));
                }
                let has_cause = version.removal.is_none_or(|(kind, at)| match kind {
                    ChangeKind::Expire => grant.may_be_expired(at),
                    _ => grant.may_be_revoked(at),
                });
                if !has_cause {
                    violations.push(format!("key was removed early: {version:?}, {grant:?}"));
                }
            }
        }
    }

    /// Checks that range deletes and range comparisons saw all keys that existed at their revision.
    fn check_set(&self, versions: &Versions<'_>, violations: &mut Vec<String>) {
        let set = versions.under(&SET);
        let live_at = |revision| set.iter().filter(move |key| key.live.contains(&revision));
        // Collect the revisions at which a range delete ran. The set must be empty at each.
        let mut empty_at: Vec<u64> = set.iter().filter_map(|key| key.removed_at()).collect();
        for &(revision, deleted) in &self.range_deletes {
            let removed = set.iter().filter(|key| key.removed_at() == Some(revision));
            // A range delete that removes no key may report the revision of another write.
            let is_checkable = deleted > 0 && revision <= versions.complete_through;
            if is_checkable && removed.count() as u64 != deleted {
                violations.push(format!("wrong count {deleted} of the delete at {revision}"));
            }
            empty_at.push(revision);
        }
        for comparison in versions.under(&[COMPARISON]) {
            let revision = comparison.live.start;
            let (result, operand) = comparison.fields();
            let holds = live_at(revision - 1).all(|key| key.live.start < operand);
            let held = result == "true";
            // After a gap, an unknown key may explain a result of "false", but never one of "true".
            if held != holds && (held || revision <= versions.complete_through) {
                violations.push(format!("wrong range comparison: {comparison:?}"));
            }
            empty_at.extend(held.then_some(revision));
        }
        empty_at.sort_unstable();
        empty_at.dedup();
        for revision in empty_at {
            for key in live_at(revision) {
                violations.push(format!(
                    "key survived the range delete at {revision}: {key:?}"
                ));
            }
        }
    }
}

/// Checks the writes of the lock's holders. A client holds the lock until its key is removed, and
/// the key's create revision is its fencing token. Returns the holders' keys and lease IDs.
fn check_lock<'a>(
    versions: &'a Versions<'a>,
    violations: &mut Vec<String>,
) -> Vec<(&'a Version<'a>, u64)> {
    let keys = versions.under(&[LOCK]);
    let mut holders = Vec::<(&Version<'_>, u64)>::new();
    for write in versions.under(&[GUARDED]) {
        let revision = write.live.start;
        let (key, lease) = write.fields();
        let mut live = keys.iter().filter(|other| other.live.contains(&revision));
        let Some(&holder) = live.find(|other| other.key == key) else {
            if revision <= versions.complete_through {
                violations.push(format!("guarded write without the lock: {write:?}"));
            }
            continue;
        };
        if let Some((previous, _)) = holders.last() {
            if previous.live.contains(&revision) {
                violations.push(format!(
                    "the lock has two holders: {previous:?}, {holder:?}"
                ));
            }
            if previous.record.create_revision >= holder.record.create_revision {
                violations.push(format!(
                    "fencing token did not grow: {previous:?}, {holder:?}"
                ));
            }
        }
        holders.push((holder, lease));
    }
    holders
}

impl fmt::Display for CoordinationHistory {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let versions = Versions::new(&self.recording.history.watches);
        write!(
            formatter,
            "{} leases, {} leased keys removed, {} lock holders, {} range deletes, {} range \
             comparisons, statuses {:?}",
            self.grants.len(),
            versions
                .under(&LEASED)
                .iter()
                .filter_map(|key| key.removal)
                .count(),
            versions.under(&[GUARDED]).len(),
            self.range_deletes.len(),
            versions.under(&[COMPARISON]).len(),
            self.recording.statuses
        )
    }
}
