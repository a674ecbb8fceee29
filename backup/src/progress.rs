//! Progress reports and the rate limit of a transfer.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Time by which a transfer may run ahead of its rate limit.
const BURST: Duration = Duration::from_millis(100);

/// Receives the progress and the warnings of an operation.
pub trait Observer {
    /// Receives a message for the user. It may contain unescaped keys and names, and the admin
    /// token that a restore creates.
    fn note(&self, message: String);

    /// Starts a pass over the data. The returned function receives the total rows and bytes so far,
    /// possibly for every row, and is dropped when the pass ends.
    fn start_transfer(&self, label: &'static str) -> Box<dyn FnMut(u64, u64)>;

    /// Starts a pre-split. The returned function receives the number of completed steps.
    fn start_presplit(&self, steps: u64) -> Box<dyn FnMut(u64)>;
}

/// Counts, reports and paces a transfer.
pub(crate) struct Progress {
    report: Box<dyn FnMut(u64, u64)>,
    bytes_per_second: u64,
    rows: u64,
    bytes: u64,
    /// The time at which the bytes counted so far would have been transferred at the rate limit.
    allowed_at: Instant,
}

impl Progress {
    /// Starts a transfer. A rate of 0 is unlimited.
    pub(crate) fn new(observer: &dyn Observer, label: &'static str, bytes_per_second: u64) -> Self {
        Self {
            report: observer.start_transfer(label),
            bytes_per_second,
            rows: 0,
            bytes: 0,
            allowed_at: Instant::now(),
        }
    }

    /// Counts transferred data, and waits as long as the rate limit requires.
    pub(crate) async fn advance(&mut self, rows: u64, bytes: u64) {
        self.rows += rows;
        self.bytes += bytes;
        (self.report)(self.rows, self.bytes);

        let now = Instant::now();
        if let Some(nanos) = bytes
            .saturating_mul(1_000_000_000)
            .checked_div(self.bytes_per_second)
        {
            self.allowed_at = self.allowed_at.max(now) + Duration::from_nanos(nanos);
            if self.allowed_at > now + BURST {
                sleep_until(self.allowed_at - BURST).await;
            }
        }
    }
}
