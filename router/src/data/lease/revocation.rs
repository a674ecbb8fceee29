//! Deletes the keys of leases that have expired or were revoked. Any number of routers may do so
//! for the same lease at once.
//!
//! The system range does not know a lease's keys, only the *spans* in which it may have any. A
//! router lists the keys in those spans, deletes them at one revision, and then removes the lease
//! (`docs/internals/leases.md`).
//!
//! If the keys are in one range and fit in one page, one conditional log entry deletes them.
//! Otherwise, or if that fails, a transaction locks them first. A lease ID can be granted again
//! after its removal, so each grant has a *nonce* that identifies it.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{
    Action, ActionKind, Condition, KeysResponse, Mutation, Origin, Txn, WriteOutcome,
};
use holdfast_common::proto::lease::{CLAIM_WAIT, Lease, LeaseNonces, LeaseState, Op};
use holdfast_common::proto::txn::AttachedLeases;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::{
    DEFAULT_DEADLINE, MAX_DEADLINE, MAX_KEY_BYTES, MAX_LOCK_SPANS, MAX_TXN_BYTES,
};
use holdfast_common::types::span_set::SpanSet;
use tokio::task::JoinSet;

use crate::cluster::dispatch::lease_call::{LeaseCall, only_lease};
use crate::cluster::dispatch::origin;
use crate::cluster::dispatch::retry::{AttemptFailure, restart_backoff};
use crate::cluster::dispatch::sender::RequestError;
use crate::data::kv::key_list::KeyLister;
use crate::data::kv::point::WriteOp;
use crate::data::kv::span_delete::{Deleted, delete_leased_keys};
use crate::data::txn::{self, MAX_IN_FLIGHT_TXNS, MAX_REVOKING_KEYS, SpanTxn, TxnSender};
use crate::problem::ProblemCode;

/// Maximum number of ended leases whose keys a router deletes concurrently in the background.
const MAX_CONCURRENT_LEASES: usize = 128;

/// Timeout of a request for ended leases, which waits at the leader for up to a second.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

// Otherwise the leader could hand ended leases to a request that has already timed out.
const _: () = assert!(CLAIM_TIMEOUT.as_millis() > CLAIM_WAIT.as_millis());

/// Time for which a background task waits for the first page of a range. It is short, so that
/// leases with keys in an unavailable range do not keep the other leases waiting for a task.
const BACKGROUND_RANGE_WAIT: Duration = Duration::from_secs(2);

/// Time for which a deletion may wait for one range while it holds locks. Retries wait up to four
/// times as long, so that a slow cluster still makes progress.
const LOCKED_WAIT: Duration = Duration::from_millis(500);

/// Maximum number of span deletes in a commit. They fit even if all bounds have the maximum size.
const MAX_PARTS: usize = MAX_TXN_BYTES / (4 * MAX_KEY_BYTES);

/// Asks the system range for ended leases and deletes their keys, until the future is dropped.
pub(crate) async fn clean_up_ended_leases(sender: TxnSender) {
    let mut tasks = JoinSet::new();
    let mut running = BTreeSet::new();
    loop {
        if tasks.len() >= MAX_CONCURRENT_LEASES
            && let Some(Ok(id)) = tasks.join_next().await
        {
            running.remove(&id);
        }
        let limit = MAX_CONCURRENT_LEASES.saturating_sub(tasks.len()) as u32;
        let call = LeaseCall::new(&sender, None, LeaseId::NONE, clock::now() + CLAIM_TIMEOUT);
        let Ok(claimed) = call.send(Op::ClaimEnded(limit)).await else {
            clock::sleep_until(call.deadline).await;
            continue;
        };
        // The leader offers a lease again until it is removed. Skip those that still have a task.
        while let Some(Ok(id)) = tasks.try_join_next() {
            running.remove(&id);
        }
        for Lease { id, .. } in claimed.leases {
            if !running.insert(id) {
                continue;
            }
            let sender = sender.clone();
            tasks.spawn(async move {
                let deadline = clock::now() + MAX_DEADLINE;
                let clean_up = try_clean_up(&sender, id, BACKGROUND_RANGE_WAIT, deadline);
                if let Err(error) = found(origin::scope(Origin::System, clean_up).await) {
                    tracing::warn!(lease = %id, %error, "cannot delete the keys of an ended lease; \
                        will retry");
                }
                id
            });
        }
    }
}

/// If the lease has ended, deletes its keys at one revision and then removes it. Returns the
/// number of keys.
///
/// # Errors
/// Always [`ProblemCode::Unavailable`], since the caller's own request was not applied.
pub(super) async fn clean_up_if_ended(
    sender: &TxnSender,
    id: LeaseId,
    deadline: Instant,
) -> Result<usize, RequestError> {
    // Boxed to keep the future of a keep-alive small.
    let result = Box::pin(try_clean_up(sender, id, DEFAULT_DEADLINE, deadline)).await;
    found(result)
        .map(Option::unwrap_or_default)
        .map_err(|error| RequestError {
            code: ProblemCode::Unavailable,
            ..error
        })
}

/// Like [`clean_up_if_ended`], for a lease that has just been revoked and has these `spans`. The
/// leader of their range lists and deletes the keys, and the lease is removed in the background.
/// Returns `None` if that was not possible, so that keys may remain.
pub(super) async fn clean_up_in_one_range(
    sender: &TxnSender,
    lease: Lease,
    spans: &[Span],
    deadline: Instant,
) -> Option<Deleted> {
    // An empty list does not prove that the lease has no keys, because stores of earlier releases
    // return no spans.
    let (first, last) = spans.first().zip(spans.last())?;

    // If this fails, the caller must delete the keys under locks. Leave half of the time for that.
    let now = clock::now();
    let deadline = now + BACKGROUND_RANGE_WAIT.min(deadline.saturating_duration_since(now) / 2);
    let deleted = delete_leased_keys(sender, &first.covering(last), lease, deadline).await?;

    // This removal may be omitted or fail. The next request that finds the ended lease then removes
    // it, or a router to which the leader offers it after a while.
    let tasks = &sender.manager.detached_tasks;
    if tasks.len() < MAX_IN_FLIGHT_TXNS as usize {
        let sender = sender.clone();
        tasks.spawn(async move {
            let call = LeaseCall::new(&sender, None, lease.id, clock::now() + CLAIM_TIMEOUT);
            let _ = call.send(Op::RemoveLater(lease.nonce)).await;
        });
    }
    Some(deleted)
}

/// Deletes the keys of the lease and removes it, unless it is open. Returns the number of keys.
/// `range_wait` limits the wait for the first page of each range.
async fn try_clean_up(
    sender: &TxnSender,
    id: LeaseId,
    range_wait: Duration,
    deadline: Instant,
) -> Result<usize, RequestError> {
    let call = LeaseCall::new(sender, None, id, deadline);
    let response = call.send(Op::Spans).await?;
    let lease = only_lease(&response)?;
    if lease.state == LeaseState::Open {
        return Ok(0);
    }

    let mut key_count = 0;
    for attempt in 1.. {
        // The listing needs every range and waits for the locks on the keys, so an unavailable
        // range stops the cleanup here, while it holds no lock.
        let keys = LeaseKeys::list(call, lease, &response.spans, range_wait).await?;
        key_count = key_count.max(keys.count);
        let deleted = match keys.only_page {
            _ if keys.parts.is_empty() => break,
            Some(page) if attempt == 1 => {
                let count = page.keys.len();
                let deletion = delete_in_one_entry(call, lease, page);
                paced(sender, count, deadline, deletion).await
            }
            _ => {
                let count = keys.locked_keys();
                let max_wait = LOCKED_WAIT * attempt.min(4);
                let deletion = keys.delete_under_locks(sender, lease, max_wait, deadline);
                paced(sender, count, deadline, deletion).await
            }
        };

        let retry_at = clock::now() + clock::jittered(restart_backoff(attempt));
        match deleted {
            Ok(true) => break,
            Err(error) if error.code == ProblemCode::LeaseNotFound || retry_at >= deadline => {
                return Err(error);
            }
            Ok(false) | Err(_) => clock::sleep_until(retry_at).await,
        }
    }
    found(call.send(Op::Remove(lease.nonce)).await)?;
    Ok(key_count)
}

/// Runs the `deletion` of this many `keys` when earlier ones leave room for it.
///
/// An election can restart TTLs, so many leases can expire together. If their deletions all queued
/// at a range, every other write would wait for all of them. A deletion that takes longer than
/// [`LOCKED_WAIT`] gives up its turn and continues.
async fn paced<T>(
    sender: &TxnSender,
    keys: usize,
    deadline: Instant,
    deletion: impl Future<Output = T>,
) -> T {
    let mut deletion = pin!(deletion);

    // A deletion takes one permit per key. Small leases, such as those of locks, need none, so that
    // they do not wait behind large ones.
    if keys > MAX_REVOKING_KEYS / MAX_CONCURRENT_LEASES {
        let permits = &sender.manager.revocation_permits;
        let turn = permits.acquire_many(keys.min(MAX_REVOKING_KEYS) as u32);
        // A client's revocation must have time left for the deletion itself.
        let _turn =
            clock::timeout(deadline.saturating_duration_since(clock::now()) / 2, turn).await;
        if let Ok(result) = clock::timeout(LOCKED_WAIT, &mut deletion).await {
            return result;
        }
    }
    deletion.await
}

/// The keys of an ended lease. It can lose keys, but gains none.
#[derive(Default)]
struct LeaseKeys {
    count: usize,
    /// The keys themselves, if they are in one range and fit in one page.
    only_page: Option<KeysResponse>,
    /// Up to [`MAX_PARTS`] groups of keys in order, normally one per range.
    parts: Vec<Part>,
    /// True if the next page continues the last part.
    is_part_open: bool,
    /// The spans in which the lease may have keys. A tenant registers only those that it may write.
    spans: SpanSet,
}

/// Consecutive keys of a lease.
struct Part {
    first: Key,
    /// The span from the first key to the last.
    span: Span,
    /// One span per key, or `None` if there are too many and the whole span is locked.
    key_locks: Option<Vec<Span>>,
}

impl LeaseKeys {
    async fn list(
        call: LeaseCall<'_>,
        lease: Lease,
        spans: &[Span],
        range_wait: Duration,
    ) -> Result<Self, RequestError> {
        // The lease has already ended, so every put that it accepted is at or below this revision.
        let revision = call.sender.revision_bounds(call.deadline).await?.current;
        let mut lister = KeyLister::new(spans, lease.id, Some(revision));

        let mut keys = Self {
            spans: spans.iter().cloned().collect(),
            ..Self::default()
        };
        let mut wait = range_wait;
        let within = |wait| call.deadline.min(clock::now() + wait);
        while let Some((page, _)) = lister.next_page(call.sender, within(wait)).await? {
            // If the range has more pages, it has just responded, so allow it the normal timeout.
            wait = match page.resume_key {
                Some(_) => DEFAULT_DEADLINE,
                None => range_wait,
            };
            keys.add(page);
        }
        Ok(keys)
    }

    /// Adds the next page of the listing. Each range starts a new part, until there are
    /// [`MAX_PARTS`]. The last part then takes all remaining keys.
    fn add(&mut self, page: KeysResponse) {
        let continues = page.resume_key.is_some();
        let (Some((first, _)), Some(span)) = (page.keys.first().cloned(), page.span()) else {
            self.is_part_open &= continues;
            return;
        };

        self.count += page.keys.len();
        let is_first = self.parts.is_empty();
        if !self.is_part_open && self.parts.len() < MAX_PARTS {
            self.parts.push(Part {
                first,
                span: span.clone(),
                key_locks: Some(Vec::new()),
            });
        }
        if let Some(part) = self.parts.last_mut() {
            part.span = part.span.covering(&span);
            match &mut part.key_locks {
                Some(locks) if locks.len() + page.keys.len() <= MAX_LOCK_SPANS => {
                    locks.extend(page.lock_spans())
                }
                locks => *locks = None,
            }
        }
        self.is_part_open = continues;
        self.only_page = is_first.then_some(page);
    }

    /// Returns the number of keys to lock, for `paced`. A lock on a whole span also blocks other
    /// leases whose keys lie between these. So it counts as the maximum, and takes all permits.
    fn locked_keys(&self) -> usize {
        let count = |part: &Part| part.key_locks.as_ref().map_or(MAX_REVOKING_KEYS, Vec::len);
        self.parts.iter().map(count).sum()
    }

    /// Locks the keys, and deletes those that still have the lease. Returns true on success.
    async fn delete_under_locks(
        self,
        sender: &TxnSender,
        lease: Lease,
        max_wait: Duration,
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        let mut spans = Vec::new();
        let mut deletes = Vec::new();
        for part in self.parts {
            let kind = ActionKind::DeleteSpan {
                end: part.span.end().clone(),
                lease: lease.id,
                is_expiry: lease.state == LeaseState::Expired,
            };
            deletes.push(Action {
                key: part.first,
                kind,
            });
            spans.extend(part.key_locks.unwrap_or_else(|| vec![part.span]));
        }

        let txn = SpanTxn {
            spans,
            lockable: self.spans,
            leases: AttachedLeases::default(),
            max_wait: Some(max_wait),
        };
        let handle = sender.clone();
        let plan = move |_| {
            let sender = handle.clone();
            let deletes = deletes.clone();
            async move {
                check_same_grant(LeaseCall::new(&sender, None, lease.id, deadline), lease).await?;
                Ok::<_, RequestError>((deletes, true))
            }
        };
        Ok(
            txn::execute_locked(sender, txn, LeaseNonces::new(), deadline, plan)
                .await?
                .1,
        )
    }
}

/// Deletes the keys of `page` without locks. Returns false if one has changed since the listing.
async fn delete_in_one_entry(
    call: LeaseCall<'_>,
    lease: Lease,
    page: KeysResponse,
) -> Result<bool, RequestError> {
    check_same_grant(call, lease).await?;

    let Some((anchor, _)) = page.keys.first().cloned() else {
        return Ok(true);
    };
    let mut conditions = Vec::new();
    let mut then = Vec::new();
    for (key, revision) in page.keys {
        let kind = ActionKind::removal(lease.state == LeaseState::Expired);
        conditions.push((key.clone(), Condition::Revision(revision)));
        then.push(Action { key, kind });
    }

    let txn = Mutation::Txn(Box::new(Txn {
        conditions,
        then,
        otherwise: Vec::new(),
    }));
    let mut write = WriteOp::new(call.sender, anchor, Condition::None, txn);
    let deadline = call.deadline.min(clock::now() + DEFAULT_DEADLINE);
    let outcome = call.sender.send(&mut write, deadline).await?;
    Ok(matches!(outcome, WriteOutcome::Committed(committed) if committed.conditions_met))
}

/// Fails with "not found" if another router has finished first. The ID, and the keys that name it,
/// may then belong to a new lease.
async fn check_same_grant(call: LeaseCall<'_>, lease: Lease) -> Result<(), RequestError> {
    if call.lease(Op::Get).await?.nonce == lease.nonce {
        Ok(())
    } else {
        Err(AttemptFailure::LeaseNotFound(lease.id).into())
    }
}

/// Turns "lease not found" into `None`.
pub(crate) fn found<T>(result: Result<T, RequestError>) -> Result<Option<T>, RequestError> {
    match result {
        Err(error) if error.code == ProblemCode::LeaseNotFound => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_common::types::revision::Revision;

    use super::*;

    fn key(number: usize) -> Key {
        Key::new(format!("{number:06}")).expect("valid key")
    }

    #[test]
    fn commit_and_locks_stay_bounded_for_any_number_of_pages() {
        for (pages_per_range, expected_parts) in [(2_500, 4), (1, MAX_PARTS)] {
            let mut keys = LeaseKeys::default();
            for number in 1..=10_000 {
                keys.add(KeysResponse {
                    keys: vec![(key(number), Revision(1))],
                    resume_key: (number % pages_per_range != 0).then(Bytes::new),
                });
            }

            assert_eq!(keys.parts.len(), expected_parts);
            let last = keys.parts.last().expect("has parts");
            assert!(last.span.contains(key(10_000).as_ref()));
            assert!(last.key_locks.is_none() && keys.only_page.is_none());
        }
    }
}
