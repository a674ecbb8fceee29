//! Serves reads from an export snapshot, which is an engine snapshot plus the ranges that it
//! covers.

use holdfast_common::proto::export_snapshot::{ExportPage, ExportSnapshotError};
use holdfast_common::proto::txn::{SecondaryActions, TxnId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::MAX_SCAN_PAGE_BYTES;

use crate::fsm::transactions::format::{read_decision, read_lock};
use crate::replica::read::page::ScanPage;
use crate::storage::corruption::Corruption;
use crate::storage::engine::{Engine, EngineSnapshot, Error};
use crate::storage::keys;

/// Page bytes charged for a lock, on top of its key and anchor. For each lock the reader also loads
/// the transaction's remaining writes into memory, so a page must have few locks.
const LOCK_BYTES: usize = MAX_SCAN_PAGE_BYTES / 16;

/// A range that was paused when the snapshot was captured.
pub(super) struct ExportRange {
    /// The range's key span.
    pub(super) span: Span,
    /// Time at which record expiry is evaluated, in milliseconds since the Unix epoch.
    pub(super) now_ms: u64,
}

/// One store's part of an export snapshot. Its reads hit the disk and must run on a blocking
/// thread.
pub(super) struct CapturedSnapshot {
    engine: Engine,
    snapshot: EngineSnapshot,
    /// Sorted by key.
    ranges: Vec<ExportRange>,
}

impl CapturedSnapshot {
    /// `ranges` must be sorted by key.
    pub(super) fn new(engine: Engine, snapshot: EngineSnapshot, ranges: Vec<ExportRange>) -> Self {
        Self {
            engine,
            snapshot,
            ranges,
        }
    }

    /// Reads one page of `requested`. A page never extends past the range in which it starts.
    ///
    /// # Errors
    /// Fails if the span does not start in a captured range, or if the store has failed.
    pub(super) fn scan_page(
        &self,
        requested: &Span,
        max_bytes: u32,
    ) -> Result<ExportPage, ExportSnapshotError> {
        let range = self.range_for_key(requested.start())?;
        let span = range
            .span
            .intersection(requested)
            .ok_or_else(outside_snapshot)?;
        let result = self.fill_page(&span, ScanPage::with_max_bytes(max_bytes, range.now_ms));
        let mut page = result.map_err(|error| self.fail(error))?;
        if page.resume_key.is_none() && span.end() != requested.end() {
            page.resume_key = Some(span.end().clone());
        }
        Ok(page)
    }

    /// Returns a committed transaction's remaining writes. A decision is kept from the commit until
    /// every key is finalized, unless there was nothing left to write. So if there is none, a key
    /// that was still locked in the snapshot already has its final record.
    ///
    /// # Errors
    /// Fails if the anchor is not in a captured range, or if the store has failed.
    pub(super) fn remaining_writes(
        &self,
        anchor: &Key,
        txn: TxnId,
    ) -> Result<Option<SecondaryActions>, ExportSnapshotError> {
        self.range_for_key(anchor.as_bytes())?;
        let decision = self.snapshot.get(&keys::decision(anchor.as_bytes(), txn));
        let Some(row) = decision.map_err(|error| self.fail(error))? else {
            return Ok(None);
        };
        let (_, actions) = read_decision(row).map_err(|corruption| self.fail(corruption.into()))?;
        Ok(Some(SecondaryActions { actions }))
    }

    /// Returns the range that contains `key`. An empty key means the start of the key space.
    fn range_for_key(&self, key: &[u8]) -> Result<&ExportRange, ExportSnapshotError> {
        let end = self
            .ranges
            .partition_point(|range| range.span.start()[..] <= *key);
        let range = end.checked_sub(1).and_then(|index| self.ranges.get(index));
        range
            .filter(|range| range.span.contains(key))
            .ok_or_else(outside_snapshot)
    }

    /// Fills a page with rows of `span`, and with the read-blocking locks up to the page's end. A
    /// locked key may have no row.
    fn fill_page(&self, span: &Span, mut page: ScanPage) -> Result<ExportPage, Error> {
        for row in self.snapshot.rows(&keys::records(span)) {
            let (key, stored) = row?;
            let Some(key) = keys::user_key(&key) else {
                break;
            };
            if !page.offer(key, &stored)? {
                break;
            }
        }
        let (mut rows, mut resume) = page.finish();
        let mut lock_interval = keys::locks(span);
        if let Some(resume) = &resume {
            lock_interval.end = keys::lock(resume);
        }
        let (mut locked, mut bytes) = (Vec::new(), 0);
        for row in self.snapshot.rows(&lock_interval) {
            let (key, stored) = row?;
            let lock = read_lock(stored)?;
            if !lock.blocks_reads {
                continue;
            }
            let key = keys::locked_key(&key).and_then(|key| Key::new(key).ok());
            let key = key.ok_or_else(|| Corruption::new("lock", "invalid key"))?;
            if bytes >= MAX_SCAN_PAGE_BYTES {
                rows.retain(|row| row.key < key);
                resume = Some(key.into_bytes());
                break;
            }
            bytes += key.as_bytes().len() + lock.anchor.as_bytes().len() + LOCK_BYTES;
            locked.push(*lock.holder(&key));
        }
        Ok(ExportPage {
            rows,
            locks: locked,
            resume_key: resume,
        })
    }

    /// Marks the engine as failed, which stops the store and ends the export snapshot.
    fn fail(&self, error: Error) -> ExportSnapshotError {
        self.engine.report_failure(error);
        ExportSnapshotError::NotFound
    }
}

fn outside_snapshot() -> ExportSnapshotError {
    ExportSnapshotError::Invalid(
        "the key is outside this store's part of the export snapshot".to_owned(),
    )
}
