//! ETags (a record's revision in quotes) and the conditional request headers that use them (RFC
//! 9110, section 13).

use bytes::Bytes;
use holdfast_common::proto::kv::Condition;
use holdfast_common::types::revision::Revision;
use http::HeaderMap;
use http::header::{HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH};

use crate::problem::{Problem, ProblemCode};

/// Returns the `ETag` header value for a revision.
pub(crate) fn header(revision: Revision) -> HeaderValue {
    // Avoids `format!`, whose string reallocates twice. That costs about 3% of the router's work
    // for a read.
    let text = Bytes::from(["\"", itoa::Buffer::new().format(revision.0), "\""].concat());
    // Quoted digits are always a valid header value.
    HeaderValue::from_maybe_shared(text).unwrap_or_else(|_| HeaderValue::from_static("\"\""))
}

/// Value of an `If-Match` or `If-None-Match` header.
#[derive(Clone, Debug, PartialEq, Eq)]
enum EntityTags {
    /// `*`: matches any existing record.
    Any,
    /// One or more entity tags.
    List(Vec<EntityTag>),
}

/// A parsed entity tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct EntityTag {
    weak: bool,
    /// `None` for a tag that this service never issues and that therefore matches no record.
    revision: Option<Revision>,
}

/// Returns the precondition of a `PUT`.
///
/// # Errors
/// A header is malformed or unsupported. A condition that no record can meet fails immediately
/// with 412.
pub(crate) fn put_condition(headers: &HeaderMap) -> Result<Condition, Problem> {
    match (
        parse_header(headers, &IF_MATCH)?,
        parse_header(headers, &IF_NONE_MATCH)?,
    ) {
        (None, None) => Ok(Condition::None),
        (None, Some(EntityTags::Any)) => Ok(Condition::Absent),
        (Some(tags), None) => match_condition(tags),
        (None, Some(EntityTags::List(_))) => {
            Err(invalid(&IF_NONE_MATCH, "only * is supported on a write"))
        }
        (Some(_), Some(_)) => Err(invalid(&IF_NONE_MATCH, "cannot be combined with If-Match")),
    }
}

/// Returns the precondition of a `DELETE`.
///
/// # Errors
/// As for [`put_condition`].
pub(crate) fn delete_condition(headers: &HeaderMap) -> Result<Condition, Problem> {
    if headers.contains_key(IF_NONE_MATCH) {
        return Err(invalid(&IF_NONE_MATCH, "not supported on DELETE"));
    }
    parse_header(headers, &IF_MATCH)?.map_or(Ok(Condition::None), match_condition)
}

/// Returns true if `If-None-Match` matches `revision`, meaning that the client already has this
/// record.
///
/// # Errors
/// The header is malformed.
pub(crate) fn is_not_modified(headers: &HeaderMap, revision: Revision) -> Result<bool, Problem> {
    Ok(match parse_header(headers, &IF_NONE_MATCH)? {
        None => false,
        Some(EntityTags::Any) => true,
        // `If-None-Match` uses weak comparison.
        Some(EntityTags::List(tags)) => tags.iter().any(|tag| tag.revision == Some(revision)),
    })
}

/// Validates the conditional header of a read before the read is sent.
///
/// # Errors
/// The header is malformed.
pub(crate) fn validate_read_headers(headers: &HeaderMap) -> Result<(), Problem> {
    parse_header(headers, &IF_NONE_MATCH).map(drop)
}

fn match_condition(tags: EntityTags) -> Result<Condition, Problem> {
    match tags {
        EntityTags::Any => Ok(Condition::Exists),
        EntityTags::List(tags) => match tags[..] {
            [
                EntityTag {
                    weak: false,
                    revision: Some(revision),
                },
            ] => Ok(Condition::Revision(revision)),
            [_] => Err(Problem::new(
                ProblemCode::PreconditionFailed,
                "entity tag cannot match any record",
            )),
            _ => Err(invalid(&IF_MATCH, "expected exactly one entity tag")),
        },
    }
}

fn parse_header(headers: &HeaderMap, name: &HeaderName) -> Result<Option<EntityTags>, Problem> {
    let mut combined = None;
    for value in headers.get_all(name) {
        let parsed = parse(value.as_bytes()).ok_or_else(|| {
            invalid(
                name,
                "expected * or an entity tag: the revision in double quotes, as in ETag",
            )
        })?;
        match (&mut combined, parsed) {
            (None, parsed) => combined = Some(parsed),
            (Some(EntityTags::List(tags)), EntityTags::List(more)) => tags.extend(more),
            (Some(_), _) => return Err(invalid(name, "* cannot be combined with other values")),
        }
    }
    Ok(combined)
}

fn parse(header: &[u8]) -> Option<EntityTags> {
    let mut rest = header.trim_ascii();
    if rest == b"*" {
        return Some(EntityTags::Any);
    }
    let mut tags = Vec::with_capacity(1);
    loop {
        let (weak, quoted) = rest
            .strip_prefix(b"W/")
            .map_or((false, rest), |quoted| (true, quoted));
        let inner = quoted.strip_prefix(b"\"")?;
        let end = inner.iter().position(|byte| *byte == b'"')?;
        let opaque = &inner[..end];
        let after = inner[end + 1..].trim_ascii();
        if !opaque
            .iter()
            .all(|byte| matches!(byte, 0x21 | 0x23..=0x7e | 0x80..=0xff))
        {
            return None;
        }
        tags.push(EntityTag {
            weak,
            revision: parse_revision(opaque),
        });
        if after.is_empty() {
            return Some(EntityTags::List(tags));
        }
        rest = after.strip_prefix(b",")?.trim_ascii();
    }
}

/// Parses the revision in an entity tag. Only the canonical decimal form is accepted.
fn parse_revision(opaque: &[u8]) -> Option<Revision> {
    let canonical = opaque.iter().all(u8::is_ascii_digit)
        && (opaque.len() == 1 || opaque.first() != Some(&b'0'));
    let text = str::from_utf8(opaque).ok().filter(|_| canonical)?;
    text.parse().ok()
}

/// Returns an `invalid_header` problem.
pub(super) fn invalid(name: &HeaderName, reason: &str) -> Problem {
    Problem::new(ProblemCode::InvalidHeader, format!("{name}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(HeaderName, &'static str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| (name.clone(), HeaderValue::from_static(value)))
            .collect()
    }

    fn code<T: std::fmt::Debug>(result: Result<T, Problem>) -> ProblemCode {
        result.expect_err("expected an error").code
    }

    #[test]
    fn etag_is_a_quoted_revision() {
        assert_eq!(header(Revision(1_234)), "\"1234\"");
        let max = header(Revision(u64::MAX));
        assert_eq!(
            parse(max.as_bytes()),
            Some(EntityTags::List(vec![EntityTag {
                weak: false,
                revision: Some(Revision(u64::MAX))
            }]))
        );
    }

    #[test]
    fn put_conditions_are_parsed() {
        let put = |pairs: &[(HeaderName, &'static str)]| put_condition(&headers(pairs));
        assert_eq!(put(&[]), Ok(Condition::None));
        assert_eq!(put(&[(IF_NONE_MATCH, "*")]), Ok(Condition::Absent));
        assert_eq!(put(&[(IF_MATCH, "*")]), Ok(Condition::Exists));
        assert_eq!(
            put(&[(IF_MATCH, " \"7\" ")]),
            Ok(Condition::Revision(Revision(7)))
        );
        assert_eq!(
            put(&[(IF_MATCH, "\"0\"")]),
            Ok(Condition::Revision(Revision(0)))
        );
    }

    #[test]
    fn unmatchable_etag_fails_the_precondition() {
        let unmatchable = [
            "\"abc\"",
            "\"\"",
            "\"07\"",
            "\"+7\"",
            "\"-7\"",
            "\"18446744073709551616\"",
            "W/\"7\"",
            "\"\u{e9}\"",
        ];
        for tag in unmatchable {
            let mut map = HeaderMap::new();
            map.insert(
                IF_MATCH,
                HeaderValue::from_bytes(tag.as_bytes()).expect("valid header value"),
            );
            assert_eq!(
                code(put_condition(&map)),
                ProblemCode::PreconditionFailed,
                "{tag}"
            );
            assert_eq!(
                code(delete_condition(&map)),
                ProblemCode::PreconditionFailed,
                "{tag}"
            );
        }
    }

    #[test]
    fn malformed_conditions_are_rejected() {
        for tag in [
            "",
            "7",
            "\"7",
            "7\"",
            "\"7\"x",
            "\"7\",",
            "\"7\" \"8\"",
            "w/\"7\"",
            "**",
            "*,\"7\"",
            "\"a b\"",
        ] {
            assert_eq!(
                code(put_condition(&headers(&[(IF_MATCH, tag)]))),
                ProblemCode::InvalidHeader,
                "{tag}"
            );
            assert_eq!(
                code(validate_read_headers(&headers(&[(IF_NONE_MATCH, tag)]))),
                ProblemCode::InvalidHeader,
                "{tag}"
            );
        }
        assert_eq!(
            code(put_condition(&headers(&[(IF_MATCH, "\"7\", \"8\"")]))),
            ProblemCode::InvalidHeader
        );
        assert_eq!(
            code(put_condition(&headers(&[(IF_NONE_MATCH, "\"7\"")]))),
            ProblemCode::InvalidHeader
        );
        assert_eq!(
            code(put_condition(&headers(&[
                (IF_MATCH, "\"7\""),
                (IF_NONE_MATCH, "*")
            ]))),
            ProblemCode::InvalidHeader
        );
        assert_eq!(
            code(delete_condition(&headers(&[(IF_NONE_MATCH, "*")]))),
            ProblemCode::InvalidHeader
        );
    }

    #[test]
    fn if_none_match_accepts_several_revisions() {
        let not_modified = |header, revision| {
            is_not_modified(&headers(&[(IF_NONE_MATCH, header)]), Revision(revision))
        };
        assert_eq!(not_modified("\"7\"", 7), Ok(true));
        assert_eq!(not_modified("\"7\"", 8), Ok(false));
        assert_eq!(not_modified("W/\"7\"", 7), Ok(true));
        assert_eq!(not_modified("\"6\" , \"7\"", 7), Ok(true));
        assert_eq!(not_modified("*", 7), Ok(true));
        assert_eq!(not_modified("\"abc\"", 7), Ok(false));
        let mut twice = headers(&[(IF_NONE_MATCH, "\"6\"")]);
        twice.append(IF_NONE_MATCH, HeaderValue::from_static("\"7\""));
        assert_eq!(is_not_modified(&twice, Revision(7)), Ok(true));
    }
}
