//! Sizes and durations with units, such as `64MiB` and `10s`.
//!
//! A setting's name determines its unit (see [`Unit::of_setting`]), so a new setting accepts units
//! without further code.

use std::time::Duration;

use bytesize::ByteSize;

/// Maximum length of a duration. `humantime` panics if several terms add up to exactly 2⁶⁴ seconds,
/// which takes more characters than this.
const MAX_DURATION_BYTES: usize = 20;

/// The unit in which a setting or flag is stored, and which a bare number has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// Bytes, or bytes per second.
    Bytes,
    /// Milliseconds.
    Milliseconds,
    /// Seconds.
    Seconds,
    /// Days.
    Days,
}

/// A value that is malformed, too large, or not a whole number of its unit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected {0}")]
pub struct UnitError(&'static str);

impl Unit {
    /// Returns the unit of a setting whose name ends in `_ms` or `_seconds`, or contains `bytes`.
    pub fn of_setting(name: &str) -> Option<Self> {
        if name.ends_with("_ms") {
            Some(Self::Milliseconds)
        } else if name.ends_with("_seconds") {
            Some(Self::Seconds)
        } else {
            name.contains("bytes").then_some(Self::Bytes)
        }
    }

    /// Converts a bare number, or a value with a unit, to this unit.
    ///
    /// # Errors
    /// Fails if the text is malformed or does not fit in `T`. A duration is never rounded, because
    /// 0 often disables a feature.
    pub fn parse<T: TryFrom<u64>>(self, text: &str) -> Result<T, UnitError> {
        let whole = |unit: Duration| {
            let nanos = parse_duration(text)?.as_nanos();
            let unit = unit.as_nanos();
            u64::try_from(nanos / unit)
                .ok()
                .filter(|_| nanos.is_multiple_of(unit))
        };
        let (count, expected) = match self {
            Self::Bytes => (parse_size(text), "a size such as 4096, 64MiB or 1.5GB"),
            Self::Milliseconds => (
                whole(Duration::from_millis(1)),
                "a duration in whole milliseconds, such as 250ms, 10s or 1h30m",
            ),
            Self::Seconds => (
                whole(Duration::from_secs(1)),
                "a duration in whole seconds, such as 90s, 12h or 7d",
            ),
            Self::Days => (
                whole(Duration::from_secs(86_400)),
                "a duration in whole days, such as 90d",
            ),
        };
        let count = text.parse().ok().or(count);
        count
            .and_then(|count| T::try_from(count).ok())
            .ok_or(UnitError(expected))
    }
}

/// Parses a duration that has a unit. Returns `None` if it is malformed.
pub fn parse_duration(text: &str) -> Option<Duration> {
    // `humantime` reads `10M` as ten months, but the user probably meant minutes or megabytes.
    if text.len() > MAX_DURATION_BYTES || text.contains('M') {
        return None;
    }
    humantime::parse_duration(text).ok()
}

fn parse_size(text: &str) -> Option<u64> {
    let ByteSize(bytes) = text.parse().ok()?;
    // `bytesize` truncates a bare fraction, and saturates on overflow.
    (text.contains(char::is_alphabetic) && bytes < u64::MAX).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_converted_to_the_unit_in_the_name() {
        for (name, text, expected) in [
            ("split_bytes", "4096", Some(4_096_u64)),
            ("split_bytes", "64MiB", Some(64 << 20)),
            ("max_body_bytes_in_flight", "1.5 GB", Some(1_500_000_000)),
            ("move_bytes_per_second", "2Gi", Some(2 << 30)),
            ("merge_after_ms", "250", Some(250)),
            ("merge_after_ms", "1.5s", Some(1_500)),
            ("retention_seconds", "1h30m", Some(5_400)),
            ("split_bytes", "", None),
            ("split_bytes", "10s", None),
            ("split_bytes", "0.5", None),
            ("split_bytes", "-1MiB", None),
            ("split_bytes", "99999999999TiB", None),
            ("merge_after_ms", "64M", None),
            ("merge_after_ms", "500us", None),
            ("merge_after_ms", "99999999999999999s", None),
            ("merge_after_ms", "18446744073709551615s1000ms", None),
            ("max_operators", "1KiB", None),
        ] {
            let parsed = Unit::of_setting(name).and_then(|unit| unit.parse(text).ok());
            assert_eq!(parsed, expected, "{name}={text}");
        }
    }
}
