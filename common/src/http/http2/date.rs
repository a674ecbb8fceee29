//! The `Date` response header (RFC 9110, section 6.6.1), formatted once per second and cached per
//! thread.

use std::cell::RefCell;
use std::time::{Duration, UNIX_EPOCH};

use crate::env::clock;
use http::HeaderValue;

/// Last second of the year 9999. The format cannot represent later times, so the clock is clamped.
const MAX_SECOND: u64 = 253_402_300_799;

thread_local! {
    /// The latest second seen (since the Unix epoch) and its header value.
    static CACHED: RefCell<(u64, HeaderValue)> = RefCell::new((0, format_date(0)));
}

/// Reads the wall clock and updates the cache. Each task must call this before it sends responses.
pub(super) fn refresh() {
    set(clock::wall_ms() / 1_000);
}

/// Returns the date as of this thread's last [`refresh`].
pub(super) fn now() -> HeaderValue {
    CACHED.with_borrow(|(_, date)| date.clone())
}

fn set(second: u64) {
    CACHED.with_borrow_mut(|cached| {
        if cached.0 != second {
            *cached = (second, format_date(second));
        }
    });
}

fn format_date(second: u64) -> HeaderValue {
    let text = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(second.min(MAX_SECOND)));
    // A formatted date is always a valid header value.
    let mut date = HeaderValue::try_from(text).unwrap_or_else(|_| HeaderValue::from_static(""));
    // Keep it out of the HPACK dynamic table: after a minute a connection would hold sixty dates,
    // and `h2` searches all of them for each response.
    date.set_sensitive(true);
    date
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn date_is_not_indexed_by_hpack() {
        assert!(now().is_sensitive());
    }

    #[test]
    fn date_follows_clock_jumps() {
        let date_at = |second| {
            set(second);
            now()
        };
        assert_eq!(date_at(784_111_777), "Sun, 06 Nov 1994 08:49:37 GMT");
        assert_eq!(date_at(u64::MAX), "Fri, 31 Dec 9999 23:59:59 GMT");
        assert_eq!(date_at(784_111_778), "Sun, 06 Nov 1994 08:49:38 GMT");
    }
}
