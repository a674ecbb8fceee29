//! RFC 3339 timestamps.

use std::time::{Duration, UNIX_EPOCH};

/// The end of the year 9999, after which the format has no representation.
const MAX_MS: u64 = 253_402_300_799_999;

/// Formats milliseconds since the Unix epoch in UTC.
pub fn format_ms(unix_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.min(MAX_MS));
    humantime::format_rfc3339_millis(time).to_string()
}

/// Returns the time in milliseconds since the Unix epoch, or `None` if `text` is malformed or its
/// year is before 1970. A space may stand for `+`, because an unescaped `+` is decoded as one.
pub fn parse_ms(text: &[u8]) -> Option<u64> {
    // `humantime` accepts only UTC, so the offset is handled here.
    let (local, offset_minutes) = match text {
        [local @ .., b'Z' | b'z'] => (local, 0),
        [
            local @ ..,
            sign @ (b'+' | b' ' | b'-'),
            h1,
            h2,
            b':',
            m1,
            m2,
        ] => {
            let minutes = 60 * two_digits(*h1, *h2, 23)? + two_digits(*m1, *m2, 59)?;
            (local, if *sign == b'-' { -minutes } else { minutes })
        }
        _ => return None,
    };
    let local = str::from_utf8(local).ok()?.to_ascii_uppercase();
    if local.contains(['Z', '+']) {
        return None;
    }
    let local = humantime::parse_rfc3339_weak(&local).ok()?;
    let local_ms = local.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64;
    Some(local_ms.saturating_add_signed(-60_000 * offset_minutes))
}

fn two_digits(tens: u8, ones: u8, max: u32) -> Option<i64> {
    let number = 10 * char::from(tens).to_digit(10)? + char::from(ones).to_digit(10)?;
    (number <= max).then_some(number.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_and_fractions_are_applied() {
        for (text, expected) in [
            ("1970-01-02T00:00:00Z", Some(86_400_000)),
            ("1970-01-02t00:00:00.1239z", Some(86_400_123)),
            ("1970-01-02T05:30:00+05:30", Some(86_400_000)),
            ("1970-01-02T01:00:00.5 01:00", Some(86_400_500)),
            ("1970-01-01T16:00:00-08:00", Some(86_400_000)),
            ("1970-01-02T00:00:00", None),
            ("1970-01-02T00:00:00ZZ", None),
            ("1970-01-02T00:00:00+24:00", None),
            ("1970-02-30T00:00:00Z", None),
            ("86400", None),
        ] {
            assert_eq!(parse_ms(text.as_bytes()), expected, "{text}");
        }
    }
}
