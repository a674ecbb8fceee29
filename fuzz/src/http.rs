//! Fuzzes the parsing of HTTP requests to the router ([`target`]) and the admin API
//! ([`admin_target`]).
//!
//! The first byte of an input is a *selector*, one of the constants below, which chooses the parser
//! for the remaining bytes. No parser may panic, and what it accepts must be within the limits.

use bytes::Bytes;
use holdfast_common::proto::access::AccessRules;
use holdfast_common::security::acl::AccessTable;
use holdfast_common::types::limits::{
    MAX_BATCH_OPS, MAX_IDEMPOTENCY_KEY_BYTES, MAX_KEY_BYTES, MAX_TXN_BYTES, MAX_TXN_ITEMS,
};
use holdfast_placement::api::testing as admin;
use holdfast_router::testing as router;
use http::header::{HeaderMap, HeaderName, HeaderValue};

use crate::input::Input;

pub(crate) const PATH: u8 = 0;
pub(crate) const SCAN: u8 = 1;
pub(crate) const WRITE: u8 = 2;
pub(crate) const HEAD: u8 = 3;
pub(crate) const BATCH: u8 = 4;
pub(crate) const TXN: u8 = 5;
pub(crate) const CURSOR: u8 = 6;
pub(crate) const HISTORY: u8 = 7;

/// Selector of the admin API's query string. The selectors above are the router's.
pub(crate) const QUERY: u8 = 0;
/// Selector of the first admin API body. The other bodies have consecutive selectors.
pub(crate) const BODY: u8 = 1;

pub(crate) fn target(data: &[u8]) {
    let mut input = Input::new(data);
    let selector = input.byte() % 8;
    let rest = input.rest();
    match selector {
        PATH => with_utf8(rest, path),
        SCAN => with_utf8(rest, scan),
        WRITE => with_utf8(rest, |query| drop(router::write(query))),
        HEAD => head(rest),
        BATCH => {
            drop(router::ingest(rest));
            if let Ok(operations) = router::batch(rest) {
                assert!(operations <= MAX_BATCH_OPS);
            }
        }
        TXN => txn(rest),
        HISTORY => with_utf8(rest, |query| drop(router::history(query))),
        _ => cursor(rest),
    }
}

pub(crate) fn admin_target(data: &[u8]) {
    let mut input = Input::new(data);
    let selector = input.byte() % (BODY + admin::BODY_PARSERS.len() as u8);
    let rest = input.rest();
    match selector {
        QUERY => with_utf8(rest, |query| _ = admin::query(query)),
        body => {
            let (_, parse) = admin::BODY_PARSERS[usize::from(body - BODY)];
            parse(&Bytes::copy_from_slice(rest));
        }
    }
}

/// hyper passes on only paths and queries that are valid UTF-8.
fn with_utf8(bytes: &[u8], parse: impl FnOnce(&str)) {
    if let Ok(text) = str::from_utf8(bytes) {
        parse(text);
    }
}

fn path(path: &str) {
    let Ok(Some(key)) = router::path(path) else {
        return;
    };
    assert!((1..=MAX_KEY_BYTES).contains(&key.len()));
    let escaped: String = key.iter().map(|byte| format!("%{byte:02x}")).collect();
    assert_eq!(router::path(&format!("/v1/kv/{escaped}")), Ok(Some(key)));
}

fn scan(query: &str) {
    if let Ok(Some(span)) = router::scan(query) {
        assert!(span.end().is_empty() || span.start() < span.end());
    }
}

/// Parses the input as request headers, one per line.
fn head(bytes: &[u8]) {
    let mut headers = HeaderMap::new();
    for line in bytes.split(|byte| *byte == b'\n') {
        let Some(colon) = line.iter().position(|byte| *byte == b':') else {
            continue;
        };
        let name = HeaderName::from_bytes(&line[..colon]);
        let value = HeaderValue::from_bytes(&line[colon + 1..]);
        if let (Ok(name), Ok(value)) = (name, value) {
            headers.append(name, value);
        }
    }
    if let Ok(head) = router::head(&headers) {
        assert!(!head.id.is_empty());
        assert!(
            head.idempotency_key
                .is_none_or(|once| (1..=MAX_IDEMPOTENCY_KEY_BYTES).contains(&once.bytes.len()))
        );
    }
    let host = headers.get("host").and_then(|host| host.to_str().ok());
    let _ = admin::session(&headers, host.unwrap_or_default());
    let authorization = headers
        .get("authorization")
        .and_then(|value| value.to_str().ok());
    assert!(
        AccessTable::new(&AccessRules::default(), true)
            .authenticate(authorization, None, 1)
            .is_err()
    );
}

fn txn(body: &[u8]) {
    let Ok(txn) = router::txn(body) else { return };
    assert!(txn.keys().count() <= MAX_TXN_ITEMS);
    assert!(txn.keys().map(|key| key.as_bytes().len()).sum::<usize>() <= MAX_TXN_BYTES);
}

fn cursor(text: &[u8]) {
    if let Some((rest, reverse, encoded)) = router::cursor(text) {
        assert_eq!(
            router::cursor(encoded.as_bytes()),
            Some((rest, reverse, encoded.clone()))
        );
    }
}
