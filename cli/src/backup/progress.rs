//! The progress display of backup commands.

use std::io::IsTerminal;
use std::time::Duration;

use holdfast_backup::Observer;
use indicatif::{HumanDuration, ProgressBar, ProgressFinish};
use tokio::time::Instant;

use crate::output;

/// Shows a spinner on a terminal, and otherwise prints a line to stderr every ten seconds.
pub(super) struct Stderr;

impl Observer for Stderr {
    fn note(&self, message: String) {
        output::note(message);
    }

    fn start_transfer(&self, label: &'static str, total: u64) -> Box<dyn FnMut(u64, u64)> {
        let spinner = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
        let is_terminal = std::io::stderr().is_terminal();
        let interval = Duration::from_millis(if is_terminal { 200 } else { 10_000 });
        let mut reported_at = Instant::now();

        Box::new(move |rows, bytes| {
            if reported_at.elapsed() < interval {
                return;
            }
            reported_at = Instant::now();

            let elapsed = spinner.elapsed();
            let rate = output::bytes((bytes as f64 / elapsed.as_secs_f64()) as u64);
            let mut text = format!("{label}: {rows} rows, {}, {rate}/s", output::bytes(bytes));
            if let Some(left) = time_left(elapsed, rows, total) {
                text += &format!(", about {} left", HumanDuration(left));
            }
            if is_terminal {
                spinner.set_message(text)
            } else {
                output::note(text)
            }
        })
    }

    fn start_presplit(&self, steps: u64) -> Box<dyn FnMut(u64)> {
        let bar = output::progress_bar(steps);
        Box::new(move |done| bar.set_position(done))
    }
}

/// Estimates the time left at the average rate so far. Returns `None` before the first row, and
/// once the estimated `total` has proved too low.
fn time_left(elapsed: Duration, rows: u64, total: u64) -> Option<Duration> {
    let left = total.checked_sub(rows)?;
    Duration::try_from_secs_f64(elapsed.as_secs_f64() * left as f64 / rows as f64).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_left_needs_a_rate_and_a_total() {
        let second = Duration::from_secs(1);
        assert_eq!(time_left(second, 25, 100), Some(3 * second));
        for (rows, total) in [(0, 100), (0, 0), (5, 0), (101, 100)] {
            assert_eq!(time_left(second, rows, total), None);
        }
    }
}
