//! Entry points for the fuzz targets in `fuzz/`: the parsers for admin API requests and scraped
//! metrics, callable without a running member.

use axum::body::Bytes;
use axum::http::HeaderMap;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::auth::session;
use super::auth::session::cookie;
use super::problem::Problem;
use super::query::{self, Query};
use super::v1::{cluster, plan, ranges, tokens, unsafe_recovery};
use crate::fsm::settings::Settings;
use crate::stats::scrape::sample::ScrapedMetrics;

/// Parses a request body and returns true if it is valid.
pub type BodyParser = fn(&Bytes) -> bool;

/// The body parsers of the admin API, by resource.
pub const BODY_PARSERS: [(&str, BodyParser); 12] = [
    ("config", |body| {
        let patched = query::parse_body::<Value>(body)
            .map(|patch| Settings::default().patched(&patch).is_ok());
        patched.is_ok_and(|is_valid| is_valid)
    }),
    ("tokens", |body| {
        let request = query::parse_body(body);
        request
            .and_then(|request| tokens::build_credential(request, Some("token"), 1))
            .is_ok()
    }),
    ("auth", parses_as::<tokens::SetAuthRequest>),
    ("session", parses_as::<session::LoginRequest>),
    ("split", |body| {
        let split = query::parse_body::<ranges::SplitRequest>(body);
        split.and_then(|split| split.parse_keys()).is_ok()
    }),
    ("move", parses_as::<ranges::MoveReplicaRequest>),
    (
        "range-leader",
        parses_as::<ranges::TransferRangeLeaderRequest>,
    ),
    (
        "recover",
        parses_as::<unsafe_recovery::UnsafeRecoveryRequest>,
    ),
    ("plan", |body| {
        let request = query::parse_body(body);
        request.and_then(plan::scenario).is_ok()
    }),
    (
        "placement-leader",
        parses_as::<cluster::TransferLeaderRequest>,
    ),
    (
        "placement-remove",
        parses_as::<cluster::RemoveMemberRequest>,
    ),
    ("restore-token", |body| {
        let request = query::parse_body(body);
        request
            .and_then(tokens::RestoreTokenRequest::into_credential)
            .is_ok()
    }),
];

fn parses_as<T: DeserializeOwned>(body: &Bytes) -> bool {
    query::parse_body::<T>(body).is_ok()
}

/// Parses a query string with one parameter of each type. Returns true if all are valid.
pub fn query(raw_query: &str) -> bool {
    let parse = || -> Result<(), Problem> {
        let query = Query::parse(Some(raw_query), &["key", "limit", "wait", "cursor"])?;
        query.number("limit")?;
        query.flag("wait")?;
        query.key("key")?;
        query
            .bytes("cursor")
            .map(query::decode_cursor)
            .transpose()?;
        Ok(())
    };
    parse().is_ok()
}

/// Extracts the session cookie from the headers of a request to `host`.
pub fn session<'a>(headers: &'a HeaderMap, host: &str) -> Option<&'a str> {
    cookie::read(headers, &cookie::name(host, true))
}

/// Parses metrics in the Prometheus text format.
pub fn metrics(text: &str) {
    drop(ScrapedMetrics::parse(text));
}
