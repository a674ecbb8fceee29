//! Apply batching: combines consecutive small write entries into one engine write batch. Performs
//! no I/O.
//!
//! With more ranges than writers, each entry holds a single write, and its metadata (the range row,
//! the outcome row and the deletion of the previous outcome row) costs more than the record. A
//! follower learns of several committed entries together. In a batch they share one range row, and
//! outcomes that are evicted within the batch are never written.
//!
//! Each entry is still evaluated on its own and sees the ones before it, so replicas reach the same
//! state regardless of batch boundaries. A batch is atomic for readers and crash recovery, like an
//! entry with many writes.

use bytes::Bytes;
use holdfast_common::proto::kv::Mutation;
use holdfast_common::proto::txn::TxnStep;
use holdfast_common::raft::types::LogId;
use holdfast_common::types::key::Key;
use smallvec::SmallVec;

use crate::fsm::apply::RowReader;
use crate::fsm::command::{Command, Write};
use crate::storage::engine;
use crate::storage::engine::WriteBatch;

/// Maximum number of keys in a batch of several entries. Each lookup scans the batch's earlier rows
/// linearly.
const MAX_KEYS: usize = 32;

/// Maximum size of a batch of several entries, in bytes. The engine applies backpressure only once
/// per batch.
const MAX_BYTES: usize = 32 << 10;

/// Consecutive write entries that are waiting to be applied together.
#[derive(Default)]
pub(super) struct ApplyBatch {
    entries: SmallVec<[(LogId, Command); 1]>,
    keys: usize,
    bytes: usize,
}

impl ApplyBatch {
    /// Returns true if an entry of `bytes` bytes can join the batch. An entry that does not fit in
    /// an empty batch forms a batch of its own.
    pub(super) fn can_add(&self, command: &Command, bytes: usize) -> bool {
        !self.ends_with_lock()
            && self.bytes + bytes <= MAX_BYTES
            && self.keys + key_count(command) <= MAX_KEYS
    }

    /// Returns true if the last entry acquires locks. Locks must be published before later entries
    /// are written: a [scan](crate::replica::read::scan) that sees part of a transaction relies on
    /// seeing the locks on the rest.
    fn ends_with_lock(&self) -> bool {
        let is_lock = |write: &Write| matches!(write.mutation, Mutation::Step(TxnStep::Lock(_)));
        matches!(
            self.entries.last(),
            Some((_, Command::Writes { writes, .. })) if writes.iter().any(is_lock)
        )
    }

    pub(super) fn push(&mut self, log_id: LogId, command: Command, bytes: usize) {
        self.keys += key_count(&command);
        self.bytes += bytes;
        self.entries.push((log_id, command));
    }

    pub(super) fn clear(&mut self) {
        self.entries.clear();
        (self.keys, self.bytes) = (0, 0);
    }

    pub(super) fn entries(&self) -> &[(LogId, Command)] {
        &self.entries
    }

    /// Returns true if an entry deletes many records.
    pub(super) fn has_bulk_delete(&self) -> bool {
        let is_delete =
            |write: &&Write| matches!(write.mutation, Mutation::Delete | Mutation::Expire);
        self.commands().any(|command| match command {
            Command::Writes { writes, .. } => writes.iter().filter(is_delete).count() > MAX_KEYS,
            _ => false,
        })
    }

    fn commands(&self) -> impl Iterator<Item = &Command> {
        self.entries.iter().map(|(_, command)| command)
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.commands().flat_map(Command::keys)
    }
}

/// Returns the number of keys that an entry counts for: at least 1 and at most `MAX_KEYS + 1`.
fn key_count(command: &Command) -> usize {
    command.keys().take(MAX_KEYS + 1).count().max(1)
}

/// The rows of a batch's entries so far, overlaid on the rows in the engine.
pub(super) struct PendingRows<'a, R> {
    rows: WriteBatch,
    base: &'a R,
}

impl<'a, R> PendingRows<'a, R> {
    pub(super) fn new(base: &'a R) -> Self {
        let rows = WriteBatch::default();
        Self { rows, base }
    }

    /// Adds the rows of the next entry.
    pub(super) fn add(&mut self, rows: WriteBatch) {
        self.rows.append_coalescing(rows);
    }

    /// Returns the size of the rows so far, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.rows.bytes()
    }

    pub(super) fn into_batch(self) -> WriteBatch {
        self.rows
    }
}

impl<R: RowReader> RowReader for PendingRows<'_, R> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, engine::Error> {
        match self.rows.rows().iter().rfind(|row| *row.key == *key) {
            Some(row) => Ok(row.value.clone()),
            None => self.base.get(key),
        }
    }
}
