//! `POST /v1/batch`: independent operations, each with its own result. Operations on different keys
//! run concurrently, and those on the same key run in order. Stores batch writes that arrive
//! together into few log entries.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures::{StreamExt, stream};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{
    Action, ActionKind, Consistency, IdempotencyKey, Mutation, Record,
};
use holdfast_common::security::acl::AccessAction;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::MAX_BATCH_OPS;
use holdfast_common::types::revision::Revision;
use http::Response;
use serde::Deserialize;
use tokio::sync::OnceCell;

use super::kv;
use super::operations::{self, Operation, ValidatedOp};
use crate::api::http::codec::idempotency;
use crate::api::http::codec::json;
use crate::api::http::codec::query::Query;
use crate::api::request::RequestContext;
use crate::api::transport::body::{Body, JSON, SMALL_BYTES};
use crate::data::admission::Write;
use crate::metrics::OperationKind;
use crate::problem::{Problem, ProblemCode, check_value_limit};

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
    ctx.begin_operations(validated.len())?;
    operations::validate_each("ops", &validated, |(action, _)| match &action.kind {
        ActionKind::Put { value, .. } => check_value_limit(value, ctx.service.read_limits.bytes),
        _ => Ok(()),
    })?;

    let batch = BatchExecutor {
        ctx,
        idempotency_key,
        deadline: clock::now() + timeout,
        min_write_time: MIN_WRITE_TIME.min(timeout / 4),
        has_failed: AtomicBool::new(false),
        memory: ReadMemory::default(),
    };
    let outcomes = batch.run(validated).await;

    let mut out = Vec::with_capacity(64 * outcomes.len());
    out.extend_from_slice(b"{\"results\":[");
    for (index, outcome) in outcomes {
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
struct BatchExecutor<'a> {
    ctx: &'a RequestContext<'a>,
    idempotency_key: Option<IdempotencyKey>,
    deadline: Instant,
    /// See [`MIN_WRITE_TIME`].
    min_write_time: Duration,
    memory: ReadMemory,
    /// True once an operation has failed in a way that a retry may change.
    has_failed: AtomicBool,
}

/// Operations or results, each with its index in the batch.
type Indexed<T> = Vec<(usize, T)>;

impl BatchExecutor<'_> {
    /// Executes the authorized operations, and returns all results in request order.
    async fn run(&self, operations: Vec<ValidatedOp>) -> Indexed<BatchOpResult> {
        let mut outcomes = Vec::with_capacity(operations.len());
        let mut permitted = Vec::with_capacity(operations.len());
        for (index, operation) in operations.into_iter().enumerate() {
            match self.authorize(&operation) {
                Ok(()) => permitted.push((index, operation)),
                Err(problem) => outcomes.push((index, BatchOpResult::Failed(problem))),
            }
        }

        let queues = stream::iter(group_by_key(permitted)).map(|queue| self.run_in_order(queue));
        outcomes.extend(queues.buffer_unordered(CONCURRENCY).concat().await);
        outcomes.sort_unstable_by_key(|(index, _)| *index);
        outcomes
    }

    fn authorize(&self, (action, condition): &ValidatedOp) -> Result<(), Problem> {
        let Action { key, kind } = action;
        if !kind.is_write() {
            return self.ctx.authorize_key(AccessAction::Read, key.as_bytes());
        }
        self.ctx.authorize_write(key, condition)
    }

    /// Executes the operations on one key.
    async fn run_in_order(&self, queue: Indexed<ValidatedOp>) -> Indexed<BatchOpResult> {
        // If a write fails but could be applied by a retry of the batch, later writes to the key
        // must not run. The retry would apply it after them.
        let mut outcomes = Vec::with_capacity(queue.len());
        let mut is_blocked = false;
        for (index, operation) in queue {
            let is_write = operation.0.kind.is_write();
            let outcome = if is_write && is_blocked {
                not_attempted("an earlier operation on the same key failed")
            } else if is_write && clock::now() + self.min_write_time >= self.deadline {
                not_attempted("the batch ran out of time (timeout_ms)")
            } else {
                let result = self.execute(index, operation).await;
                let outcome = result.unwrap_or_else(BatchOpResult::Failed);
                is_blocked |= is_write && outcome.may_change_on_retry();
                outcome
            };

            if is_write {
                self.record(OperationKind::Write, &outcome)
            } else {
                self.record(OperationKind::Read, &outcome)
            }
            outcomes.push((index, outcome));
        }
        outcomes
    }

    async fn execute(&self, index: usize, op: ValidatedOp) -> Result<BatchOpResult, Problem> {
        let (Action { key, kind }, condition) = op;
        let mutation = match kind {
            ActionKind::Put {
                value,
                ttl_ms,
                lease,
            } => Mutation::Put {
                value,
                ttl_ms,
                lease,
            },
            ActionKind::Delete => Mutation::Delete,
            _ => return self.read(key).await.map(BatchOpResult::Read),
        };

        // Each operation has its own idempotency key, so that a retry of the batch gets the
        // recorded result of each.
        let batch_key = self.idempotency_key.as_ref();
        let idempotency_key = batch_key.map(|it| idempotency::for_operation(it, index));
        let write = Write {
            key,
            condition,
            mutation,
            idempotency_key,
        };
        let write = write.admit(&self.ctx.requester, self.deadline).await?;
        let (status, revision) = kv::write_status(write.send(self.deadline).await?)?;
        Ok(BatchOpResult::Written(status.as_u16(), revision))
    }

    /// Reads a key, and accounts for its value in the response.
    async fn read(&self, key: Key) -> Result<Record, Problem> {
        let sender = &self.ctx.service.sender;
        let response = &self.ctx.response_memory;
        let memory = &self.memory;
        let deadline = self.deadline;
        let mut get = self.ctx.reads().get(key, Consistency::Linearizable)?;
        loop {
            let record = sender.send(&mut get, deadline).await?.record;
            let record =
                record.ok_or_else(|| Problem::new(ProblemCode::NotFound, "key not found"))?;
            let total = memory.used_bytes.load(Ordering::Relaxed) + record.value.len();
            if total > MAX_RESPONSE_BYTES {
                return Err(Problem::new(
                    ProblemCode::ResponseTooLarge,
                    "batch response exceeds the size limit: read this key in a separate request",
                ));
            }

            // A small response needs no reservation. The first read that exceeds that size reserves
            // memory for the whole batch.
            if total > SMALL_BYTES {
                let max_bytes = MAX_RESPONSE_BYTES.min(response.limit());
                if total > max_bytes {
                    return Err(Problem::exceeds_memory());
                }
                let reserve = || response.reserve(max_bytes, deadline);
                let mut reserving = pin!(memory.reserved.get_or_init(reserve));
                let Poll::Ready(reserved) = futures::poll!(&mut reserving) else {
                    // The reservation has to wait. No budget covers this value yet, so drop it and
                    // read the key again afterwards.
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

    /// Counts an operation. The first failure also counts as a failed request. Later ones may only
    /// be its consequences.
    fn record(&self, kind: OperationKind, outcome: &BatchOpResult) {
        let service = self.ctx.service;
        let metrics = &self.ctx.service.metrics;
        let BatchOpResult::Failed(problem) = outcome else {
            return metrics.record_operations(kind, outcome.status(), 1);
        };

        let status = service.counted_status(Some(problem.code.metrics_status()), self.ctx.timeout);
        if let Some(status) = status {
            metrics.record_operations(kind, status.as_u16(), 1);
        }
        if outcome.may_change_on_retry() && !self.has_failed.swap(true, Ordering::Relaxed) {
            metrics.record_batch_error(status);
        }
    }
}

/// The memory for the values that a batch reads. A batch may have applied writes, so it cannot
/// start again if a later reservation fails. It therefore reserves the maximum once, as soon as its
/// values exceed `SMALL_BYTES`.
#[derive(Default)]
struct ReadMemory {
    used_bytes: AtomicUsize,
    reserved: OnceCell<Result<(), Problem>>,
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

fn group_by_key(operations: Indexed<ValidatedOp>) -> Vec<Indexed<ValidatedOp>> {
    let mut queue_index_by_key: HashMap<Key, usize> = HashMap::with_capacity(operations.len());
    let mut queues: Vec<Vec<(usize, ValidatedOp)>> = Vec::with_capacity(operations.len());
    for (index, operation) in operations {
        let queue = *queue_index_by_key
            .entry(operation.0.key.clone())
            .or_insert_with(|| {
                queues.push(Vec::with_capacity(1));
                queues.len() - 1
            });
        queues[queue].push((index, operation));
    }
    queues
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
    use holdfast_common::proto::kv::Condition;

    use super::*;

    #[test]
    fn operations_are_grouped_by_key_in_order() {
        let get = |name: &'static str| {
            let key = Key::new(Bytes::from_static(name.as_bytes())).expect("valid key");
            let kind = ActionKind::Get;
            (Action { key, kind }, Condition::None)
        };
        let operations = ["a", "b", "a", "c", "b"].map(get);
        let queues = group_by_key(operations.into_iter().enumerate().collect());
        let indexes: Vec<Vec<usize>> = queues
            .into_iter()
            .map(|queue| queue.into_iter().map(|(index, _)| index).collect())
            .collect();
        assert_eq!(indexes, [vec![0, 2], vec![1, 4], vec![3]]);
    }
}
