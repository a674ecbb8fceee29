//! Measures the time that a request spends on store calls that succeed promptly.
//!
//! A batch, scan or range delete can make enough calls to outlast any deadline on a healthy
//! cluster. That time is due to the client, and does not make a timeout a server error.

use std::cell::Cell;
use std::time::Duration;

use holdfast_common::env::clock::{self, Instant};

/// A healthy cluster completes a call in less time than this.
pub(crate) const SLOW_CALL: Duration = Duration::from_millis(500);

tokio::task_local! {
    /// The end of the last successful call, and the total so far.
    static CURRENT: Cell<(Instant, Duration)>;
}

/// Measures the calls of `future`. The total is also available while the future is dropped.
pub(crate) fn scope<F: Future>(started: Instant, future: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(Cell::new((started, Duration::ZERO)), future)
}

/// Discards the time before `now`.
pub(crate) fn restart(now: Instant) {
    let _ = CURRENT.try_with(|current| current.set((now, Duration::ZERO)));
}

/// Records a successful call. A long wait before it adds nothing, so that the cleanup after a
/// timeout does not hide that timeout.
pub(super) fn record() {
    let _ = CURRENT.try_with(|current| {
        let now = clock::now();
        let (last, total) = current.get();
        let step = Some(now - last).filter(|step| *step < SLOW_CALL);
        current.set((now, total + step.unwrap_or_default()));
    });
}

/// Returns the time in which the current request made progress, or zero outside a [`scope`].
pub(crate) fn total() -> Duration {
    CURRENT
        .try_with(|current| current.get().1)
        .unwrap_or_default()
}
