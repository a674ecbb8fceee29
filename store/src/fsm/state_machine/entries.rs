//! Committed entries, one after the other: writes in [runs](super::apply_batch), all else by itself.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::raft::types::{self, LogId, Membership, Payload, StoredMembership, Told, TypeConfig};
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::Step;
use holdfast_common::types::range::Descriptor;
use openraft::storage::EntryResponder;

use super::apply_batch::{Run, Unwritten};
use super::{RangeMachine, uninitialised};
use crate::fsm::apply::{Answer, Effect};
use crate::fsm::command::Command;
use crate::fsm::{apply, range_row};
use crate::metrics;
use crate::storage::engine::Batch;
use crate::storage::keys;
use crate::worker::ttl_gc;

/// What an entry asks for.
enum Work {
    /// Writes, and the bytes that they take in the log.
    Writes(Command, usize),
    Alone(Alone),
}

/// What is part of no run.
enum Alone {
    Blank,
    Membership(Membership),
    Command(Command),
}

/// An entry, or a run, that was applied.
#[derive(Default)]
struct Done {
    /// To the last entry's proposer.
    answer: Option<Answer>,
    took: Duration,
}

impl Done {
    fn since(begun: Instant, answer: Option<Answer>) -> Self {
        failpoint::reached(Step::EntryApplied);
        let took = begun.elapsed();
        metrics::applied(took);
        Self { answer, took }
    }
}

impl RangeMachine {
    /// Applies them all, and answers those who wait.
    pub(super) async fn apply_entries(
        &mut self,
        mut entries: impl Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin,
    ) -> io::Result<()> {
        let mut run = Run::default();
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            let done = match self.work_of(entry.payload)? {
                Work::Writes(command, bytes) => {
                    if !run.has_room_for(&command, bytes) {
                        self.apply_run(&mut run).await?;
                    }
                    run.push(entry.log_id, command, bytes);
                    // Proposers and watchers are told of a run's last entry alone.
                    if responder.is_none() && !self.shared.feed().is_kept() {
                        continue;
                    }
                    self.apply_run(&mut run).await?
                }
                Work::Alone(work) => {
                    self.apply_run(&mut run).await?;
                    // A place of its own, so that writes need not carry it.
                    Box::pin(self.apply_alone(entry.log_id, work)).await?
                }
            };
            if let Some(responder) = responder {
                let told = done.answer.map_or_else(Told::default, |answer| answer.told());
                responder.send(types::Answer(told, done.took));
            }
        }
        self.apply_run(&mut run).await.map(drop)
    }

    fn work_of(&self, payload: Payload) -> io::Result<Work> {
        Ok(match payload {
            Payload::Blank => Work::Alone(Alone::Blank),
            Payload::Membership(membership) => Work::Alone(Alone::Membership(membership)),
            Payload::Normal(types::Command(encoded)) => {
                self.shared.count_log_bytes(encoded.len());
                match Command::decode(&encoded)? {
                    writes @ Command::Writes { .. } => Work::Writes(writes, encoded.len()),
                    other => Work::Alone(Alone::Command(other)),
                }
            }
        })
    }

    /// Applies what a run has, which may be nothing, and leaves it empty.
    async fn apply_run(&mut self, run: &mut Run) -> io::Result<Done> {
        let Some(&(last, _)) = run.entries().last() else {
            return Ok(Done::default());
        };
        let begun = clock::now();
        self.engine.admit().await;
        // What has expired was read by the leader just now, and by nobody else for long: however fast searches have been, these may all go
        // to the disk.
        if self.engine.is_slow() || run.commands().any(ttl_gc::is_removal) {
            let keys = run.keys().map(|key| keys::record(key.as_bytes())).collect();
            self.engine.fetch(keys).await;
        }
        let answer = self.write(run, last)?;
        run.clear();
        Ok(Done::since(begun, answer))
    }

    /// Makes one batch of a run that ends with the entry `last`, and tells that one's answer. Nothing is waited for while the state is ahead
    /// of the rows.
    fn write(&mut self, run: &Run, last: LogId) -> io::Result<Option<Answer>> {
        let state = self.state.as_mut().ok_or_else(|| uninitialised(self.identity))?;
        let mut rows = Unwritten::over(&self.engine);
        let (mut answer, mut changed, mut first_expiry_ms) = (None, None, None);
        for (log_id, command) in run.entries() {
            let before = state.last_revision;
            let applied = apply::apply(state, log_id.index, command, &rows).map_err(io::Error::other)?;
            let after = state.last_revision;
            if let Some(ttl_ms) = ttl_gc::shortest_ttl(command) {
                let at_ms = after.millis().saturating_add(ttl_ms);
                first_expiry_ms = Some(first_expiry_ms.unwrap_or(at_ms).min(at_ms));
            }
            if *log_id == last {
                changed = self.shared.feed().changed_by(before, command, &applied, after);
                answer = Some(applied.answer);
            }
            rows.add(applied.rows);
        }
        self.finish(last, rows.into_batch())?;
        if let Some(changed) = changed {
            self.shared.feed().append(changed);
        }
        if let Some(at_ms) = first_expiry_ms {
            self.shared.first_expiry().note(at_ms);
        }
        Ok(answer)
    }

    async fn apply_alone(&mut self, log_id: LogId, work: Alone) -> io::Result<Done> {
        let begun = clock::now();
        self.engine.admit().await;
        let mut answer = None;
        match work {
            Alone::Blank => self.finish(log_id, Batch::with_capacity(1))?,
            Alone::Membership(membership) => self.apply_membership(log_id, membership)?,
            Alone::Command(command) => answer = Some(self.apply_command(log_id, &command).await?),
        }
        Ok(Done::since(begun, answer))
    }

    /// Applies a command that concerns the range itself, and none of its keys.
    async fn apply_command(&mut self, log_id: LogId, command: &Command) -> io::Result<Answer> {
        let state = self.state.as_mut().ok_or_else(|| uninitialised(self.identity))?;
        let applied = apply::apply(state, log_id.index, command, &self.engine).map_err(io::Error::other)?;
        match applied.effects.into_iter().next() {
            None => self.finish(log_id, applied.rows)?,
            Some(Effect::Split(child)) => self.split(log_id, applied.rows, *child).await?,
            Some(Effect::Absorb(absorb)) => self.absorb(log_id, &absorb).await?,
            Some(Effect::Check(check)) => {
                self.host.check_begins(self.identity, check);
                self.finish(log_id, applied.rows)?;
                self.host.check(self.identity, check).await;
            }
        }
        if matches!(applied.answer, Answer::Merge(Ok(()))) {
            failpoint::reached(Step::MergeApplied);
            self.host.changed(self.identity.range);
        }
        Ok(applied.answer)
    }

    fn apply_membership(&mut self, log_id: LogId, membership: Membership) -> io::Result<()> {
        let state = self.state.as_mut().ok_or_else(|| uninitialised(self.identity))?;
        let mut descriptor = Descriptor::clone(&state.descriptor);
        descriptor.replicas = range_row::replicas(&membership);
        descriptor.epoch.membership = log_id.index;
        state.descriptor = Arc::new(descriptor);
        self.membership = StoredMembership::new(Some(log_id), membership).into();
        self.finish(log_id, Batch::with_capacity(1))?;
        failpoint::reached(Step::MembersApplied);
        self.host.changed(self.identity.range);
        Ok(())
    }
}
