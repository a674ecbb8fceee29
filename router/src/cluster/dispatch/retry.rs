//! The retry policy: one pure function, [`decide`], determines what follows a failed attempt.
//!
//! A request is retried until it gets a response, or until retrying is pointless or would pass the
//! deadline. The difficult case is a write whose response was lost, since it may have been applied.
//! Three rules keep the result exact:
//!
//! 1. Every attempt of a write carries the same (session, sequence), which the range uses to detect
//!    duplicates. A lost response is therefore *resolved* by retrying: the range returns the
//!    outcome of the first attempt.
//! 2. The sequence number changes only if no attempt with it can have been applied
//!    ([`RetryAction::NewSequence`]).
//! 3. Once an attempt may have been applied, no later failure proves that it was not. Such a write
//!    ends with a response from its range or with [`ProblemCode::OutcomeUnknown`], never with a
//!    code that means "not applied".
//!
//! A write is *ambiguous* once an attempt may have been applied. A *principal* is the user to which
//! a request is charged.

use std::time::Duration;

use holdfast_common::proto::kv;
use holdfast_common::proto::lease::LeaseRefusal;
use holdfast_common::proto::txn::TxnTimestamp;
use holdfast_common::rpc;
use holdfast_common::rpc::ErrorCode;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::limits::MAX_TXN_BYTES;
use holdfast_common::types::revision::Revision;

use crate::cluster::routing::directory::RouteError;
use crate::metrics::RetryReason;
use crate::problem::ProblemCode;

/// Maximum number of consecutive retries without backoff, as long as each has a new destination.
/// During an election, a request thus backs off between rounds over all replicas, not before each
/// replica.
const MAX_IMMEDIATE_RETRIES: u32 = 8;

/// Number of attempts rejected as busy after which the client gets an overload error.
const MAX_BUSY_ATTEMPTS: u32 = 3;

/// A large write retries a busy store while this much time is left. A later attempt could reach the
/// deadline and have an unknown outcome.
const MIN_BUSY_RETRY_TIME: Duration = Duration::from_secs(2);

/// Attempt count from which an invalid response fails the request.
const MAX_INVALID_RESPONSE_ATTEMPTS: u32 = 3;

/// Backoff after the first attempt. It doubles with each attempt, and the sender adds up to 100%
/// jitter.
const INITIAL_BACKOFF: Duration = Duration::from_millis(4);

/// Maximum backoff, before jitter.
const MAX_BACKOFF: Duration = Duration::from_millis(128);

/// Time allowed for a store's rejection to reach the router before the deadline.
const REJECTION_MARGIN: Duration = Duration::from_millis(20);

/// Reason why one attempt failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AttemptFailure {
    /// The range cache has no route for the key.
    #[error("the router has no route to the key yet")]
    NoRoute,
    /// No replica of the range has a known address.
    #[error("no replica of the range has a known address")]
    NoAddress,
    /// The store is unreachable or rejected the request up front (it is stopping, starting or in
    /// another cluster). Not delivered.
    #[error("store is unreachable")]
    Unreachable,
    /// The request queue for the store is full, on the router or on the store. Not delivered.
    #[error("store request queue is full")]
    StoreQueueFull,
    /// The attempt timed out before the request was sent.
    #[error("timed out sending the request to the store")]
    SendTimeout,
    /// The attempt timed out waiting for the response.
    #[error("timed out waiting for the store's response")]
    ResponseTimeout,
    /// The connection broke, or the store dropped the request, before a response arrived.
    #[error("connection to the store was lost before it responded")]
    ConnectionLost,
    /// The router has reached its limit on in-flight requests or memory. Not delivered.
    #[error("the router has too many requests or bytes in flight")]
    RouterOverloaded,
    /// This router is shutting down. Not delivered.
    #[error("the router is shutting down")]
    ShuttingDown,
    /// The response cannot be decoded or contradicts the request.
    #[error("invalid response from the store")]
    InvalidResponse,
    /// The store or the transport rejected the request as invalid. Not applied.
    #[error("the store rejected the request as invalid")]
    InvalidRequest,
    /// The replica is not the leader. Not applied.
    #[error("the range has no known leader")]
    NotLeader,
    /// The range's bounds have changed. Not applied.
    #[error("the range's bounds have changed")]
    StaleEpoch,
    /// The store does not have the range. Not applied.
    #[error("the range has moved")]
    NoSuchRange,
    /// The range is overloaded. Not applied.
    #[error("the range is overloaded")]
    Busy {
        /// Suggested delay before the next attempt, in milliseconds.
        retry_after_ms: u32,
    },
    /// The principal's share of the idempotency table is full. Not applied.
    #[error(
        "the credential has reached its limit of idempotency keys in the range (at most 32,768): \
         wait for keys to expire, or send Idempotency-Done or a shorter Idempotency-Window-Ms"
    )]
    IdempotencyTableFull,
    /// The write exceeds a storage quota, and is not the retry of one that was applied.
    #[error("the keys have reached a storage quota: delete some, or raise the quota")]
    QuotaExceeded,
    /// The disk guard rejects puts. Not applied.
    #[error("the range's disks are almost full")]
    DiskFull,
    /// The range temporarily cannot serve requests. Not applied.
    #[error("the range is not ready, or cannot get revisions from the sequencer")]
    NotReady,
    /// The write was proposed, but its outcome is unknown.
    #[error("the leader could not determine the outcome of the write")]
    OutcomeUnknown,
    /// The range has no outcome for this sequence number and no longer accepts writes with it.
    #[error("the write's sequence number was retired before its outcome was known")]
    SequenceRetired,
    /// The idempotency key belongs to a different write. Not applied.
    #[error("the Idempotency-Key was already used for a different write to this key")]
    IdempotencyKeyReused,
    /// The write needs locks, usually because its keys span several ranges. Not applied.
    #[error("the transaction's keys span several ranges")]
    CrossRange,
    /// The transaction's reads are too large. Not applied.
    #[error("the values that the transaction reads or compares are too large: use fewer keys")]
    ResponseTooLarge,
    /// An earlier attempt committed the transaction at this revision, and the router could not
    /// repeat its reads.
    #[error("the transaction committed at revision {0}, but its reads could not be repeated")]
    RereadFailed(Revision),
    /// The store does not support the request or a part of it. Not applied.
    #[error(
        "a store of the range does not support this request: check that it runs a compatible \
         version"
    )]
    Unsupported,
    /// The requested revision is below this compact revision.
    #[error("the requested revision is compacted: the oldest readable revision is {0}")]
    Compacted(Revision),
    /// The requested revision is above this current revision.
    #[error("the requested revision is in the future: the current revision is {0}")]
    FutureRevision(Revision),
    /// The sequencer has no leader or is unreachable.
    #[error("the sequencer is unavailable: check `holdfast status`")]
    SequencerUnavailable,
    /// The sequencer has no room for another hold of this principal. A hold keeps the revision of
    /// an export from being compacted.
    #[error("too many running or recently interrupted exports; retry in a minute")]
    TooManyHolds,
    /// The lease does not exist.
    #[error("lease {0} has ended or was never granted: grant a new lease")]
    LeaseNotFound(LeaseId),
    /// The lease has ended, but its keys may still exist.
    #[error("lease {0} has ended, and its keys are being deleted")]
    LeaseEnded(LeaseId),
    /// Another lease has the requested ID.
    #[error("lease {0} already exists: choose another ID")]
    LeaseExists(LeaseId),
    /// A lease grant may be a late retry of one whose lease has ended since. Carries the current
    /// version of the sequencer's lease table.
    #[error("the lease may have been granted and may have ended since: grant it again")]
    StaleGrant(u64),
    /// The principal has used its share of the leases.
    #[error("too many leases: revoke some, or attach more keys to each")]
    TooManyLeases,
    /// The lease is used in the key's range for the first time. The router must first register the
    /// range with the lease, so that the key is found when the lease ends. Not applied.
    #[error("lease {0} could not be registered for the key's range in time")]
    LeaseUnregistered(LeaseId),
    /// The transaction's writes exceed a limit. Not applied.
    #[error(
        "the request would write more than {MAX_TXN_BYTES} bytes of keys and values: \
         divide it into smaller requests"
    )]
    TxnTooLarge,
    /// The key is locked by an unfinished transaction. Not applied.
    #[error("the key is locked by an unfinished transaction")]
    Locked,
    /// The transaction was aborted to unblock other requests. Not applied.
    #[error("transaction aborted to unblock other requests")]
    TxnAborted {
        /// Only transactions that start after this timestamp can commit.
        floor: TxnTimestamp,
    },
}

impl AttemptFailure {
    /// Returns the metric label under which a retry after this failure is counted.
    pub(crate) fn retry_reason(self) -> RetryReason {
        match self {
            Self::NotLeader => RetryReason::NotLeader,
            Self::StaleEpoch => RetryReason::StaleEpoch,
            Self::Unreachable | Self::SendTimeout => RetryReason::Unreachable,
            Self::Busy { .. } | Self::IdempotencyTableFull | Self::StoreQueueFull => {
                RetryReason::Busy
            }
            Self::ResponseTimeout | Self::ConnectionLost | Self::OutcomeUnknown => {
                RetryReason::NoResponse
            }
            Self::NotReady | Self::NoSuchRange => RetryReason::NotReady,
            Self::NoRoute | Self::NoAddress => RetryReason::NoRoute,
            Self::Locked => RetryReason::Locked,
            _ => RetryReason::Other,
        }
    }

    /// Returns true if the failure is specific to this store, so that the next attempt should try
    /// another.
    pub(crate) fn should_try_another_store(self) -> bool {
        matches!(
            self,
            Self::Unreachable
                | Self::SendTimeout
                | Self::ResponseTimeout
                | Self::ConnectionLost
                | Self::InvalidResponse
                | Self::NotLeader
                | Self::StaleEpoch
                | Self::NoSuchRange
        )
    }

    /// Returns true if a write sent by this attempt may have been applied, or may still be.
    pub(crate) fn may_have_applied(self) -> bool {
        matches!(
            self,
            Self::ResponseTimeout
                | Self::ConnectionLost
                | Self::InvalidResponse
                | Self::OutcomeUnknown
                | Self::RereadFailed(_)
        )
    }
}

impl From<&kv::Error> for AttemptFailure {
    fn from(error: &kv::Error) -> Self {
        match error {
            kv::Error::NotLeader { .. } => Self::NotLeader,
            kv::Error::StaleEpoch { .. } => Self::StaleEpoch,
            kv::Error::NoSuchRange => Self::NoSuchRange,
            kv::Error::Busy { retry_after_ms } => Self::Busy {
                retry_after_ms: *retry_after_ms,
            },
            kv::Error::IdempotencyTableFull => Self::IdempotencyTableFull,
            kv::Error::DiskFull => Self::DiskFull,
            kv::Error::NotReady(_) | kv::Error::Deferred(_) => Self::NotReady,
            kv::Error::OutcomeUnknown => Self::OutcomeUnknown,
            kv::Error::SequenceRetired | kv::Error::SessionEvicted(_) => Self::SequenceRetired,
            kv::Error::Invalid(_) => Self::InvalidRequest,
            kv::Error::IdempotencyKeyReused => Self::IdempotencyKeyReused,
            kv::Error::CrossRange | kv::Error::NeedsSpanLocks => Self::CrossRange,
            kv::Error::ResponseTooLarge => Self::ResponseTooLarge,
            kv::Error::Compacted(compact) => Self::Compacted(*compact),
            kv::Error::Locked(_) => Self::Locked,
            kv::Error::TxnAborted { floor } => Self::TxnAborted { floor: *floor },
            kv::Error::LeaseRefused(id, refusal) => match refusal {
                LeaseRefusal::NotFound => Self::LeaseNotFound(*id),
                LeaseRefusal::Ended => Self::LeaseEnded(*id),
                LeaseRefusal::Unregistered => Self::LeaseUnregistered(*id),
                LeaseRefusal::NotLoaded => Self::NotReady,
            },
        }
    }
}

impl From<RouteError> for AttemptFailure {
    fn from(error: RouteError) -> Self {
        match error {
            RouteError::NoRoute => Self::NoRoute,
            RouteError::NoAddress => Self::NoAddress,
        }
    }
}

impl From<&rpc::Error> for AttemptFailure {
    fn from(error: &rpc::Error) -> Self {
        match error {
            rpc::Error::Unreachable { .. }
            | rpc::Error::WrongCluster { .. }
            | rpc::Error::Rejected { .. } => Self::Unreachable,
            rpc::Error::QueueFull { .. } => Self::StoreQueueFull,
            rpc::Error::TooLarge { .. } => Self::InvalidRequest,
            rpc::Error::Closed => Self::ShuttingDown,
            rpc::Error::DeadlineExceeded { sent: false } => Self::SendTimeout,
            rpc::Error::DeadlineExceeded { sent: true } => Self::ResponseTimeout,
            rpc::Error::ConnectionLost { .. } => Self::ConnectionLost,
            rpc::Error::Remote { code, .. } => match code {
                ErrorCode::Overloaded => Self::StoreQueueFull,
                ErrorCode::Expired => Self::SendTimeout,
                ErrorCode::BadRequest | ErrorCode::UnknownMethod => Self::Unsupported,
                rejection if rejection.is_rejection() => Self::Unreachable,
                _ => Self::ConnectionLost,
            },
        }
    }
}

/// Input to the retry decision after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RetryContext {
    /// Number of attempts, including the failed one. At least 1.
    pub attempts: u32,
    /// Number of attempts since the last backoff.
    pub attempts_since_backoff: u32,
    /// Number of attempts rejected because of overload. Waiting for a leader or a lock does not
    /// count.
    pub busy_attempts: u32,
    /// True for a write that is sent on the connection for large transfers. The router's memory
    /// budget bounds their number.
    pub is_large_write: bool,
    /// Time left until the client's deadline.
    pub time_left: Duration,
    /// Duration of the failed attempt.
    pub attempt_time: Duration,
    /// For a write, the longest time that a range took to reject it as not ready. `None` for a
    /// read.
    pub write_rejection_time: Option<Duration>,
    /// True if any attempt, including the failed one, may have been applied. Always false for
    /// reads.
    pub may_be_applied: bool,
    /// True if the next attempt has a destination not yet tried in this round: a new leader, a new
    /// range or another replica.
    pub has_new_destination: bool,
}

/// What to do after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    /// Retry the request.
    Retry {
        /// Delay before the retry. The sender adds up to 100% jitter.
        backoff: Duration,
        /// Preparation for the retry.
        action: RetryAction,
    },
    /// Return an error to the client.
    Fail(ProblemCode),
}

/// Preparation for the next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryAction {
    /// Route again using the cache, which the failure has updated. The attempt may go to a new
    /// leader, to an untried replica, or to the same store, which may have recovered.
    Reroute,
    /// Wait for the range map to change, up to the deadline.
    WaitForRoute,
    /// Assign a new sequence number.
    NewSequence,
    /// Register the ranges of the write's leased keys with their leases.
    RegisterLeases,
}

/// Decides what follows a failed attempt.
pub(crate) fn decide(failure: AttemptFailure, context: RetryContext) -> RetryDecision {
    use AttemptFailure as F;
    let RetryContext {
        attempts,
        attempts_since_backoff,
        busy_attempts,
        is_large_write,
        time_left,
        attempt_time,
        write_rejection_time,
        may_be_applied,
        has_new_destination,
    } = context;

    let delay = restart_backoff(attempts);
    let reroute_delay = if has_new_destination && attempts_since_backoff <= MAX_IMMEDIATE_RETRIES {
        Duration::ZERO
    } else {
        delay
    };

    // The leader makes a request wait for locks and revisions before it rejects it. That wait
    // counts toward the backoff, so the router resends such a request at once.
    let remaining_delay = delay.saturating_sub(attempt_time);

    // A write attempt that runs into the deadline has an unknown outcome. It is better to fail as
    // "not applied" while that is certain. So estimate when the next rejection would arrive. The
    // delay counts twice because of its jitter, and the slowest rejection so far gets 25% extra.
    let would_become_ambiguous = write_rejection_time.is_some_and(|time| {
        !may_be_applied && time_left <= 2 * remaining_delay + time * 5 / 4 + REJECTION_MARGIN
    });

    let fail = RetryDecision::Fail(if may_be_applied {
        ProblemCode::OutcomeUnknown
    } else {
        rejection_code(failure)
    });
    let retry = |backoff, action| {
        if backoff < time_left {
            RetryDecision::Retry { backoff, action }
        } else {
            fail
        }
    };
    match failure {
        // Resending the same request does not help. The caller or the client decides what follows.
        F::ShuttingDown
        | F::IdempotencyKeyReused
        | F::CrossRange
        | F::ResponseTooLarge
        | F::RereadFailed(_)
        | F::Compacted(_)
        | F::FutureRevision(_)
        | F::LeaseNotFound(_)
        | F::LeaseExists(_)
        | F::StaleGrant(_)
        | F::TooManyLeases
        | F::TxnTooLarge
        | F::TooManyHolds
        | F::TxnAborted { .. }
        | F::RouterOverloaded => fail,

        F::NoRoute => retry(Duration::ZERO, RetryAction::WaitForRoute),
        F::NoAddress | F::SequencerUnavailable | F::OutcomeUnknown => {
            retry(delay, RetryAction::Reroute)
        }

        F::NotReady | F::Locked | F::LeaseEnded(_) if would_become_ambiguous => fail,
        // A lock wait can be long. Keeping the old sequence number would force the range to retain
        // the outcome of every later write in the session.
        F::Locked if !may_be_applied => retry(remaining_delay, RetryAction::NewSequence),
        F::Locked | F::NotReady => retry(remaining_delay, RetryAction::Reroute),

        // A router is deleting the lease's keys. Afterwards the write may take another branch, so
        // "not found" would be a wrong answer now.
        F::LeaseEnded(_) if may_be_applied => retry(delay, RetryAction::Reroute),
        F::LeaseEnded(_) => retry(delay, RetryAction::NewSequence),
        F::LeaseUnregistered(_) if attempts == 1 => {
            retry(Duration::ZERO, RetryAction::RegisterLeases)
        }
        F::LeaseUnregistered(_) => retry(delay, RetryAction::RegisterLeases),

        // Another store or range may serve the request. A write keeps its sequence number, so it is
        // safe to resend even if this attempt was applied.
        F::NotLeader | F::StaleEpoch | F::NoSuchRange => retry(reroute_delay, RetryAction::Reroute),
        F::Unreachable | F::SendTimeout | F::ResponseTimeout | F::ConnectionLost => {
            retry(reroute_delay, RetryAction::Reroute)
        }

        // The range can no longer recognize an earlier attempt. If one may have been applied, a new
        // sequence number could apply the write twice.
        F::SequenceRetired if may_be_applied => fail,
        F::SequenceRetired if attempts_since_backoff > MAX_IMMEDIATE_RETRIES => {
            retry(delay, RetryAction::NewSequence)
        }
        F::SequenceRetired => retry(Duration::ZERO, RetryAction::NewSequence),

        // Retries add to an overload, so the client gets the error early. An ambiguous write
        // continues, because only the range can report its outcome. So does a large one, because a
        // short burst of them fills a store's memory for writes.
        F::Busy { .. } | F::StoreQueueFull
            if !may_be_applied
                && busy_attempts >= MAX_BUSY_ATTEMPTS
                && (!is_large_write || time_left < MIN_BUSY_RETRY_TIME) =>
        {
            fail
        }
        F::Busy { retry_after_ms } => retry(
            delay.max(Duration::from_millis(retry_after_ms.into())),
            RetryAction::Reroute,
        ),
        F::IdempotencyTableFull if !may_be_applied => fail,
        F::StoreQueueFull | F::IdempotencyTableFull => retry(delay, RetryAction::Reroute),

        // This rejection proves nothing about the earlier attempt. Only the outcome that the range
        // recorded for it does.
        F::DiskFull | F::InvalidRequest | F::Unsupported if may_be_applied => {
            retry(delay, RetryAction::Reroute)
        }
        F::DiskFull | F::InvalidRequest | F::Unsupported | F::QuotaExceeded => fail,

        F::InvalidResponse if attempts >= MAX_INVALID_RESPONSE_ATTEMPTS => fail,
        F::InvalidResponse => retry(delay, RetryAction::Reroute),
    }
}

/// Returns the error code for a request that was not applied because of `failure`.
pub(super) fn rejection_code(failure: AttemptFailure) -> ProblemCode {
    match failure {
        AttemptFailure::Busy { .. }
        | AttemptFailure::StoreQueueFull
        | AttemptFailure::TooManyHolds
        | AttemptFailure::IdempotencyTableFull
        | AttemptFailure::RouterOverloaded => ProblemCode::Overloaded,
        AttemptFailure::DiskFull => ProblemCode::DiskFull,
        AttemptFailure::QuotaExceeded => ProblemCode::QuotaExceeded,
        // The transaction coordinator handles `CrossRange`, so it should never reach a client.
        AttemptFailure::InvalidRequest
        | AttemptFailure::InvalidResponse
        | AttemptFailure::CrossRange => ProblemCode::Internal,
        AttemptFailure::IdempotencyKeyReused => ProblemCode::IdempotencyKeyReused,
        AttemptFailure::ResponseTooLarge => ProblemCode::ResponseTooLarge,
        AttemptFailure::Unsupported => ProblemCode::NotImplemented,
        AttemptFailure::Compacted(_) => ProblemCode::Compacted,
        AttemptFailure::FutureRevision(_) => ProblemCode::FutureRevision,
        AttemptFailure::LeaseNotFound(_) => ProblemCode::LeaseNotFound,
        AttemptFailure::LeaseExists(_) => ProblemCode::LeaseExists,
        AttemptFailure::TooManyLeases => ProblemCode::TooManyLeases,
        AttemptFailure::TxnTooLarge => ProblemCode::TxnTooLarge,
        _ => ProblemCode::Unavailable,
    }
}

/// Returns the backoff, before jitter, for restarting an operation that has failed `failures`
/// times.
pub(crate) fn restart_backoff(failures: u32) -> Duration {
    let doublings = failures.saturating_sub(1).min(16);
    (INITIAL_BACKOFF * (1 << doublings)).min(MAX_BACKOFF)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TXN_ABORTED: AttemptFailure = AttemptFailure::TxnAborted {
        floor: TxnTimestamp(7),
    };

    const FAILURES: [AttemptFailure; 20] = [
        AttemptFailure::NoRoute,
        AttemptFailure::NoAddress,
        AttemptFailure::Unreachable,
        AttemptFailure::StoreQueueFull,
        AttemptFailure::SendTimeout,
        AttemptFailure::ResponseTimeout,
        AttemptFailure::ConnectionLost,
        AttemptFailure::ShuttingDown,
        AttemptFailure::InvalidResponse,
        AttemptFailure::InvalidRequest,
        AttemptFailure::NotLeader,
        AttemptFailure::StaleEpoch,
        AttemptFailure::NoSuchRange,
        AttemptFailure::Busy { retry_after_ms: 20 },
        AttemptFailure::DiskFull,
        AttemptFailure::NotReady,
        AttemptFailure::OutcomeUnknown,
        AttemptFailure::SequenceRetired,
        AttemptFailure::Locked,
        TXN_ABORTED,
    ];

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn retry(backoff_ms: u64, action: RetryAction) -> RetryDecision {
        RetryDecision::Retry {
            backoff: ms(backoff_ms),
            action,
        }
    }

    /// Returns the context after `attempts` identical failures.
    fn context_after(attempts: u32) -> RetryContext {
        RetryContext {
            attempts,
            attempts_since_backoff: attempts,
            busy_attempts: attempts,
            is_large_write: false,
            time_left: ms(10_000),
            attempt_time: ms(0),
            write_rejection_time: None,
            may_be_applied: false,
            has_new_destination: false,
        }
    }

    /// Every failure at attempts 1, 3 and 9, for a request that cannot have been applied and has no
    /// new destination.
    #[test]
    fn decisions_for_unapplied_request() {
        use ProblemCode::*;
        use RetryAction::*;
        use RetryDecision::Fail;
        let table: [(AttemptFailure, [RetryDecision; 3]); 20] = [
            (
                AttemptFailure::NoRoute,
                [
                    retry(0, WaitForRoute),
                    retry(0, WaitForRoute),
                    retry(0, WaitForRoute),
                ],
            ),
            (
                AttemptFailure::NoAddress,
                [retry(4, Reroute), retry(16, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::Unreachable,
                [retry(4, Reroute), retry(16, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::StoreQueueFull,
                [retry(4, Reroute), Fail(Overloaded), Fail(Overloaded)],
            ),
            (
                AttemptFailure::SendTimeout,
                [retry(4, Reroute), retry(16, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::ResponseTimeout,
                [retry(4, Reroute), retry(16, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::ConnectionLost,
                [retry(4, Reroute), retry(16, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::ShuttingDown,
                [Fail(Unavailable), Fail(Unavailable), Fail(Unavailable)],
            ),
            (
                AttemptFailure::InvalidResponse,
                [retry(4, Reroute), Fail(Internal), Fail(Internal)],
            ),
            (
                AttemptFailure::InvalidRequest,
                [Fail(Internal), Fail(Internal), Fail(Internal)],
            ),
            (
                AttemptFailure::NotLeader,
                [retry(4, Reroute), retry(16, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::StaleEpoch,
                [retry(4, Reroute), retry(16, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::NoSuchRange,
                [retry(4, Reroute), retry(16, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::Busy { retry_after_ms: 20 },
                [retry(20, Reroute), Fail(Overloaded), Fail(Overloaded)],
            ),
            (
                AttemptFailure::DiskFull,
                [Fail(DiskFull), Fail(DiskFull), Fail(DiskFull)],
            ),
            (
                AttemptFailure::NotReady,
                [retry(4, Reroute), retry(16, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::OutcomeUnknown,
                [retry(4, Reroute), retry(16, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::SequenceRetired,
                [
                    retry(0, NewSequence),
                    retry(0, NewSequence),
                    retry(128, NewSequence),
                ],
            ),
            (
                AttemptFailure::Locked,
                [
                    retry(4, NewSequence),
                    retry(16, NewSequence),
                    retry(128, NewSequence),
                ],
            ),
            (
                TXN_ABORTED,
                [Fail(Unavailable), Fail(Unavailable), Fail(Unavailable)],
            ),
        ];
        for (failure, expected) in table {
            for (attempts, expected) in [1, 3, 9].into_iter().zip(expected) {
                assert_eq!(
                    decide(failure, context_after(attempts)),
                    expected,
                    "{failure:?} after {attempts}"
                );
            }
        }
    }

    /// Every failure, for a write whose earlier attempt may have been applied.
    #[test]
    fn decisions_for_ambiguous_write() {
        use RetryAction::*;
        use RetryDecision::Fail;
        let unknown = || Fail(ProblemCode::OutcomeUnknown);
        let table: [(AttemptFailure, [RetryDecision; 2]); 20] = [
            (
                AttemptFailure::NoRoute,
                [retry(0, WaitForRoute), retry(0, WaitForRoute)],
            ),
            (
                AttemptFailure::NoAddress,
                [retry(4, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::Unreachable,
                [retry(4, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::StoreQueueFull,
                [retry(4, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::SendTimeout,
                [retry(4, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::ResponseTimeout,
                [retry(4, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::ConnectionLost,
                [retry(4, Reroute), retry(128, Reroute)],
            ),
            (AttemptFailure::ShuttingDown, [unknown(), unknown()]),
            (
                AttemptFailure::InvalidResponse,
                [retry(4, Reroute), unknown()],
            ),
            (
                AttemptFailure::InvalidRequest,
                [retry(4, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::NotLeader,
                [retry(4, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::StaleEpoch,
                [retry(4, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::NoSuchRange,
                [retry(4, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::Busy { retry_after_ms: 20 },
                [retry(20, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::DiskFull,
                [retry(4, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::NotReady,
                [retry(4, Reroute), retry(128, Reroute)],
            ),
            (
                AttemptFailure::OutcomeUnknown,
                [retry(4, Reroute), retry(128, Reroute)],
            ),
            (AttemptFailure::SequenceRetired, [unknown(), unknown()]),
            (
                AttemptFailure::Locked,
                [retry(4, Reroute), retry(128, Reroute)],
            ),
            (TXN_ABORTED, [unknown(), unknown()]),
        ];
        for (failure, expected) in table {
            for (attempts, expected) in [1, 9].into_iter().zip(expected) {
                let context = RetryContext {
                    may_be_applied: true,
                    ..context_after(attempts)
                };
                assert_eq!(
                    decide(failure, context),
                    expected,
                    "{failure:?} after {attempts}"
                );
            }
        }
    }

    #[test]
    fn ambiguous_write_never_fails_as_not_applied() {
        for failure in FAILURES {
            for attempts in 1..20 {
                for time_left in [0, 1, 50, 10_000] {
                    for has_new_destination in [false, true] {
                        let context = RetryContext {
                            time_left: ms(time_left),
                            may_be_applied: true,
                            has_new_destination,
                            ..context_after(attempts)
                        };
                        let decision = decide(failure, context);
                        let is_safe = match decision {
                            RetryDecision::Retry { action, .. } => {
                                action != RetryAction::NewSequence
                            }
                            RetryDecision::Fail(code) => code == ProblemCode::OutcomeUnknown,
                        };
                        assert!(is_safe, "{failure:?} {context:?}: {decision:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn unapplied_request_never_fails_as_unknown() {
        for failure in FAILURES {
            for attempts in 1..20 {
                for time_left in [0, 1, 50, 10_000] {
                    let decision = decide(
                        failure,
                        RetryContext {
                            time_left: ms(time_left),
                            ..context_after(attempts)
                        },
                    );
                    assert_ne!(
                        decision,
                        RetryDecision::Fail(ProblemCode::OutcomeUnknown),
                        "{failure:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn no_retry_starts_after_deadline() {
        for failure in FAILURES {
            for attempts in 1..20 {
                for may_be_applied in [false, true] {
                    let out_of_time = RetryContext {
                        time_left: ms(0),
                        may_be_applied,
                        ..context_after(attempts)
                    };
                    assert!(
                        matches!(decide(failure, out_of_time), RetryDecision::Fail(_)),
                        "{failure:?}"
                    );
                    let near_deadline = RetryContext {
                        time_left: ms(3),
                        ..out_of_time
                    };
                    if let RetryDecision::Retry { backoff: after, .. } =
                        decide(failure, near_deadline)
                    {
                        assert!(after < near_deadline.time_left, "{failure:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn immediate_retries_to_new_destination_are_bounded() {
        let reroutable = [
            AttemptFailure::NotLeader,
            AttemptFailure::StaleEpoch,
            AttemptFailure::NoSuchRange,
            AttemptFailure::Unreachable,
            AttemptFailure::SendTimeout,
            AttemptFailure::ResponseTimeout,
            AttemptFailure::ConnectionLost,
        ];
        for failure in reroutable {
            let after = |attempts| match decide(
                failure,
                RetryContext {
                    has_new_destination: true,
                    ..context_after(attempts)
                },
            ) {
                RetryDecision::Retry { backoff: after, .. } => after,
                RetryDecision::Fail(code) => panic!("{failure:?} failed with {code:?}"),
            };
            assert_eq!((after(1), after(8)), (ms(0), ms(0)));
            assert_eq!(
                after(9),
                ms(128),
                "a redirect loop between two stores must back off"
            );
        }
    }

    #[test]
    fn backoff_is_between_rounds_not_between_replicas() {
        let decide_with = |attempts_since_backoff, has_new_destination| {
            let context = RetryContext {
                attempts_since_backoff,
                has_new_destination,
                ..context_after(30)
            };
            decide(AttemptFailure::NotLeader, context)
        };
        let round = [
            decide_with(1, true),
            decide_with(2, true),
            decide_with(3, false),
        ];
        assert_eq!(
            round,
            [0, 0, 128].map(|backoff_ms| retry(backoff_ms, RetryAction::Reroute))
        );
    }

    #[test]
    fn request_that_waited_at_the_leader_is_resent_at_once() {
        let waited = RetryContext {
            attempt_time: ms(500),
            ..context_after(9)
        };
        assert_eq!(
            decide(AttemptFailure::Locked, waited),
            retry(0, RetryAction::NewSequence)
        );
        assert_eq!(
            decide(AttemptFailure::NotReady, waited),
            retry(0, RetryAction::Reroute)
        );
    }

    #[test]
    fn write_is_not_resent_if_its_rejection_would_miss_the_deadline() {
        for (time_left, may_be_applied, expected) in [
            (700, false, retry(0, RetryAction::Reroute)),
            (500, false, RetryDecision::Fail(ProblemCode::Unavailable)),
            (500, true, retry(0, RetryAction::Reroute)),
        ] {
            let context = RetryContext {
                time_left: ms(time_left),
                attempt_time: ms(500),
                write_rejection_time: Some(ms(500)),
                may_be_applied,
                ..context_after(9)
            };
            assert_eq!(decide(AttemptFailure::NotReady, context), expected);
        }
    }

    #[test]
    fn retry_after_is_honored_within_deadline() {
        let busy = AttemptFailure::Busy {
            retry_after_ms: 700,
        };
        assert_eq!(
            decide(busy, context_after(1)),
            retry(700, RetryAction::Reroute)
        );
        let near_deadline = RetryContext {
            time_left: ms(500),
            ..context_after(1)
        };
        assert_eq!(
            decide(busy, near_deadline),
            RetryDecision::Fail(ProblemCode::Overloaded)
        );
    }

    #[test]
    fn only_busy_attempts_count_toward_busy_limit() {
        let context_with = |busy| RetryContext {
            busy_attempts: busy,
            ..context_after(9)
        };
        for failure in [
            AttemptFailure::Busy { retry_after_ms: 20 },
            AttemptFailure::StoreQueueFull,
        ] {
            assert_eq!(
                decide(failure, context_with(1)),
                retry(128, RetryAction::Reroute)
            );
            assert_eq!(
                decide(failure, context_with(3)),
                RetryDecision::Fail(ProblemCode::Overloaded)
            );
        }
    }

    #[test]
    fn permanent_failures_keep_their_code() {
        for (failure, code) in [
            (
                AttemptFailure::Compacted(Revision(7)),
                ProblemCode::Compacted,
            ),
            (AttemptFailure::Unsupported, ProblemCode::NotImplemented),
            (AttemptFailure::InvalidResponse, ProblemCode::Internal),
        ] {
            assert_eq!(decide(failure, context_after(3)), RetryDecision::Fail(code));
        }
    }

    #[test]
    fn only_possibly_delivered_attempts_are_ambiguous() {
        let ambiguous: Vec<_> = FAILURES
            .into_iter()
            .filter(|failure| failure.may_have_applied())
            .collect();
        let expected = [
            AttemptFailure::ResponseTimeout,
            AttemptFailure::ConnectionLost,
            AttemptFailure::InvalidResponse,
            AttemptFailure::OutcomeUnknown,
        ];
        assert_eq!(ambiguous, expected);
    }

    #[test]
    fn ambiguity_matches_transport_delivery_status() {
        use std::sync::Arc;
        let addr: Arc<str> = "a:1".into();
        let remote = |code| rpc::Error::Remote {
            code,
            message: "".into(),
        };
        let errors = [
            rpc::Error::Unreachable {
                addr: addr.clone(),
                reason: "".into(),
            },
            rpc::Error::WrongCluster {
                ours: 1.into(),
                theirs: 2.into(),
            },
            rpc::Error::Rejected {
                addr: addr.clone(),
                code: ErrorCode::ShuttingDown,
                message: "".into(),
            },
            rpc::Error::QueueFull { addr: addr.clone() },
            rpc::Error::TooLarge { len: 1 },
            rpc::Error::Closed,
            rpc::Error::DeadlineExceeded { sent: false },
            rpc::Error::DeadlineExceeded { sent: true },
            rpc::Error::ConnectionLost {
                addr,
                reason: rpc::CloseReason::ClosedByPeer,
            },
            remote(ErrorCode::Internal),
            remote(ErrorCode::Abandoned),
            remote(ErrorCode::UnknownMethod),
            remote(ErrorCode::BadRequest),
            remote(ErrorCode::Overloaded),
            remote(ErrorCode::ShuttingDown),
            remote(ErrorCode::Unavailable),
            remote(ErrorCode::WrongCluster),
            remote(ErrorCode::UnknownCluster),
            remote(ErrorCode::BadHello),
            remote(ErrorCode::Expired),
        ];
        for error in errors {
            let failure = AttemptFailure::from(&error);
            assert_eq!(
                failure.may_have_applied(),
                !error.certainly_not_delivered(),
                "{error:?} as {failure:?}"
            );
        }
    }
}
