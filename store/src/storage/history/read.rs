//! Reads of one key's history from an engine snapshot.
//!
//! A key's record holds its newest version. Each change that replaced a version left an *undo row*
//! with the old record, so the key's state at a revision is in the first undo row after it. A put
//! that creates the key leaves none. See `docs/internals/history.md`.
//!
//! * History is dropped below the store's *GC revision*. The cluster's *compact revision*, the
//!   oldest that clients may read, is normally at or above it.
//! * A change's *position* is the index of its action in its transaction.
//! * A *value row* holds a large value. The record or undo row that refers to it *owns* it.

use std::collections::HashSet;

use bytes::Bytes;
use holdfast_common::proto::history::{Change, ChangeKind, HistoryRequest, HistoryResponse};
use holdfast_common::proto::kv::Record;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::{MAX_SCAN_PAGE_BYTES, MAX_SCAN_PAGE_ROWS};
use holdfast_common::types::revision::Revision;

use super::format::{self, DISCARDED, UndoKey, UndoKind};
use crate::storage::corruption::Corruption;
use crate::storage::engine::{self, EngineSnapshot};
use crate::storage::keys;
use crate::storage::keys::RecordKey;
use crate::storage::record::Header;

/// A failed read of history.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("the history before revision {0} is compacted")]
    Compacted(Revision),
    #[error(transparent)]
    Engine(#[from] engine::Error),
}

impl From<Corruption> for ReadError {
    fn from(corruption: Corruption) -> Self {
        Self::Engine(corruption.into())
    }
}

/// Fails if `view` may lack history rows at or above `revision`.
pub(super) fn check_retained(view: &EngineSnapshot, revision: Revision) -> Result<(), ReadError> {
    if revision < view.gc_revision() {
        return Err(ReadError::Compacted(view.gc_revision()));
    }
    Ok(())
}

/// Returns the record of `key` at `revision`, with at most two lookups and one seek.
pub(crate) fn record_at(
    view: &EngineSnapshot,
    key: &[u8],
    revision: Revision,
    keys_only: bool,
) -> Result<Option<Record>, ReadError> {
    // The read needs only the undo rows after `revision`, so it may be one below the GC revision. A
    // watch that starts at the GC revision uses that to get the previous record.
    check_retained(view, revision.next())?;
    let stored = match view.get(RecordKey::new(key).as_ref())? {
        Some(newest) if Header::read(&newest)?.0.revision <= revision => Some(newest),
        _ => replaced_after(view, key, revision)?,
    };
    Ok(stored
        .map(|stored| view.load(key, stored, keys_only))
        .transpose()?)
}

/// Returns the keys of the value rows that the record and the undo rows of `key` own. Blocks.
pub(crate) fn owned_values(
    view: &EngineSnapshot,
    key: &[u8],
) -> Result<HashSet<Bytes>, engine::Error> {
    let record_key = keys::record(key);
    let record = view
        .get(&record_key)?
        .map(|stored| Ok((record_key, stored)));
    let mut owned = HashSet::new();
    for row in view
        .rows(&format::versions(key, Revision::ZERO, Revision::MAX))
        .chain(record)
    {
        let (owner, stored) = row?;
        owned.extend(format::owned_value(&owner, &stored).map(|(key, _)| key));
    }
    Ok(owned)
}

/// Returns the stored record that the key had at `revision`, if a later change has replaced it.
pub(super) fn replaced_after(
    view: &EngineSnapshot,
    key: &[u8],
    revision: Revision,
) -> Result<Option<Bytes>, ReadError> {
    let later = format::versions(key, revision.next(), Revision::MAX);
    let Some((undo_key, value)) = view.rows(&later).next().transpose()? else {
        return Ok(None);
    };
    match previous(&undo_key, value)? {
        // If the replaced record is newer than `revision`, the key was absent at `revision`. A
        // later put created it, and that left no undo row.
        Some(stored) if Header::read(&stored)?.0.revision <= revision => Ok(Some(stored)),
        _ => Ok(None),
    }
}

/// Returns the stored record in an undo row, or `None` if the key was absent.
pub(super) fn previous(undo_key: &[u8], value: Bytes) -> Result<Option<Bytes>, ReadError> {
    // The old record was not stored because the disk was almost full, or a manual compaction has
    // erased it. The key is then readable only after this change.
    if value == DISCARDED {
        return Err(ReadError::Compacted(
            UndoKey::decode(undo_key)?.revision.next(),
        ));
    }
    Ok((!value.is_empty()).then_some(value))
}

/// Copies a record's value, so that it does not pin its SST block.
pub(super) fn detach(record: Record) -> Record {
    Record {
        value: Bytes::copy_from_slice(&record.value),
        ..record
    }
}

/// Returns the change that an undo row reverts, without the previous record.
pub(super) fn read_change(
    view: &EngineSnapshot,
    undo_key: &[u8],
    keys_only: bool,
) -> Result<Change, ReadError> {
    let UndoKey {
        key,
        revision,
        position,
        kind,
    } = UndoKey::decode(undo_key)?;
    let kind = match kind {
        UndoKind::Delete => ChangeKind::Deleted,
        UndoKind::Expire => ChangeKind::Expired,
        // The record is missing only while its replica is being destroyed.
        UndoKind::Put => match record_at(view, key.as_bytes(), revision, keys_only)? {
            Some(record) => ChangeKind::Put(detach(record)),
            None => return Err(ReadError::Compacted(revision.next())),
        },
    };
    Ok(Change {
        key,
        revision,
        position,
        kind,
        previous: None,
    })
}

/// Returns the last change of `key` at or before `last`. If the key exists at `last`, that is the
/// put of its record, even one from before `compact`. A record does not store its position, so that
/// is 0. Otherwise it is the key's last deletion from `compact` on, if there is one.
fn last_change(
    view: &EngineSnapshot,
    key: &Key,
    compact: Revision,
    last: Revision,
) -> Result<Option<Change>, ReadError> {
    if let Some(record) = record_at(view, key.as_bytes(), last, false)? {
        return Ok(Some(Change {
            key: key.clone(),
            revision: record.revision,
            position: 0,
            kind: ChangeKind::Put(detach(record)),
            previous: None,
        }));
    }
    let row = view
        .rows(&format::versions(key.as_bytes(), compact, last))
        .next_back();
    row.map(|row| read_change(view, &row?.0, false)).transpose()
}

/// Returns one page of a key's versions, newest first. Blocks.
pub(crate) fn key_history(
    view: &EngineSnapshot,
    request: &HistoryRequest,
) -> Result<HistoryResponse, ReadError> {
    let compact = request.compact;
    check_retained(view, compact)?;
    if request.through < compact {
        return Err(ReadError::Compacted(compact));
    }

    let limit = (request.limit as usize).clamp(1, MAX_SCAN_PAGE_ROWS);
    let max_bytes = (request.max_bytes as usize).clamp(1, MAX_SCAN_PAGE_BYTES);
    let mut changes = Vec::new();
    let mut bytes = 0;
    let mut resume = None;
    let mut through = Some(request.through);
    while let Some(last) = through
        && let Some(change) = last_change(view, &request.key, compact, last)?
    {
        // A change at or below the compact revision is the oldest that can be returned.
        through = (change.revision > compact).then(|| change.revision.previous());
        if changes.len() >= limit || bytes >= max_bytes {
            // The oldest put may precede `compact`, where a request would be rejected.
            resume = Some(change.revision.max(compact));
            break;
        }
        bytes += change.size();
        changes.push(change);
    }
    debug_assert!(changes.is_sorted_by(|a, b| a.revision > b.revision));
    Ok(HistoryResponse { changes, resume })
}
