//! `POST /v1/batch`: independent operations, each with its own result. Operations on different keys
//! run concurrently, and those on the same key run in order. Stores batch writes that arrive
//! together into few log entries.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Consistency, IdempotencyKey, Mutation, Record, WriteOutcome};
use holdfast_common::security::acl::AccessAction;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::MAX_BATCH_OPS;
use holdfast_common::types::revision::Revision;
use http::Response;
use serde::Deserialize;
use tokio::sync::OnceCell;

use super::operations::{self, Operation, ValidatedOp};
use crate::http::codec::idempotency;
use crate::http::codec::json;
use crate::http::codec::query::Query;
use crate::kv::point::{GetOp, WriteOp};
use crate::metrics::OperationKind;
use crate::problem::{Problem, ProblemCode, check_value_limit};
use crate::request::RequestContext;
use crate::transport::body::{Body, JSON, SMALL_BYTES};

/// Maximum number of in-flight operations per batch.
pub(crate) const CONCURRENCY: usize = 64;

/// Maximum bytes of values in one response.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Minimum time before the deadline that a write needs in order to start, capped at a quarter of
/// the batch's timeout. A later write could reach the deadline and have an unknown outcome.
const MIN_WRITE_TIME: Duration = Duration::from_millis(100);

/// A batch of independent operations.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct BatchRequest {
    #[serde(deserialize_with = "operations::at_most::<MAX_BATCH_OPS, _, _>")]
    ops: Vec<Operation>,
}

impl BatchRequest {
    /// Validates all operations.
    ///
    /// # Errors
    /// An operation is invalid.
    pub(crate) fn validate(self) -> Result<Vec<ValidatedOp>, Problem> {
        operations::validate_each("ops", self.ops, Operation::validate)
    }
}

/// Result of one operation.
enum BatchOpResult {
    Read(Record),
    Written(u16, Option<Revision>),
    Failed(Problem),
}

/// Handles a batch request.
pub(crate) async fn handle(ctx: &mut RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let timeout = Query::parse(ctx.head.uri.query(), &["timeout_ms"])?.timeout()?;
    let idempotency_key = idempotency::key(ctx)?;
    let (request, _reservation): (BatchRequest, _) = operations::read_json_body(ctx).await?;
    let validated = request.validate()?;
    operations::validate_each("ops", &validated, |operation| match operation {
        ValidatedOp::Put { value, .. } => check_value_limit(value, ctx.service.read_limits.bytes),
        _ => Ok(()),
    })?;

    let mut executor = BatchExecutor {
        idempotency_key,
        deadline: clock::now() + timeout,
        min_write_time: MIN_WRITE_TIME.min(timeout / 4),
        outcomes: (0..validated.len()).map(|_| None).collect(),
        has_failed: false,
    };
    let permitted = executor.authorize(ctx, validated).await;
    executor.execute_all(ctx, permitted).await;
    let outcomes = executor.outcomes;

    let mut out = Vec::with_capacity(64 * outcomes.len());
    out.extend_from_slice(b"{\"results\":[");
    for (index, outcome) in outcomes.into_iter().flatten().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        if let BatchOpResult::Failed(problem) = &outcome {
            ctx.service.record_rejection(problem);
        }
        write_result(&mut out, &outcome, ctx);
    }
    out.extend_from_slice(b"]}\n");

    // The response is already built and the client must learn what was applied, so send it even if
    // its encoding exceeds the memory that was reserved for the values.
    let _ = ctx.response_memory.cover(out.len());
    Ok(Body::full(out).respond(JSON))
}

/// State of a running batch.
struct BatchExecutor {
    idempotency_key: Option<IdempotencyKey>,
    deadline: Instant,
    /// See [`MIN_WRITE_TIME`].
    min_write_time: Duration,
    /// One entry per operation, in request order.
    outcomes: Vec<Option<BatchOpResult>>,
    /// True once an operation has failed in a way that a retry may change.
    has_failed: bool,
}

impl BatchExecutor {
    /// Returns the authorized operations with their indexes, and records an error for each of the
    /// others.
    async fn authorize(
        &mut self,
        ctx: &RequestContext<'_>,
        operations: Vec<ValidatedOp>,
    ) -> Vec<(usize, ValidatedOp)> {
        let mut permitted = Vec::with_capacity(operations.len());
        for (index, operation) in operations.into_iter().enumerate() {
            let result = match &operation {
                ValidatedOp::Get(key) => ctx.authorize_key(AccessAction::Read, key.as_bytes()),
                ValidatedOp::Delete { key, condition } => ctx.authorize_write(key, condition),
                ValidatedOp::Put {
                    key,
                    condition,
                    lease,
                    ..
                } => match ctx.authorize_write(key, condition) {
                    Ok(()) => {
                        ctx.authorize_attachments([(*lease, key)], self.deadline)
                            .await
                    }
                    denied => denied,
                },
            };
            match result {
                Ok(()) => permitted.push((index, operation)),
                Err(problem) => self.outcomes[index] = Some(BatchOpResult::Failed(problem)),
            }
        }
        permitted
    }

    async fn execute_all(
        &mut self,
        ctx: &RequestContext<'_>,
        operations: Vec<(usize, ValidatedOp)>,
    ) {
        let memory = &ReadMemory::default();
        let mut waiting = group_by_key(operations).into_iter();
        let mut in_flight = FuturesUnordered::new();
        let (idempotency_key, deadline) = (self.idempotency_key.clone(), self.deadline);
        let last_write_start = deadline - self.min_write_time;

        let next = |mut queue: KeyQueue| {
            let idempotency_key = idempotency_key.clone();
            async move {
                let Some((index, operation)) = queue.remaining.next() else {
                    return (queue, None);
                };
                let kind = match operation {
                    ValidatedOp::Get(_) => OperationKind::Read,
                    ValidatedOp::Put { .. } | ValidatedOp::Delete { .. } => OperationKind::Write,
                };

                let is_write = kind == OperationKind::Write;
                if is_write && queue.is_blocked {
                    let skipped = not_attempted("an earlier operation on the same key failed");
                    return (queue, Some((index, kind, skipped)));
                }
                if is_write && clock::now() >= last_write_start {
                    let skipped = not_attempted("the batch ran out of time (timeout_ms)");
                    return (queue, Some((index, kind, skipped)));
                }

                // Each operation has its own idempotency key, so that a retry of the batch gets the
                // recorded result of each.
                let idempotency_key = idempotency_key
                    .map(|idempotency_key| idempotency::for_operation(&idempotency_key, index));
                let outcome = execute_op(ctx, memory, operation, idempotency_key, deadline).await;
                queue.is_blocked |= is_write && outcome.may_change_on_retry();
                (queue, Some((index, kind, outcome)))
            }
        };

        // A queue has one operation in flight at a time, which keeps the order within a key.
        for queue in waiting.by_ref().take(CONCURRENCY) {
            in_flight.push(next(queue));
        }
        while let Some((queue, outcome)) = in_flight.next().await {
            match outcome {
                Some((index, kind, outcome)) => {
                    self.record(ctx, kind, &outcome);
                    self.outcomes[index] = Some(outcome);
                    in_flight.push(next(queue));
                }
                None => in_flight.extend(waiting.next().map(&next)),
            }
        }
    }

    /// Counts an operation. The first failure also counts as a failed request. Later ones may only
    /// be its consequences.
    fn record(&mut self, ctx: &RequestContext<'_>, kind: OperationKind, outcome: &BatchOpResult) {
        let metrics = &ctx.service.metrics;
        let BatchOpResult::Failed(problem) = outcome else {
            return metrics.record_operations(kind, outcome.status(), 1);
        };

        let status = ctx
            .service
            .counted_status(Some(problem.code.status()), ctx.timeout);
        if let Some(status) = status {
            metrics.record_operations(kind, status.as_u16(), 1);
        }
        if outcome.may_change_on_retry() && !std::mem::replace(&mut self.has_failed, true) {
            metrics.record_batch_error(status);
        }
    }
}

/// The memory for the values that a batch reads. A batch cannot start again, so it reserves the
/// maximum as soon as its response is no longer small.
#[derive(Default)]
struct ReadMemory {
    used_bytes: AtomicUsize,
    reserved: OnceCell<Result<(), Problem>>,
}

/// The operations on one key, in request order.
struct KeyQueue {
    /// Operations not yet executed, each with its index in the batch.
    remaining: std::vec::IntoIter<(usize, ValidatedOp)>,
    /// True if a write failed but could be applied by a retry of the batch. Later writes to the key
    /// must not run, or the retry would apply it after them.
    is_blocked: bool,
}

/// Returns the result of a write that was not sent.
fn not_attempted(reason: &str) -> BatchOpResult {
    let detail = format!("not attempted because {reason}");
    BatchOpResult::Failed(Problem::new(ProblemCode::Unavailable, detail))
}

impl BatchOpResult {
    fn status(&self) -> u16 {
        match self {
            Self::Read(_) => 200,
            Self::Written(status, _) => *status,
            Self::Failed(problem) => problem.code.status().as_u16(),
        }
    }

    /// Returns true if a retry with the same idempotency key may have a different result. Ranges
    /// remember only the results that they decided themselves.
    fn may_change_on_retry(&self) -> bool {
        let Self::Failed(problem) = self else {
            return false;
        };
        !matches!(
            problem.code,
            ProblemCode::PreconditionFailed | ProblemCode::IdempotencyKeyReused
        )
    }
}

fn group_by_key(operations: Vec<(usize, ValidatedOp)>) -> Vec<KeyQueue> {
    let mut queue_index_by_key: HashMap<Key, usize> = HashMap::with_capacity(operations.len());
    let mut queues: Vec<Vec<(usize, ValidatedOp)>> = Vec::with_capacity(operations.len());
    for (index, operation) in operations {
        let queue = *queue_index_by_key
            .entry(operation.key().clone())
            .or_insert_with(|| {
                queues.push(Vec::with_capacity(1));
                queues.len() - 1
            });
        queues[queue].push((index, operation));
    }
    let queue = |operations: Vec<_>| KeyQueue {
        remaining: operations.into_iter(),
        is_blocked: false,
    };
    queues.into_iter().map(queue).collect()
}

async fn execute_op(
    ctx: &RequestContext<'_>,
    memory: &ReadMemory,
    operation: ValidatedOp,
    idempotency_key: Option<IdempotencyKey>,
    deadline: Instant,
) -> BatchOpResult {
    let sender = &ctx.service.sender;
    let (key, condition, mutation) = match operation {
        ValidatedOp::Get(key) => {
            let result = read(ctx, memory, key, deadline).await;
            return result.map_or_else(BatchOpResult::Failed, BatchOpResult::Read);
        }
        ValidatedOp::Put {
            key,
            value,
            ttl_ms,
            lease,
            condition,
        } => (
            key,
            condition,
            Mutation::Put {
                value,
                ttl_ms,
                lease,
            },
        ),
        ValidatedOp::Delete { key, condition } => (key, condition, Mutation::Delete),
    };

    let write = WriteOp::new(sender, key, condition, mutation);
    let mut write = write.with_idempotency_key(idempotency_key);
    match sender
        .send(&mut write, deadline)
        .await
        .map_err(Problem::from)
    {
        Ok(WriteOutcome::Created(revision)) => BatchOpResult::Written(201, Some(revision)),
        Ok(WriteOutcome::Replaced(revision)) => BatchOpResult::Written(204, Some(revision)),
        Ok(WriteOutcome::Deleted(_) | WriteOutcome::WasAbsent) => BatchOpResult::Written(204, None),
        // Only transactions have these outcomes; the sender rejects them for plain writes.
        Ok(WriteOutcome::Committed(_) | WriteOutcome::Locked(_) | WriteOutcome::Decided(_)) => {
            BatchOpResult::Written(204, None)
        }
        Ok(WriteOutcome::ConditionFailed(current_revision)) => {
            BatchOpResult::Failed(Problem::precondition_failed(current_revision))
        }
        Err(problem) => BatchOpResult::Failed(problem),
    }
}

async fn read(
    ctx: &RequestContext<'_>,
    memory: &ReadMemory,
    key: Key,
    deadline: Instant,
) -> Result<Record, Problem> {
    let (sender, response) = (&ctx.service.sender, &ctx.response_memory);
    let mut get = GetOp::new(sender, key, Consistency::Linearizable);
    loop {
        let record = sender.send(&mut get, deadline).await?.record;
        let record = record.ok_or_else(|| Problem::new(ProblemCode::NotFound, "key not found"))?;
        let total = memory.used_bytes.load(Ordering::Relaxed) + record.value.len();
        if total > MAX_RESPONSE_BYTES {
            return Err(Problem::new(
                ProblemCode::ResponseTooLarge,
                "batch response exceeds the size limit: read this key in a separate request",
            ));
        }

        if total > SMALL_BYTES {
            let max_bytes = MAX_RESPONSE_BYTES.min(response.limit());
            if total > max_bytes {
                return Err(Problem::exceeds_memory());
            }
            let reserve = || response.reserve(max_bytes, deadline);
            let mut reserving = pin!(memory.reserved.get_or_init(reserve));
            let Poll::Ready(reserved) = futures::poll!(&mut reserving) else {
                // The value is not charged, so it must not stay in memory during the wait.
                drop(record);
                reserving.await.clone()?;
                continue;
            };
            reserved.clone()?;
        }
        memory.used_bytes.store(total, Ordering::Relaxed);
        return Ok(record);
    }
}

fn write_result(out: &mut Vec<u8>, outcome: &BatchOpResult, ctx: &RequestContext<'_>) {
    let status = outcome.status();
    out.extend_from_slice(format!("{{\"status\":{status}").as_bytes());
    let revision = match outcome {
        BatchOpResult::Read(record) => {
            out.push(b',');
            json::write_record_members(out, record, false);
            None
        }
        BatchOpResult::Written(_, revision) => *revision,
        BatchOpResult::Failed(problem) => problem.current_revision,
    };
    if let Some(revision) = revision {
        out.push(b',');
        json::write_revision(out, "revision", revision);
    }
    if let BatchOpResult::Failed(problem) = outcome {
        out.extend_from_slice(b",\"error\":");
        out.extend_from_slice(&problem.to_json(ctx.id.as_str()));
    }
    out.push(b'}');
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn operations_are_grouped_by_key_in_order() {
        let get = |name: &'static str| {
            ValidatedOp::Get(Key::new(Bytes::from_static(name.as_bytes())).expect("valid key"))
        };
        let operations = ["a", "b", "a", "c", "b"].map(get);
        let queues = group_by_key(operations.into_iter().enumerate().collect());
        let indexes: Vec<Vec<usize>> = queues
            .into_iter()
            .map(|queue| queue.remaining.map(|(index, _)| index).collect())
            .collect();
        assert_eq!(indexes, [vec![0, 2], vec![1, 4], vec![3]]);
    }
}
