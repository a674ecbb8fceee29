//! The `Date` of an answer (RFC 9110, 6.6.1), which each thread writes out once a second.

use std::cell::RefCell;
use std::time::{Duration, UNIX_EPOCH};

use holdfast_common::env::clock;
use http::HeaderValue;

/// The last second of the year 9999: the format has no later one, whatever a clock is set to.
const LAST_SECOND: u64 = 253_402_300_799;

thread_local! {
    /// The second since the Unix epoch that was last seen, and how it reads.
    static LATEST: RefCell<(u64, HeaderValue)> = RefCell::new((0, text(0)));
}

/// Looks at the wall clock. To be called by each task that goes on to answer.
pub(super) fn keep_up() {
    set(clock::wall_ms() / 1_000);
}

/// The present, as of this thread's last [look](keep_up).
pub(super) fn now() -> HeaderValue {
    LATEST.with_borrow(|(_, date)| date.clone())
}

fn set(second: u64) {
    LATEST.with_borrow_mut(|latest| {
        if latest.0 != second {
            *latest = (second, text(second));
        }
    });
}

fn text(second: u64) -> HeaderValue {
    let text = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(second.min(LAST_SECOND)));
    // Letters and digits make a valid header.
    let mut date = HeaderValue::try_from(text).unwrap_or_else(|_| HeaderValue::from_static(""));
    // Not to be remembered: after a minute a connection would have sixty, and `h2` goes through all of them for each answer.
    date.set_sensitive(true);
    date
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_told_not_to_remember_it() {
        assert!(now().is_sensitive());
    }

    #[test]
    fn it_follows_the_clock_wherever_that_goes() {
        let of = |second| {
            set(second);
            now()
        };
        assert_eq!(of(784_111_777), "Sun, 06 Nov 1994 08:49:37 GMT");
        assert_eq!(of(u64::MAX), "Fri, 31 Dec 9999 23:59:59 GMT");
        assert_eq!(of(784_111_778), "Sun, 06 Nov 1994 08:49:38 GMT");
    }
}
