//! Progress reports and the rate limit of a transfer.

use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish};
use tokio::time::{Instant, sleep_until};

use crate::output;

/// Time by which a transfer may run ahead of its rate limit.
const BURST: Duration = Duration::from_millis(100);

/// Shows a spinner on a terminal, and otherwise prints a line to stderr every ten seconds.
pub(super) struct Progress {
    label: &'static str,
    bytes_per_second: u64,
    spinner: ProgressBar,
    is_terminal: bool,
    rows: u64,
    bytes: u64,
    reported_at: Instant,
    /// The time at which the bytes counted so far would have been transferred at the rate limit.
    allowed_at: Instant,
}

impl Progress {
    /// Starts a transfer. A rate of 0 is unlimited.
    pub(super) fn new(label: &'static str, bytes_per_second: u64) -> Self {
        Self {
            label,
            bytes_per_second,
            spinner: ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear),
            is_terminal: std::io::stderr().is_terminal(),
            rows: 0,
            bytes: 0,
            reported_at: Instant::now(),
            allowed_at: Instant::now(),
        }
    }

    /// Counts transferred data, and waits as long as the rate limit requires.
    pub(super) async fn advance(&mut self, rows: u64, bytes: u64) {
        self.rows += rows;
        self.bytes += bytes;
        let now = Instant::now();
        self.report(now);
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

    fn report(&mut self, now: Instant) {
        let interval_ms = if self.is_terminal { 200 } else { 10_000 };
        if now < self.reported_at + Duration::from_millis(interval_ms) {
            return;
        }
        self.reported_at = now;
        let rate = self.bytes as f64 / self.spinner.elapsed().as_secs_f64();
        let (bytes, rate) = (output::bytes(self.bytes), output::bytes(rate as u64));
        let text = format!("{}: {} rows, {bytes}, {rate}/s", self.label, self.rows);
        match self.is_terminal {
            true => self.spinner.set_message(text),
            false => output::note(text),
        }
    }
}
