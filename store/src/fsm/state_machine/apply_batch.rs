//! Runs: small entries of writes that follow each other and become one batch. Pure.
//!
//! Where there are more ranges than writers, an entry has one write, and the range's notes of it (its row, the outcome, the removal of the
//! last outcome) cost more than the record. A follower is told of several such entries at once. In a run they share the range's row, and
//! outcomes that are forgotten within it are never written.
//!
//! Each entry is still decided by itself and sees those before it, so replicas end up the same wherever their runs begin and end. Readers, and
//! whoever looks after a crash, find all of a run or none, as they do of an entry with many writes.

use bytes::Bytes;
use holdfast_common::proto::kv::Mutation;
use holdfast_common::proto::txn::TxnStep;
use holdfast_common::raft::types::LogId;
use holdfast_common::types::key::Key;
use smallvec::SmallVec;

use crate::fsm::apply::Reads;
use crate::fsm::command::{Command, Write};
use crate::storage::engine;
use crate::storage::engine::Batch;

/// Most keys that a run of several entries names: each is looked for among the rows of those before it, one by one.
const MAX_KEYS: usize = 32;

/// Most bytes of such a run. The engine is asked for room once for all of it.
const MAX_BYTES: usize = 32 << 10;

/// Entries that have yet to be applied.
#[derive(Default)]
pub(super) struct Run {
    entries: SmallVec<[(LogId, Command); 1]>,
    keys: usize,
    bytes: usize,
}

impl Run {
    /// Whether an entry of so many bytes may join it. One for which an empty run has no room is a run by itself.
    pub(super) fn has_room_for(&self, command: &Command, bytes: usize) -> bool {
        !self.ends_in_locks() && self.bytes + bytes <= MAX_BYTES && self.keys + keys_of(command) <= MAX_KEYS
    }

    /// Locks are made known before what follows them is written: a [scan](crate::replica::read::scan) that finds part of a transaction counts on having
    /// heard of those on the rest.
    fn ends_in_locks(&self) -> bool {
        let locks = |write: &Write| matches!(write.mutation, Mutation::Step(TxnStep::Lock(_)));
        matches!(self.entries.last(), Some((_, Command::Writes { writes, .. })) if writes.iter().any(locks))
    }

    pub(super) fn push(&mut self, log_id: LogId, command: Command, bytes: usize) {
        self.keys += keys_of(&command);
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

    pub(super) fn commands(&self) -> impl Iterator<Item = &Command> {
        self.entries.iter().map(|(_, command)| command)
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.commands().flat_map(Command::keys)
    }
}

/// How many keys an entry counts for: one at least, and no more are counted than it takes to be too many.
fn keys_of(command: &Command) -> usize {
    command.keys().take(MAX_KEYS + 1).count().max(1)
}

/// The rows of a run's entries so far, over those that are written.
pub(super) struct Unwritten<'a, R> {
    rows: Batch,
    written: &'a R,
}

impl<'a, R> Unwritten<'a, R> {
    pub(super) fn over(written: &'a R) -> Self {
        let rows = Batch::default();
        Self { rows, written }
    }

    /// Adds the rows of the next entry.
    pub(super) fn add(&mut self, rows: Batch) {
        self.rows.follow_with(rows);
    }

    pub(super) fn into_batch(self) -> Batch {
        self.rows
    }
}

impl<R: Reads> Reads for Unwritten<'_, R> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, engine::Error> {
        match self.rows.rows().iter().rfind(|row| *row.key == *key) {
            Some(row) => Ok(row.value.clone()),
            None => self.written.get(key),
        }
    }
}
