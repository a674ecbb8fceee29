//! Executes the side effects of split and merge entries.

use std::io;

use bytes::Bytes;
use holdfast_common::raft::types::{LogId, StoredMembership};
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::Step;

use super::{RangeStateMachine, initial_log_id, uninitialized_error};
use crate::fsm::apply::{SplitChild, split_outcomes_row};
use crate::fsm::command::CommitMerge;
use crate::fsm::{apply, range_row};
use crate::storage::engine::{IngestRequest, WriteBatch};
use crate::storage::keys;
use crate::worker::ttl_gc;

impl RangeStateMachine {
    /// Completes a split. Both ranges' rows are written in one batch, so a crash cannot leave a gap
    /// or an overlap between them.
    pub(super) async fn split(
        &mut self,
        log_id: LogId,
        mut rows: WriteBatch,
        child: SplitChild,
    ) -> io::Result<()> {
        let replica = child
            .replica()
            .filter(|replica| !self.host.is_tombstoned(*replica));
        let state = child.state.as_ref().filter(|_| replica.is_some());
        let created = match state {
            Some(state) if self.host.before_split(&child).await? => Some(state),
            _ => None,
        };
        let Some(state) = created else {
            // The rows written for the child are deleted next. The others are written again if the
            // store crashes in between.
            self.engine.write(rows);
            return self.split_without_child(log_id, &child).await;
        };
        failpoint::reached(Step::SplitPrepared);
        let created = initial_log_id();
        let membership = StoredMembership::new(
            Some(created),
            range_row::membership_of(&state.descriptor.replicas),
        );
        rows.put(
            keys::range_row(child.descriptor.id),
            range_row::encode(state, Some(created), &membership),
        );
        if let Some((key, outcomes)) = split_outcomes_row(state) {
            rows.put(key, outcomes);
        }
        self.write_and_publish(log_id, rows)?;
        if let Some(feed) = self.shared.feed().split_off(child.descriptor.span.start()) {
            self.host.stash_feed(child.descriptor.id, feed);
        }
        failpoint::reached(Step::SplitApplied);
        self.host.descriptor_changed(self.identity.range);
        self.host.after_split(child);
        Ok(())
    }

    /// Completes a split whose right half has no owner on this store: its replica was already
    /// created and destroyed, was superseded by a newer one, or was never assigned here. Deletes
    /// the right half's rows atomically with the change of bounds.
    async fn split_without_child(&mut self, log_id: LogId, child: &SplitChild) -> io::Result<()> {
        let key = Bytes::copy_from_slice(&keys::range_row(self.identity.range));
        let row = self.encode_range_row(log_id)?;
        let intervals = vec![
            keys::range_row_interval(self.identity.range),
            keys::records(&child.descriptor.span),
            keys::idempotency_keys(&child.descriptor.span),
            keys::locks(&child.descriptor.span),
            keys::decisions(&child.descriptor.span),
        ];
        let rows = Box::new(std::iter::once(Ok((key, row))));
        self.engine
            .ingest(IngestRequest { intervals, rows })
            .await?;
        self.publish(log_id);
        drop(self.shared.feed().split_off(child.descriptor.span.start()));
        self.host.descriptor_changed(self.identity.range);
        Ok(())
    }

    /// Completes a merge. One batch removes the source range and extends this range's bounds. The
    /// records stay in place.
    pub(super) async fn commit_merge(
        &mut self,
        log_id: LogId,
        commit: &CommitMerge,
    ) -> io::Result<()> {
        let source = self.host.before_merge(commit).await?;
        let state = self
            .state
            .as_mut()
            .ok_or_else(|| uninitialized_error(self.identity))?;
        let last_revision = state.last_revision;
        let applied =
            apply::merge::commit_merge(state, log_id.index, &source).ok_or_else(|| {
                let (left, right) = (&state.descriptor.span, &source.descriptor.span);
                io::Error::other(format!(
                    "cannot merge range {} {left} with range {} {right}: they are not adjacent",
                    self.identity.range, commit.source
                ))
            })?;
        let feed = self.host.take_feed(commit.source);
        self.shared.feed().merge(last_revision, &source, feed);
        self.write_and_publish(log_id, applied.rows)?;
        // The expiry times of the source's records are unknown.
        self.shared.first_expiry().record(ttl_gc::UNKNOWN);
        failpoint::reached(Step::MergeCommitted);
        self.host.after_merge(commit.source);
        Ok(())
    }
}
