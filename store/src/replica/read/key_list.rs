//! Lists the current keys of a span or of a lease, so that a router can delete them
//! (`docs/internals/leases.md`).

use std::sync::Arc;

use bytes::Bytes;
use holdfast_common::env::table_limit;
use holdfast_common::proto::kv::{Error, KeysRequest, KeysResponse};
use holdfast_common::proto::txn::LockInfo;
use holdfast_common::rpc::Reply;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::{MAX_ENTRY_BYTES, MAX_ENTRY_WRITES};
use holdfast_common::types::revision::Revision;
use holdfast_lsm::BYTES_PER_COST;

use super::history::{read_blocking, spawn_read};
use crate::fsm::transactions::LockTable;
use crate::replica::Replica;
use crate::storage::corruption::Corruption;
use crate::storage::engine::{Cursor, EngineSnapshot};
use crate::storage::history::ReadError;
use crate::storage::keys::{self, RecordKey};
use crate::storage::record::StoredRecord;
use crate::storage::record_index::LEASE_INDEX;

/// Scan cost at which a page ends: this many tombstones, or 8 MiB of records.
const MAX_COST: usize = 16_384;

/// Maximum number of locks that one request waits for. The router then sends it again.
const MAX_LOCK_WAITS: usize = 3;

/// Starts serving a request.
pub(crate) fn start(replica: Arc<Replica>, request: KeysRequest, reply: Reply) {
    spawn_read(reply, async move { list(&replica, &request).await });
}

/// Lists one page. If `request.wait_for` is set, first waits for the writes and transactions up to
/// that revision that may attach a key to the lease or change a listed key.
pub(crate) async fn list(
    replica: &Arc<Replica>,
    request: &KeysRequest,
) -> Result<KeysResponse, Error> {
    // A put that got its revision before the lease ended may not be applied yet.
    let term = replica.term();
    let revision = request.wait_for.unwrap_or(Revision::ZERO);
    replica
        .wait_for_batches(request.target, &request.span, revision)
        .await?;

    let mut waits = 0;
    loop {
        // A transaction replaces its lock with a record. Take the locks before reading the records,
        // so that a key that changes in between is seen in at least one of them.
        let locks = replica.shared.read().locks.clone();
        let page = first_page(replica, &request.span, request.lease).await?;
        // The range may have split while the page was read.
        replica.admit_span(request.target, &request.span)?;

        match blocking_lock(&locks, request, &page) {
            None => return Ok(page),
            Some(lock) if waits == MAX_LOCK_WAITS => return Err(Error::Locked(lock)),
            Some(lock) => replica.wait_for_release(term, lock).await?,
        }
        waits += 1;
    }
}

/// Lists the first of the applied keys in `span`, or of those of `lease`.
pub(crate) async fn first_page(
    replica: &Replica,
    span: &Span,
    lease: LeaseId,
) -> Result<KeysResponse, Error> {
    let owned = span.clone();
    read_blocking(replica, span, move |view| read_page(view, &owned, lease)).await
}

/// Returns a lock whose transaction may attach a key to the lease, or that the deletion of `page`
/// would have to wait for. Other locks do not delay the end of a lease.
fn blocking_lock(
    locks: &LockTable,
    request: &KeysRequest,
    page: &KeysResponse,
) -> Option<Box<LockInfo>> {
    let revision = request.wait_for.filter(|_| !locks.is_empty())?;
    let writers = locks.blocking_reads(&request.span);
    let attaching = writers.filter(|(_, lock)| lock.leases.may_include(request.lease));

    let listed = page.lock_spans();
    let mut all = attaching.chain(listed.iter().flat_map(|span| locks.overlapping(span)));
    let (key, lock) = all.find(|(_, lock)| lock.revision < revision)?;
    Some(lock.holder(key))
}

/// Reads the first keys of `span` from the records, or from the lease index. Blocks.
fn read_page(
    view: &EngineSnapshot,
    span: &Span,
    lease: LeaseId,
) -> Result<KeysResponse, ReadError> {
    let interval = if lease.is_some() {
        LEASE_INDEX.rows(lease.0, span)
    } else {
        keys::records(span)
    };
    let prefix_len = interval.start.len() - span.start().len();
    let max_keys = table_limit(MAX_ENTRY_WRITES, 2);

    let mut page = KeysResponse::default();
    let mut cost = 0;
    let mut key_bytes = 0;
    for row in Cursor::new(view, interval, false) {
        let mut row = row?;
        let key = Bytes::copy_from_slice(row.key.get(prefix_len..).unwrap_or_default());
        if cost >= MAX_COST || key_bytes >= MAX_ENTRY_BYTES / 4 || page.keys.len() >= max_keys {
            page.resume_key = Some(key);
            break;
        }

        // A row of the lease index only names the key. The revision and size are in its record.
        if lease.is_some() && row.value.is_some() {
            row.value = view.get(RecordKey::new(&key).as_ref())?;
        }
        cost += row.cost;
        if let Some(stored) = row.value {
            // The page returns no values, but one Raft entry must be able to delete all of its
            // keys. So the sizes of their values count toward the limit too.
            let stored = StoredRecord::decode(stored)?;
            cost += stored.value_len() / BYTES_PER_COST;
            key_bytes += key.len();
            let key =
                Key::new(key).map_err(|error| Corruption::new("record key", error.to_string()))?;
            page.keys.push((key, stored.header.revision));
        }
    }
    Ok(page)
}
