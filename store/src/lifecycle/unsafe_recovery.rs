//! Going on with one replica alone, after its group has lost its majority for good (`docs/operations/unsafe-recovery.md`).
//!
//! The survivor is not made to vote for itself: it ends, and another replica takes its place, born as the child of a split
//! is. First, durably, its tombstone and the intent: from here on nothing can bring the old group back on this store. Then
//! everything that its log holds is applied, committed or not, for any of it may have been acknowledged. Then, in one synced
//! step, the range's row becomes that of its successor: the only voter, behind a log position in a generation of its own. Last
//! the old log goes, and the intent. A start that finds the intent does what is left of it.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, stream};
use holdfast_common::env::{blocking, clock};
use holdfast_common::raft::log::LogEngine;
use holdfast_common::raft::types::{LogId, StoredMembership};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Epoch, Replica, Role};
use holdfast_common::types::revision::Revision;
use openraft::RaftLogReader;
use openraft::storage::RaftStateMachine;

use super::local_state::{Ledger, Succession};
use super::subsume::Site;
use super::{local_state, subsume};
use crate::fsm::apply::ChildSeed;
use crate::fsm::command::Absorb;
use crate::fsm::range_row;
use crate::fsm::range_row::RangeRow;
use crate::fsm::state::{Identity, RangeState};
use crate::fsm::state_machine::{OpenError, RangeHost, RangeMachine};
use crate::fsm::transactions::Mark;
use crate::host::Births;
use crate::storage::corruption::Damage;
use crate::storage::engine::{Batch, Engine, Replacement};
use crate::storage::{engine, keys, split_check};

/// Why a succession could not be carried out. The process must exit: the intent is recorded and the next start resumes.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The data database failed.
    #[error(transparent)]
    Engine(#[from] engine::Error),
    /// The log's database failed.
    #[error(transparent)]
    Log(#[from] holdfast_common::raft::log::Error),
    /// The store's records failed.
    #[error(transparent)]
    Ledger(#[from] local_state::Error),
    /// The range's row does not decode, or is another's.
    #[error(transparent)]
    Damaged(#[from] Damage),
    /// The survivor's state machine does not open.
    #[error(transparent)]
    Machine(#[from] OpenError),
    /// An entry of the survivor's log could not be read or applied.
    #[error("applying the survivor's log: {0}")]
    Apply(#[from] io::Error),
}

impl Error {
    /// Whether it says that what is on disk is not what was written.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Engine(error) => error.is_damage(),
            Self::Log(error) => error.is_damage(),
            Self::Ledger(error) => error.is_damage(),
            Self::Machine(error) => error.is_damage(),
            Self::Damaged(_) => true,
            Self::Apply(_) => false,
        }
    }
}

/// Where a range begins that is brought back: no leader ever wrote there.
fn rebirth(succession: &Succession) -> LogId {
    LogId::new_term_index(0, succession.epoch.membership)
}

/// Finishes what a crash interrupted. To be called at start, before any replica runs.
pub async fn resume(engine: &Engine, log: &LogEngine, ledger: &Ledger, store: StoreId) -> Result<(), Error> {
    for (range, succession) in ledger.recovering() {
        tracing::warn!(%range, from = %succession.from, to = %succession.to, "finishing an unsafe recovery");
        let host = Arc::new(Unstarted {
            engine: engine.clone(),
            log: log.clone(),
            ledger: ledger.clone(),
            store,
        });
        carry_out(engine, log, ledger, store, host, range, &succession).await?;
    }
    Ok(())
}

/// Puts the successor in its predecessor's place, whose group has been shut down. The intent must have been recorded.
pub(crate) async fn carry_out(
    engine: &Engine,
    log: &LogEngine,
    ledger: &Ledger,
    store: StoreId,
    host: Arc<dyn RangeHost>,
    range: RangeId,
    succession: &Succession,
) -> Result<(), Error> {
    let is_taken_over = |replica| ledger.is_taken_over(replica);
    match row(engine, range).await? {
        Some(row) if row.replica == succession.to => {}
        Some(_) => {
            let survivor = Identity {
                range,
                replica: succession.from,
                store,
            };
            apply_all(engine, log, host, survivor).await?;
            succeed(engine, store, range, succession).await?;
        }
        // Its left neighbour was being brought back, too, and the end of that one's log took it over. It is buried with all such.
        None if is_taken_over(succession.from) || is_taken_over(succession.to) => {}
        None => return Err(lost(range).into()),
    }
    log.drop_group(range, succession.from).await?;
    Ok(ledger.finish_recovery(range).await?)
}

/// Applies what a replica's log holds beyond what was applied.
async fn apply_all(
    engine: &Engine,
    log: &LogEngine,
    host: Arc<dyn RangeHost>,
    survivor: Identity,
) -> Result<(), Error> {
    let mut machine = RangeMachine::open(survivor, engine.clone(), host).await?;
    let end = log.log_bounds(survivor.range, survivor.replica)?.last;
    let mut reader = log.group(survivor.range, survivor.replica, None);
    loop {
        let (applied, _) = machine.applied_state().await?;
        let next = applied.map_or(0, |applied| applied.index + 1);
        let Some(end) = end.filter(|end| end.index >= next) else {
            return Ok(());
        };
        let entries = reader.try_get_log_entries(next..=end.index).await?;
        if entries.first().map(|entry| entry.log_id.index) != Some(next) {
            return Err(Damage::new("survivor's log", format!("entry {next} is missing")).into());
        }
        machine
            .apply(stream::iter(entries.into_iter().map(|entry| Ok((entry, None)))))
            .await?;
    }
}

/// Makes the range's row that of the successor.
async fn succeed(
    engine: &Engine,
    store: StoreId,
    range: RangeId,
    succession: &Succession,
) -> Result<(), Error> {
    let survivor = row(engine, range).await?.ok_or_else(|| lost(range))?;
    let outside = || Damage::new("range row", "nothing of its span is to be kept");
    let (span, bounds) = inherited(&survivor.span, survivor.bounds, succession).ok_or_else(outside)?;
    let alone = Replica {
        id: succession.to,
        store,
        role: Role::Voter,
    };
    let born = rebirth(succession);
    // Whoever watches may have been told of changes that went with the others: all that was told until now is forgotten. And they may have
    // given transactions up, which must not commit here: none does that began by now.
    let now = survivor.last_revision.max(Revision::at_millis(clock::wall_ms()));
    let mark = survivor.given_up;
    let cut = beyond(&survivor.span, &span);
    let (size_cut, keys_cut) = held(engine, cut.clone()).await?;
    let successor = RangeRow {
        replica: succession.to,
        applied: Some(born),
        membership: StoredMembership::new(Some(born), range_row::membership_of(&[alone])),
        bounds,
        span,
        size_bytes: survivor.size_bytes.saturating_sub(size_cut),
        keys: survivor.keys.saturating_sub(keys_cut),
        last_revision: now,
        given_up: Mark {
            floor: mark.floor.max(now),
            ..mark
        },
        ..survivor
    };
    let key = Bytes::copy_from_slice(&keys::range_row(range));
    if cut.is_empty() {
        let mut batch = Batch::with_capacity(1);
        batch.put(key, successor.encode());
        engine.write(batch);
        return Ok(engine.persist().await?);
    }
    let mut intervals = vec![keys::range_row_interval(range)];
    intervals.extend(cut.iter().map(keys::records));
    intervals.extend(cut.iter().map(keys::tokens));
    intervals.extend(cut.iter().map(keys::locks));
    intervals.extend(cut.iter().map(keys::decisions));
    let rows = Box::new(std::iter::once(Ok((key, successor.encode()))));
    Ok(engine.replace(Replacement { intervals, rows }).await?)
}

/// What the successor has of its predecessor's span, and under which version of its bounds; nothing if that is nothing.
///
/// The log may have ended in splits and merges that nobody had told the placement driver of when it said what to keep. Then the range itself
/// knows better: what it has just taken over is nowhere else, and may have had larger bounds than the driver reckoned with.
fn inherited(held: &Span, bounds: u64, succession: &Succession) -> Option<(Span, u64)> {
    let told = succession.epoch;
    let reached = Epoch { bounds, ..told }.after_loss();
    if reached.bounds > told.bounds {
        return Some((held.clone(), reached.bounds));
    }
    Some((held.intersection(&succession.span)?, told.bounds))
}

/// What some spans hold: bytes and rows.
async fn held(engine: &Engine, spans: Vec<Span>) -> Result<(u64, u64), engine::Error> {
    let view = engine.view().await?;
    let read = blocking::run(move || -> Result<(u64, u64), engine::Error> {
        let (mut size, mut keys) = (0, 0);
        for span in &spans {
            let (bytes, rows) = split_check::total(&view, span)?;
            (size, keys) = (size + bytes, keys + rows);
        }
        Ok((size, keys))
    });
    read.await.unwrap_or(Err(engine::Error::Closed))
}

/// What of `whole` lies outside of `kept`, in order.
fn beyond(whole: &Span, kept: &Span) -> Vec<Span> {
    let before = Span::new(whole.start().clone(), kept.start().clone()).ok();
    let before = before.filter(|_| whole.start() < kept.start());
    let ends_early = !kept.end().is_empty() && kept.end() != whole.end();
    let after = Span::new(kept.end().clone(), whole.end().clone()).ok();
    before.into_iter().chain(after.filter(|_| ends_early)).collect()
}

async fn row(engine: &Engine, range: RangeId) -> Result<Option<RangeRow>, Error> {
    let stored = engine.view().await?.get(&keys::range_row(range))?;
    Ok(stored.map(RangeRow::decode).transpose()?)
}

fn lost(range: RangeId) -> Damage {
    Damage::new("range row", format!("there is none of range {range}"))
}

/// The store before its replicas run: what a survivor's log gives birth to is started with all others, what it took over
/// is buried after this.
#[derive(Clone)]
struct Unstarted {
    engine: Engine,
    log: LogEngine,
    ledger: Ledger,
    store: StoreId,
}

impl RangeHost for Unstarted {
    fn before_split<'a>(&'a self, child: &'a ChildSeed) -> BoxFuture<'a, io::Result<bool>> {
        let births = Births::new(self.log.clone());
        let has_later = child
            .replica()
            .map(|replica| births.has_later(child.descriptor.id, replica));
        async move {
            let has_later = has_later.transpose().map_err(io::Error::other)?;
            Ok(has_later != Some(true))
        }
        .boxed()
    }

    fn after_split(&self, _: ChildSeed) {}

    fn take_over<'a>(&'a self, absorb: &'a Absorb) -> BoxFuture<'a, io::Result<RangeState>> {
        let host = Arc::new(self.clone());
        async move {
            let site = Site {
                engine: &self.engine,
                log: &self.log,
                ledger: &self.ledger,
                store: self.store,
            };
            subsume::conclude(site, host, absorb).await
        }
        .boxed()
    }

    fn taken_over(&self, _: RangeId) {}

    fn buried(&self, replica: ReplicaId) -> bool {
        self.ledger.buried(replica)
    }

    fn overlaps(&self, _: ReplicaId, span: &Span) -> Option<RangeId> {
        self.ledger.destroying_overlaps(span)
    }

    fn changed(&self, _: RangeId) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &'static str, end: &'static str) -> Span {
        Span::new(start, end).unwrap()
    }

    #[test]
    fn what_the_placement_driver_had_not_heard_of_is_kept() {
        let known = Epoch {
            bounds: 7,
            membership: 30,
        };
        let succession = Succession {
            from: ReplicaId(1),
            to: ReplicaId(2),
            epoch: known.after_loss(),
            span: span("b", "m"),
        };
        let told = succession.epoch.bounds;
        let inherited = |held, bounds| inherited(&held, bounds, &succession);
        assert_eq!(inherited(span("b", "x"), 7), Some((span("b", "m"), told)));
        assert_eq!(inherited(span("b", "x"), 8), Some((span("b", "x"), told + 1)));
        assert_eq!(inherited(span("m", "x"), 7), None);
    }

    #[test]
    fn what_is_not_kept_is_cut_off_at_either_end() {
        for (whole, kept, cut) in [
            (span("", ""), span("", ""), vec![]),
            (span("b", "f"), span("b", "f"), vec![]),
            (span("b", "f"), span("b", "d"), vec![span("d", "f")]),
            (span("b", ""), span("c", ""), vec![span("b", "c")]),
            (span("", ""), span("c", "d"), vec![span("", "c"), span("d", "")]),
        ] {
            assert_eq!(beyond(&whole, &kept), cut, "{whole} and {kept}");
        }
    }
}
