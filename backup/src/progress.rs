//! Progress reports and the rate limit of a transfer.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Time by which a transfer may run ahead of its rate limit.
const BURST: Duration = Duration::from_millis(100);

/// Receives the progress and the warnings of an operation.
pub trait Observer {
    /// Receives a message for the user. It may contain unescaped keys and names, and the admin
    /// token that a restore creates.
    fn note(&self, message: String);

    /// Starts a pass over about `rows` rows, or an unknown number if that is 0. The returned
    /// function receives the total rows and bytes so far, possibly for every row, and is dropped
    /// when the pass ends.
    fn start_transfer(&self, label: &'static str, rows: u64) -> Box<dyn FnMut(u64, u64)>;

    /// Starts a pre-split. The returned function receives the number of completed steps.
    fn start_presplit(&self, steps: u64) -> Box<dyn FnMut(u64)>;
}

/// Counts, reports and paces a transfer. Its concurrent streams share the rate limit.
pub(crate) struct Progress {
    report: RefCell<Report>,
    bytes_per_second: u64,
    rows: Cell<u64>,
    bytes: Cell<u64>,
    /// The time at which the bytes counted so far would have been transferred at the rate limit.
    allowed_at: Cell<Instant>,
}

type Report = Box<dyn FnMut(u64, u64)>;

impl Progress {
    /// Starts a transfer that calls `report`. A rate of 0 is unlimited.
    pub(crate) fn new(report: Report, bytes_per_second: u64) -> Self {
        Self {
            report: RefCell::new(report),
            bytes_per_second,
            rows: Cell::new(0),
            bytes: Cell::new(0),
            allowed_at: Cell::new(Instant::now()),
        }
    }

    /// Counts transferred data, and waits as long as the rate limit requires.
    pub(crate) async fn advance(&self, rows: u64, bytes: u64) {
        self.rows.set(self.rows.get() + rows);
        self.bytes.set(self.bytes.get() + bytes);
        (self.report.borrow_mut())(self.rows.get(), self.bytes.get());

        let now = Instant::now();
        if let Some(nanos) = bytes
            .saturating_mul(1_000_000_000)
            .checked_div(self.bytes_per_second)
        {
            let allowed_at = self.allowed_at.get().max(now) + Duration::from_nanos(nanos);
            self.allowed_at.set(allowed_at);
            if allowed_at > now + BURST {
                sleep_until(allowed_at - BURST).await;
            }
        }
    }
}
