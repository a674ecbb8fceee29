//! Measures the time in which a request makes progress, so that a large request that times out is
//! not counted as a server error.
//!
//! A batch, scan or range delete can make so many store calls that it misses its deadline although
//! every call is fast. If that timeout counted as a server error, any client could trigger the
//! error alert of a healthy cluster. So the metrics blame the server only for the time in which the
//! request made no progress (`api::request::attribution`).
//!
//! *Progress* is the time from one successful call to the next, if that is less than [`SLOW_CALL`].
//! The first call is measured from the start of the request:
//!
//! ```text
//! start ─ 10 ms ─ ok ─ 20 ms ─ ok ───── 3 s ───── ok        progress: 30 ms
//! ```

use std::cell::Cell;
use std::time::Duration;

use holdfast_common::env::clock::{self, Instant};

/// A healthy cluster completes a call in less time than this.
pub(crate) const SLOW_CALL: Duration = Duration::from_millis(500);

/// The progress of one request.
#[derive(Clone, Copy)]
struct Progress {
    /// The end of the last successful call, or else the start of the request.
    last_success: Instant,
    total: Duration,
}

impl Progress {
    fn starting_at(start: Instant) -> Self {
        Self {
            last_success: start,
            total: Duration::ZERO,
        }
    }
}

tokio::task_local! {
    static CURRENT: Cell<Progress>;
}

/// Measures the calls of `future`. The total is also available while the future is dropped, which
/// is when a request that its client has cancelled is counted.
pub(crate) fn scope<F: Future>(started: Instant, future: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(Cell::new(Progress::starting_at(started)), future)
}

/// Discards the time before `now`.
pub(crate) fn restart(now: Instant) {
    let _ = CURRENT.try_with(|current| current.set(Progress::starting_at(now)));
}

/// Records a successful call.
pub(super) fn record() {
    let _ = CURRENT.try_with(|current| {
        let now = clock::now();
        let mut progress = current.get();

        // A request may wait for seconds on a failed range, and then clean up with a call that
        // succeeds. Counting that wait as progress would hide the failure.
        let step = now - progress.last_success;
        if step < SLOW_CALL {
            progress.total += step;
        }
        progress.last_success = now;
        current.set(progress);
    });
}

/// Returns the time in which the current request made progress, or zero outside a [`scope`].
pub(crate) fn total() -> Duration {
    CURRENT
        .try_with(|current| current.get().total)
        .unwrap_or_default()
}
