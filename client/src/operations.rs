//! Multi-key requests: batches and transactions.

use bytes::Bytes;
use reqwest::Method;
use serde_json::{Map, Value, json};

use crate::client::{Client, Record};
use crate::error::{Error, Problem};
use crate::idempotency::IdempotencyMode;
use crate::transport::encoding;

/// A precondition on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The key does not exist.
    Absent,
    /// The key exists.
    Exists,
    /// The key has this revision.
    Revision(u64),
    /// The key has this value.
    Value(Bytes),
}

impl Condition {
    fn to_json(&self) -> Map<String, Value> {
        let mut json = Map::new();
        match self {
            Self::Absent => drop(json.insert("exists".to_owned(), false.into())),
            Self::Exists => drop(json.insert("exists".to_owned(), true.into())),
            Self::Revision(revision) => {
                json.insert("revision_equals".to_owned(), revision.to_string().into());
            }
            Self::Value(value) => encoding::put_bytes(&mut json, "value_equals", value),
        }
        json
    }
}

/// An operation in a batch or a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    key: Bytes,
    kind: OperationKind,
    ttl: Option<u64>,
    lease: Option<u64>,
    condition: Option<Condition>,
}

/// Type of an operation, with the value for a put.
#[derive(Clone, Debug, PartialEq, Eq)]
enum OperationKind {
    Get,
    Put(Bytes),
    Delete,
}

impl Operation {
    /// Reads `key`.
    pub fn get(key: impl Into<Bytes>) -> Self {
        Self::new(key.into(), OperationKind::Get)
    }

    /// Sets `key` to `value`.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::new(key.into(), OperationKind::Put(value.into()))
    }

    /// Deletes `key`.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self::new(key.into(), OperationKind::Delete)
    }

    fn new(key: Bytes, kind: OperationKind) -> Self {
        Self {
            key,
            kind,
            ttl: None,
            lease: None,
            condition: None,
        }
    }

    /// Sets the TTL of a put, in seconds (at least 1).
    #[must_use]
    pub fn ttl(mut self, seconds: u64) -> Self {
        self.ttl = Some(seconds);
        self
    }

    /// Attaches the key of a put to a lease. A put cannot have both a lease and a TTL.
    #[must_use]
    pub fn lease(mut self, id: u64) -> Self {
        self.lease = Some(id);
        self
    }

    /// Makes a put or delete conditional. Only for batches: a transaction takes its conditions from
    /// [`Txn::when`].
    #[must_use]
    pub fn only_if(mut self, condition: Condition) -> Self {
        self.condition = Some(condition);
        self
    }

    /// Encodes the operation for the API. The router rejects invalid combinations, such as a TTL on
    /// a get.
    fn to_json(&self) -> Value {
        let mut fields = Map::new();
        encoding::put_bytes(&mut fields, "key", &self.key);
        let name = match &self.kind {
            OperationKind::Get => "get",
            OperationKind::Put(value) => {
                encoding::put_bytes(&mut fields, "value", value);
                "put"
            }
            OperationKind::Delete => "delete",
        };
        if let Some(seconds) = self.ttl {
            fields.insert("ttl".to_owned(), seconds.into());
        }
        if let Some(id) = self.lease {
            fields.insert("lease".to_owned(), id.to_string().into());
        }
        if let Some(condition) = &self.condition {
            fields.insert("if".to_owned(), Value::Object(condition.to_json()));
        }
        Value::from_iter([(name, fields)])
    }
}

/// Result of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperationResult {
    /// The record that was read, or `None` if the key does not exist.
    Read(Option<Record>),
    /// The put was applied at this revision.
    Written(u64),
    /// The key was deleted or did not exist.
    Deleted,
    /// The operation was rejected and not applied. The exception is status 504 (`outcome_unknown`),
    /// where it may have been applied.
    Rejected(Problem),
}

impl OperationResult {
    /// Parses the result of `operation`. `maybe_applied` is true if an earlier attempt, whose
    /// response was lost, may have been applied.
    fn parse(operation: &Operation, result: &Value, maybe_applied: bool) -> Result<Self, Error> {
        let status = result["status"].as_u64().unwrap_or_default();
        match (&operation.kind, status) {
            (OperationKind::Get, 200) => Ok(Self::Read(Some(encoding::record(result)?))),
            (OperationKind::Get, 404) => Ok(Self::Read(None)),
            (OperationKind::Put(_), 200..=299) => Ok(Self::Written(encoding::revision(result)?)),
            (OperationKind::Delete, 200..=299) => Ok(Self::Deleted),
            (kind, _) => {
                let problem = serde_json::from_value::<Problem>(result["error"].clone());
                let problem = Problem {
                    current_revision: encoding::revision(result).ok(),
                    ..problem.map_err(|error| Error::InvalidResponse(error.to_string()))?
                };
                // A 412 is definitive: it comes from the range, which would have deduplicated an
                // applied first attempt.
                let is_definitive =
                    !maybe_applied || matches!(kind, OperationKind::Get) || problem.status == 412;
                Ok(Self::Rejected(if is_definitive {
                    problem
                } else {
                    to_outcome_unknown(problem)
                }))
            }
        }
    }
}

/// Converts the rejection of a write's last attempt into `outcome_unknown`, because an earlier
/// attempt may have been applied.
fn to_outcome_unknown(rejection: Problem) -> Problem {
    Problem {
        status: 504,
        code: "outcome_unknown".to_owned(),
        detail: format!(
            "an earlier attempt may have been applied; the last attempt was rejected: {}",
            rejection.detail
        ),
        ..rejection
    }
}

/// An atomic if/then/else transaction, like etcd's `Txn`. Its keys may be in any ranges. A
/// transaction that writes and spans several ranges is slower, and locks its keys while it runs. A
/// read-only transaction reads a snapshot and takes no locks.
///
/// ```no_run
/// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// use holdfast_client::{Condition, Operation, Txn};
///
/// let txn = Txn::new()
///     .when("account/1", Condition::Value("10".into()))
///     .then(Operation::put("account/1", "0"))
///     .then(Operation::put("account/2", "10"))
///     .otherwise(Operation::get("account/1"));
/// let response = client.txn(&txn).await?;
/// if !response.succeeded {
///     println!("current balance: {:?}", response.results[0]);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    conditions: Vec<(Bytes, Condition)>,
    then: Vec<Operation>,
    otherwise: Vec<Operation>,
}

impl Txn {
    /// Creates an empty transaction.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a condition.
    #[must_use]
    pub fn when(mut self, key: impl Into<Bytes>, condition: Condition) -> Self {
        self.conditions.push((key.into(), condition));
        self
    }

    /// Adds an operation to run if all conditions hold. A key may appear at most once per branch.
    #[must_use]
    pub fn then(mut self, operation: Operation) -> Self {
        self.then.push(operation);
        self
    }

    /// Adds an operation to run if any condition fails.
    #[must_use]
    pub fn otherwise(mut self, operation: Operation) -> Self {
        self.otherwise.push(operation);
        self
    }

    fn to_json(&self) -> Value {
        let conditions = self.conditions.iter().map(|(key, condition)| {
            let mut json = condition.to_json();
            encoding::put_bytes(&mut json, "key", key);
            Value::Object(json)
        });
        let branch = |ops: &[Operation]| Value::from_iter(ops.iter().map(Operation::to_json));
        json!({
            "if": conditions.collect::<Vec<_>>(),
            "then": branch(&self.then),
            "else": branch(&self.otherwise),
        })
    }
}

/// Result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnResponse {
    /// True if all conditions held.
    pub succeeded: bool,
    /// The revision of all the transaction's reads and writes.
    pub revision: u64,
    /// One result per operation of the branch that ran.
    pub results: Vec<OperationResult>,
}

impl TxnResponse {
    /// Parses the response to `txn`. See [`OperationResult::parse`] for `maybe_applied`.
    fn parse(txn: &Txn, response: &Value, maybe_applied: bool) -> Result<Self, Error> {
        let succeeded = response["succeeded"].as_bool().ok_or_else(|| {
            Error::InvalidResponse("transaction response has no `succeeded` field".to_owned())
        })?;
        let branch = if succeeded { &txn.then } else { &txn.otherwise };
        Ok(Self {
            succeeded,
            revision: encoding::revision(response)?,
            results: parse_results(branch, response, maybe_applied)?,
        })
    }
}

impl Client {
    /// Executes up to 1,024 operations independently, not atomically. Operations on the same key
    /// run in order.
    ///
    /// # Errors
    /// Returns an [`Error`] if the batch as a whole fails. Each operation has its own
    /// [`OperationResult`].
    pub async fn batch(&self, operations: &[Operation]) -> Result<Vec<OperationResult>, Error> {
        let batch = self.batch_with_key(operations, &IdempotencyMode::Generated);
        Ok(batch.await?.0)
    }

    /// Like [`Client::batch`], but ranges do not record the outcomes, which speeds up bulk loads.
    /// If a response is lost, the retry may apply a write a second time, and the first attempt may
    /// take effect late. The result includes `true` in that case.
    ///
    /// # Errors
    /// See [`Client::batch`].
    pub async fn batch_without_idempotency_key(
        &self,
        operations: &[Operation],
    ) -> Result<(Vec<OperationResult>, bool), Error> {
        self.batch_with_key(operations, &IdempotencyMode::Disabled)
            .await
    }

    async fn batch_with_key(
        &self,
        operations: &[Operation],
        idempotency: &IdempotencyMode,
    ) -> Result<(Vec<OperationResult>, bool), Error> {
        let ops: Value = operations.iter().map(Operation::to_json).collect();
        let body = Value::from_iter([("ops", ops)]);
        let (response, maybe_applied) = self.post("/v1/batch", &body, idempotency).await?;
        let results = parse_results(operations, &response, maybe_applied);
        Ok((results.map_err(Error::for_write)?, maybe_applied))
    }

    /// Executes a transaction.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn txn(&self, txn: &Txn) -> Result<TxnResponse, Error> {
        self.txn_with_key(txn, &IdempotencyMode::Generated).await
    }

    /// Executes a transaction with the given idempotency mode.
    pub(crate) async fn txn_with_key(
        &self,
        txn: &Txn,
        idempotency: &IdempotencyMode,
    ) -> Result<TxnResponse, Error> {
        let (response, maybe_applied) = self.post("/v1/txn", &txn.to_json(), idempotency).await?;
        TxnResponse::parse(txn, &response, maybe_applied).map_err(Error::for_write)
    }

    /// Posts a JSON request. Returns the response, and true if an earlier attempt may have been
    /// applied.
    pub(crate) async fn post(
        &self,
        path: &str,
        json: &Value,
        idempotency: &IdempotencyMode,
    ) -> Result<(Value, bool), Error> {
        let (headers, _key_guard) = self.idempotency_headers(idempotency);
        let response = self
            .send(Method::POST, path, headers, json.to_string().into())
            .await?;
        let json = encoding::json(&response.body).map_err(Error::for_write)?;
        Ok((json, response.maybe_applied))
    }
}

fn parse_results(
    operations: &[Operation],
    response: &Value,
    maybe_applied: bool,
) -> Result<Vec<OperationResult>, Error> {
    let results = encoding::array(response, "results")?;
    if results.len() != operations.len() {
        return Err(Error::InvalidResponse(
            "number of results does not match number of operations".to_owned(),
        ));
    }
    let pairs = operations.iter().zip(results);
    pairs
        .map(|(operation, result)| OperationResult::parse(operation, result, maybe_applied))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock_router::{item, record};

    #[test]
    fn operations_encode_to_api_json() {
        let txn = Txn::new()
            .when("a", Condition::Absent)
            .when(&b"\xff"[..], Condition::Value(Bytes::from_static(b"\x80")))
            .when("c", Condition::Revision(7))
            .then(Operation::put("a", "1").ttl(60))
            .otherwise(Operation::get("a"))
            .otherwise(Operation::delete("b"));
        let expected = json!({
            "if": [
                {"key": "a", "exists": false},
                {"key_base64": "/w==", "value_equals_base64": "gA=="},
                {"key": "c", "revision_equals": "7"},
            ],
            "then": [{"put": {"key": "a", "value": "1", "ttl": 60}}],
            "else": [{"get": {"key": "a"}}, {"delete": {"key": "b"}}],
        });
        assert_eq!(txn.to_json(), expected);
        let conditional = Operation::delete("a").only_if(Condition::Revision(7));
        let expected = json!({"delete": {"key": "a", "if": {"revision_equals": "7"}}});
        assert_eq!(conditional.to_json(), expected);
    }

    #[test]
    fn results_are_parsed_by_status() {
        let parse = |operation: &Operation, result: Value| {
            OperationResult::parse(operation, &result, false).expect("parse the result")
        };
        let get = Operation::get("a");
        let put = Operation::put("a", "1");
        let mut found = item("a", 7, "1");
        found["status"] = 200.into();
        assert_eq!(
            parse(&get, found),
            OperationResult::Read(Some(record(7, "1")))
        );
        assert_eq!(
            parse(&get, json!({"status": 404, "error": {}})),
            OperationResult::Read(None)
        );
        assert_eq!(
            parse(&put, json!({"status": 201, "revision": "7"})),
            OperationResult::Written(7)
        );
        let error =
            json!({"status": 412, "code": "precondition_failed", "detail": "d", "request_id": "r"});
        assert!(matches!(
            parse(&put, json!({"status": 412, "revision": "9", "error": error})),
            OperationResult::Rejected(problem) if problem.current_revision == Some(9)
        ));
        assert!(
            OperationResult::parse(&put, &json!({"status": 200, "revision": "x"}), false).is_err()
        );
    }

    #[test]
    fn rejection_after_lost_attempt_is_outcome_unknown() {
        let get = Operation::get("a");
        let put = Operation::put("a", "1");
        let status_of = |operation: &Operation, status: u16, maybe_applied: bool| {
            let error = json!({"status": status, "code": "c", "detail": "d", "request_id": "r"});
            let result = json!({"status": status, "error": error});
            match OperationResult::parse(operation, &result, maybe_applied) {
                Ok(OperationResult::Rejected(problem)) => problem.status,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(
            (status_of(&put, 507, false), status_of(&put, 507, true)),
            (507, 504)
        );
        assert_eq!(
            (status_of(&put, 412, true), status_of(&get, 503, true)),
            (412, 503)
        );
    }
}
