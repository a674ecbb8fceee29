//! Parsing of the idempotency headers.
//!
//! `Idempotency-Key` identifies a write, so that a client can retry the request without applying
//! the write twice. A client that numbers its keys as `PREFIX/NUMBER` can also send
//! `Idempotency-Done` to promise that it will not retry any lower number.

use bytes::Bytes;
use holdfast_common::proto::kv::IdempotencyKey;
use http::HeaderMap;
use http::header::HeaderName;

use super::etag::invalid;
use crate::api::request::RequestContext;
use crate::problem::Problem;

/// Header that identifies a write across retries.
pub(crate) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Header with the lowest key number that the client may still retry.
pub(crate) const IDEMPOTENCY_DONE: HeaderName = HeaderName::from_static("idempotency-done");

/// Header with the time for which the key must be retained, in milliseconds.
const IDEMPOTENCY_WINDOW: HeaderName = HeaderName::from_static("idempotency-window-ms");

/// Maximum length of a client's key in bytes. With the principal's prefix and the suffix that a
/// batch appends, it still fits [`holdfast_common::types::limits::MAX_IDEMPOTENCY_KEY_BYTES`].
pub(crate) const MAX_KEY_LEN: usize = 200;

/// Returns the request's idempotency key, if it has one.
///
/// # Errors
/// A header is malformed or repeated, or `Idempotency-Done` is sent without `Idempotency-Key`.
pub(crate) fn parse(
    headers: &HeaderMap,
    window_ms: u64,
) -> Result<Option<IdempotencyKey>, Problem> {
    let done = single_header(headers, &IDEMPOTENCY_DONE)?;
    let Some(key) = single_header(headers, &IDEMPOTENCY_KEY)? else {
        return match done {
            None => Ok(None),
            Some(_) => Err(invalid(
                &IDEMPOTENCY_DONE,
                "requires an Idempotency-Key header",
            )),
        };
    };
    let visible = key.iter().all(u8::is_ascii_graphic);
    if key.is_empty() || key.len() > MAX_KEY_LEN || !visible {
        let reason = "expected 1 to 200 visible ASCII characters";
        return Err(invalid(&IDEMPOTENCY_KEY, reason));
    }
    Ok(Some(IdempotencyKey {
        bytes: Bytes::copy_from_slice(key),
        window_ms: parse_window(headers, window_ms)?,
        done_below: done.map_or(Ok(0), |done| parse_done(done, key))?,
    }))
}

/// Returns the window that the client requests, or else the configured one. A window is never
/// shortened, because the client's last retries would then be applied again.
fn parse_window(headers: &HeaderMap, configured_ms: u64) -> Result<u64, Problem> {
    let Some(window) = single_header(headers, &IDEMPOTENCY_WINDOW)? else {
        return Ok(configured_ms);
    };
    parse_number(window)
        .filter(|window| (1..=configured_ms).contains(window))
        .ok_or_else(|| {
            invalid(
                &IDEMPOTENCY_WINDOW,
                "expected a number from 1 to limits.idempotency_window_ms",
            )
        })
}

/// Parses `Idempotency-Done`, which must be between 1 and the number at the end of `key`.
fn parse_done(done: &[u8], key: &[u8]) -> Result<u64, Problem> {
    let slash = key
        .iter()
        .rposition(|byte| *byte == b'/')
        .filter(|at| *at > 0);
    let key_number = slash.and_then(|slash| parse_number(&key[slash + 1..]));
    match (parse_number(done), key_number) {
        (Some(done), Some(key_number)) if (1..=key_number).contains(&done) => Ok(done),
        _ => Err(invalid(
            &IDEMPOTENCY_DONE,
            "expected a number from 1 to the number after the last slash of the Idempotency-Key",
        )),
    }
}

fn parse_number(digits: &[u8]) -> Option<u64> {
    let digits = str::from_utf8(digits).ok()?;
    let all_digits = digits.bytes().all(|byte| byte.is_ascii_digit());
    digits.parse().ok().filter(|_| all_digits)
}

/// Returns the value of a header that may appear at most once.
fn single_header<'a>(
    headers: &'a HeaderMap,
    header: &HeaderName,
) -> Result<Option<&'a [u8]>, Problem> {
    let mut values = headers.get_all(header).into_iter();
    let value = values.next();
    match values.next() {
        None => Ok(value.map(|value| value.as_bytes())),
        Some(_) => Err(invalid(header, "header is repeated")),
    }
}

/// Derives the idempotency key for the operation at `index` in a batch.
pub(crate) fn for_operation(idempotency_key: &IdempotencyKey, index: usize) -> IdempotencyKey {
    // A client cannot send the NUL separator, so derived keys never collide with client keys.
    let key = [
        &idempotency_key.bytes[..],
        b"\0",
        index.to_string().as_bytes(),
    ]
    .concat();
    IdempotencyKey {
        bytes: key.into(),
        ..*idempotency_key
    }
}

/// Returns the request's idempotency key, if it has one, in its principal's namespace.
pub(crate) fn key(ctx: &RequestContext<'_>) -> Result<Option<IdempotencyKey>, Problem> {
    let key = parse(&ctx.head.headers, ctx.service.idempotency_window_ms)?;
    Ok(key.map(|key| IdempotencyKey {
        bytes: ctx.principal.id().scope(&key.bytes),
        ..key
    }))
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::limits::MAX_IDEMPOTENCY_KEY_BYTES;
    use holdfast_common::types::principal::PrincipalId;
    use http::header::HeaderValue;

    use super::*;
    use crate::problem::ProblemCode;

    fn parse_keys(values: &[&[u8]]) -> Result<Option<Bytes>, ProblemCode> {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(
                IDEMPOTENCY_KEY,
                HeaderValue::from_bytes(value).expect("valid header value"),
            );
        }
        match parse(&headers, 5) {
            Ok(idempotency_key) => Ok(idempotency_key.map(|idempotency_key| idempotency_key.bytes)),
            Err(problem) => Err(problem.code),
        }
    }

    #[test]
    fn key_must_be_short_visible_ascii() {
        assert_eq!(parse_keys(&[]), Ok(None));
        assert_eq!(
            parse_keys(&[b"\"8e03978e\""]),
            Ok(Some(Bytes::from_static(b"\"8e03978e\"")))
        );
        assert_eq!(
            parse_keys(&[&[b'x'; 200]]),
            Ok(Some(Bytes::from(vec![b'x'; 200])))
        );
        for bad in [&[b'x'; 201][..], b"", b"a b", b"\xe9", b"a\tb"] {
            assert_eq!(
                parse_keys(&[bad]),
                Err(ProblemCode::InvalidHeader),
                "{bad:?}"
            );
        }
        assert_eq!(parse_keys(&[b"a", b"a"]), Err(ProblemCode::InvalidHeader));
    }

    #[test]
    fn requested_window_is_granted_or_rejected() {
        for (requested, configured, expected) in [
            (120_000, 600_000, Some(120_000)),
            (120_001, 120_000, None),
            (0, 5, None),
        ] {
            let headers = HeaderMap::from_iter([
                (IDEMPOTENCY_KEY, HeaderValue::from_static("a")),
                (IDEMPOTENCY_WINDOW, HeaderValue::from(requested)),
            ]);
            let key = parse(&headers, configured).ok().flatten();
            assert_eq!(key.map(|key| key.window_ms), expected);
        }
    }

    #[test]
    fn done_header_requires_a_numbered_key() {
        let done = |key: Option<&'static str>, done: &[&'static str]| {
            let mut headers = HeaderMap::new();
            if let Some(key) = key {
                headers.insert(IDEMPOTENCY_KEY, HeaderValue::from_static(key));
            }
            for done in done {
                headers.append(IDEMPOTENCY_DONE, HeaderValue::from_static(done));
            }
            let parsed = parse(&headers, 5).map_err(|problem| problem.code);
            parsed.map(|idempotency_key| {
                idempotency_key.map(|idempotency_key| idempotency_key.done_below)
            })
        };
        assert_eq!(done(Some("a/7"), &[]), Ok(Some(0)));
        assert_eq!(done(Some("a/7"), &["1"]), Ok(Some(1)));
        assert_eq!(done(Some("a/b/7"), &["7"]), Ok(Some(7)));
        let invalid_header = Err(ProblemCode::InvalidHeader);
        for bad in ["0", "8", "", "+1", "-1", "x", "18446744073709551616"] {
            assert_eq!(done(Some("a/7"), &[bad]), invalid_header, "{bad}");
        }
        for key in ["a", "/7", "a/", "a/7x", "7"] {
            assert_eq!(done(Some(key), &["1"]), invalid_header, "{key}");
        }
        assert_eq!(done(None, &["1"]), invalid_header);
        assert_eq!(done(Some("a/7"), &["1", "1"]), invalid_header);
    }

    #[test]
    fn batch_operations_get_distinct_keys() {
        let idempotency_key = IdempotencyKey {
            bytes: PrincipalId::Admin(u64::MAX).scope(&[b'x'; MAX_KEY_LEN]),
            window_ms: 5,
            done_below: 0,
        };
        let first = for_operation(&idempotency_key, 0);
        let last = for_operation(&idempotency_key, usize::MAX);
        assert_ne!(first, last);
        assert!(last.bytes.len() <= MAX_IDEMPOTENCY_KEY_BYTES);
    }
}
