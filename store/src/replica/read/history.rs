//! Reads of a replica's [`history`]: a key at a revision, a key's versions,
//! and the changes to a span.
//!
//! Old versions are read from an engine snapshot. A split or a merge can change the range during a
//! read, so each read checks the span in the snapshot's own *range row*, which holds the replica's
//! applied state. The store may have dropped the history below its *GC revision*.

use std::ops::Range;
use std::sync::Arc;

use holdfast_common::env::blocking;
use holdfast_common::proto::feed::{FeedCursor, FeedPage, Projection};
use holdfast_common::proto::history::{HistoryRequest, HistoryResponse};
use holdfast_common::proto::kv::{Error, Record};
use holdfast_common::proto::timing::StoreTiming;
use holdfast_common::rpc::Reply;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;
use serde::Serialize;

use crate::fsm::range_row::RangeRow;
use crate::metrics::{METRICS, Op, OpResult};
use crate::replica::Replica;
use crate::replica::write::stopping_error;
use crate::storage::engine::EngineSnapshot;
use crate::storage::history::{self, ReadError};
use crate::storage::keys::{self, RecordKey};
use crate::storage::record::StoredRecord;

/// Returns the record of `key` at `revision`. The caller must have waited for the writes up to that
/// revision, and must check the range's bounds afterwards.
pub(crate) async fn get_at(
    replica: &Replica,
    key: &Key,
    revision: Revision,
    keys_only: bool,
) -> Result<Option<Record>, Error> {
    let engine = &replica.ctx.engine;

    // Reading at `revision` means undoing the later changes, so the history must be complete from
    // the next revision on.
    if revision.next() < engine.gc_revision() {
        return Err(Error::Compacted(engine.gc_revision()));
    }

    // If the key has not changed since `revision`, its newest record is the result. That saves an
    // engine snapshot, which would force the engine to commit its buffered writes.
    if let Some(record) = record_if_unchanged(replica, key, revision, keys_only)? {
        return Ok(Some(record));
    }

    let span = Span::single(key);
    let key = key.clone();
    let read =
        move |view: &EngineSnapshot| history::record_at(view, key.as_bytes(), revision, keys_only);
    // While the engine's lookups wait for the disk, a read on this thread would stall other ranges.
    // History rows are not prefetched, so use a blocking thread.
    if engine.is_slow() {
        return read_blocking(replica, &span, read).await;
    }
    let view = open_view(replica).await?;
    range_row(replica, &view, |owned| owned.covers(&span))?;
    read(&view).map_err(|error| read_failed(replica, error))
}

/// Returns the newest record of `key` if it was written by `revision`. Opens no engine snapshot.
pub(super) fn record_if_unchanged(
    replica: &Replica,
    key: &Key,
    revision: Revision,
    keys_only: bool,
) -> Result<Option<Record>, Error> {
    let engine = &replica.ctx.engine;
    let row = RecordKey::new(key.as_bytes());
    let get = || {
        engine
            .get(row.as_ref())
            .map_err(|error| replica.engine_failed(error))
    };
    let Some(stored) = get()? else {
        return Ok(None);
    };
    let stored = StoredRecord::decode(stored).map_err(|error| replica.engine_failed(error))?;
    if stored.header.revision > revision {
        return Ok(None);
    }
    if keys_only {
        return Ok(Some(stored.without_value()));
    }

    let load = || stored.load(key.as_bytes(), |row| engine.get(row));
    if let Ok(record) = load() {
        return Ok(Some(record));
    }

    // A large value is in a row of its own, and loading it has failed. The lookups of the record
    // and the value are not atomic: a commit or a snapshot installation may have been adding or
    // deleting both rows. Only a second failure between two reads of the same record is corruption.
    let check_unchanged = || {
        if get()? == Some(stored.disk_form()) {
            Ok(())
        } else {
            Err(Error::NotReady(
                "the record changed during the read".to_owned(),
            ))
        }
    };
    check_unchanged()?;
    let record = load();
    check_unchanged()?;
    record
        .map(Some)
        .map_err(|error| replica.engine_failed(error))
}

/// Returns one page of [`history::changes`], under the same conditions as [`get_at`].
pub(crate) async fn changes(
    replica: &Replica,
    span: &Span,
    Range { start, end }: Range<FeedCursor>,
    max_bytes: usize,
    projection: Projection,
) -> Result<FeedPage, Error> {
    // The replica has no change after its last applied revision, so read only that far. The caller
    // has waited for all writes up to `end`, so a page that gets there is complete up to `end`.
    let applied = FeedCursor::after(replica.shared.read().last_revision);
    if applied <= start {
        return Ok(FeedPage::empty(end));
    }
    let owned = span.clone();
    let interval = start..applied.clone().min(end.clone());
    let read = move |view: &EngineSnapshot| {
        history::changes(view, &owned, interval, max_bytes, projection)
    };
    let mut page = read_blocking(replica, span, read).await?;
    if page.end == applied {
        page.end = end;
    }
    Ok(page)
}

/// Starts serving a request for a key's versions.
pub(crate) fn start(replica: Arc<Replica>, request: HistoryRequest, reply: Reply) {
    spawn_read(reply, async move { key_history(&replica, request).await });
}

async fn key_history(
    replica: &Arc<Replica>,
    request: HistoryRequest,
) -> Result<HistoryResponse, Error> {
    let span = Span::single(&request.key);
    replica
        .resolve(request.target, &span, request.through)
        .await?;
    read_blocking(replica, &span, move |view| {
        history::key_history(view, &request)
    })
    .await
}

/// Runs `read` on a new task, and sends its result. It counts as a scan in the metrics.
pub(super) fn spawn_read<T: Serialize + Send>(
    reply: Reply,
    read: impl Future<Output = Result<T, Error>> + Send + 'static,
) {
    tokio::spawn(async move {
        reply.wait_for_capacity().await;
        let result = read.await;
        let outcome = result
            .as_ref()
            .map_or_else(OpResult::from_error, |_| OpResult::Ok);
        METRICS.ops[Op::Scan][outcome].increment(1);

        reply.wait_for_capacity().await;
        let timing = StoreTiming::scan(reply.arrived());
        reply.send(timing.encode_after(&result));
    });
}

/// Runs `read` on a blocking thread, with an engine snapshot in which the replica owns `span`.
pub(super) async fn read_blocking<T: Send + 'static>(
    replica: &Replica,
    span: &Span,
    read: impl FnOnce(&EngineSnapshot) -> Result<T, ReadError> + Send + 'static,
) -> Result<T, Error> {
    let permit = replica.ctx.history_reads.clone().acquire_owned().await;
    let view = open_view(replica).await?;
    range_row(replica, &view, |owned| owned.covers(span))?;
    let result = blocking::run(move || {
        // The read continues even if the caller is dropped.
        let _permit = permit;
        read(&view)
    });
    result
        .await
        .map_err(|_| stopping_error())?
        .map_err(|error| read_failed(replica, error))
}

/// Opens an engine snapshot. Fails if the replica has stopped, because its rows may be deleted.
pub(super) async fn open_view(replica: &Replica) -> Result<EngineSnapshot, Error> {
    let view = replica.ctx.engine.snapshot().await;
    if replica.is_stopped() {
        return Err(stopping_error());
    }
    view.map_err(|error| replica.engine_failed(error))
}

/// Returns the replica's range row in `view`, which can be ahead of the replica's state in memory.
/// Fails unless `has_keys` accepts its span.
pub(super) fn range_row(
    replica: &Replica,
    view: &EngineSnapshot,
    has_keys: impl FnOnce(&Span) -> bool,
) -> Result<RangeRow, Error> {
    let stored = view.get(&keys::range_row(replica.range));
    let row = stored.and_then(|stored| Ok(stored.map(RangeRow::decode).transpose()?));
    row.map_err(|error| replica.engine_failed(error))?
        .filter(|row| has_keys(&row.span))
        .ok_or_else(|| Error::NotReady("the range's bounds changed during the read".to_owned()))
}

/// Converts an error for the requester. An engine error also stops the store.
pub(super) fn read_failed(replica: &Replica, error: ReadError) -> Error {
    match error {
        ReadError::Compacted(revision) => Error::Compacted(revision),
        ReadError::Engine(error) => replica.engine_failed(error),
    }
}
