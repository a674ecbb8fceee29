//! Destroying a replica: its rows, its log, and the possibility that it ever comes back.
//!
//! The order is what makes it safe to stop anywhere: first the tombstone and the intent, synced; then the rows, in chunks
//! that let other ranges' writes pass between them, synced; then the log; last the intent is dropped. A start finds the
//! intent and does it all again. The range's row goes with the first chunk, so no half-empty range is ever opened; until
//! the intent is gone nobody else may take over the span ([`Ledger::destroying_overlaps`]).

use std::io;

use bytes::Bytes;
use holdfast_common::env::blocking;
use holdfast_common::raft::log::LogEngine;
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::Step;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;

use super::local_state;
use super::local_state::Ledger;
use crate::fsm::range_row::RangeRow;
use crate::storage::corruption::Damage;
use crate::storage::engine::{Batch, Engine, View};
use crate::storage::keys::Interval;
use crate::storage::{engine, keys};

/// Rows deleted between two looks at the database; bounds the batch.
const CHUNK_ROWS: usize = 4096;

/// Bytes of rows after which a look ends: their values are read with their keys. Bounds the time that a view is held.
const CHUNK_BYTES: usize = 4 << 20;

/// Why a replica could not be destroyed. The process must exit: the intent is recorded and the next start resumes.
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
    /// The range's row does not decode.
    #[error(transparent)]
    Damaged(#[from] Damage),
}

impl Error {
    /// Whether it says that what is on disk is not what was written.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Engine(error) => error.is_damage(),
            Self::Log(error) => error.is_damage(),
            Self::Ledger(error) => error.is_damage(),
            Self::Damaged(_) => true,
        }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        io::Error::other(error)
    }
}

/// Destroys a replica whose group has been shut down, or which never was here: then only its tombstone is written.
/// Repeating it does no harm.
pub async fn destroy(
    engine: &Engine,
    log: &LogEngine,
    ledger: &Ledger,
    range: RangeId,
    replica: ReplicaId,
) -> Result<(), Error> {
    let held = match engine.view().await?.get(&keys::range_row(range))? {
        Some(stored) => Some(RangeRow::decode(stored)?)
            .filter(|row| row.replica == replica)
            .map(|row| row.span),
        None => None,
    };
    ledger.begin(range, replica, held.clone()).await?;
    failpoint::reached(Step::DestroyBegun);
    carry_out(engine, log, ledger, range, replica, held).await
}

/// Finishes what a crash interrupted. To be called at start, before any replica runs.
pub async fn resume(engine: &Engine, log: &LogEngine, ledger: &Ledger) -> Result<(), Error> {
    for (range, replica, held) in ledger.destroying() {
        tracing::info!(%range, %replica, "finishing the destruction of a replica");
        carry_out(engine, log, ledger, range, replica, held).await?;
    }
    Ok(())
}

async fn carry_out(
    engine: &Engine,
    log: &LogEngine,
    ledger: &Ledger,
    range: RangeId,
    replica: ReplicaId,
    held: Option<Span>,
) -> Result<(), Error> {
    if let Some(span) = held {
        delete(engine, keys::range_row_interval(range)).await?;
        delete(engine, keys::records(&span)).await?;
        delete(engine, keys::all_outcomes(range)).await?;
        delete(engine, keys::tokens(&span)).await?;
        delete(engine, keys::locks(&span)).await?;
        delete(engine, keys::decisions(&span)).await?;
        // The log goes only when the rows can't come back: without its log a replica must have no rows.
        engine.persist().await?;
    }
    failpoint::reached(Step::RowsGone);
    log.drop_group(range, replica).await?;
    failpoint::reached(Step::LogGone);
    Ok(ledger.finish(range, replica).await?)
}

async fn delete(engine: &Engine, mut interval: Interval) -> Result<(), engine::Error> {
    loop {
        engine.admit().await;
        let (view, left) = (engine.view().await?, interval.clone());
        // Tables are read, and all other ranges wait for this thread.
        let removals = blocking::run(move || removals(&view, &left)).await;
        let batch = removals.unwrap_or(Err(engine::Error::Closed))?;
        let Some(last) = batch.rows().last() else {
            return Ok(());
        };
        interval.start = keys::successor(&last.key);
        engine.write(batch);
    }
}

/// Removes the first rows of an interval.
fn removals(view: &View, interval: &Interval) -> Result<Batch, engine::Error> {
    let (mut batch, mut bytes) = (Batch::default(), 0);
    for row in view.rows(interval).take(CHUNK_ROWS) {
        let (key, value) = row?;
        bytes += key.len() + value.len();
        // A copy, because the key is part of a whole block.
        batch.delete(Bytes::copy_from_slice(&key));
        if bytes >= CHUNK_BYTES {
            break;
        }
    }
    Ok(batch)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::engine::Options;

    #[tokio::test]
    async fn large_rows_go_a_few_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), Options::default()).unwrap();
        let value = Bytes::from(vec![7; 1 << 20]);
        let mut batch = Batch::default();
        for name in b'a'..=b'j' {
            batch.put(keys::record(&[name]), value.clone());
        }
        engine.write(batch);
        let all = keys::records(&Span::everything());
        let view = engine.view().await.unwrap();
        assert_eq!(removals(&view, &all).unwrap().rows().len(), 4);
        assert_eq!(view.rows(&all).count(), 10);

        delete(&engine, all.clone()).await.unwrap();
        assert_eq!(engine.view().await.unwrap().rows(&all).count(), 0);
    }
}
