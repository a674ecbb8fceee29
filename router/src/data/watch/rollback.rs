//! Detects a rollback of all disks before a watch uses a response from the new history
//! (`docs/internals/disk-rollback.md`).
//!
//! If all disks are restored from snapshots, the cluster allocates the lost revisions again, and a
//! watch would mix two histories. A rollback restarts the stores, so only the responses of a new
//! store process need a check. It has two parts:
//!
//! * The sequencer's log must still include the last *mark* (a position in that log) that the
//!   router has seen.
//! * The disks' snapshots can be about a second apart, so a range can lose a change although the
//!   mark is intact. The process must therefore also have the last change that this router read
//!   from each range.

use std::collections::BTreeMap;

use holdfast_common::env::clock;
use holdfast_common::proto::feed::{FeedChange, FeedCursor, FeedRequest, Projection};
use holdfast_common::proto::kv;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;
use parking_lot::Mutex;

use super::reader::{self, REQUEST_TIMEOUT};
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::RequestSender;
use crate::cluster::routing::directory::Destination;

/// The parts of the history that the watches of a router have seen.
#[derive(Default)]
pub(super) struct RollbackDetector(Mutex<Seen>);

#[derive(Default)]
struct Seen {
    /// The ID of the last checked process of each store, and whether the response that prompted
    /// that check had any changes. A store has a new process ID after each restart.
    processes: BTreeMap<StoreId, (u64, bool)>,
    /// The last change read from each range, by its key: its revision, and the ID of the process
    /// that is known to have it.
    changes: BTreeMap<Key, (Revision, u64)>,
}

impl RollbackDetector {
    /// Checks a response in which one store's `process` served `ranges` and returned `changes`.
    /// After a rollback, it discards the cluster's MVCC history. That raises the oldest revision
    /// from which a watch can continue ([`RequestSender::known_retained`]).
    ///
    /// # Errors
    /// The store or the sequencer is unavailable. The response must then not be used.
    pub(super) async fn check(
        &self,
        sender: &RequestSender,
        process: u64,
        ranges: Vec<&Destination>,
        changes: &[FeedChange],
    ) -> Result<(), AttemptFailure> {
        let Some(store) = ranges.first().map(|it| it.store) else {
            return Ok(());
        };

        // Check a new process at its first response, and again at its first response with changes.
        // The first write after a restart makes the sequencer reserve revisions in its log. The
        // router needs a mark from after that entry, because a rollback that lost the entry would
        // make the sequencer reuse those revisions.
        let (checked, now) = (
            self.0.lock().processes.get(&store).copied(),
            (process, !changes.is_empty()),
        );
        if checked != Some(now) && checked != Some((process, true)) {
            // This checks the mark, and discards the history if it is lost.
            let bounds = Box::pin(sender.verified_bounds(clock::now() + REQUEST_TIMEOUT)).await;
            bounds.map_err(|error| error.failure)?;

            // A concurrent call may have recorded the check for a response with changes. Keep that
            // entry, or the check would be repeated.
            let processes = &mut self.0.lock().processes;
            if processes.get(&store) != Some(&(process, true)) {
                processes.insert(store, now);
            }
        }

        // If the last change of a range came from another process, confirm that this one has it
        // too. A change that is no longer retained cannot be read, and is skipped.
        for range in &ranges {
            let unconfirmed = self
                .0
                .lock()
                .changes_in(&range.route.span, |it| it != process);
            for (key, revision) in unconfirmed {
                if revision > sender.known_retained() {
                    Box::pin(confirm(sender, range, &key, revision)).await?;
                }
                if let Some(seen) = self
                    .0
                    .lock()
                    .changes
                    .get_mut(&key)
                    .filter(|it| it.0 == revision)
                {
                    seen.1 = process;
                }
            }
        }

        self.0.lock().record(process, ranges, changes);
        Ok(())
    }
}

impl Seen {
    /// Returns the changes in `span` whose process satisfies `filter`.
    fn changes_in(&self, span: &Span, filter: impl Fn(u64) -> bool) -> Vec<(Key, Revision)> {
        let later = span
            .first_key()
            .into_iter()
            .flat_map(|key| self.changes.range(key..));
        later
            .take_while(|(key, _)| span.contains(key.as_bytes()))
            .filter(|(_, (_, process))| filter(*process))
            .map(|(key, (revision, _))| (key.clone(), *revision))
            .collect()
    }

    /// Keeps the last of `changes` in each range, unless a later one is known.
    fn record(&mut self, process: u64, mut ranges: Vec<&Destination>, changes: &[FeedChange]) {
        // Visit the changes newest first. A range is removed from `ranges` at its first match, so
        // its older changes are skipped.
        ranges.sort_by_key(|it| it.route.span.start());
        for FeedChange { change, .. } in changes.iter().rev() {
            let key = change.key.as_bytes();
            let started = ranges.partition_point(|it| it.route.span.start() <= key);
            if started == 0 || !ranges[started - 1].route.span.contains(key) {
                continue;
            }
            let known = self.changes_in(&ranges.remove(started - 1).route.span, |it| it == process);
            if known
                .iter()
                .all(|(_, revision)| *revision < change.revision)
            {
                for (key, _) in known {
                    self.changes.remove(&key);
                }
                self.changes
                    .insert(change.key.copied(), (change.revision, process));
            }
        }
    }
}

/// Discards the cluster's history if `range` has lost the change to `key` at `revision`.
async fn confirm(
    sender: &RequestSender,
    range: &Destination,
    key: &Key,
    revision: Revision,
) -> Result<(), AttemptFailure> {
    let request = FeedRequest {
        ranges: vec![(range.route.target(), Span::single(key))],
        start: FeedCursor::at(revision, 0),
        end: FeedCursor::after(revision),
        projection: Projection {
            keys_only: true,
            previous: false,
        },
        max_bytes: 1,
        subscription: None,
    };
    let deadline = clock::now() + REQUEST_TIMEOUT;
    let response = reader::call(sender, range, request, deadline).await?;
    // The change is lost only if the read succeeds and finds nothing. A compaction proves nothing.
    match response.failures.first() {
        None if response.page.changes.is_empty() => {
            let discarded = sender.report_lost_change(revision, deadline).await;
            discarded.map_err(|error| error.failure)
        }
        None | Some((_, kv::Error::Compacted(_))) => Ok(()),
        Some((_, error)) => Err(sender.on_rejection(range, error)),
    }
}
