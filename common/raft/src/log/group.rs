//! openraft's log storage and log reader for one Raft group.
//!
//! All groups share one write queue, which the *committer* thread writes to disk in order
//! (`docs/internals/raft-log.md`). A method here changes the group's state in memory and queues the
//! rows for that change. It first calls `admit`, which waits while the queue is full. To *truncate*
//! is to delete the end of the log, and to *purge* is to delete its start.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds, RangeInclusive};
use std::sync::Arc;

use futures::Stream;
use holdfast_common::env::clock;
use openraft::errors::LeaderChanged;
use openraft::storage::{IOFlushed, LeaderBoundedStreamError, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::activity::LogActivity;
use super::compaction_filter::PurgeFilterUpdate;
use super::error::Error;
use super::keys::GroupId;
use super::queue::{LogRows, LogWrite, WriteCompletion};
use super::reader::stream_chunks;
use super::state::GroupLogState;
use super::{CommitterHandle, LogShared};
use crate::fortification::Fortification;
use crate::types::{Entry, LeaderId, LogId, TypeConfig, Vote};

/// Size limit of one read for replication, in bytes. The entry that reaches the limit is still
/// included.
pub(super) const MAX_READ_BYTES: usize = 1024 * 1024;

/// A replica's log entries, vote and bounds. Implements openraft's log storage and log reader.
/// Clones share the same state.
#[derive(Clone)]
pub struct GroupLog {
    pub(super) group: Arc<GroupInner>,
    pub(super) _committer_handle: Arc<CommitterHandle>,
}

/// State shared by the clones of a [`GroupLog`].
pub(super) struct GroupInner {
    pub(super) id: GroupId,
    pub(super) shared: Arc<LogShared>,
    pub(super) state: Mutex<GroupLogState>,
    pub(super) fortification: Arc<Fortification>,
    pub(super) activity: LogActivity,
    /// The error that prevented the group from loading, if any.
    pub(super) load_error: Option<Error>,
}

impl GroupInner {
    /// Returns an error if the group or the whole log is unusable.
    pub(super) fn check(&self, state: &GroupLogState) -> Result<(), Error> {
        if let Some(error) = &self.load_error {
            return Err(error.clone());
        }
        if state.is_dropped {
            return Err(Error::Dropped(self.id));
        }
        self.shared.health.check()
    }

    /// Applies `change` to the state and enqueues the resulting write under the same lock, so that
    /// writes are queued in the order of the changes.
    fn write(
        self: &Arc<Self>,
        change: impl FnOnce(&mut GroupLogState) -> Result<Option<LogWrite>, Error>,
    ) -> Result<(), Error> {
        let mut state = self.state.lock();
        self.check(&state)?;
        match change(&mut state)? {
            Some(write) => self.shared.queue.push(write),
            None => Ok(()),
        }
    }
}

impl GroupLog {
    /// Returns the replica's fortification: its promise not to vote against a hibernated leader. A
    /// vote that would break the promise is not saved until the promise has expired.
    pub fn fortification(&self) -> Arc<Fortification> {
        Arc::clone(&self.group.fortification)
    }

    /// Returns the state that the log shares with the replica's network, such as the replication
    /// reads that are waiting for the disk.
    pub fn activity(&self) -> LogActivity {
        self.group.activity.clone()
    }

    /// Discards the log and restarts it after `applied` if its tail conflicts with the applied
    /// state.
    ///
    /// A follower applies the entries that its leader reports as committed, possibly before its own
    /// log has persisted them. After a crash in between, the disk may still hold an earlier
    /// leader's entries at those indices. The applied entries were committed, so the conflicting
    /// ones were not.
    ///
    /// # Errors
    /// Fails if the log has failed or could not be loaded.
    pub async fn reset_if_conflicting(&self, applied: LogId) -> Result<(), Error> {
        self.group.shared.queue.admit().await?;
        self.group.write(|state| {
            // Log IDs are ordered by term first. So a log conflicts if it reaches the applied
            // index, but ends in an earlier term.
            let conflicts = |last: &LogId| *last < applied && last.index >= applied.index;
            let Some(last) = state.last.filter(conflicts) else {
                return Ok(None);
            };
            tracing::info!(range = %self.group.id.range, %last, %applied, "resetting the Raft log: \
                its uncommitted tail conflicts with the applied state");
            let mut rows = state.truncate_after(None);
            rows.extend(state.purge(applied));
            Ok(Some(self.detached_write(rows)))
        })
    }

    /// Returns a durable write that has no waiter.
    fn detached_write(&self, rows: impl Into<LogRows>) -> LogWrite {
        let _group = Arc::clone(&self.group);
        LogWrite::durable(rows, WriteCompletion::Detached { _group })
    }

    fn read_chunk(&self, range: Range<u64>) -> io::Result<Vec<Entry>> {
        Ok(self.group.read(range, MAX_READ_BYTES)?)
    }

    /// Fails unless the saved vote is the committed vote for `leader`.
    fn check_leader(&self, leader: LeaderId) -> Result<(), LeaderChanged<TypeConfig>> {
        match self.group.state.lock().vote {
            Some(vote) if vote.committed && vote.leader_id == leader => Ok(()),
            current_vote => Err(LeaderChanged {
                expected_leader: leader,
                current_vote,
            }),
        }
    }
}

impl Drop for GroupInner {
    fn drop(&mut self) {
        self.shared.evict_group(self.id);
    }
}

impl RaftLogReader<TypeConfig> for GroupLog {
    async fn leader_bounded_stream<RB>(
        &mut self,
        leader: LeaderId,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, LeaderBoundedStreamError<TypeConfig>>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let log = self.clone();
        stream_chunks(to_index_range(&range), move |range| {
            log.check_leader(leader)?;
            let entries = log
                .read_chunk(range)
                .map_err(LeaderBoundedStreamError::IoError)?;
            // If the leader changed during the read, the entries may have been overwritten.
            log.check_leader(leader)?;
            Ok(entries)
        })
    }

    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let log = self.clone();
        stream_chunks(to_index_range(&range), move |range| log.read_chunk(range))
    }

    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        Ok(self.group.read(to_index_range(&range), usize::MAX)?)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        Ok(self.group.read_for_follower(start..end).await?)
    }

    /// Returns the last log ID of each term in `range`. openraft requests them at startup. The
    /// *term index* stores where each term starts, which saves a search of the entries.
    async fn get_key_log_ids(
        &mut self,
        range: RangeInclusive<LogId>,
    ) -> Result<Vec<LogId>, io::Error> {
        let (first, last) = range.into_inner();
        let indexed = self
            .group
            .state
            .lock()
            .term_index
            .last_of_each_term(first, last);
        if let Some(indexed) = indexed {
            return Ok(indexed);
        }

        // The index does not cover the range. Search the entries, and keep the result unless the
        // end of the log has changed meanwhile.
        let key_ids = UnindexedLog(self.clone())
            .get_key_log_ids(first..=last)
            .await?;
        let mut state = self.group.state.lock();
        if state.last == Some(last) {
            state.term_index.rebuild(first, &key_ids);
        }
        Ok(key_ids)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        let state = self.group.state.lock();
        self.group.check(&state)?;
        Ok(state.vote)
    }
}

/// A log reader that bypasses the [term index](super::term_index), so that openraft searches the
/// entries instead.
struct UnindexedLog(GroupLog);

impl RaftLogReader<TypeConfig> for UnindexedLog {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.0.try_get_log_entries(range).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        self.0.read_vote().await
    }
}

impl RaftLogStorage<TypeConfig> for GroupLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.group.state.lock();
        self.group.check(&state)?;
        Ok(LogState {
            last_purged_log_id: state.purged,
            last_log_id: state.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.group.fortification.wait_until_free_to_vote(vote).await;
        let started = clock::now();
        self.group.shared.queue.admit().await?;

        // openraft saves a vote a second time, as committed, once its candidate has won. The vote
        // for that candidate is already durable, so do not wait for this write. The wait would keep
        // the new leader from sending heartbeats.
        let durable = self.group.state.lock().vote;
        if durable.is_some_and(|durable| durable.leader_id == vote.leader_id) {
            return Ok(self.group.write(|state| {
                state.vote = Some(*vote);
                Ok(Some(self.detached_write(state.save_vote(vote))))
            })?);
        }

        let (waiter, receiver) = oneshot::channel();
        self.group.write(|state| {
            let completion = WriteCompletion::Vote {
                group: Arc::clone(&self.group),
                vote: *vote,
                waiter,
            };
            Ok(Some(LogWrite::durable(state.save_vote(vote), completion)))
        })?;

        // A replica that forgot its vote in a crash could vote twice in one term.
        receiver.await.map_err(|_| Error::Closed)??;
        self.group.activity.record_vote(started.elapsed());
        Ok(())
    }

    /// The entries are readable as soon as this returns. `callback` fires once they are durable.
    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let submitted_at = clock::now();
        let mut callback = Some(callback);

        let result = match self.group.shared.queue.admit().await {
            Err(error) => Err(error),
            Ok(()) => self.group.write(|state| {
                let appended = state.append(entries.into_iter().collect())?;
                let group = Arc::clone(&self.group);
                let callback = callback.take().unwrap_or_else(IOFlushed::noop);
                let completion = WriteCompletion::Append {
                    group,
                    watermark: appended.watermark,
                    callback,
                    submitted_at,
                };
                Ok(Some(LogWrite {
                    entries: appended.entries,
                    ..LogWrite::durable(appended.rows, completion)
                }))
            }),
        };

        // If the append was rejected before it was queued, report the error through the callback
        // too.
        if let (Err(error), Some(callback)) = (&result, callback) {
            callback.io_completed(Err(error.clone().into()));
        }
        Ok(result?)
    }

    /// Does not wait for the disk, because later appends are queued after the truncation.
    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        self.group.shared.queue.admit().await?;
        Ok(self.group.write(|state| {
            let rows = state.truncate_after(last_log_id);
            Ok((!rows.is_empty()).then(|| self.detached_write(rows)))
        })?)
    }

    /// Does not wait for the disk. This writes only the new start of the log, and a compaction
    /// filter drops the purged entries later.
    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.group.shared.queue.admit().await?;
        Ok(self.group.write(|state| {
            Ok(state.purge(log_id).map(|row| LogWrite {
                durable: false,
                filter_update: Some(PurgeFilterUpdate::Purged(self.group.id, log_id.index)),
                ..self.detached_write([row])
            }))
        })?)
    }
}

/// Converts any range bounds to a half-open index range.
fn to_index_range(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(&start) => start,
        Bound::Excluded(&before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&last) => last.saturating_add(1),
        Bound::Excluded(&end) => end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}
