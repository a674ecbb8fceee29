//! Range scans, one page per request.
//!
//! A page is read from an engine snapshot opened after the leadership check. The scan shares its
//! thread with Raft, so it counts the [cost](ScannedKey::cost) of all that it visits, including
//! deleted and overwritten rows. That cost decides when it yields and when the page ends.
//!
//! Only one scan per store at a time may skip a long run of such rows. The others wait and then
//! start over on a new snapshot, in which they can seek past the tombstones that it has found.
//!
//! A snapshot scan first waits for the batches of writes that are not applied yet but may have
//! revisions up to its own. Its page ends before the first key that a transaction has locked and
//! may still write at such a revision. If the page would be empty, the scan waits for that lock. A
//! stale scan ignores locks, and reports unknown staleness if its span has any.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::proto::kv::{
    Consistency, CountRequest, CountResponse, Error, Row, ScanRequest, ScanResponse,
};
use holdfast_common::proto::timing::StoreTiming;
use holdfast_common::rpc::Reply;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use holdfast_lsm::ScannedKey;

use super::count;
use super::history::{open_view, range_row, read_failed};
use super::page::{ScanPage, span_before};
use super::stale::UNKNOWN_STALENESS_MS;
use crate::metrics::{METRICS, Op, OpResult};
use crate::replica::Replica;
use crate::storage::engine::{EngineSnapshot, ValueReader};
use crate::storage::history::{DeletedKeys, ReadError, RevisionCursor};

/// Cost between two yields.
const COST_PER_YIELD: usize = 512;

/// Cost of consecutive absent keys that a scan may skip without holding `long_scan_mutex`.
const SHORT_RUN_COST: usize = 4096;

/// Cost at which a page ends, even if it is empty.
const MAX_PAGE_COST: usize = 200_000;

/// Maximum wait for a permit from `scan_cursors`, which limits the scans that run at once. It keeps
/// the queue from filling with scans that have timed out.
const CURSOR_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum time for `count_rest`. The page stays in memory while that waits behind other counts.
const COUNT_TIMEOUT: Duration = Duration::from_millis(50);

/// Starts serving a scan.
pub(crate) fn start(replica: Arc<Replica>, mut request: ScanRequest, reply: Reply) {
    tokio::spawn(async move {
        let staleness_ms = match request.consistency {
            Consistency::Stale => super::staleness_ms(&replica).await,
            _ => 0,
        };
        reply.wait_for_capacity().await;
        let started = clock::now();
        // If the request leaves the revision to the store, this makes it a read at a fixed one.
        let chosen =
            replica.choose_revision(request.target, &request.span, &mut request.consistency);
        let (chosen, mut result) = match chosen.await {
            Ok(chosen) => (chosen, scan(&replica, &request, staleness_ms).await),
            Err(error) => (None, Err(error)),
        };
        match &mut result {
            Ok(response) => {
                response.rest = count_rest(&replica, &request, response).await;
                METRICS.ops[Op::Scan][OpResult::Ok].increment(1);
                METRICS.op_duration[Op::Scan].record(started.elapsed());
                record_load(&replica, &request, response);
            }
            Err(error) => METRICS.ops[Op::Scan][OpResult::from_error(error)].increment(1),
        }
        // Other responses may have filled the send buffer meanwhile, and a page can contain a large
        // value.
        reply.wait_for_capacity().await;
        let timing = StoreTiming::scan(reply.arrived());
        reply.send(super::encode_result(chosen, &result, timing));
    });
}

/// Counts the keys that follow a full page, if the request asks for that. Returns `None` after a
/// failure, and the router then sends a separate count.
async fn count_rest(
    replica: &Arc<Replica>,
    scan: &ScanRequest,
    page: &ScanResponse,
) -> Option<CountResponse> {
    let is_wanted = scan.count_rest && !scan.reverse && page.rows.len() == scan.limit as usize;
    let (true, Consistency::Snapshot(revision)) = (is_wanted, scan.consistency) else {
        return None;
    };
    let request = CountRequest {
        target: scan.target,
        revision,
        span: Span::new(page.resume_key.clone()?, scan.span.end().clone()).ok()?,
    };
    let deadline = clock::now() + COUNT_TIMEOUT;
    count::count(replica, request, deadline).await.ok()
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

/// Reads one page, after the waits that its consistency level requires.
pub(crate) async fn scan(
    replica: &Arc<Replica>,
    request: &ScanRequest,
    mut staleness_ms: u64,
) -> Result<ScanResponse, Error> {
    let span = &request.span;
    let (rows, resume_key) = match request.consistency {
        Consistency::Snapshot(revision) => scan_snapshot(replica, request, revision).await?,
        Consistency::Stale => {
            // Check on both sides of the read, because a lock may be released or taken during it.
            let has_lock = || {
                replica
                    .first_lock_before(span, Revision::MAX, false)
                    .is_some()
            };
            let had_lock = has_lock();
            let page = read_page(replica, request, span, Revision::MAX).await?;
            if had_lock || has_lock() {
                staleness_ms = UNKNOWN_STALENESS_MS;
            }
            page
        }
        Consistency::Local(revision) => {
            // If this replica has not reached `revision`, `NotLeader` makes the router try another
            // one.
            if replica.local_revision(request.target, span)? < revision {
                return Err(replica.not_leader());
            }
            read_page(replica, request, span, revision).await?
        }
        Consistency::Linearizable | Consistency::Current | Consistency::Recent { .. } => {
            return Err(Error::Invalid(
                "a scan must be stale or name a revision".to_owned(),
            ));
        }
    };

    Ok(ScanResponse {
        rows,
        resume_key,
        staleness_ms,
        rest: None,
    })
}

async fn scan_snapshot(
    replica: &Arc<Replica>,
    request: &ScanRequest,
    revision: Revision,
) -> Result<(Vec<Row>, Option<Bytes>), Error> {
    let span = &request.span;
    let reverse = request.reverse;

    // Wait for the batches first, because they may take locks below `revision`.
    replica
        .wait_for_batches(request.target, span, revision)
        .await?;

    // Locks that are taken from now on have higher revisions.
    let mut has_waited = false;
    while let Some((key, lock)) = replica.first_lock_before(span, revision, reverse) {
        // A lock can cover several keys. Read the part of the span that precedes them in scan
        // order.
        let locked = lock.extent(&key);
        let end = if reverse {
            locked.end().clone()
        } else {
            locked.start().clone()
        };
        if !end.is_empty()
            && let Some(unlocked) = span_before(span, &end, reverse)
        {
            let (rows, resume) = read_page(replica, request, &unlocked, revision).await?;
            // Wait for the lock only if the page would be empty, and at most once, which keeps the
            // request within its deadline.
            if has_waited || !rows.is_empty() || resume.is_some() {
                return Ok((rows, resume.or(Some(end))));
            }
        }

        replica.wait_for_locks(&locked, revision).await?;
        has_waited = true;
    }
    read_page(replica, request, span, revision).await
}

/// Returns the first page of `span` at `revision`, and its resume key.
async fn read_page(
    replica: &Replica,
    request: &ScanRequest,
    span: &Span,
    revision: Revision,
) -> Result<(Vec<Row>, Option<Bytes>), Error> {
    let mut long_scan_guard = None;
    loop {
        // Acquire before opening the view, so that a waiting scan pins no memtables.
        let permit = clock::timeout(CURSOR_TIMEOUT, replica.ctx.scan_cursors.acquire())
            .await
            .map_err(|_| Error::NotReady("too many scans are running".to_owned()))?;
        let view = open_view(replica).await?;

        // Check after opening the view, to catch any earlier change of bounds. A follower may also
        // be installing a Raft snapshot whose bounds it has not published yet.
        replica.admit_span(request.target, &request.span)?;
        let last_write =
            || range_row(replica, &view, |owned| owned.covers(span)).map(|row| row.last_revision);
        let revision = match request.consistency {
            Consistency::Snapshot(_) if !replica.is_leader() => return Err(replica.not_leader()),
            // The range has no write after `revision`, so read its newest records instead. On an
            // idle range, `revision` may be so old that a read at it would fail as compacted.
            Consistency::Local(_) if last_write()? <= revision => Revision::MAX,
            _ => revision,
        };

        let deleted = deleted_keys(replica, &view, span, revision)?;
        let failed = |error| read_failed(replica, error);
        let records =
            RevisionCursor::new(&view, span, request.reverse, revision, deleted).map_err(failed)?;
        let values = ValueReader::new(view, span, request.reverse);
        let mut page = ScanPage::new(request);
        if fill(&mut page, records, values, long_scan_guard.is_some())
            .await
            .map_err(failed)?
        {
            return Ok(page.finish());
        }

        // The scan has met a long run of absent keys, and must start over with the mutex. Release
        // the permit first, because the scan that holds the mutex may be waiting for it.
        drop(permit);
        long_scan_guard = Some(replica.ctx.long_scan_mutex.lock().await);
    }
}

/// A scan at `revision` must also return the keys that were deleted since, which have no record any
/// more. Lists those in `span` if they are known in memory, or if the range has had no later write.
/// Otherwise the scan has to find them in the history.
pub(super) fn deleted_keys(
    replica: &Replica,
    view: &EngineSnapshot,
    span: &Span,
    revision: Revision,
) -> Result<DeletedKeys, Error> {
    if let Some(keys) = replica.ctx.engine.recent_deletes().after(revision, span) {
        return Ok(DeletedKeys::Listed(keys));
    }
    if range_row(replica, view, |owned| owned.covers(span))?.last_revision <= revision {
        return Ok(DeletedKeys::Listed(Vec::new()));
    }
    Ok(DeletedKeys::Unknown)
}

/// Adds records to the page until it is full. Returns false if the scan needs `long_scan_mutex` to
/// continue.
async fn fill(
    page: &mut ScanPage,
    records: RevisionCursor,
    mut values: ValueReader,
    holds_long_scan_mutex: bool,
) -> Result<bool, ReadError> {
    let mut budget = PageBudget::default();
    let mut run_cost = 0;
    for record in records {
        let ScannedKey { key, value, cost } = record?;
        if !budget.spend(cost + mem::take(&mut values.cost)).await {
            page.end_before(&key);
            break;
        }
        run_cost = if value.is_some() { 0 } else { run_cost + cost };
        if run_cost > SHORT_RUN_COST && !holds_long_scan_mutex {
            return Ok(false);
        }
        if let Some(stored) = value
            && !page.offer(key, stored, |row| values.get(row))?
        {
            break;
        }
    }
    Ok(true)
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
