//! Entry points for the fuzz targets in `fuzz/`: the parsers for admin API requests, callable
//! without a running member.

use axum::body::Bytes;
use axum::http::HeaderMap;
use holdfast_api::auth::{AddUserRequest, AuthSwitch, LoginRequest};
use holdfast_api::cluster::{RemoveMemberRequest, TransferLeaderRequest};
use holdfast_api::operator::ReplicaMove;
use holdfast_api::range::{SplitRequest, TransferRangeLeaderRequest};
use holdfast_api::recovery::RecoveryRequest;
use holdfast_api::settings::Settings;
use holdfast_common::http::query::Query;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::auth::session::cookie;
use super::problem::Problem;
use super::v1::{roles, tokens, users};
use crate::api::extract::{decode_cursor, parse_body, parse_key};
use crate::fsm::rules::Rule;
use crate::fsm::settings::patched;

/// Parses a request body and returns true if it is valid.
pub type BodyParser = fn(&Bytes) -> bool;

/// The body parsers of the admin API, by resource.
pub const BODY_PARSERS: [(&str, BodyParser); 14] = [
    ("config", |body| {
        let patched =
            parse_body::<Value>(body).map(|patch| patched(&Settings::default(), &patch).is_ok());
        patched.is_ok_and(|is_valid| is_valid)
    }),
    ("tokens", |body| {
        let request = parse_body(body);
        request
            .and_then(|request| tokens::build_credential(request, Some("token"), 1))
            .is_ok()
    }),
    ("auth", parses_as::<AuthSwitch>),
    ("session", parses_as::<LoginRequest>),
    ("split", |body| {
        let split = parse_body::<SplitRequest>(body);
        split
            .and_then(|split| parse_key(split.key.as_deref(), split.key_base64.as_deref()))
            .is_ok()
    }),
    ("move", parses_as::<ReplicaMove>),
    ("range-leader", parses_as::<TransferRangeLeaderRequest>),
    ("recover", parses_as::<RecoveryRequest>),
    ("rule", |body| {
        parse_body(body).is_ok_and(|spec| Rule::new("a", spec).is_ok())
    }),
    ("placement-leader", parses_as::<TransferLeaderRequest>),
    ("placement-remove", parses_as::<RemoveMemberRequest>),
    ("restore-user", |body| {
        let request = parse_body(body);
        request.and_then(users::from_saved).is_ok()
    }),
    ("user", parses_as::<AddUserRequest>),
    ("permission", |body| {
        parse_body(body).and_then(roles::parse_permission).is_ok()
    }),
];

fn parses_as<T: DeserializeOwned>(body: &Bytes) -> bool {
    parse_body::<T>(body).is_ok()
}

/// Parses a query string with one parameter of each type. Returns true if all are valid.
pub fn query(raw_query: &str) -> bool {
    let parse = || -> Result<(), Problem> {
        let query = Query::parse(Some(raw_query), &["key", "limit", "wait", "cursor"])?;
        query.number("limit")?;
        query.flag("wait")?;
        query.key("key")?;
        query.bytes("cursor").map(decode_cursor).transpose()?;
        Ok(())
    };
    parse().is_ok()
}

/// Extracts the session cookie from the headers of a request to `host`.
pub fn session<'a>(headers: &'a HeaderMap, host: &str) -> Option<&'a str> {
    cookie::read(headers, &cookie::name(host, true))
}
