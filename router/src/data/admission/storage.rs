//! Checks writes against the storage quotas.
//!
//! Under a quota that has been reached, a write is admitted only if it does not increase the usage.
//! The router reads the records that it replaces. A put that does not grow its own record is always
//! admitted. Other puts need space that the same transaction frees: for example, a rename deletes
//! one key and puts another. The freed records must not change before the commit, or many
//! concurrent transactions could use the same space.
//!
//! Overwrites add history without adding to the usage. A prefix with too much history therefore
//! gets a *history limit* in bytes per second, which `pace` enforces by delaying responses.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::{
    Action, ActionKind, Condition, Consistency, IdempotencyKey, IdempotencyQuery,
};
use holdfast_common::proto::{self, method};
use holdfast_common::types::key::Key;
use holdfast_common::types::version::ClusterVersion;

use super::Client;
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::{Operation, RequestError, RequestSender};
use crate::cluster::routing::directory::RouteKey;
use crate::cluster::routing::range_cache::CachedRoute;
use crate::data::kv::point::GetOp;
use crate::problem::{Problem, ProblemCode};

/// Approximate size of a record beyond its key and value.
const RECORD_OVERHEAD_BYTES: usize = 32;

/// Maximum number of records that one check reads at once.
const CONCURRENCY: usize = 8;

/// Maximum delay of a write under a history limit. One that would need more is rejected.
const MAX_DELAY: Duration = Duration::from_secs(2);

/// A written key, and the length of its new value unless it is deleted.
pub(super) type Change<'a> = (&'a Key, Option<usize>);

/// The result of [`check`].
pub(super) enum Verdict {
    /// No put grows its record under a quota that has been reached.
    Fits,
    /// Some put does, and this is its error. The list is present if the other changes free enough
    /// space. It has the conditions that the freed records are unchanged, which must hold at the
    /// commit.
    Exceeds(Problem, Option<Vec<(Key, Condition)>>),
}

/// Returns the change of a put, or of the delete of one key.
pub(super) fn change(action: &Action) -> Option<Change<'_>> {
    match &action.kind {
        ActionKind::Put { value, .. } => Some((&action.key, Some(value.len()))),
        ActionKind::Delete => Some((&action.key, None)),
        _ => None,
    }
}

fn record_bytes((key, value): Change<'_>) -> usize {
    value.map_or(0, |len| key.as_bytes().len() + len + RECORD_OVERHEAD_BYTES)
}

/// Returns true if one of `changes` is a put under a quota that has been reached.
pub(super) fn is_at_quota<'a>(
    client: &impl Client,
    changes: impl IntoIterator<Item = Change<'a>>,
) -> bool {
    let quotas = &client.authorizer().storage;
    let mut puts = changes.into_iter().filter(|(_, value)| value.is_some());
    puts.any(|(key, _)| !quotas.exceeded(key.as_bytes()).is_empty())
}

/// Compares `changes` with the records that they replace, which it reads with `consistency`.
pub(super) async fn check(
    client: &impl Client,
    changes: &[Change<'_>],
    consistency: impl Fn(&Key) -> Consistency,
    deadline: Instant,
) -> Result<Verdict, Problem> {
    if !is_at_quota(client, changes.iter().copied()) {
        return Ok(Verdict::Fits);
    }

    // Puts come first, because they determine how many of the deleted records must be read.
    let quotas = &client.authorizer().storage;
    let mut reads = Vec::new();
    for &(key, value) in changes {
        let exceeded = quotas.exceeded(key.as_bytes());
        if !exceeded.is_empty() {
            reads.push((key.clone(), value, consistency(key), exceeded));
        }
    }
    reads.sort_by_key(|(_, value, ..)| value.is_none());
    let mut unread_puts = reads.iter().filter(|it| it.1.is_some()).count();
    let sender = client.txn_sender();
    let reads = stream::iter(reads).map(|(key, value, consistency, exceeded)| async move {
        let mut get = GetOp::new(sender, key.clone(), consistency);
        let record = sender.send(&mut get, deadline).await?.record;
        let old = record.map(|it| (it.revision, it.value.len()));
        Ok::<_, RequestError>((key, value, old, exceeded))
    });
    let mut reads = reads.buffered(CONCURRENCY).boxed();

    // Add up the growth under each quota that has been reached. A key counts toward every quota
    // that matches it. Stop once all puts are read and the deletes so far have made up for them.
    let mut growth = BTreeMap::<_, isize>::new();
    let mut first_grown = None;
    let mut guards = Vec::new();
    while (unread_puts > 0 || growth.values().any(|bytes| *bytes > 0))
        && let Some(read) = reads.next().await
    {
        let (key, value, old, exceeded) = read?;
        unread_puts = unread_puts.saturating_sub(1);
        let old_bytes = record_bytes((&key, old.map(|(_, len)| len)));
        let bytes = record_bytes((&key, value)).cast_signed() - old_bytes.cast_signed();
        if bytes > 0 {
            first_grown = first_grown.or(exceeded.last().cloned());
        }

        // This change frees space, which counts only if its record is unchanged at the commit.
        if let Some((revision, _)) = old.filter(|_| bytes < 0) {
            client.charge_check(bytes.unsigned_abs());
            guards.push((key, Condition::Revision(revision)));
        }
        for quota in exceeded {
            let total = growth.entry(quota.prefix.clone()).or_default();
            // A concurrent put can recreate a freed record, so the usage can still grow. Under a
            // history limit, freed space therefore does not count, which ends that growth.
            if bytes > 0 || !quotas.is_limited(&quota.prefix) {
                *total += bytes;
            }
        }
    }

    let Some(quota) = first_grown else {
        return Ok(Verdict::Fits);
    };
    let detail = format!(
        "the keys of rule {} have reached its quota of {} bytes: delete some, or raise the quota \
         with `holdfast rule set`",
        quota.rule, quota.max_bytes
    );
    let has_space = growth.values().all(|bytes| *bytes <= 0);
    let problem = Problem::new(ProblemCode::QuotaExceeded, detail);
    Ok(Verdict::Exceeds(problem, has_space.then_some(guards)))
}

/// Like [`check`] for a single put, but admits the retry of one that was applied.
pub(super) async fn check_put(
    client: &impl Client,
    put: Change<'_>,
    idempotency_key: Option<&mut IdempotencyKey>,
    deadline: Instant,
) -> Result<(), Problem> {
    let verdict = check(client, &[put], |_| Consistency::Linearizable, deadline).await?;
    match (verdict, idempotency_key) {
        (Verdict::Fits, _) => Ok(()),
        (Verdict::Exceeds(exceeded, _), Some(key)) => {
            admit_retry(client.txn_sender(), put.0, key, exceeded, deadline).await
        }
        (Verdict::Exceeds(exceeded, _), None) => Err(exceeded),
    }
}

/// Charges the puts among `changes` to the history limits. Returns the delay for their response.
pub(super) fn pace<'a>(
    client: &impl Client,
    changes: impl IntoIterator<Item = Change<'a>>,
    deadline: Instant,
) -> Result<Duration, Problem> {
    let puts = changes.into_iter().filter(|(_, value)| value.is_some());
    let puts = puts.map(|put| (&put.0.as_bytes()[..], record_bytes(put)));
    let now = clock::now();
    let max_delay = MAX_DELAY.min(deadline.saturating_duration_since(now) / 2);
    let paced = client.authorizer().storage.pace(puts, now, max_delay);
    paced.map_err(|throttled| Problem {
        retry_after_seconds: throttled.retry_after.as_secs().saturating_add(1),
        ..Problem::new(ProblemCode::LimitExceeded, throttled.to_string())
    })
}

/// Admits a write that exceeds a quota if it may be the retry of one that was applied, and
/// otherwise fails with `exceeded`.
///
/// The range's record of the idempotency key may expire before the write arrives, and a client can
/// arrange that. The write would then be applied as new, beyond the quota. So this sets the key's
/// *window*, the time for which its outcome is remembered, to 0. Such a write can only get a
/// recorded outcome. The caller passes the write's error through [`explain_rejection`].
pub(super) async fn admit_retry(
    sender: &RequestSender,
    key: &Key,
    idempotency_key: &mut IdempotencyKey,
    exceeded: Problem,
    deadline: Instant,
) -> Result<(), Problem> {
    // The read saves replicating a write that is then rejected. Stores of 0.4 do not serve it.
    if sender.routing.cluster_version() >= ClusterVersion::V0_5 {
        let mut read = IsRetryOp {
            key,
            idempotency_key,
        };
        if !sender.send(&mut read, deadline).await? {
            return Err(exceeded);
        }
    }
    idempotency_key.window_ms = 0;
    Ok(())
}

/// Reports the quota as the cause if a write from [`admit_retry`] has found no recorded outcome.
/// The store rejects such a write with `IdempotencyTableFull`, which would mislead the client.
pub(super) fn explain_rejection(error: RequestError, key: Option<&IdempotencyKey>) -> RequestError {
    let is_retry_only = key.is_some_and(|key| key.window_ms == 0);
    match error.failure {
        AttemptFailure::IdempotencyTableFull
            if is_retry_only && error.code == ProblemCode::Overloaded =>
        {
            AttemptFailure::QuotaExceeded.into()
        }
        _ => error,
    }
}

/// Asks the range of `key` whether it has recorded a write with `idempotency_key`.
struct IsRetryOp<'a> {
    key: &'a Key,
    idempotency_key: &'a IdempotencyKey,
}

impl Operation for IsRetryOp<'_> {
    type Response = bool;
    const METHOD: u16 = method::KV_HAS_IDEMPOTENCY_KEY;

    fn route_key(&self) -> RouteKey<'_> {
        RouteKey::At(self.key.as_bytes())
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        proto::encode(&IdempotencyQuery {
            target: route.target(),
            key: self.key.clone(),
            idempotency_key: self.idempotency_key.bytes.clone(),
        })
    }
}
