//! JSON operations and conditions in the bodies of `/v1/batch` and `/v1/txn`:
//! `{"get": {"key": …}}`, `{"put": {"key": …, "value": …}}` and `{"delete": {"key": …}}`. Bytes
//! that are not UTF-8 are sent as standard base64 in a field with the suffix `_base64`.

use std::fmt;
use std::marker::PhantomData;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use holdfast_common::budget::Reservation;
use holdfast_common::proto::kv::{Action, ActionKind, Condition};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::MAX_VALUE_BYTES;
use serde::de::{DeserializeOwned, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::kv::{MAX_TTL_SECONDS, key_from_bytes};
use crate::api::request::RequestContext;
use crate::problem::{Problem, ProblemCode, check_value_limit};

/// Maximum body size in bytes: enough for the largest value in base64 plus the surrounding JSON.
const MAX_BODY_BYTES: usize = 12 << 20;

/// A get, put or delete operation.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum Operation {
    Get(Read),
    Put(Put),
    Delete(Delete),
}

/// Reads a key.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Read {
    key: Option<String>,
    key_base64: Option<String>,
}

/// Writes a key.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Put {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    /// Time to live (TTL), in seconds.
    #[cfg_attr(test, schema(minimum = 1, maximum = 3_153_600_000_i64))]
    ttl: Option<u64>,
    /// ID of the lease to attach the key to. Cannot be combined with `ttl`.
    lease: Option<String>,
    #[serde(rename = "if")]
    condition: Option<OperationCondition>,
}

/// Deletes a key.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Delete {
    key: Option<String>,
    key_base64: Option<String>,
    #[serde(rename = "if")]
    condition: Option<OperationCondition>,
}

/// Precondition on the record that the operation writes. Exactly one field must be set.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct OperationCondition {
    exists: Option<bool>,
    revision_equals: Option<String>,
    value_equals: Option<String>,
    value_equals_base64: Option<String>,
}

/// Condition on the record under a key.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct TxnCondition {
    key: Option<String>,
    key_base64: Option<String>,
    exists: Option<bool>,
    revision_equals: Option<String>,
    value_equals: Option<String>,
    value_equals_base64: Option<String>,
}

/// A decoded and validated operation, with its condition.
pub(crate) type ValidatedOp = (Action, Condition);

impl Operation {
    /// Decodes and validates the operation.
    ///
    /// # Errors
    /// The key, value, TTL or condition is invalid.
    pub(crate) fn validate(self) -> Result<ValidatedOp, Problem> {
        let (key, kind, condition) = match self {
            Self::Get(get) => (decode_key(get.key, get.key_base64)?, ActionKind::Get, None),
            Self::Put(put) => {
                let check = |ttl| check_ttl(ttl, MAX_TTL_SECONDS);
                let ttl = put.ttl.map_or(Ok(0), check)?;
                if put.ttl.is_some() && put.lease.is_some() {
                    return Err(invalid("lease cannot be combined with ttl"));
                }
                let value = decode_bytes("value", put.value, put.value_base64)?
                    .ok_or_else(|| invalid("put requires value or value_base64"))?;
                let key = decode_key(put.key, put.key_base64)?;
                let kind = ActionKind::Put {
                    value: check_value_size(value)?,
                    ttl_ms: ttl * 1_000,
                    lease: decode_lease("lease", put.lease)?,
                };
                (key, kind, put.condition)
            }
            Self::Delete(delete) => {
                let key = decode_key(delete.key, delete.key_base64)?;
                (key, ActionKind::Delete, delete.condition)
            }
        };
        let condition = condition.map_or(Ok(Condition::None), OperationCondition::validate)?;
        Ok((Action { key, kind }, condition))
    }
}

impl TxnCondition {
    /// Decodes and validates the condition.
    ///
    /// # Errors
    /// The key or the comparison is invalid.
    pub(crate) fn validate(self) -> Result<(Key, Condition), Problem> {
        let key = decode_key(self.key, self.key_base64)?;
        let condition = OperationCondition {
            exists: self.exists,
            revision_equals: self.revision_equals,
            value_equals: self.value_equals,
            value_equals_base64: self.value_equals_base64,
        };
        Ok((key, condition.validate()?))
    }
}

impl OperationCondition {
    fn validate(self) -> Result<Condition, Problem> {
        let value = decode_bytes("value_equals", self.value_equals, self.value_equals_base64)?;
        match (self.exists, self.revision_equals, value) {
            (Some(true), None, None) => Ok(Condition::Exists),
            (Some(false), None, None) => Ok(Condition::Absent),
            (None, Some(revision), None) => match revision.trim_matches('"').parse() {
                Ok(revision) => Ok(Condition::Revision(revision)),
                Err(_) => Err(invalid(
                    "revision_equals must be a decimal number in a string, or an ETag",
                )),
            },
            (None, None, Some(value)) => check_value_size(value).map(Condition::Value),
            _ => Err(invalid(
                "a condition requires exactly one of exists, revision_equals, value_equals and \
                 value_equals_base64",
            )),
        }
    }
}

pub(super) fn decode_key(text: Option<String>, base64: Option<String>) -> Result<Key, Problem> {
    let bytes = decode_bytes("key", text, base64)?
        .ok_or_else(|| invalid("key or key_base64 is missing"))?;
    key_from_bytes(bytes)
}

/// Decodes the optional lease ID in the field `name`.
pub(crate) fn decode_lease(name: &str, text: Option<String>) -> Result<LeaseId, Problem> {
    text.map_or(Some(LeaseId::NONE), |text| super::leases::parse_id(&text))
        .ok_or_else(|| {
            invalid(format!(
                "{name} must be a positive decimal number in a string"
            ))
        })
}

pub(super) fn decode_bytes(
    name: &str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Option<Bytes>, Problem> {
    match (text, base64) {
        (None, None) => Ok(None),
        (Some(text), None) => Ok(Some(text.into())),
        (None, Some(base64)) => match STANDARD.decode(base64) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) => Err(invalid(format!("{name}_base64: {error}"))),
        },
        (Some(_), Some(_)) => Err(invalid(format!(
            "{name} and {name}_base64 are mutually exclusive"
        ))),
    }
}

/// Rejects a TTL that is zero or above `max` seconds.
pub(super) fn check_ttl(ttl: u64, max: u64) -> Result<u64, Problem> {
    let valid = (1..=max).contains(&ttl).then_some(ttl);
    valid.ok_or_else(|| invalid(format!("ttl must be between 1 and {max} seconds")))
}

/// Rejects a value that exceeds the maximum size.
pub(super) fn check_value_size(value: Bytes) -> Result<Bytes, Problem> {
    check_value_limit(&value, MAX_VALUE_BYTES).map(|()| value)
}

/// Deserializes a list of at most `MAX_ITEMS` items and fails at the first excess item. Without
/// this, a maximum-size body could expand to a hundred times its size in memory.
pub(crate) fn at_most<'de, const MAX_ITEMS: usize, T, D>(
    deserializer: D,
) -> Result<Vec<T>, D::Error>
where
    T: Deserialize<'de>,
    D: Deserializer<'de>,
{
    struct BoundedListVisitor<const MAX_ITEMS: usize, T>(PhantomData<T>);

    impl<'de, const MAX_ITEMS: usize, T: Deserialize<'de>> Visitor<'de>
        for BoundedListVisitor<MAX_ITEMS, T>
    {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "a list of at most {MAX_ITEMS} items")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
            let mut items = Vec::new();
            while let Some(item) = list.next_element()? {
                if items.len() == MAX_ITEMS {
                    return Err(A::Error::invalid_length(MAX_ITEMS + 1, &self));
                }
                items.push(item);
            }
            Ok(items)
        }
    }

    deserializer.deserialize_seq(BoundedListVisitor::<MAX_ITEMS, T>(PhantomData))
}

/// Returns an `invalid_body` problem.
pub(crate) fn invalid(detail: impl Into<std::borrow::Cow<'static, str>>) -> Problem {
    Problem::new(ProblemCode::InvalidBody, detail)
}

/// Validates the items of a list. An error gives the position of its item, as in `ops[3]`.
pub(super) fn validate_each<T, U>(
    field: &str,
    items: impl IntoIterator<Item = T>,
    mut validate: impl FnMut(T) -> Result<U, Problem>,
) -> Result<Vec<U>, Problem> {
    let validated = items.into_iter().enumerate().map(|(index, item)| {
        validate(item).map_err(|problem| Problem {
            detail: format!("{field}[{index}]: {}", problem.detail).into(),
            ..problem
        })
    });
    validated.collect()
}

/// Reads and parses a JSON body. Also returns its memory reservation, to be held until the
/// operations complete.
///
/// # Errors
/// The body is too large, arrives too slowly, or does not match `T`.
pub(crate) async fn read_json_body<T: DeserializeOwned>(
    ctx: &mut RequestContext<'_>,
) -> Result<(T, Vec<Reservation>), Problem> {
    let received = ctx.read_body_up_to(MAX_BODY_BYTES).await?;
    Ok((parse(&received.bytes)?, received.reservation))
}

/// Parses a JSON body.
pub(crate) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    serde_json::from_slice(body).map_err(|error| invalid(error.to_string()))
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::revision::Revision;

    use super::*;

    fn parse_op(json: &str) -> Result<ValidatedOp, ProblemCode> {
        let operation: Operation =
            serde_json::from_str(json).map_err(|_| ProblemCode::InvalidBody)?;
        operation.validate().map_err(|problem| problem.code)
    }

    #[test]
    fn keys_and_values_are_text_or_base64() {
        let Ok((
            Action {
                key,
                kind:
                    ActionKind::Put {
                        value,
                        ttl_ms,
                        lease: LeaseId::NONE,
                    },
            },
            condition,
        )) = parse_op(r#"{"put":{"key_base64":"/w==","value":"é","ttl":2,"if":{"exists":false}}}"#)
        else {
            panic!("expected a put")
        };
        assert_eq!(
            (&key.as_bytes()[..], &value[..]),
            (&b"\xff"[..], "é".as_bytes())
        );
        assert_eq!((ttl_ms, condition), (2_000, Condition::Absent));
        assert!(matches!(
            parse_op(r#"{"get":{"key":"a"}}"#),
            Ok((
                Action {
                    kind: ActionKind::Get,
                    ..
                },
                _
            ))
        ));
    }

    #[test]
    fn condition_has_exactly_one_comparison() {
        let condition =
            |json: &str| match parse_op(&format!(r#"{{"delete":{{"key":"a","if":{json}}}}}"#)) {
                Ok((
                    Action {
                        kind: ActionKind::Delete,
                        ..
                    },
                    condition,
                )) => Ok(condition),
                Ok(_) => panic!("expected a delete"),
                Err(code) => Err(code),
            };
        assert_eq!(condition(r#"{"exists":true}"#), Ok(Condition::Exists));
        assert_eq!(
            condition(r#"{"revision_equals":"\"7\""}"#),
            condition(r#"{"revision_equals":"7"}"#)
        );
        assert_eq!(
            condition(r#"{"revision_equals":"7"}"#),
            Ok(Condition::Revision(Revision(7)))
        );
        assert_eq!(
            condition(r#"{"value_equals":""}"#),
            Ok(Condition::Value(Bytes::new()))
        );
        assert_eq!(
            condition(r#"{"value_equals_base64":"/w=="}"#),
            Ok(Condition::Value(b"\xff"[..].into()))
        );
        for bad in [
            "{}",
            r#"{"exists":true,"value_equals":"a"}"#,
            r#"{"revision_equals":"x"}"#,
            r#"{"revision_equals":7}"#,
            r#"{"value_equals":"a","value_equals_base64":"YQ=="}"#,
            r#"{"value_equals_base64":"*"}"#,
            r#"{"other":1}"#,
        ] {
            assert_eq!(condition(bad), Err(ProblemCode::InvalidBody), "{bad}");
        }
        let long = format!(
            r#"{{"value_equals":"{}"}}"#,
            "v".repeat(MAX_VALUE_BYTES + 1)
        );
        assert_eq!(condition(&long).err(), Some(ProblemCode::ValueTooLarge));
    }

    #[test]
    fn invalid_operations_are_rejected() {
        let long = format!(r#"{{"get":{{"key":"{}"}}}}"#, "k".repeat(4_097));
        for (bad, code) in [
            ("{}", ProblemCode::InvalidBody),
            (r#"{"get":{}}"#, ProblemCode::InvalidBody),
            (
                r#"{"get":{"key":"a"},"put":{"key":"a","value":""}}"#,
                ProblemCode::InvalidBody,
            ),
            (r#"{"get":{"key":""}}"#, ProblemCode::InvalidKey),
            (&long, ProblemCode::KeyTooLong),
            (
                r#"{"get":{"key":"a","key_base64":"YQ=="}}"#,
                ProblemCode::InvalidBody,
            ),
            (r#"{"get":{"key_base64":"YQ"}}"#, ProblemCode::InvalidBody),
            (r#"{"put":{"key":"a"}}"#, ProblemCode::InvalidBody),
            (r#"{"put":{"key":"a","value":1}}"#, ProblemCode::InvalidBody),
            (
                r#"{"put":{"key":"a","value":"","ttl":0}}"#,
                ProblemCode::InvalidBody,
            ),
            (
                r#"{"put":{"key":"a","value":"","ttl":-1}}"#,
                ProblemCode::InvalidBody,
            ),
            (
                r#"{"put":{"key":"a","value":"","tll":1}}"#,
                ProblemCode::InvalidBody,
            ),
            (r#"{"incr":{"key":"a"}}"#, ProblemCode::InvalidBody),
        ] {
            assert_eq!(parse_op(bad).map(|_| ()), Err(code), "{bad}");
        }
    }
}
