//! A transaction over several ranges locks keys here, and then commits in its anchor's range. This
//! module *finishes* the locked keys: it writes them at the revision of the commit, and releases
//! them in the same batch (`docs/internals/transactions.md`).
//!
//! The locks record the progress. A key that the transaction no longer holds is finished, so a
//! duplicate changes nothing, and a step that is too large for one entry continues in the next.

use holdfast_common::env::table_limit;
use holdfast_common::proto::kv::{self, Action, WriteOutcome};
use holdfast_common::proto::txn::{FinishKeys, TxnId};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use super::ApplyError;
use super::txn::WriteResult;
use super::writes::{ApplyContext, MAX_APPLY_BYTES, stale_epoch};
use crate::fsm::state::RangeState;
use crate::storage::record::StoredRecord;

/// The locked keys that one entry finishes.
pub(super) struct Chunk<'a> {
    txn: TxnId,
    span: Span,
    /// The number of actions in `span`.
    pub(super) len: usize,
    /// The writes to keys that are still locked, with the records that they replace. The number is
    /// the action's index in the transaction, which orders the changes that share its revision.
    writes: Vec<(&'a (u32, Action), Option<StoredRecord>)>,
}

impl ApplyContext<'_> {
    /// Applies a finish step. The step has no result of its own, so success is reported as
    /// `WasAbsent`. Returns `Deferred` if not all of its keys fit in this entry, and the leader
    /// then proposes it again.
    pub(super) fn finish(
        &mut self,
        state: &mut RangeState,
        FinishKeys { txn, span, writes }: &FinishKeys,
    ) -> Result<WriteResult, ApplyError> {
        // The range may have split since the router chose `span`. Success would tell the router
        // that the whole span is finished, and the keys of the other half would stay locked.
        if !self.descriptor.span.covers(span) {
            return Ok(Err(stale_epoch(&self.descriptor)));
        }

        let chunk = self.read_chunk(state, *txn, span, &writes.actions)?;
        let finished = chunk
            .map(|chunk| self.apply_chunk(state, chunk, writes.revision))
            .transpose()?;
        Ok(if finished.as_ref() == Some(span) {
            Ok(WriteOutcome::WasAbsent)
        } else {
            Err(kv::Error::Deferred(Vec::new()))
        })
    }

    /// Returns as much of the start of `span` as this entry can finish, or `None` if that is empty.
    /// `actions` are those of the transaction from the start of `span` on, in key order.
    pub(super) fn read_chunk<'a>(
        &self,
        state: &RangeState,
        txn: TxnId,
        span: &Span,
        actions: &'a [(u32, Action)],
    ) -> Result<Option<Chunk<'a>>, ApplyError> {
        let mut len = 0;
        let mut writes = Vec::new();
        let mut bytes = 0;
        while let Some(item @ (_, action)) = actions.get(len)
            && span.contains(action.key.as_ref())
            && !action.kind.is_span_delete()
            && bytes < table_limit(MAX_APPLY_BYTES, 1)
        {
            len += 1;

            // An ordinary write to a record that is past its expiry time is deferred until that
            // record has been deleted. This one is not, because the transaction saw the record
            // before it expired, and has committed.
            if action.kind.is_write() && state.transactions.is_locked_by(txn, &action.key) {
                let previous = self.rows.current(&action.key)?;
                bytes += action.size() + previous.as_ref().map_or(0, StoredRecord::value_len);
                writes.push((item, previous));
            }
        }

        // The keys from the first remaining action on stay locked.
        let span = match actions.get(len) {
            Some((_, next)) => span.before(next.key.as_bytes()),
            None => Some(span.clone()),
        };
        Ok(span.map(|span| Chunk {
            txn,
            span,
            len,
            writes,
        }))
    }

    /// Writes and releases the keys of `chunk`, and returns their span.
    pub(super) fn apply_chunk(
        &mut self,
        state: &mut RangeState,
        chunk: Chunk<'_>,
        committed: Revision,
    ) -> Result<Span, ApplyError> {
        // All writes of a transaction have its revision, so a snapshot sees all or none.
        for ((position, action), previous) in chunk.writes {
            self.apply_action(state, action, previous.as_ref(), (committed, *position))?;
        }
        state
            .transactions
            .release(chunk.txn, &chunk.span, &mut self.metadata_rows);
        Ok(chunk.span)
    }
}
