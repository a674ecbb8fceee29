//! Query parameters that several endpoints share: timeouts, consistency and the point to read at.

use std::borrow::Cow;
use std::ops::Deref;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::http::query;
use holdfast_common::proto::kv::Consistency;
use holdfast_common::text::rfc3339;
use holdfast_common::types::limits::{DEFAULT_DEADLINE, MAX_DEADLINE};
use holdfast_common::types::revision::Revision;

use crate::cluster::dispatch::revisions::ReadPoint;
use crate::data::kv::point::ReadConsistency;
use crate::problem::{Problem, ProblemCode};

/// Upper limit for `max_staleness`: one day.
const MAX_STALENESS_MS: u64 = 24 * 60 * 60 * 1_000;

/// Decoded query parameters of a request to the data API.
#[derive(Debug, Default)]
pub(crate) struct Query<'a>(query::Query<'a>);

impl<'a> Deref for Query<'a> {
    type Target = query::Query<'a>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<'a> Query<'a> {
    /// Parses a raw query in which each `allowed` parameter may appear once.
    pub(crate) fn parse(raw: Option<&'a str>, allowed: &[&'static str]) -> Result<Self, Problem> {
        Ok(Self(query::Query::parse(raw, allowed)?))
    }

    /// Returns a copy of a parameter's value, if present.
    pub(crate) fn owned(&self, name: &str) -> Option<Bytes> {
        self.bytes(name).map(Bytes::copy_from_slice)
    }

    /// Returns true if any of these parameters is present.
    pub(crate) fn has_any(&self, names: &[&str]) -> bool {
        names.iter().any(|name| self.bytes(name).is_some())
    }

    /// Returns the requested read consistency: linearizable unless the client allows a stale read,
    /// optionally with a staleness bound.
    pub(crate) fn read_consistency(&self) -> Result<ReadConsistency, Problem> {
        let max_staleness_ms = self.number_in("max_staleness", 0..=MAX_STALENESS_MS)?;
        let consistency = match (self.consistency()?, max_staleness_ms) {
            (Consistency::Linearizable, Some(_)) if self.bytes("consistency").is_some() => {
                return Err(invalid(
                    "max_staleness cannot be combined with consistency=linearizable",
                ));
            }
            (_, Some(_)) => Consistency::Stale,
            (consistency, None) => consistency,
        };
        Ok(ReadConsistency {
            consistency,
            max_staleness_ms,
        })
    }

    /// Parses a revision parameter, if present.
    pub(crate) fn revision(&self, name: &str) -> Result<Option<Revision>, Problem> {
        Ok(self.number_in(name, 1..=u64::MAX)?.map(Revision))
    }

    /// Returns the point to read at: that of the request's cursor, or of `revision` or `at`.
    ///
    /// # Errors
    /// The cursor, `revision` and `at` conflict, or one of them is combined with a stale read.
    pub(crate) fn read_point(&self, of_cursor: Option<Revision>) -> Result<ReadPoint, Problem> {
        let point = match (of_cursor, self.revision("revision")?, self.time("at")?) {
            (None, None, None) => return Ok(ReadPoint::Latest),
            (_, Some(_), Some(_)) => return Err(invalid("revision cannot be combined with at")),
            (Some(of_cursor), Some(revision), _) if of_cursor != revision => {
                return Err(invalid(format!(
                    "cursor belongs to revision {of_cursor}, not to revision {revision}"
                )));
            }
            (Some(revision), _, _) | (_, Some(revision), _) => ReadPoint::Revision(revision),
            (None, None, Some(unix_ms)) => ReadPoint::Time(unix_ms),
        };
        if self.read_consistency()?.consistency == Consistency::Stale {
            return Err(invalid(
                "consistency=stale and max_staleness cannot be combined with revision, at or the \
                 cursor of a snapshot scan",
            ));
        }
        Ok(point)
    }

    /// Parses a time parameter into milliseconds since the Unix epoch, if present.
    fn time(&self, name: &str) -> Result<Option<u64>, Problem> {
        let expected = "an RFC 3339 time such as 2026-01-31T12:00:00Z";
        Ok(self.parse_value(name, expected, rfc3339::parse_ms)?)
    }

    fn consistency(&self) -> Result<Consistency, Problem> {
        let parsed = self.parse_value("consistency", "linearizable or stale", |name| match name {
            b"linearizable" => Some(Consistency::Linearizable),
            b"stale" => Some(Consistency::Stale),
            _ => None,
        });
        Ok(parsed?.unwrap_or(Consistency::Linearizable))
    }

    /// Returns the request timeout from `timeout_ms`, or the default.
    pub(crate) fn timeout(&self) -> Result<Duration, Problem> {
        let max = MAX_DEADLINE.as_millis() as u64;
        Ok(self
            .number_in("timeout_ms", 1..=max)?
            .map_or(DEFAULT_DEADLINE, Duration::from_millis))
    }
}

/// Returns the first undecoded value of a parameter. Used where a value is needed before the query
/// is parsed.
pub(crate) fn raw_value<'a>(raw: Option<&'a str>, name: &str) -> Option<&'a str> {
    let mut pairs = raw.unwrap_or_default().split('&');
    pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

/// Returns the `timeout_ms` of a query that has not been validated, or else the default timeout.
pub(crate) fn requested_timeout(raw: Option<&str>) -> Duration {
    // The other parameters are not known yet, so parse each candidate on its own. A client may
    // percent-encode the name too.
    let is_candidate = |(name, _): (&str, &str)| name == "timeout_ms" || name.contains('%');
    let pairs = raw.unwrap_or_default().split('&');
    let requested = pairs
        .filter(|pair| pair.split_once('=').is_some_and(is_candidate))
        .find_map(|pair| {
            Query::parse(Some(pair), &["timeout_ms"])
                .ok()?
                .timeout()
                .ok()
        });
    requested.unwrap_or(DEFAULT_DEADLINE)
}

/// Returns an `invalid_parameter` problem.
pub(crate) fn invalid(detail: impl Into<Cow<'static, str>>) -> Problem {
    Problem::new(ProblemCode::InvalidParameter, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALLOWED: [&str; 4] = ["limit", "prefix", "reverse", "consistency"];

    fn parse(raw: &str) -> Result<Query<'_>, Problem> {
        Query::parse(Some(raw), &ALLOWED)
    }

    #[test]
    fn parameters_are_decoded() {
        let query = parse("prefix=a%00%FF%26b+c%3D&limit=7&reverse=true").expect("valid query");
        assert_eq!(
            query.owned("prefix"),
            Some(Bytes::from_static(b"a\0\xff&b c="))
        );
        assert_eq!(query.number_in("limit", 1..=10u32), Ok(Some(7)));
        assert_eq!(query.flag("reverse"), Ok(true));
        assert_eq!(query.owned("start"), None);
        assert_eq!(query.consistency(), Ok(Consistency::Linearizable));
        assert_eq!(query.timeout(), Ok(DEFAULT_DEADLINE));
    }

    #[test]
    fn staleness_bound_is_parsed() {
        const ALLOWED: [&str; 2] = ["consistency", "max_staleness"];
        let read_consistency = |raw| {
            Query::parse(Some(raw), &ALLOWED)
                .expect("valid query")
                .read_consistency()
        };
        assert_eq!(read_consistency(""), Ok(ReadConsistency::LINEARIZABLE));
        for (raw, max_staleness_ms) in [
            ("consistency=stale", None),
            ("max_staleness=0", Some(0)),
            ("consistency=stale&max_staleness=1500", Some(1_500)),
        ] {
            let consistency = Consistency::Stale;
            let expected = ReadConsistency {
                consistency,
                max_staleness_ms,
            };
            assert_eq!(read_consistency(raw), Ok(expected), "{raw}");
        }
        for bad in [
            "consistency=linearizable&max_staleness=1",
            "max_staleness=-1",
            "max_staleness=5s",
        ] {
            assert!(read_consistency(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn value_may_contain_any_byte() {
        for byte in 0..=255u8 {
            let raw = format!("prefix=%{byte:02X}");
            assert_eq!(
                parse(&raw).expect("valid query").owned("prefix"),
                Some(Bytes::copy_from_slice(&[byte]))
            );
        }
    }

    #[test]
    fn requested_timeout_is_read_without_full_parsing() {
        let ms = Duration::from_millis;
        for (raw, expected) in [
            (None, DEFAULT_DEADLINE),
            (Some("limit=1&timeout_ms=30&nope"), ms(30)),
            (Some("timeout_ms=%31"), ms(1)),
            (Some("timeout_ms=60000"), MAX_DEADLINE),
            (Some("timeout_ms=x"), DEFAULT_DEADLINE),
            (Some("my_timeout_ms=30&timeout_ms"), DEFAULT_DEADLINE),
        ] {
            assert_eq!(requested_timeout(raw), expected, "{raw:?}");
        }
    }

    #[test]
    fn empty_query_is_accepted() {
        assert!(Query::parse(None, &ALLOWED).is_ok());
        assert!(parse("").is_ok());
        assert!(parse("&").is_ok());
        assert_eq!(
            parse("prefix=").expect("valid query").owned("prefix"),
            Some(Bytes::new())
        );
    }

    #[test]
    fn unknown_or_malformed_parameters_are_rejected() {
        for bad in [
            "nope=1",
            "limit=1&limit=1",
            "prefix=%",
            "prefix=%zz",
            "%zz=1",
            "=1",
            "Limit=1",
            "limit=1&%6Cimit=2",
        ] {
            assert_eq!(
                parse(bad).map(drop).map_err(|problem| problem.code),
                Err(ProblemCode::InvalidParameter),
                "{bad}"
            );
        }
    }

    #[test]
    fn out_of_range_values_are_rejected() {
        for bad in [
            "",
            "0",
            "11",
            "-1",
            "+1",
            "1.5",
            "x",
            "1x",
            " 1",
            "99999999999999999999",
            "0x1",
        ] {
            let raw = format!("limit={bad}").replace('+', "%2B");
            assert!(
                parse(&raw)
                    .expect("valid query")
                    .number_in("limit", 1..=10u64)
                    .is_err(),
                "{bad}"
            );
        }
        assert!(
            parse("reverse=yes")
                .expect("valid query")
                .flag("reverse")
                .is_err()
        );
        assert!(
            parse("reverse")
                .expect("valid query")
                .flag("reverse")
                .is_err()
        );
        assert!(
            parse("consistency=eventual")
                .expect("valid query")
                .consistency()
                .is_err()
        );
    }
}
