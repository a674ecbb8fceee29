//! `/v1/kv/{key}`: one key. The key is the raw rest of the path, so that it can be any bytes.

use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Condition, Consistency, GetAnswer, Mutation, Once, Record, WriteOutcome};
use holdfast_common::security::acl::Action;
use holdfast_common::types::key;
use holdfast_common::types::key::Key;
use http::header::{
    CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, HeaderName, HeaderValue, IF_MATCH,
    X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderMap, Method, Response, StatusCode, Uri};
use serde_json::{Map, Value};

use super::explain;
use crate::http::Exchange;
use crate::http::codec::idempotency::IDEMPOTENCY_KEY;
use crate::http::codec::percent::Plus;
use crate::http::codec::query::Query;
use crate::http::codec::{etag, percent, query};
use crate::http::problem::{Code, Problem};
use crate::http::transport::body::{Body, Received, SMALL_BYTES};
use crate::kv::explain::{ExplainGet, ExplainWrite};
use crate::kv::point::{Freshness, Get, Write};
use crate::metrics::Op;

pub(crate) const ALLOW: &str = "GET, HEAD, PUT, DELETE";

/// When a record ceases to exist, milliseconds since the Unix epoch; missing if it does not.
const EXPIRES: HeaderName = HeaderName::from_static("holdfast-expires-ms");

/// What a `PUT` may say in its query.
pub(crate) const PUT_PARAMETERS: [&str; 4] = ["key", "ttl", "timeout_ms", "explain"];

/// How far a stale answer may lag behind, milliseconds; under its two names.
const STALENESS: [HeaderName; 2] = [
    HeaderName::from_static("x-staleness-ms"),
    HeaderName::from_static("holdfast-staleness-ms"),
];

/// Longest time to live: a hundred years.
pub(crate) const MAX_TTL_SECONDS: u64 = 100 * 365 * 24 * 60 * 60;

/// Answers a request for the key that begins at `key_at` in the path.
pub(crate) async fn answer(exchange: &mut Exchange<'_>, key_at: usize) -> Result<Response<Body>, Problem> {
    match exchange.head.method {
        Method::GET | Method::HEAD => get(exchange, key_at).await,
        Method::PUT => put(exchange, key_at).await,
        Method::DELETE => delete(exchange, key_at).await,
        _ => Err(Problem::method_not_allowed(ALLOW)),
    }
}

async fn get(exchange: &Exchange<'_>, key_at: usize) -> Result<Response<Body>, Problem> {
    let head = &exchange.head;
    let key = key_asked(&head.uri, key_at)?;
    exchange.permit_key(Action::Read, key.as_bytes())?;
    let query = Query::parse(
        head.uri.query(),
        &["key", "consistency", "max_staleness", "timeout_ms", "explain"],
    )?;
    let (freshness, timeout) = (query.freshness()?, query.timeout()?);
    refuse_headers(&head.headers, &[IF_MATCH])?;
    etag::check_read(&head.headers)?;
    let is_explained = query.flag("explain")?;
    let (record, staleness_ms, story) = if is_explained {
        Box::pin(read_explained(exchange, key, freshness, timeout)).await?
    } else {
        let (record, staleness_ms) = read(exchange, key, freshness, timeout).await?;
        (record, staleness_ms, Map::new())
    };
    let known = etag::is_known(&head.headers, record.revision)?;
    let mut response = if known {
        empty(StatusCode::NOT_MODIFIED)
    } else {
        value_answer(exchange, record.value, "application/octet-stream")?
    };
    response.headers_mut().insert(ETAG, etag::header(record.revision));
    if record.expires_ms != 0 {
        response
            .headers_mut()
            .insert(EXPIRES, HeaderValue::from(record.expires_ms));
    }
    if freshness.consistency == Consistency::Stale {
        tell_staleness(&mut response, staleness_ms);
    }
    if is_explained {
        explain::tell(&mut response, story);
    }
    Ok(response)
}

async fn put(exchange: &mut Exchange<'_>, key_at: usize) -> Result<Response<Body>, Problem> {
    let head = &exchange.head;
    let key = key_asked(&head.uri, key_at)?;
    exchange.permit_key(Action::Write, key.as_bytes())?;
    let query = Query::parse(head.uri.query(), &PUT_PARAMETERS)?;
    let ttl_ms = query.number("ttl", 1..=MAX_TTL_SECONDS)?.unwrap_or(0) * 1_000;
    let timeout = query.timeout()?;
    let (once, is_explained) = (exchange.once()?, query.flag("explain")?);
    let condition = etag::put_condition(&head.headers)?;
    // A part of a value, as of an upload that is taken up again, would replace all of it.
    if is_part(&head.headers) {
        refuse_headers(&head.headers, &[CONTENT_RANGE])?;
    }
    let Received { bytes: value, room } = exchange.read_body(Op::Put).await?;
    let mutation = Mutation::Put { value, ttl_ms };
    let write = Write::new(&exchange.front.sender, key, condition, mutation).under(once);
    let answer = answer_write(exchange, write, is_explained, timeout).await;
    drop(room);
    answer
}

async fn delete(exchange: &Exchange<'_>, key_at: usize) -> Result<Response<Body>, Problem> {
    let head = &exchange.head;
    let key = key_asked(&head.uri, key_at)?;
    exchange.permit_key(Action::Write, key.as_bytes())?;
    let query = Query::parse(head.uri.query(), &["key", "timeout_ms", "explain"])?;
    let (timeout, is_explained) = (query.timeout()?, query.flag("explain")?);
    let once = exchange.once()?;
    let condition = etag::delete_condition(&head.headers)?;
    let write = Write::new(&exchange.front.sender, key, condition, Mutation::Delete).under(once);
    answer_write(exchange, write, is_explained, timeout).await
}

/// Makes a write and answers with its outcome. Its time begins now that all of it has arrived.
fn answer_write(
    exchange: &Exchange<'_>,
    mut write: Write<'_>,
    is_explained: bool,
    timeout: Duration,
) -> impl Future<Output = Result<Response<Body>, Problem>> {
    let deadline = clock::now() + timeout;
    async move {
        match is_explained {
            true => Box::pin(write_explained(exchange, write, deadline)).await,
            false => written(exchange.front.sender.send(&mut write, deadline).await?),
        }
    }
}

/// The same, with how it was done.
async fn write_explained(
    exchange: &Exchange<'_>,
    write: Write<'_>,
    deadline: Instant,
) -> Result<Response<Body>, Problem> {
    let mut write = ExplainWrite::new(write);
    let explained = exchange.front.sender.send(&mut write, deadline).await?;
    let story = explain::write(exchange, &write.trail, &explained);
    let mut response = written(explained.outcome)?;
    explain::tell(&mut response, story);
    Ok(response)
}

/// As [`read`], with how it was done.
async fn read_explained(
    exchange: &Exchange<'_>,
    key: Key,
    freshness: Freshness,
    timeout: Duration,
) -> Result<(Record, u64, Map<String, Value>), Problem> {
    let sender = &exchange.front.sender;
    let deadline = exchange.started + timeout;
    let mut get = ExplainGet::new(Get::new(sender, key.clone(), freshness.consistency));
    let mut explained = sender.send(&mut get, deadline).await?;
    if freshness.is_exceeded_by(explained.answer.staleness_ms) {
        // The story is that of the answer that the client gets.
        get = ExplainGet::new(Get::new(sender, key, Consistency::Linearizable));
        explained = sender.send(&mut get, deadline).await?;
    }
    let story = explain::read(exchange, &get.trail, &explained);
    let GetAnswer { record, staleness_ms } = explained.answer;
    let record = record.ok_or_else(|| Problem::new(Code::NotFound, "the key does not exist"))?;
    Ok((record, staleness_ms, story))
}

/// Reads a key that has to exist; with how stale the answer may be, milliseconds.
pub(crate) async fn read(
    exchange: &Exchange<'_>,
    key: Key,
    freshness: Freshness,
    timeout: Duration,
) -> Result<(Record, u64), Problem> {
    exchange.permit_key(Action::Read, key.as_bytes())?;
    let sender = &exchange.front.sender;
    let deadline = exchange.started + timeout;
    let mut read = Get::new(sender, key, freshness.consistency);
    let mut answer = sender.send(&mut read, deadline).await?;
    if freshness.is_exceeded_by(answer.staleness_ms) {
        read.make_linearizable();
        answer = sender.send(&mut read, deadline).await?;
    }
    let GetAnswer { record, staleness_ms } = answer;
    let record = record.ok_or_else(|| Problem::new(Code::NotFound, "the key does not exist"))?;
    Ok((record, staleness_ms))
}

/// Tells how far an answer may lag behind.
pub(crate) fn tell_staleness(response: &mut Response<Body>, staleness_ms: u64) {
    for name in STALENESS {
        response
            .headers_mut()
            .insert(name, HeaderValue::from(staleness_ms));
    }
}

/// Makes a write. Its time begins now that all of it has arrived.
pub(crate) async fn write(
    exchange: &Exchange<'_>,
    key: Key,
    condition: Condition,
    mutation: Mutation,
    once: Option<Once>,
    timeout: Duration,
) -> Result<WriteOutcome, Problem> {
    exchange.permit_key(Action::Write, key.as_bytes())?;
    let sender = &exchange.front.sender;
    let mut write = Write::new(sender, key, condition, mutation).under(once);
    Ok(sender.send(&mut write, clock::now() + timeout).await?)
}

fn written(outcome: WriteOutcome) -> Result<Response<Body>, Problem> {
    let (status, revision) = match outcome {
        WriteOutcome::Created(revision) => (StatusCode::CREATED, Some(revision)),
        WriteOutcome::Replaced(revision) => (StatusCode::NO_CONTENT, Some(revision)),
        WriteOutcome::Deleted(_) | WriteOutcome::WasAbsent => (StatusCode::NO_CONTENT, None),
        WriteOutcome::ConditionFailed(present) => return Err(Problem::precondition_failed(present)),
        // Only transactions have these; the sender saw to it.
        WriteOutcome::Committed(_) | WriteOutcome::Locked(_) | WriteOutcome::Decided(_) => {
            (StatusCode::NO_CONTENT, None)
        }
    };
    let mut response = empty(status);
    if let Some(revision) = revision {
        response.headers_mut().insert(ETAG, etag::header(revision));
    }
    Ok(response)
}

fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::Empty);
    *response.status_mut() = status;
    response
}

/// A value, marked as no script: else a page of any site could have a browser run it, and see what it does.
pub(crate) fn value_answer(
    exchange: &Exchange<'_>,
    value: Bytes,
    kind: &'static str,
) -> Result<Response<Body>, Problem> {
    let mut response = Response::new(value_body(exchange, value)?);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    Ok(response)
}

/// The body of a value, which takes room until the client has read it.
pub(crate) fn value_body(exchange: &Exchange<'_>, value: Bytes) -> Result<Body, Problem> {
    if value.len() <= SMALL_BYTES {
        return Ok(Body::full(value));
    }
    let room = exchange.front.budget.reserve(value.len());
    room.map(|room| Body::held(value, room))
        .ok_or_else(Problem::no_room)
}

/// The body of an answer to what was done: however little room there is, its client has to be told.
pub(crate) fn told_body(exchange: &Exchange<'_>, answer: Bytes) -> Body {
    match exchange.front.budget.reserve(answer.len()) {
        Some(room) => Body::held(answer, room),
        None => Body::full(answer),
    }
}

/// The key that a request is about: the raw rest of its path, from `key_at` on. Where there is none, a parameter may say it, since many
/// libraries take `.` and `..` in a path for the way to another one.
fn key_asked(uri: &Uri, key_at: usize) -> Result<Key, Problem> {
    match (&uri.path()[key_at..], query::raw_value(uri.query(), "key")) {
        ("", Some(raw)) => decoded(raw, Plus::Space),
        (_, Some(_)) => Err(query::invalid("key is for what does not stand in the path")),
        (raw, None) => key_of(raw),
    }
}

/// The key that the raw rest of a path stands for.
pub(crate) fn key_of(raw: &str) -> Result<Key, Problem> {
    decoded(raw, Plus::Itself)
}

fn decoded(raw: &str, plus: Plus) -> Result<Key, Problem> {
    let decoded = percent::decode(raw.as_bytes(), plus)
        .map_err(|error| Problem::new(Code::InvalidKey, error.to_string()))?;
    key_from(Bytes::copy_from_slice(&decoded))
}

/// A key of these bytes.
pub(crate) fn key_from(bytes: Bytes) -> Result<Key, Problem> {
    Key::new(bytes).map_err(|error| {
        let code = if matches!(error, key::Error::TooLong(_)) {
            Code::KeyTooLong
        } else {
            Code::InvalidKey
        };
        Problem::new(code, error.to_string())
    })
}

/// A client that sends an `Idempotency-Key` relies on it: better refused than ignored where it can't be honoured.
pub(crate) fn refuse_idempotency_key(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.contains_key(IDEMPOTENCY_KEY) {
        return Err(Problem::new(
            Code::NotImplemented,
            "Idempotency-Key is not supported here; nothing was applied",
        ));
    }
    Ok(())
}

/// The same of headers that change what a request asks for.
pub(crate) fn refuse_headers(headers: &HeaderMap, names: &[HeaderName]) -> Result<(), Problem> {
    match names.iter().find(|name| headers.contains_key(*name)) {
        Some(name) => {
            let detail = format!("{name}: it is not taken here; nothing was applied");
            Err(Problem::new(Code::InvalidHeader, detail))
        }
        None => Ok(()),
    }
}

/// Whether a body is a part of a value, and not all of it: `curl -C - -T FILE` sends a whole file as a part, too; an empty one is `0--1/0`.
fn is_part(headers: &HeaderMap) -> bool {
    let Some(part) = headers.get(CONTENT_RANGE) else {
        return false;
    };
    let length = headers
        .get(CONTENT_LENGTH)
        .and_then(|length| length.to_str().ok());
    let length = length.and_then(|length| length.parse::<i64>().ok());
    length.is_none_or(|length| *part != format!("bytes 0-{}/{length}", length.saturating_sub(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_any_bytes_of_the_raw_path() {
        let table: [(&str, &[u8]); 8] = [
            ("a", b"a"),
            ("a/b//c/", b"a/b//c/"),
            ("%2F", b"/"),
            ("%00%FF", b"\0\xff"),
            ("../..", b"../.."),
            ("a+b", b"a+b"),
            ("%25", b"%"),
            ("%E2%82%AC", "€".as_bytes()),
        ];
        for (raw, key) in table {
            assert_eq!(key_of(raw).expect("a key").as_bytes(), key, "{raw}");
        }
    }

    #[test]
    fn keys_that_are_none_are_refused() {
        let code = |raw: &str| key_of(raw).expect_err("a problem").code;
        assert_eq!(code(""), Code::InvalidKey);
        assert_eq!(code("%"), Code::InvalidKey);
        assert_eq!(code("a%zz"), Code::InvalidKey);
        assert_eq!(code(&"a".repeat(4097)), Code::KeyTooLong);
        assert_eq!(code(&"%00".repeat(4097)), Code::KeyTooLong);
        assert!(
            key_of(&"%00".repeat(4096)).is_ok(),
            "the bound is on the decoded key"
        );
    }
}
