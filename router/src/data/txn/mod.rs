//! Transactions over any number of ranges, using two-phase commit (2PC) where needed
//! (`docs/internals/transactions.md`).
//!
//! If one range holds all keys, the transaction is a single write (one-phase commit). Otherwise the
//! range of the smallest key, the **anchor**, decides the outcome. Keys in other ranges, the
//! *secondaries*, are locked before the commit and written after it. All writes get the revision of
//! the commit. A transaction without writes is a snapshot read and takes no locks.
//!
//! * `driver` retries the failed attempts of every transaction that takes locks.
//! * `attempt` runs the protocol once, under one transaction ID, and `coordinator` interprets its
//!   failure. `context` holds the transaction and its result.
//! * `lock_order` decides which ranges are locked in parallel and interprets their responses.
//!   Performs no I/O.
//! * `requests` defines the requests of the protocol.
//! * `finish` writes and releases locked keys.
//! * `span_locks` runs transactions that lock spans of keys and then compute their writes.
//! * `snapshot` runs read-only transactions, and repeats the reads of a duplicate.
//! * `lock_resolver` resolves abandoned locks.
//! * `latches` orders the compare-and-swap transactions that contend for a key.
//! * `sender` holds the state that all transactions of a router share.
//! * `clock` allocates transaction IDs. Performs no I/O.

mod attempt;
mod clock;
mod context;
mod coordinator;
mod driver;
mod finish;
mod latches;
mod lock_order;
mod lock_resolver;
mod requests;
mod sender;
mod snapshot;
mod span_locks;

use std::sync::Arc;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{IdempotencyKey, Txn};
use holdfast_common::proto::lease::LeaseNonces;

use self::context::TxnContext;
pub(crate) use self::context::{ActionResult, TxnResult};
pub(crate) use self::lock_resolver::conflict_handler;
pub(crate) use self::sender::{MAX_IN_FLIGHT_TXNS, MAX_REVOKING_KEYS, TxnSender};
pub(super) use self::span_locks::execute_locked;
pub(crate) use self::span_locks::{LockedSpans, SpanTxn};
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::RequestError;

/// Executes a transaction that has at least one key.
///
/// `reservation` is held until all of the transaction's work is done, even if the client stops
/// waiting. `reserve_reads` accounts for read results that are buffered while waiting for other
/// ranges.
///
/// # Errors
/// As for any write, nothing was applied unless the code is `OutcomeUnknown`.
pub(super) async fn execute(
    sender: &TxnSender,
    txn: Txn,
    idempotency_key: Option<IdempotencyKey>,
    nonces: LeaseNonces,
    deadline: Instant,
    reservation: impl Send + 'static,
    reserve_reads: impl FnMut(usize) -> bool + Send + 'static,
) -> Result<TxnResult, RequestError> {
    let Some(ctx) = TxnContext::new(txn, idempotency_key, deadline) else {
        return Err(AttemptFailure::InvalidRequest.into());
    };
    let ctx = Arc::new(TxnContext { nonces, ..ctx });

    // Use the cheapest protocol that applies. The range cache may have missed a split, so a one-
    // phase commit can still be rejected and fall back to 2PC.
    let last = ctx.keys.last().unwrap_or(&ctx.anchor);
    let mut outcome = if !ctx.txn.actions().any(|action| action.kind.is_write()) {
        let (outcome, _) = snapshot::evaluate_conditions(sender, &ctx).await?;
        snapshot::read_branch(sender, &ctx, outcome, &mut (Box::new(reserve_reads) as _)).await?
    } else if !ctx.needs_lock(sender, last)
        && let Some(outcome) = coordinator::try_one_phase(sender, &ctx).await?
    {
        outcome
    } else {
        // Boxed to keep the future of a one-phase commit small.
        Box::pin(coordinator::execute(
            sender,
            ctx.clone(),
            reservation,
            Box::new(reserve_reads),
        ))
        .await?
    };

    snapshot::repeat_missing_reads(sender, &ctx, &mut outcome).await?;
    Ok(outcome.into_result(&ctx.txn))
}
