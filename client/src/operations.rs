//! Several operations at once: batches and transactions.

use bytes::Bytes;
use reqwest::Method;
use serde_json::{Map, Value, json};

use crate::client::{Client, Record};
use crate::encoding;
use crate::error::{Error, Problem};
use crate::write::Name;

/// What must hold of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// There is none.
    Absent,
    /// There is one.
    Exists,
    /// It has this revision.
    Revision(u64),
    /// It has this value.
    Value(Bytes),
}

impl Condition {
    fn json(&self) -> Map<String, Value> {
        let mut json = Map::new();
        match self {
            Self::Absent => drop(json.insert("exists".to_owned(), false.into())),
            Self::Exists => drop(json.insert("exists".to_owned(), true.into())),
            Self::Revision(revision) => {
                json.insert("revision_equals".to_owned(), revision.to_string().into());
            }
            Self::Value(value) => encoding::put(&mut json, "value_equals", value),
        }
        json
    }
}

/// An operation of a batch or a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    key: Bytes,
    kind: Kind,
    ttl: Option<u64>,
    condition: Option<Condition>,
}

/// What an operation does.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Kind {
    Get,
    Put(Bytes),
    Delete,
}

impl Operation {
    /// Reads `key`.
    pub fn get(key: impl Into<Bytes>) -> Self {
        Self::of(key.into(), Kind::Get)
    }

    /// Writes `value` under `key`.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::of(key.into(), Kind::Put(value.into()))
    }

    /// Removes what is under `key`.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self::of(key.into(), Kind::Delete)
    }

    fn of(key: Bytes, kind: Kind) -> Self {
        Self {
            key,
            kind,
            ttl: None,
            condition: None,
        }
    }

    /// Lets the record that a put writes cease to exist after so many seconds, 1 or more.
    #[must_use]
    pub fn ttl(mut self, seconds: u64) -> Self {
        self.ttl = Some(seconds);
        self
    }

    /// Writes or removes only if this holds. For batches: the conditions of a transaction are its own ([`Txn::when`]).
    #[must_use]
    pub fn only_if(mut self, condition: Condition) -> Self {
        self.condition = Some(condition);
        self
    }

    /// As the API reads it. What does not fit, as a time to live of a read, is for the router to refuse.
    fn json(&self) -> Value {
        let mut members = Map::new();
        encoding::put(&mut members, "key", &self.key);
        let name = match &self.kind {
            Kind::Get => "get",
            Kind::Put(value) => {
                encoding::put(&mut members, "value", value);
                "put"
            }
            Kind::Delete => "delete",
        };
        if let Some(seconds) = self.ttl {
            members.insert("ttl".to_owned(), seconds.into());
        }
        if let Some(condition) = &self.condition {
            members.insert("if".to_owned(), Value::Object(condition.json()));
        }
        json!({ name: members })
    }
}

/// What became of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// What was read; none if there is no such record.
    Read(Option<Record>),
    /// It was written, with this revision. Of a transaction it may be none: see [`Transacted::revision`].
    Written(Option<u64>),
    /// There is no record any more.
    Deleted,
    /// It was refused, and not applied; but with status 504, `outcome_unknown`, it may have been.
    Refused(Problem),
}

impl Outcome {
    /// What a result says of an operation. `unsure` tells that the same may have been done before, and the answer lost.
    fn of(operation: &Operation, result: &Value, unsure: bool) -> Result<Self, Error> {
        let status = result["status"].as_u64().unwrap_or_default();
        match (&operation.kind, status) {
            (Kind::Get, 200) => Ok(Self::Read(Some(Record {
                value: encoding::take(result, "value")?
                    .ok_or_else(|| Error::Nonsense("a value is missing".to_owned()))?,
                revision: encoding::revision(result)?,
                expires_ms: None,
            }))),
            (Kind::Get, 404) => Ok(Self::Read(None)),
            (Kind::Put(_), 200..=299) => Ok(Self::Written(encoding::revision_if_any(result)?)),
            (Kind::Delete, 200..=299) => Ok(Self::Deleted),
            (kind, _) => {
                let problem = serde_json::from_value::<Problem>(result["error"].clone());
                let problem = Problem {
                    present_revision: encoding::revision(result).ok(),
                    ..problem.map_err(|error| Error::Nonsense(error.to_string()))?
                };
                // That a condition does not hold is said by the range, which remembers the first attempt.
                let is_known = !unsure || matches!(kind, Kind::Get) || problem.status == 412;
                Ok(Self::Refused(if is_known { problem } else { unknown(problem) }))
            }
        }
    }
}

/// What is to be said of a write that was refused the last time, and may have been applied before.
fn unknown(last: Problem) -> Problem {
    Problem {
        status: 504,
        code: "outcome_unknown".to_owned(),
        detail: format!(
            "an earlier attempt may have been applied; the last was refused: {}",
            last.detail
        ),
        ..last
    }
}

/// A transaction: what is done at one moment if conditions hold, and if they do not. Its keys may lie anywhere. Where they lie in several
/// ranges it takes longer, and other requests for them wait meanwhile.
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
/// let done = client.txn(&txn).await?;
/// if !done.succeeded {
///     println!("the account has {:?}", done.outcomes[0]);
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
    /// An empty transaction.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a condition.
    #[must_use]
    pub fn when(mut self, key: impl Into<Bytes>, condition: Condition) -> Self {
        self.conditions.push((key.into(), condition));
        self
    }

    /// Adds what is done if all conditions hold. A key stands at most once in a branch.
    #[must_use]
    pub fn then(mut self, operation: Operation) -> Self {
        self.then.push(operation);
        self
    }

    /// Adds what is done if one does not.
    #[must_use]
    pub fn otherwise(mut self, operation: Operation) -> Self {
        self.otherwise.push(operation);
        self
    }

    fn json(&self) -> Value {
        let conditions = self.conditions.iter().map(|(key, condition)| {
            let mut json = condition.json();
            encoding::put(&mut json, "key", key);
            Value::Object(json)
        });
        let branch = |operations: &[Operation]| operations.iter().map(Operation::json).collect::<Vec<_>>();
        json!({
            "if": conditions.collect::<Vec<_>>(),
            "then": branch(&self.then),
            "else": branch(&self.otherwise),
        })
    }
}

/// What became of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transacted {
    /// Whether the conditions held.
    pub succeeded: bool,
    /// The largest revision that the transaction has given or seen. Each record that it wrote has its own, which is this one where all keys
    /// lie in one range. None if it can't be told, though all is done: over several ranges, when the answer had to be asked for again, or
    /// one of them could not be reached in time.
    pub revision: Option<u64>,
    /// One for each operation of the branch taken.
    pub outcomes: Vec<Outcome>,
}

impl Transacted {
    /// What an answer says of a transaction. For `unsure` see [`Outcome::of`].
    fn of(txn: &Txn, answer: &Value, unsure: bool) -> Result<Self, Error> {
        let succeeded = answer["succeeded"]
            .as_bool()
            .ok_or_else(|| Error::Nonsense("a transaction without an outcome".to_owned()))?;
        let branch = if succeeded { &txn.then } else { &txn.otherwise };
        Ok(Self {
            succeeded,
            revision: encoding::revision_if_any(answer)?,
            outcomes: outcomes(branch, answer, unsure)?,
        })
    }
}

impl Client {
    /// Carries out operations, at most 1,024, each by itself; those of one key in their order.
    ///
    /// # Errors
    /// See [`Error`]: the batch as a whole. What became of each operation is its [`Outcome`].
    pub async fn batch(&self, operations: &[Operation]) -> Result<Vec<Outcome>, Error> {
        let ops: Vec<Value> = operations.iter().map(Operation::json).collect();
        let (answer, unsure) = self
            .post("/v1/batch", &json!({ "ops": ops }), &Name::Fresh)
            .await?;
        outcomes(operations, &answer, unsure).map_err(Error::of_write)
    }

    /// Carries out a transaction.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn txn(&self, txn: &Txn) -> Result<Transacted, Error> {
        self.txn_named(txn, &Name::Fresh).await
    }

    /// Carries out a transaction under a name.
    pub(crate) async fn txn_named(&self, txn: &Txn, name: &Name) -> Result<Transacted, Error> {
        let (answer, unsure) = self.post("/v1/txn", &txn.json(), name).await?;
        Transacted::of(txn, &answer, unsure).map_err(Error::of_write)
    }

    /// Sends operations. With the answer comes whether they may have been carried out before, and the answer lost.
    async fn post(&self, path: &str, json: &Value, name: &Name) -> Result<(Value, bool), Error> {
        let (headers, _name) = self.named(name);
        let answer = self
            .send(Method::POST, path, headers, json.to_string().into())
            .await?;
        let json = serde_json::from_slice(&answer.body);
        let json = json.map_err(|error| Error::Nonsense(error.to_string()).of_write())?;
        Ok((json, answer.unsure))
    }
}

fn outcomes(operations: &[Operation], answer: &Value, unsure: bool) -> Result<Vec<Outcome>, Error> {
    let results = answer["results"]
        .as_array()
        .map(Vec::as_slice)
        .unwrap_or_default();
    if results.len() != operations.len() {
        return Err(Error::Nonsense("not one result for each operation".to_owned()));
    }
    let pairs = operations.iter().zip(results);
    pairs
        .map(|(operation, result)| Outcome::of(operation, result, unsure))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_are_written_as_the_api_reads_them() {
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
        assert_eq!(txn.json(), expected);
        let conditional = Operation::delete("a").only_if(Condition::Revision(7));
        let expected = json!({"delete": {"key": "a", "if": {"revision_equals": "7"}}});
        assert_eq!(conditional.json(), expected);
    }

    #[test]
    fn results_are_told_apart() {
        let of = |operation: &Operation, result: Value| {
            Outcome::of(operation, &result, false).expect("an outcome")
        };
        let (get, put) = (Operation::get("a"), Operation::put("a", "1"));
        let record = Record {
            value: "1".into(),
            revision: 7,
            expires_ms: None,
        };
        assert_eq!(
            of(&get, json!({"status": 200, "value": "1", "revision": "7"})),
            Outcome::Read(Some(record))
        );
        assert_eq!(of(&get, json!({"status": 404, "error": {}})), Outcome::Read(None));
        assert_eq!(
            of(&put, json!({"status": 201, "revision": "7"})),
            Outcome::Written(Some(7))
        );
        let error = json!({"status": 412, "code": "precondition_failed", "detail": "d", "request_id": "r"});
        assert!(matches!(
            of(&put, json!({"status": 412, "revision": "9", "error": error})),
            Outcome::Refused(problem) if problem.present_revision == Some(9)
        ));
        assert_eq!(of(&put, json!({"status": 200})), Outcome::Written(None));
        assert!(Outcome::of(&put, &json!({"status": 200, "revision": "x"}), false).is_err());
    }

    #[test]
    fn what_may_have_been_done_before_is_not_called_refused() {
        let (get, put) = (Operation::get("a"), Operation::put("a", "1"));
        let told = |operation: &Operation, status: u16, unsure: bool| {
            let error = json!({"status": status, "code": "c", "detail": "d", "request_id": "r"});
            let result = json!({"status": status, "error": error});
            match Outcome::of(operation, &result, unsure) {
                Ok(Outcome::Refused(problem)) => problem.status,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!((told(&put, 507, false), told(&put, 507, true)), (507, 504));
        assert_eq!((told(&put, 412, true), told(&get, 503, true)), (412, 503));
    }
}
