//! Entry points for the fuzzers in `fuzz/`. They parse requests with the production code, without a
//! cluster behind it. [`cluster`] and [`http_client`] serve the tests against real stores.
//!
//! Where a parser needs a revision from the cluster, it gets the arbitrary revision 7.

pub mod cluster;
pub mod http_client;

use bytes::Bytes;
use holdfast_common::proto::kv::{Condition, IdempotencyKey, Txn};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use http::HeaderMap;
use serde::de::DeserializeOwned;

pub use crate::api::etcd::testing::{gateway, grpc};
use crate::api::http::codec::query::Query;
use crate::api::http::codec::{etag, idempotency};
use crate::api::http::resource::Resource;
use crate::api::http::v1::batch::BatchRequest;
use crate::api::http::v1::history::HistoryQuery;
use crate::api::http::v1::ingest::IngestRequest;
use crate::api::http::v1::operations::ValidatedOp;
use crate::api::http::v1::{kv, operations, scan, txn};
use crate::api::request::id::RequestIdGenerator;
use crate::data::kv::scan_cursor::ScanCursor;
use crate::problem::Problem;

/// A request that failed to parse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejectedRequest {
    /// HTTP status of the response.
    pub status: u16,
    /// Human-readable reason.
    pub detail: String,
}

impl From<Problem> for RejectedRequest {
    fn from(problem: Problem) -> Self {
        Self {
            status: problem.code.status().as_u16(),
            detail: problem.detail.into_owned(),
        }
    }
}

/// Values parsed from request headers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedHeaders {
    /// Request ID.
    pub id: String,
    /// Idempotency key, if any.
    pub idempotency_key: Option<IdempotencyKey>,
    /// Precondition for a `PUT`.
    pub put: Condition,
}

/// Parses a request path and returns the key in it, if any.
///
/// # Errors
/// The key is invalid.
pub fn path(path: &str) -> Result<Option<Bytes>, RejectedRequest> {
    match Resource::from_path(path) {
        Resource::Key(key_offset)
        | Resource::Explain(key_offset)
        | Resource::History(key_offset) => {
            Ok(Some(kv::key_from_path(&path[key_offset..])?.into_bytes()))
        }
        other => {
            drop(other.options());
            Ok(None)
        }
    }
}

/// Parses a scan query and returns its span, or `None` if the span is empty.
///
/// # Errors
/// The query is invalid.
pub fn scan(query: &str) -> Result<Option<Span>, RejectedRequest> {
    Ok(scan::parse_query(query)?)
}

/// Parses the query of a request for the history of the key `a`.
///
/// # Errors
/// The query is invalid.
pub fn history(query: &str) -> Result<(), RejectedRequest> {
    Ok(HistoryQuery::parse(Some(query), b"a").map(drop)?)
}

/// Parses the query of a single-key write and returns its TTL in seconds.
///
/// # Errors
/// The query is invalid.
pub fn write(query: &str) -> Result<Option<u64>, RejectedRequest> {
    let query = Query::parse(Some(query), &kv::PUT_PARAMETERS)?;
    query.timeout()?;
    query.flag("explain").map_err(Problem::from)?;
    let ttl = query.number_in("ttl", 1..=kv::MAX_TTL_SECONDS);
    Ok(ttl.map_err(Problem::from)?)
}

/// Parses request headers.
///
/// # Errors
/// A header is malformed, or two headers conflict.
pub fn head(headers: &HeaderMap) -> Result<ParsedHeaders, RejectedRequest> {
    let id = RequestIdGenerator::new()
        .id_for(headers)
        .as_str()
        .to_owned();
    let not_modified = etag::validate_read_headers(headers)
        .and_then(|()| etag::is_not_modified(headers, Revision(7)));
    let delete_condition = etag::delete_condition(headers);
    let idempotency_key = idempotency::parse(headers, 1)?;
    let put = etag::put_condition(headers)?;
    delete_condition?;
    not_modified?;
    Ok(ParsedHeaders {
        id,
        idempotency_key,
        put,
    })
}

/// Parses a batch body and returns the number of operations.
///
/// # Errors
/// The body is invalid.
pub fn batch(body: &[u8]) -> Result<usize, RejectedRequest> {
    let request: BatchRequest = json(body)?;
    let validated: Vec<ValidatedOp> = request.validate()?;
    Ok(validated.len())
}

/// Parses an ingest body.
///
/// # Errors
/// The body is invalid.
pub fn ingest(body: &[u8]) -> Result<(), RejectedRequest> {
    Ok(json::<IngestRequest>(body)?
        .validate(Revision(7))
        .map(drop)?)
}

/// Parses a transaction body.
///
/// # Errors
/// The body is invalid.
pub fn txn(body: &[u8]) -> Result<Txn, RejectedRequest> {
    Ok(txn::validate(json(body)?)?)
}

/// Decodes a scan cursor. Returns the remaining span, whether the scan is reversed, and the
/// re-encoded cursor.
pub fn cursor(text: &[u8]) -> Option<(Span, bool, String)> {
    let cursor = ScanCursor::decode(text).ok()?;
    let text = cursor.encode();
    Some((cursor.remaining, cursor.reverse, text))
}

/// Encodes the cursor of a snapshot scan.
pub fn encode_cursor(remaining: Span, reverse: bool) -> String {
    ScanCursor {
        remaining,
        reverse,
        revision: Some(Revision(7)),
    }
    .encode()
}

fn json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    operations::parse(body)
}
