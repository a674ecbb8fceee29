//! The apply loop. Write entries are grouped into [apply batches](super::apply_batch); all other
//! entries are applied individually.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::raft::types::{
    self, ApplyResult, LogId, Membership, Payload, StoredMembership, TypeConfig,
};
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::Step;
use holdfast_common::types::range::Descriptor;
use openraft::storage::EntryResponder;

use super::apply_batch::{ApplyBatch, PendingRows};
use super::{RangeStateMachine, uninitialized_error};
use crate::fsm::apply::{ApplyEffect, CommandResult};
use crate::fsm::command::Command;
use crate::fsm::{apply, range_row};
use crate::metrics;
use crate::storage::engine::WriteBatch;
use crate::storage::keys;
use crate::worker::ttl_gc;

/// A decoded log entry.
enum DecodedEntry {
    /// A write command and its encoded size in bytes.
    Writes(Command, usize),
    Unbatched(UnbatchedEntry),
}

/// An entry that is never part of an apply batch.
enum UnbatchedEntry {
    Blank,
    Membership(Membership),
    Command(Command),
}

/// The result and duration of applying an entry or batch.
#[derive(Default)]
struct ApplyCompletion {
    /// The result for the proposer of the last entry.
    result: Option<CommandResult>,
    elapsed: Duration,
}

impl ApplyCompletion {
    fn record(started: Instant, result: Option<CommandResult>) -> Self {
        failpoint::reached(Step::EntryApplied);
        let elapsed = started.elapsed();
        metrics::record_apply_duration(elapsed);
        Self { result, elapsed }
    }
}

impl RangeStateMachine {
    /// Applies all entries and responds to the waiting proposers.
    pub(super) async fn apply_entries(
        &mut self,
        mut entries: impl Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin,
    ) -> io::Result<()> {
        let mut batch = ApplyBatch::default();
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            let completion = match self.decode_entry(entry.payload)? {
                DecodedEntry::Writes(command, bytes) => {
                    if !batch.can_add(&command, bytes) {
                        self.apply_batch(&mut batch).await?;
                    }
                    batch.push(entry.log_id, command, bytes);
                    // Only a batch's last entry is reported to its proposer and to watchers, so an
                    // entry that has either ends the batch.
                    if responder.is_none() && !self.shared.feed().is_enabled() {
                        continue;
                    }
                    self.apply_batch(&mut batch).await?
                }
                DecodedEntry::Unbatched(unbatched) => {
                    self.apply_batch(&mut batch).await?;
                    // Boxed, so that this large future does not add to the size of the write path's
                    // future.
                    Box::pin(self.apply_unbatched(entry.log_id, unbatched)).await?
                }
            };
            if let Some(responder) = responder {
                let result = completion
                    .result
                    .map_or_else(ApplyResult::default, |result| result.into_apply_result());
                responder.send(types::TimedApplyResult(result, completion.elapsed));
            }
        }
        self.apply_batch(&mut batch).await.map(drop)
    }

    fn decode_entry(&self, payload: Payload) -> io::Result<DecodedEntry> {
        Ok(match payload {
            Payload::Blank => DecodedEntry::Unbatched(UnbatchedEntry::Blank),
            Payload::Membership(membership) => {
                DecodedEntry::Unbatched(UnbatchedEntry::Membership(membership))
            }
            Payload::Normal(types::Command(encoded)) => {
                self.shared.add_log_bytes(encoded.len());
                match Command::decode(&encoded)? {
                    writes @ Command::Writes { .. } => DecodedEntry::Writes(writes, encoded.len()),
                    other => DecodedEntry::Unbatched(UnbatchedEntry::Command(other)),
                }
            }
        })
    }

    /// Applies the batch, which may be empty, and clears it.
    async fn apply_batch(&mut self, batch: &mut ApplyBatch) -> io::Result<ApplyCompletion> {
        let Some(&(last, _)) = batch.entries().last() else {
            return Ok(ApplyCompletion::default());
        };
        let started = clock::now();
        self.engine.admit().await;
        // Always prefetch for TTL GC. Only the leader has read the expired records recently, so
        // these lookups may all hit the disk, however fast recent reads were.
        if self.engine.is_slow() || batch.commands().any(ttl_gc::is_ttl_gc_command) {
            let keys = batch
                .keys()
                .map(|key| keys::record(key.as_bytes()))
                .collect();
            self.engine.prefetch(keys).await;
        }
        let result = self.write_batch(batch, last)?;
        batch.clear();
        Ok(ApplyCompletion::record(started, result))
    }

    /// Applies `batch`, whose last entry is `last`, as one engine write and returns that entry's
    /// result. Synchronous, so that nothing is awaited while the in-memory state is ahead of the
    /// rows.
    fn write_batch(
        &mut self,
        batch: &ApplyBatch,
        last: LogId,
    ) -> io::Result<Option<CommandResult>> {
        let state = self
            .state
            .as_mut()
            .ok_or_else(|| uninitialized_error(self.identity))?;
        let mut rows = PendingRows::new(&self.engine);
        let (mut result, mut changes, mut first_expiry_ms) = (None, None, None);
        for (log_id, command) in batch.entries() {
            let before = state.last_revision;
            let applied =
                apply::apply(state, log_id.index, command, &rows).map_err(io::Error::other)?;
            let after = state.last_revision;
            if let Some(ttl_ms) = ttl_gc::shortest_ttl(command) {
                let at_ms = after.millis().saturating_add(ttl_ms);
                first_expiry_ms = Some(first_expiry_ms.unwrap_or(at_ms).min(at_ms));
            }
            if *log_id == last {
                changes = self
                    .shared
                    .feed()
                    .extract_changes(before, command, &applied, after);
                result = Some(applied.result);
            }
            rows.add(applied.rows);
        }
        self.write_and_publish(last, rows.into_batch())?;
        if let Some(changes) = changes {
            self.shared.feed().append(changes);
        }
        if let Some(at_ms) = first_expiry_ms {
            self.shared.first_expiry().record(at_ms);
        }
        Ok(result)
    }

    async fn apply_unbatched(
        &mut self,
        log_id: LogId,
        entry: UnbatchedEntry,
    ) -> io::Result<ApplyCompletion> {
        let started = clock::now();
        self.engine.admit().await;
        let mut result = None;
        match entry {
            UnbatchedEntry::Blank => {
                self.write_and_publish(log_id, WriteBatch::with_capacity(1))?
            }
            UnbatchedEntry::Membership(membership) => self.apply_membership(log_id, membership)?,
            UnbatchedEntry::Command(command) => {
                result = Some(self.apply_command(log_id, &command).await?)
            }
        }
        Ok(ApplyCompletion::record(started, result))
    }

    /// Applies an admin command: a split, a merge command or a consistency check.
    async fn apply_command(
        &mut self,
        log_id: LogId,
        command: &Command,
    ) -> io::Result<CommandResult> {
        let state = self
            .state
            .as_mut()
            .ok_or_else(|| uninitialized_error(self.identity))?;
        let applied =
            apply::apply(state, log_id.index, command, &self.engine).map_err(io::Error::other)?;
        match applied.effects.into_iter().next() {
            None => self.write_and_publish(log_id, applied.rows)?,
            Some(ApplyEffect::Split(child)) => self.split(log_id, applied.rows, *child).await?,
            Some(ApplyEffect::CommitMerge(commit)) => self.commit_merge(log_id, &commit).await?,
            Some(ApplyEffect::ConsistencyCheck(check_id)) => {
                self.host.before_consistency_check(self.identity, check_id);
                self.write_and_publish(log_id, applied.rows)?;
                self.host
                    .run_consistency_check(self.identity, check_id)
                    .await;
            }
        }
        if matches!(applied.result, CommandResult::Merge(Ok(()))) {
            failpoint::reached(Step::MergeApplied);
            self.host.descriptor_changed(self.identity.range);
        }
        Ok(applied.result)
    }

    fn apply_membership(&mut self, log_id: LogId, membership: Membership) -> io::Result<()> {
        let state = self
            .state
            .as_mut()
            .ok_or_else(|| uninitialized_error(self.identity))?;
        let mut descriptor = Descriptor::clone(&state.descriptor);
        descriptor.replicas = range_row::replicas(&membership);
        descriptor.epoch.membership = log_id.index;
        state.descriptor = Arc::new(descriptor);
        self.membership = StoredMembership::new(Some(log_id), membership).into();
        self.write_and_publish(log_id, WriteBatch::with_capacity(1))?;
        failpoint::reached(Step::ConfChangeApplied);
        self.host.descriptor_changed(self.identity.range);
        Ok(())
    }
}
