//! Range scans, one page per request.
//!
//! A page is read from an engine snapshot opened after the leadership check. The scan shares its
//! thread with Raft, so it counts the [cost](ScannedKey::cost) of all that it visits, including
//! deleted, expired and overwritten rows. That cost decides when it yields and when the page ends.
//!
//! Only one scan per store at a time may skip a long run of such rows. The others wait and then
//! start over on a new snapshot, in which they can seek past the tombstones that it has found.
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
use holdfast_common::storage::lsm::ScannedKey;
use holdfast_common::types::key::Key;

use super::check_still_leader;
use super::page::{ScanPage, VisibleSpan, resume_key};
use crate::context::StoreContext;
use crate::fsm::transactions::LockTable;
use crate::fsm::transactions::format::read_lock;
use crate::metrics::{self, Op, OpResult};
use crate::replica::Replica;
use crate::replica::write::stopping_error;
use crate::storage::corruption::Corruption;
use crate::storage::engine::{Cursor, EngineSnapshot};
use crate::storage::keys;

/// Cost between two yields.
const COST_PER_YIELD: usize = 512;

/// Cost of consecutive deleted or expired rows that a scan may skip without waiting for its turn.
const SHORT_RUN_COST: usize = 4096;

/// Cost at which a page ends, even if it is empty.
const MAX_PAGE_COST: usize = 200_000;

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
    let mut turn = None;
    loop {
        let locks = replica.shared.read().locks.clone();
        let view = replica.ctx.engine.snapshot().await;
        let view = view.map_err(|error| replica.engine_failed(error))?;
        match scan_view(replica, request, staleness_ms, &locks, view, turn.is_some()).await? {
            Some(page) => return Ok(page),
            None => turn = Some(replica.ctx.long_scan_turn.lock().await),
        }
    }
}

/// Reads one page from `view`. `locks` are the range's locks at the time the view was requested.
/// Returns `None` at a long run of deleted or expired rows, unless `has_turn` is set.
pub(crate) async fn scan_view(
    replica: &Replica,
    request: &ScanRequest,
    staleness_ms: u64,
    locks: &LockTable,
    view: EngineSnapshot,
    has_turn: bool,
) -> Result<Option<ScanResponse>, Error> {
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
    let records = Cursor::new(&view, keys::records(&visible.span), request.reverse);
    if !fill(replica, &mut page, records, has_turn).await? {
        return Ok(None);
    }
    let (mut rows, page_end) = page.finish();
    if let Some(resume) = page_end {
        visible.end_at(resume);
    }
    if locks_changed {
        stop_at_stored_lock(replica, &view, &mut visible, request.reverse).await?;
        rows.retain(|row| visible.span.contains(row.key.as_ref()));
    }
    Ok(Some(ScanResponse {
        rows,
        resume_key: visible.resume,
        staleness_ms: visible.staleness_ms,
    }))
}

/// Adds records to the page until it is full. Returns false if the scan must wait for its turn.
async fn fill(
    replica: &Replica,
    page: &mut ScanPage,
    records: Cursor,
    has_turn: bool,
) -> Result<bool, Error> {
    let (mut budget, mut run_cost) = (PageBudget::default(), 0);
    for record in records {
        let ScannedKey { key, value, cost } =
            record.map_err(|error| replica.engine_failed(error))?;
        let Some(key) = keys::user_key(&key) else {
            break;
        };
        if !budget.spend(cost).await {
            page.end_before(&key);
            break;
        }
        let rows = page.row_count();
        if let Some(stored) = value
            && !page
                .offer(key, &stored)
                .map_err(|corruption| replica.engine_failed(corruption))?
        {
            break;
        }
        run_cost = if page.row_count() > rows {
            0
        } else {
            run_cost + cost
        };
        if run_cost > SHORT_RUN_COST && !has_turn {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Ends `visible` before the first lock in `view` that blocks readers, or earlier if too many
/// released and non-blocking locks precede it.
async fn stop_at_stored_lock(
    replica: &Replica,
    view: &EngineSnapshot,
    visible: &mut VisibleSpan<'_>,
    reverse: bool,
) -> Result<(), Error> {
    let mut budget = PageBudget::default();
    for row in Cursor::new(view, keys::locks(&visible.span), reverse) {
        let ScannedKey { key, value, cost } = row.map_err(|error| replica.engine_failed(error))?;
        let key = keys::locked_key(&key).and_then(|key| Key::new(key).ok());
        let key =
            key.ok_or_else(|| replica.engine_failed(Corruption::new("lock", "invalid key")))?;
        if !budget.spend(cost).await && visible.end_at(resume_key(key.as_bytes(), reverse)) {
            break;
        }
        let Some(stored) = value else { continue };
        let lock = read_lock(stored).map_err(|corruption| replica.engine_failed(corruption))?;
        if lock.blocks_reads {
            return visible.stop_at_lock(&key, &lock);
        }
    }
    Ok(())
}

/// The work done for one page.
#[derive(Default)]
struct PageBudget {
    spent: usize,
}

impl PageBudget {
    /// Counts a visited key and yields if that is due. Returns false if the page must end before
    /// the key. That is never the case for the first key, so every page makes progress.
    async fn spend(&mut self, cost: usize) -> bool {
        let before = self.spent;
        self.spent += cost;
        if self.spent / COST_PER_YIELD > before / COST_PER_YIELD {
            tokio::task::yield_now().await;
        }
        before < MAX_PAGE_COST
    }
}
