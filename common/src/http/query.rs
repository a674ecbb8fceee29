//! Strict query string parsing. Unknown, repeated and out-of-range parameters are rejected, because
//! silently ignoring a misspelled parameter would give a wrong result that looks right.

use std::borrow::Cow;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;

use super::percent::{self, PlusSign};
use crate::types::key::{Key, Printable};

/// A query parameter is unknown, repeated, malformed or out of bounds. Holds the explanation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct QueryError(pub String);

/// Decoded query parameters of a request. Values are arbitrary bytes.
#[derive(Debug, Default)]
pub struct Query<'a>(Vec<(&'static str, Cow<'a, [u8]>)>);

impl<'a> Query<'a> {
    /// Parses a raw query that may contain only the `allowed` parameters.
    ///
    /// # Errors
    /// A parameter is unknown, repeated or malformed.
    pub fn parse(raw: Option<&'a str>, allowed: &[&'static str]) -> Result<Self, QueryError> {
        let mut query = Self::default();
        let pairs = raw.unwrap_or_default().split('&');
        for pair in pairs.filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decode(name)?;
            let Some(name) = allowed.iter().find(|known| known.as_bytes() == &*name) else {
                let hint = match allowed {
                    [] => "this request takes no parameters".to_owned(),
                    _ => format!("expected one of: {}", allowed.join(", ")),
                };
                let name = quote(&name);
                return Err(QueryError(format!("unknown parameter {name}; {hint}")));
            };

            if query.bytes(name).is_some() {
                return Err(QueryError(format!("parameter {name} is repeated")));
            }
            query.0.push((name, decode(value)?));
        }
        Ok(query)
    }

    /// Returns the value of a parameter, if present.
    pub fn bytes(&self, name: &str) -> Option<&[u8]> {
        let (_, value) = self.0.iter().find(|(other, _)| *other == name)?;
        Some(value)
    }

    /// Parses a parameter with `parse`, if present.
    ///
    /// # Errors
    /// `parse` returned `None`. The error states that the parameter must be `expected`.
    pub fn parse_value<T>(
        &self,
        name: &str,
        expected: impl Display,
        parse: impl FnOnce(&[u8]) -> Option<T>,
    ) -> Result<Option<T>, QueryError> {
        let error = |value| QueryError(format!("{name} must be {expected}, got {}", quote(value)));
        let parse = |value| parse(value).ok_or_else(|| error(value));
        self.bytes(name).map(parse).transpose()
    }

    /// Parses a boolean parameter. Defaults to false.
    ///
    /// # Errors
    /// The value is not `true`, `false`, `1` or `0`. An empty value is an error too, so that
    /// `force=$FORCE` in a script does not force a change if the variable is unset.
    pub fn flag(&self, name: &str) -> Result<bool, QueryError> {
        let flag = self.parse_value(name, "true or false", |value| match value {
            b"false" | b"0" => Some(false),
            b"true" | b"1" => Some(true),
            _ => None,
        });
        Ok(flag?.unwrap_or(false))
    }

    /// Parses an unsigned integer parameter, if present.
    ///
    /// # Errors
    /// The value is not a decimal number that fits in 64 bits.
    pub fn number(&self, name: &str) -> Result<Option<u64>, QueryError> {
        self.number_in(name, 0..=u64::MAX)
    }

    /// Parses an unsigned integer parameter within `bounds`, if present.
    ///
    /// # Errors
    /// The value has a character other than a digit, or is out of bounds.
    pub fn number_in<T: FromStr + PartialOrd + Display>(
        &self,
        name: &str,
        bounds: RangeInclusive<T>,
    ) -> Result<Option<T>, QueryError> {
        let parse = |value: &[u8]| {
            let number = str::from_utf8(value).ok()?.parse().ok()?;
            (value.iter().all(u8::is_ascii_digit) && bounds.contains(&number)).then_some(number)
        };
        let (min, max) = (bounds.start(), bounds.end());
        self.parse_value(name, format_args!("an integer from {min} to {max}"), parse)
    }

    /// Parses a key parameter, if present.
    ///
    /// # Errors
    /// The key is empty or too long.
    pub fn key(&self, name: &str) -> Result<Option<Key>, QueryError> {
        let key = self.bytes(name).map(|bytes| Key::new(bytes.to_vec()));
        key.transpose()
            .map_err(|error| QueryError(format!("{name}: {error}")))
    }
}

fn decode(raw: &str) -> Result<Cow<'_, [u8]>, QueryError> {
    percent::decode(raw.as_bytes(), PlusSign::Space)
        .map_err(|error| QueryError(format!("{}: {error}", quote(raw.as_bytes()))))
}

/// Formats client input for an error message, truncating it if necessary.
fn quote(bytes: &[u8]) -> String {
    format!("{:?}", Printable(bytes).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_need_an_explicit_value() {
        let flag = |raw| Query::parse(Some(raw), &["force"])?.flag("force");
        for raw in ["force=true", "force=1"] {
            assert_eq!(flag(raw), Ok(true), "{raw}");
        }
        for raw in ["", "force=false", "force=0"] {
            assert_eq!(flag(raw), Ok(false), "{raw}");
        }
        for raw in ["force", "force=", "force=yes"] {
            assert!(flag(raw).is_err(), "{raw}");
        }
    }
}
