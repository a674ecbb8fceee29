//! Scans the batches of a WAL file and classifies an invalid tail as a torn write or as corruption.
//!
//! A *torn* batch was never synced, so nothing in it was acknowledged. A *corrupt* one was synced
//! and damaged later. Both look the same, so the scan searches the rest of the file for a valid
//! batch whose `SequenceMarker` shows that the invalid one had been durable.

use std::fs::File;
use std::io;

use super::ack_file::AckFileContents;
use super::batch::{self, BatchReadError, WalBatch};
use super::cursor::FileCursor;
use super::marker::SequenceMarker;

/// Read budget of the search for later batches, as a multiple of the file length. Values can be
/// crafted to look like batches. When the budget runs out, the search reports corruption, unless
/// all acknowledged batches have been read.
const MAX_SEARCH_FACTOR: u64 = 8;

/// Checks that each batch continues the sequence of the batches before it.
#[derive(Debug, Default)]
pub(super) struct SequenceValidator {
    last_seqno: Option<u64>,
    last_batch: Option<u64>,
    ack_state: AckFileContents,
}

/// Result of scanning one WAL file.
#[derive(Debug)]
pub(super) enum ScanResult {
    /// The file holds only valid batches, possibly followed by zeroes.
    Clean,
    /// The data from `offset` onwards never became durable.
    Torn { offset: u64 },
    /// The batch at `offset` was durable but is invalid.
    Corrupt { offset: u64, reason: String },
}

impl SequenceValidator {
    pub(super) fn new(ack_state: AckFileContents) -> Self {
        Self {
            ack_state,
            ..Self::default()
        }
    }

    /// Validates the next batch and advances past it.
    fn advance(&mut self, batch: &WalBatch) -> Result<(), &'static str> {
        if self.last_seqno.is_some_and(|last| batch.seqno <= last) {
            return Err("sequence number is not greater than the previous one");
        }
        if let Some(marker) = batch.marker {
            if !marker.allows_seqno(batch.seqno) {
                return Err("sequence number does not match the batch's sequence marker");
            }
            if self
                .last_batch
                .is_some_and(|last| last.checked_add(1) != Some(marker.batch_number))
            {
                return Err("the previous batch is missing");
            }
            self.last_batch = Some(marker.batch_number);
        } else if self.last_batch.is_some() {
            return Err("batch has no sequence marker");
        }
        self.last_seqno = Some(batch.seqno);
        Ok(())
    }

    /// Returns true if the last acknowledged batch is known and has been read.
    fn has_all_acknowledged(&self) -> bool {
        let acknowledged = self.ack_state.batch_number;
        acknowledged.is_some_and(|acknowledged| self.last_batch.unwrap_or(0) >= acknowledged)
    }

    /// Returns true if `later_batch`, a valid batch found *after* an invalid one, proves that the
    /// invalid one had been durable.
    fn proves_durable(&self, later_batch: &WalBatch) -> bool {
        let durable = later_batch
            .marker
            .and_then(|marker| self.known_durable(&marker));
        Some(later_batch.seqno) > self.last_seqno && durable > Some(self.last_batch.unwrap_or(0))
    }

    /// Returns the last batch that was durable when `marker` was written, or `None` if the marker
    /// is not from this database. If the secret is lost, none of the database's own markers pass.
    fn known_durable(&self, marker: &SequenceMarker) -> Option<u64> {
        marker.unmask_durable(self.ack_state.secret.unwrap_or(0))
    }
}

/// Scans a WAL file. Only the active file may end in a torn batch, because fjall syncs a file
/// before it starts the next.
pub(super) fn scan(
    file: &File,
    validator: &mut SequenceValidator,
    is_active: bool,
) -> io::Result<ScanResult> {
    let mut cursor = FileCursor::new(file)?;
    loop {
        let offset = cursor.position();
        let corrupt = |reason| Ok(ScanResult::Corrupt { offset, reason });
        let reason = match batch::read(&mut cursor) {
            Ok(batch) => match validator.advance(&batch) {
                Ok(()) => continue,
                Err(reason) => return corrupt(reason.to_owned()),
            },
            Err(BatchReadError::Invalid(reason)) => reason,
            Err(BatchReadError::Io(error)) => return Err(error),
        };

        // WAL files may be padded with zeroes, which mark a clean end.
        cursor.seek(offset);
        if !cursor.find(|byte| byte != 0)? {
            return Ok(ScanResult::Clean);
        }
        if !is_active {
            return corrupt(format!("{reason}; this WAL file was already synced"));
        }

        // A crash can also leave valid batches after a torn one. The invalid batch is corrupt only
        // if one of them was written after its fsync.
        return match find_durability_evidence(&mut cursor, offset, validator)? {
            Some(evidence) => corrupt(format!("{reason}; {evidence}")),
            None => Ok(ScanResult::Torn { offset }),
        };
    }
}

/// Returns true if the file has never been written to.
pub(super) fn is_all_zeroes(file: &File) -> io::Result<bool> {
    Ok(!FileCursor::new(file)?.find(|byte| byte != 0)?)
}

/// Searches after the invalid batch at `invalid_offset` for a valid batch which proves that it had
/// been durable. Returns a description of the evidence.
fn find_durability_evidence(
    cursor: &mut FileCursor<'_>,
    invalid_offset: u64,
    validator: &SequenceValidator,
) -> io::Result<Option<String>> {
    let mut budget = cursor.len().saturating_mul(MAX_SEARCH_FACTOR);
    cursor.seek(invalid_offset + 1);

    // The invalid batch's length is unknown, so try every byte that could be a start tag.
    while cursor.find(|byte| byte == 1)? {
        let candidate = cursor.position();
        if batch::looks_like_start(cursor)? {
            cursor.seek(candidate);
            match batch::read(cursor) {
                Ok(later_batch) if validator.proves_durable(&later_batch) => {
                    return Ok(Some(format!(
                        "a later batch at byte {candidate} proves that this one was durable"
                    )));
                }
                Ok(later_batch) => {
                    cursor.seek(later_batch.end);
                    continue;
                }
                Err(BatchReadError::Invalid(_)) => {
                    budget = budget.saturating_sub(cursor.position() - candidate)
                }
                Err(BatchReadError::Io(error)) => return Err(error),
            }

            if budget == 0 {
                if validator.has_all_acknowledged() {
                    return Ok(None);
                }
                return Ok(Some(
                    "search limit reached: too much of the remaining data resembles batches"
                        .to_owned(),
                ));
            }
        }
        cursor.seek(candidate + 1);
    }
    Ok(None)
}
