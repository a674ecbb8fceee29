//! Reading a page of rows.
//!
//! A page is read from a view of the engine, opened after the replica was found fit to answer, and filled in portions, so
//! that a large one does not hold up what else runs on the thread.
//!
//! Where a transaction hides a key in that very view, the page ends before it. So it is the state at one moment, with every transaction
//! that had committed by then whole. Mostly it is known from memory which keys these are. If locks came or went while the view was being
//! opened, they are looked for in it, and only among the keys of the page: each that went may have left a grave there, which takes time
//! to pass.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::proto;
use holdfast_common::proto::kv::{Error, Row, ScanAnswer, ScanRequest};
use holdfast_common::rpc::Reply;
use holdfast_common::types::key::Key;

use super::page::{Page, Shown};
use super::still_leads;
use crate::fsm::transactions::format::read_lock;
use crate::fsm::transactions::{Lock, Locks};
use crate::metrics::{self, Op, Outcome};
use crate::replica::Replica;
use crate::replica::context::Site;
use crate::replica::writes::stopping;
use crate::storage::corruption::Damage;
use crate::storage::engine::{Rows, View};
use crate::storage::keys;

/// Rows between two pauses.
const PORTION: usize = 512;

/// Answers a scan whose replica may speak for its range at this moment, or is `staleness_ms` behind.
pub(crate) fn start(replica: &Arc<Replica>, request: ScanRequest, staleness_ms: u64, reply: Reply) {
    let replica = replica.clone();
    tokio::spawn(async move {
        reply.room().await;
        let begun = clock::now();
        let result = scan(&replica, &request, staleness_ms).await;
        match &result {
            Ok(answer) => {
                metrics::ops(Op::Scan, Outcome::Ok, 1);
                metrics::op_took(Op::Scan, begun.elapsed());
                count(&replica, &request, answer);
            }
            Err(error) => metrics::ops(Op::Scan, Outcome::of(error), 1),
        }
        // Others may have taken the room meanwhile, and a page may have a large value.
        reply.room().await;
        reply.send(proto::encode(&result));
    });
}

/// A page counts for the keys that are on it, not for all that it might have had.
fn count(replica: &Replica, request: &ScanRequest, answer: &ScanAnswer) {
    let keys = |row: Option<&Row>| row.map_or(request.span.start().clone(), |row| row.key.as_bytes().clone());
    let (one, other) = (keys(answer.rows.first()), keys(answer.rows.last()));
    let sizes = answer.rows.iter();
    let bytes = sizes.map(|row| row.key.as_bytes().len() + row.record.value.len());
    replica
        .load
        .read(one.as_ref().min(&other), one.as_ref().max(&other), bytes.sum());
}

/// Reads the page, for a replica that was found fit to answer a while ago.
pub(crate) async fn scan(
    replica: &Replica,
    request: &ScanRequest,
    staleness_ms: u64,
) -> Result<ScanAnswer, Error> {
    let locks = replica.shared.read().locks.clone();
    let view = replica.site.engine.view().await;
    let view = view.map_err(|error| replica.engine_failed(error))?;
    read(replica, request, staleness_ms, &locks, view).await
}

/// Reads the page from a view that was asked for when these were the range's locks.
pub(crate) async fn read(
    replica: &Replica,
    request: &ScanRequest,
    staleness_ms: u64,
    locks: &Locks,
    view: View,
) -> Result<ScanAnswer, Error> {
    // Of a replica that was stopped the rows may be gone.
    if replica.is_stopped() {
        return Err(stopping());
    }
    // After the view is open, so that bounds that changed before it are seen.
    let last_revision_ms = replica.admit_span(request.target, &request.span)?;
    still_leads(replica, request.consistency)?;
    // If the locks are the same still, they are those of the view as well, but for an entry that is just being made known: nobody has been
    // told of what it locks, so that transaction commits later, and what it frees is hidden for a moment longer.
    let have_changed = !replica.shared.read().locks.is_same(locks);
    let mut shown = Shown::all_of(request, staleness_ms);
    if let Some((key, lock)) = locks.first_hidden(&request.span, request.reverse) {
        shown.hide(key, lock)?;
    }
    let mut page = Page::new(request, Site::expiry_now_ms(last_revision_ms));
    let rows = view.rows(&keys::records(&shown.span));
    fill(replica, &mut page, rows, request.reverse).await?;
    let (mut rows, full) = page.finish();
    if let Some(resume) = full {
        shown.end_at(resume);
    }
    if have_changed {
        let locks = view.rows(&keys::locks(&shown.span));
        if let Some((key, lock)) = first_hidden(replica, locks, request.reverse).await? {
            shown.hide(&key, &lock)?;
            rows.retain(|row| shown.span.contains(row.key.as_ref()));
        }
    }
    Ok(ScanAnswer {
        rows,
        resume: shown.resume,
        staleness_ms: shown.staleness_ms,
    })
}

/// Puts as many of these records on the page as it takes.
async fn fill(replica: &Replica, page: &mut Page, mut records: Rows, reverse: bool) -> Result<(), Error> {
    for visited in 1.. {
        let Some(row) = next(&mut records, reverse) else {
            break;
        };
        let (key, stored) = row.map_err(|error| replica.engine_failed(error))?;
        let Some(key) = keys::user_key(&key) else { break };
        if !page
            .offer(key, &stored)
            .map_err(|damage| replica.engine_failed(damage))?
        {
            break;
        }
        if visited % PORTION == 0 {
            tokio::task::yield_now().await;
        }
    }
    Ok(())
}

/// The first of these locks that readers must not pass. There may be many that hide nothing.
async fn first_hidden(
    replica: &Replica,
    mut locks: Rows,
    reverse: bool,
) -> Result<Option<(Key, Lock)>, Error> {
    for visited in 1.. {
        let Some(row) = next(&mut locks, reverse) else {
            break;
        };
        let (key, stored) = row.map_err(|error| replica.engine_failed(error))?;
        let lock = read_lock(stored).map_err(|damage| replica.engine_failed(damage))?;
        if lock.hides {
            let key = keys::locked_key(&key).and_then(|key| Key::new(key).ok());
            let key = key.ok_or_else(|| replica.engine_failed(Damage::new("lock", "not its key")))?;
            return Ok(Some((key, lock)));
        }
        if visited % PORTION == 0 {
            tokio::task::yield_now().await;
        }
    }
    Ok(None)
}

fn next(rows: &mut Rows, reverse: bool) -> Option<<Rows as Iterator>::Item> {
    if reverse { rows.next_back() } else { rows.next() }
}
