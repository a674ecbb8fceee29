//! Change feed: the recent changes of a range, for watches (`docs/internals/watches.md`).
//!
//! Each replica of a watched range has a [`ChangeFeed`], an in-memory buffer of the changes that it
//! applied most recently. The state machine fills it and [watch streams](crate::feed) read it.
//! Without watchers, the only cost is one flag check per applied entry.
//!
//! Extracting an entry's changes ([`changes`]) and retaining and reading them ([`ChangeHistory`])
//! perform no I/O.
//!
//! **No gaps.** A history is complete from its start, because every entry carries the revision that
//! preceded it ([`EntryChanges`]). If that differs from the revision the history has reached,
//! changes were missed and the history restarts. A history starts in one of two ways:
//!
//! * with the first entry that is applied after the flag is set and ends its apply batch; or
//! * by a watcher that sets the flag, confirms the commit index with a quorum and waits until it is
//!   applied. Any entry or apply batch that was in flight and may have missed the flag then
//!   precedes the watcher's start.

mod changes;
mod compact_revisions;
mod history;
mod retention;
mod shared;
mod watchers;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::feed::{Change, FeedBatch, FeedRequest};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::history::ChangeHistory;
pub(crate) use self::history::{HistoryCompacted, HistoryPage};
pub(crate) use self::retention::FeedBuffer;
pub(crate) use self::shared::FeedManager;
use self::watchers::Watchers;
use super::apply::{ApplyOutput, CommandResult};
use super::command::Command;
use super::state::RangeState;

/// Time for which changes are retained after the last watcher leaves.
pub(crate) const RETENTION: Duration = Duration::from_secs(10 * 60);

/// A replica's buffer of recent changes and the watchers that read it.
#[derive(Default)]
pub(crate) struct ChangeFeed {
    /// True while changes are buffered.
    is_enabled: AtomicBool,
    state: Mutex<FeedState>,
}

#[derive(Default)]
struct FeedState {
    buffer: Option<FeedBuffer>,
    watchers: Watchers,
}

/// The changes made by one log entry.
pub(crate) struct EntryChanges {
    /// The range's last revision before the entry.
    before: Revision,
    /// The range's last revision after the entry.
    after: Revision,
    /// In revision order.
    changes: Vec<Change>,
}

/// The reason why a watcher cannot continue reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FeedReadError {
    /// The watcher's next changes are not in the buffer.
    Compacted,
    /// The range's bounds or data were replaced since the watcher subscribed, or the replica
    /// stopped. The watcher must resubscribe.
    Invalidated,
}

impl From<HistoryCompacted> for FeedReadError {
    fn from(_: HistoryCompacted) -> Self {
        Self::Compacted
    }
}

/// Methods for the apply path.
impl ChangeFeed {
    /// Returns the changes made by an applied command if the feed is enabled.
    /// [Append](Self::append) them once the writes are visible to readers. `before` and `after` are
    /// the range's last revisions around the command.
    pub(crate) fn extract_changes(
        &self,
        before: Revision,
        command: &Command,
        applied: &ApplyOutput,
        after: Revision,
    ) -> Option<EntryChanges> {
        if !self.is_enabled() {
            return None;
        }
        let (Command::Writes { writes, .. }, CommandResult::Writes(results)) =
            (command, &applied.result)
        else {
            return None;
        };
        match changes::extract((before, after), writes, results, &applied.rows) {
            Ok(changes) => Some(EntryChanges {
                before,
                after,
                changes,
            }),
            Err(corruption) => {
                tracing::error!(%corruption, "failed to extract the changes of an entry; the \
                    change feed restarts and watchers must resync");
                None
            }
        }
    }

    /// Buffers an entry's changes and wakes the affected watchers.
    pub(crate) fn append(&self, entry: EntryChanges) {
        let to_wake = {
            let mut state = self.state.lock();
            let FeedState { buffer, watchers } = &mut *state;
            let Some(buffer) = buffer else { return };
            let affected = watchers.on_entry(&entry);
            if buffer.append(entry, watchers.len()) {
                watchers.all()
            } else {
                affected
            }
        };
        to_wake.iter().for_each(|watcher| watcher.notify_one());
    }

    /// Wakes all watchers because this replica lost leadership.
    pub(crate) fn wake_all(&self) {
        let watchers = self.state.lock().watchers.all();
        watchers.iter().for_each(|watcher| watcher.notify_one());
    }

    /// Splits off the buffered changes of the keys from `at` on, for the new right range. Call this
    /// after the new bounds are visible, so that a watcher that reads under the old bounds finds
    /// all changes.
    pub(crate) fn split_off(&self, at: &[u8]) -> Option<FeedBuffer> {
        let mut state = self.state.lock();
        let invalidated = state.watchers.invalidate_all();
        let buffer = state.buffer.as_mut()?;
        let mut right = buffer.sibling();
        if let Some(mut left) = buffer.history.take() {
            right.set_history(left.split_off(at));
            buffer.set_history(left);
        }
        drop(state);
        invalidated.iter().for_each(|watcher| watcher.notify_one());
        Some(right)
    }

    /// Merges in the buffer, if any, of the merged range `source`. `last_revision` is this range's
    /// last revision before the merge. Call this before the new bounds are visible, so that a
    /// watcher that reads under them finds both parts.
    pub(crate) fn merge(
        &self,
        last_revision: Revision,
        source: &RangeState,
        source_buffer: Option<FeedBuffer>,
    ) {
        let mut state = self.state.lock();
        let own = state.buffer.take();
        let Some(mut buffer) = own.or_else(|| source_buffer.as_ref().map(FeedBuffer::sibling))
        else {
            return;
        };
        let right = match source_buffer {
            Some(mut source_buffer) => {
                buffer.expires_at = buffer.expires_at.max(source_buffer.expires_at);
                source_buffer.take_history_at(source.last_revision)
            }
            // The source has not changed since it was frozen.
            None => ChangeHistory::new(source.last_revision),
        };
        let mut history = buffer.take_history_at(last_revision);
        history.merge(source.descriptor.span.start(), right);
        buffer.set_history(history);
        buffer.shrink();
        state.buffer = Some(buffer);
        self.is_enabled.store(true, Ordering::Relaxed);
        let invalidated = state.watchers.invalidate_all();
        drop(state);
        invalidated.iter().for_each(|watcher| watcher.notify_one());
    }

    /// Continues with a buffer handed over for this range, which is at `last_revision`. Call this
    /// before applying further entries.
    pub(crate) fn resume(&self, mut buffer: FeedBuffer, last_revision: Revision) {
        let history = buffer.take_history_at(last_revision);
        buffer.set_history(history);
        self.state.lock().buffer = Some(buffer);
        self.is_enabled.store(true, Ordering::Relaxed);
    }

    /// Takes the buffer out of the feed of a replica that has stopped.
    pub(crate) fn take(&self) -> Option<FeedBuffer> {
        self.is_enabled.store(false, Ordering::Relaxed);
        self.state.lock().buffer.take()
    }

    /// Discards the history because a Raft snapshot replaced the range's data.
    pub(crate) fn reset(&self) {
        let mut state = self.state.lock();
        state.watchers.invalidate_all();
        if let Some(buffer) = &mut state.buffer {
            buffer.reset();
        }
    }
}

/// Methods for watchers and retention.
impl ChangeFeed {
    /// Returns true if changes are being buffered.
    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// Enables buffering until at least `until`. Returns true if it was disabled before.
    pub(crate) fn enable(&self, feeds: &FeedManager, until: Instant) -> bool {
        let mut state = self.state.lock();
        let is_new = state.buffer.is_none();
        let buffer = state
            .buffer
            .get_or_insert_with(|| FeedBuffer::new(feeds.share(), until));
        buffer.expires_at = until.max(buffer.expires_at);
        self.is_enabled.store(true, Ordering::Relaxed);
        is_new
    }

    /// Returns the remaining retention time, for this replica and the others. Drops the buffer if
    /// it has expired, and shrinks it if other feeds need the memory. Call this periodically.
    pub(crate) fn maintain(&self, now: Instant) -> Option<Duration> {
        if !self.is_enabled() {
            return None;
        }
        let mut state = self.state.lock();
        let FeedState { buffer, watchers } = &mut *state;
        let active = buffer.as_mut()?;
        if !watchers.is_empty() {
            active.expires_at = now + RETENTION;
        }
        if active.expires_at <= now {
            self.is_enabled.store(false, Ordering::Relaxed);
            *buffer = None;
            return None;
        }
        active.shrink();
        Some(active.expires_at - now)
    }

    /// Returns true if the history has started.
    pub(crate) fn has_history(&self) -> bool {
        let state = self.state.lock();
        state
            .buffer
            .as_ref()
            .is_some_and(|buffer| buffer.history.is_some())
    }

    /// Starts the history after `last_revision` unless it has already started. Returns the revision
    /// that the history has reached, or `None` if the replica has stopped.
    pub(crate) fn start_history(
        &self,
        last_revision: impl FnOnce() -> Revision,
    ) -> Option<Revision> {
        let mut state = self.state.lock();
        let buffer = state.buffer.as_mut()?;
        if buffer.history.is_none() {
            buffer.set_history(ChangeHistory::new(last_revision()));
        }
        buffer.history.as_ref().map(ChangeHistory::through)
    }

    /// Gives a watched span its own compact revision, so that evicting the changes of other keys
    /// does not stop its watcher from resuming.
    pub(crate) fn track_span(&self, span: &Span) {
        let mut state = self.state.lock();
        let buffer = state.buffer.as_mut();
        if let Some(history) = buffer.and_then(|buffer| buffer.history.as_mut()) {
            history.track_span(span);
        }
    }

    /// Registers a watcher and returns its ID and wake-up signal.
    pub(crate) fn add_watcher(&self, span: &Span) -> (u64, Arc<Notify>) {
        self.state.lock().watchers.add(span)
    }

    /// Unregisters a watcher. Changes are retained for a while in case it reconnects.
    pub(crate) fn remove_watcher(&self, watcher: u64) {
        let mut state = self.state.lock();
        state.watchers.remove(watcher);
        if let Some(buffer) = &mut state.buffer {
            buffer.expires_at = clock::now() + RETENTION;
        }
    }

    /// Returns the revision reached by a watcher that was sent all changes up to `sent_through`.
    pub(crate) fn watcher_revision(&self, watcher: u64, sent_through: Revision) -> Revision {
        self.state.lock().watchers.advance(watcher, sent_through)
    }

    /// Returns a watcher's next page of changes after `sent_through`, and the feed's progress
    /// epoch. The watcher must read until no changes remain; only then does it advance
    /// automatically past entries outside its span.
    pub(crate) fn read(
        &self,
        watcher: u64,
        sent_through: Revision,
        request: &FeedRequest,
    ) -> Result<(HistoryPage, u64), FeedReadError> {
        let mut state = self.state.lock();
        if state.watchers.is_invalidated(watcher) {
            return Err(FeedReadError::Invalidated);
        }
        let revision = state.watchers.advance(watcher, sent_through);
        let buffer = state.buffer.as_ref().ok_or(FeedReadError::Invalidated)?;
        let history = buffer.history.as_ref().ok_or(FeedReadError::Invalidated)?;
        let page = history.read(&request.span, revision, request.keys_only)?;
        let progress_epoch = buffer.progress_epoch;
        if page.item.changes.is_empty() {
            state.watchers.advance(watcher, page.item.through);
        }
        Ok((page, progress_epoch))
    }

    /// Returns one page of the changes after `after`, for another replica that lacks them.
    pub(crate) fn read_for_catch_up(
        &self,
        request: &FeedRequest,
        after: Revision,
    ) -> Result<FeedBatch, HistoryCompacted> {
        let state = self.state.lock();
        let history = state
            .buffer
            .as_ref()
            .and_then(|buffer| buffer.history.as_ref());
        let retained = history.ok_or(HistoryCompacted)?;
        Ok(retained.read(&request.span, after, request.keys_only)?.item)
    }
}

#[cfg(test)]
impl ChangeFeed {
    /// Enables the feed and returns a function that counts the changes since the range was created,
    /// or returns `None` if some were missed.
    pub(crate) fn count_changes(&self) -> impl Fn() -> Option<usize> {
        self.enable(&FeedManager::new(64 << 20), clock::now() + RETENTION);
        move || {
            let state = self.state.lock();
            let history = state.buffer.as_ref()?.history.as_ref()?;
            let page = history.read(&Span::everything(), Revision::default(), true);
            Some(page.ok()?.item.changes.len())
        }
    }
}

#[cfg(test)]
mod tests;
