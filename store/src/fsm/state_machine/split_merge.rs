//! Entries that change a range's bounds: it is cut in two, or takes its right neighbour over.

use std::io;

use bytes::Bytes;
use holdfast_common::raft::types::{LogId, StoredMembership};
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::Step;

use super::{RangeMachine, birth_log_id, uninitialised};
use crate::fsm::apply::{ChildSeed, split_outcomes_row};
use crate::fsm::command::Absorb;
use crate::fsm::{apply, range_row};
use crate::storage::engine::{Batch, Replacement};
use crate::storage::keys;
use crate::worker::ttl_gc;

impl RangeMachine {
    /// Both ranges' rows go into one batch, so that no crash can leave a gap or an overlap between them.
    pub(super) async fn split(&mut self, log_id: LogId, mut rows: Batch, child: ChildSeed) -> io::Result<()> {
        let replica = child.replica().filter(|replica| !self.host.buried(*replica));
        let state = child.state.as_ref().filter(|_| replica.is_some());
        let born = match state {
            Some(state) if self.host.before_split(&child).await? => Some(state),
            _ => None,
        };
        let Some(state) = born else {
            // Of what is written for the child nothing stays. The rest is written again if a crash comes between.
            self.engine.write(rows);
            return self.split_without_child(log_id, &child).await;
        };
        failpoint::reached(Step::SplitPrepared);
        let born = birth_log_id();
        let membership =
            StoredMembership::new(Some(born), range_row::membership_of(&state.descriptor.replicas));
        rows.put(
            keys::range_row(child.descriptor.id),
            range_row::encode(state, Some(born), &membership),
        );
        if let Some((key, outcomes)) = split_outcomes_row(state) {
            rows.put(key, outcomes);
        }
        self.finish(log_id, rows)?;
        if let Some(feed) = self.shared.feed().cut(child.descriptor.span.start()) {
            self.host.leave_feed(child.descriptor.id, feed);
        }
        failpoint::reached(Step::SplitApplied);
        self.host.changed(self.identity.range);
        self.host.after_split(child);
        Ok(())
    }

    /// The child's replica here came and went before this replica got to the split, has a successor, or was never meant to be: the right
    /// part's rows have no owner on this store. They go together with the change of bounds.
    async fn split_without_child(&mut self, log_id: LogId, child: &ChildSeed) -> io::Result<()> {
        let key = Bytes::copy_from_slice(&keys::range_row(self.identity.range));
        let row = self.row_at(log_id)?;
        let intervals = vec![
            keys::range_row_interval(self.identity.range),
            keys::records(&child.descriptor.span),
            keys::tokens(&child.descriptor.span),
            keys::locks(&child.descriptor.span),
            keys::decisions(&child.descriptor.span),
        ];
        let rows = Box::new(std::iter::once(Ok((key, row))));
        self.engine.replace(Replacement { intervals, rows }).await?;
        self.publish(log_id);
        drop(self.shared.feed().cut(child.descriptor.span.start()));
        self.host.changed(self.identity.range);
        Ok(())
    }

    /// The neighbour's end and this range's new bounds go into one batch. The records stay where they are.
    pub(super) async fn absorb(&mut self, log_id: LogId, absorb: &Absorb) -> io::Result<()> {
        let source = self.host.take_over(absorb).await?;
        let state = self.state.as_mut().ok_or_else(|| uninitialised(self.identity))?;
        let last = state.last_revision;
        let applied = apply::merge::absorb(state, log_id.index, &source).ok_or_else(|| {
            let (left, right) = (&state.descriptor.span, &source.descriptor.span);
            io::Error::other(format!(
                "range {} {left} can't take over range {} {right}: they do not touch",
                self.identity.range, absorb.source
            ))
        })?;
        let feed = self.host.take_feed(absorb.source);
        self.shared.feed().join(last, &source, feed);
        self.finish(log_id, applied.rows)?;
        // Of the neighbour's records nobody here knows when they expire.
        self.shared.first_expiry().note(ttl_gc::UNKNOWN);
        failpoint::reached(Step::TakenOver);
        self.host.taken_over(absorb.source);
        Ok(())
    }
}
