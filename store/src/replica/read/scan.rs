//! Range scans, one page per request.
//!
//! A page is read from an engine snapshot opened after the leadership check. The task yields
//! periodically, so that a large page does not block other work on its thread.
//!
//! A page ends before the first key that a transaction has write-locked in that snapshot. It is
//! therefore a point-in-time view that includes every committed transaction in full. The locked
//! keys are usually known from memory. If locks changed while the snapshot was being opened, they
//! are read from the snapshot instead, and only within the page's span, because each released lock
//! may have left a tombstone that takes time to skip.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::proto;
use holdfast_common::proto::kv::{Error, Row, ScanRequest, ScanResponse};
use holdfast_common::rpc::Reply;
use holdfast_common::types::key::Key;

use super::check_still_leader;
use super::page::{ScanPage, VisibleSpan};
use crate::context::StoreContext;
use crate::fsm::transactions::format::read_lock;
use crate::fsm::transactions::{Lock, LockTable};
use crate::metrics::{self, Op, OpResult};
use crate::replica::Replica;
use crate::replica::write::stopping_error;
use crate::storage::corruption::Corruption;
use crate::storage::engine::{EngineSnapshot, RowIter};
use crate::storage::keys;

/// Number of rows read between yields.
const ROWS_PER_YIELD: usize = 512;

/// Starts serving a scan on a replica that holds its lease now or is `staleness_ms` behind.
pub(crate) fn start(replica: &Arc<Replica>, request: ScanRequest, staleness_ms: u64, reply: Reply) {
    let replica = replica.clone();
    tokio::spawn(async move {
        reply.wait_for_capacity().await;
        let started = clock::now();
        let result = scan(&replica, &request, staleness_ms).await;
        match &result {
            Ok(response) => {
                metrics::record_ops(Op::Scan, OpResult::Ok, 1);
                metrics::record_op_duration(Op::Scan, started.elapsed());
                record_load(&replica, &request, response);
            }
            Err(error) => metrics::record_ops(Op::Scan, OpResult::from_error(error), 1),
        }
        // Other responses may have filled the send buffer meanwhile, and a page can contain a large
        // value.
        reply.wait_for_capacity().await;
        reply.send(proto::encode(&result));
    });
}

/// Records the load for the keys on the page rather than for the whole requested span.
fn record_load(replica: &Replica, request: &ScanRequest, response: &ScanResponse) {
    let keys = |row: Option<&Row>| {
        row.map_or(request.span.start().clone(), |row| {
            row.key.as_bytes().clone()
        })
    };
    let (one, other) = (keys(response.rows.first()), keys(response.rows.last()));
    let sizes = response.rows.iter();
    let bytes = sizes.map(|row| row.key.as_bytes().len() + row.record.value.len());
    replica.load.record_read(
        one.as_ref().min(&other),
        one.as_ref().max(&other),
        bytes.sum(),
    );
}

/// Reads one page. The leadership check may have happened earlier and is repeated.
pub(crate) async fn scan(
    replica: &Replica,
    request: &ScanRequest,
    staleness_ms: u64,
) -> Result<ScanResponse, Error> {
    let locks = replica.shared.read().locks.clone();
    let view = replica.ctx.engine.snapshot().await;
    let view = view.map_err(|error| replica.engine_failed(error))?;
    scan_view(replica, request, staleness_ms, &locks, view).await
}

/// Reads one page from `view`. `locks` are the range's locks at the time the view was requested.
pub(crate) async fn scan_view(
    replica: &Replica,
    request: &ScanRequest,
    staleness_ms: u64,
    locks: &LockTable,
    view: EngineSnapshot,
) -> Result<ScanResponse, Error> {
    // A stopped replica's rows may have been deleted.
    if replica.is_stopped() {
        return Err(stopping_error());
    }
    // Check after opening the view, to catch any earlier change of bounds.
    let last_revision_ms = replica.admit_span(request.target, &request.span)?;
    check_still_leader(replica, request.consistency)?;
    // If the locks are unchanged, they match the view, except for an entry that is just being
    // published. That is safe: the locks it takes are not yet acknowledged, so their transaction
    // commits later, and the locks it releases only block a moment longer.
    let locks_changed = !replica.shared.read().locks.ptr_eq(locks);
    let mut visible = VisibleSpan::whole(request, staleness_ms);
    if let Some((key, lock)) = locks.first_blocking_read(&request.span, request.reverse) {
        visible.stop_at_lock(key, lock)?;
    }
    let mut page = ScanPage::new(request, StoreContext::expiry_now_ms(last_revision_ms));
    let rows = view.rows(&keys::records(&visible.span));
    fill(replica, &mut page, rows, request.reverse).await?;
    let (mut rows, page_end) = page.finish();
    if let Some(resume) = page_end {
        visible.end_at(resume);
    }
    if locks_changed {
        let locks = view.rows(&keys::locks(&visible.span));
        if let Some((key, lock)) = first_blocking_lock(replica, locks, request.reverse).await? {
            visible.stop_at_lock(&key, &lock)?;
            rows.retain(|row| visible.span.contains(row.key.as_ref()));
        }
    }
    Ok(ScanResponse {
        rows,
        resume_key: visible.resume,
        staleness_ms: visible.staleness_ms,
    })
}

/// Adds records to the page until it is full.
async fn fill(
    replica: &Replica,
    page: &mut ScanPage,
    mut records: RowIter,
    reverse: bool,
) -> Result<(), Error> {
    for visited in 1.. {
        let Some(row) = next(&mut records, reverse) else {
            break;
        };
        let (key, stored) = row.map_err(|error| replica.engine_failed(error))?;
        let Some(key) = keys::user_key(&key) else {
            break;
        };
        if !page
            .offer(key, &stored)
            .map_err(|corruption| replica.engine_failed(corruption))?
        {
            break;
        }
        if visited % ROWS_PER_YIELD == 0 {
            tokio::task::yield_now().await;
        }
    }
    Ok(())
}

/// Returns the first lock that blocks readers. Many non-blocking locks may precede it.
async fn first_blocking_lock(
    replica: &Replica,
    mut locks: RowIter,
    reverse: bool,
) -> Result<Option<(Key, Lock)>, Error> {
    for visited in 1.. {
        let Some(row) = next(&mut locks, reverse) else {
            break;
        };
        let (key, stored) = row.map_err(|error| replica.engine_failed(error))?;
        let lock = read_lock(stored).map_err(|corruption| replica.engine_failed(corruption))?;
        if lock.blocks_reads {
            let key = keys::locked_key(&key).and_then(|key| Key::new(key).ok());
            let key =
                key.ok_or_else(|| replica.engine_failed(Corruption::new("lock", "invalid key")))?;
            return Ok(Some((key, lock)));
        }
        if visited % ROWS_PER_YIELD == 0 {
            tokio::task::yield_now().await;
        }
    }
    Ok(None)
}

fn next(rows: &mut RowIter, reverse: bool) -> Option<<RowIter as Iterator>::Item> {
    if reverse {
        rows.next_back()
    } else {
        rows.next()
    }
}
