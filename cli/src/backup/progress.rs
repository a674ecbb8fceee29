//! The progress display of backup commands.

use std::io::IsTerminal;
use std::time::Duration;

use holdfast_backup::Observer;
use indicatif::{ProgressBar, ProgressFinish};
use tokio::time::Instant;

use crate::output;

/// Shows a spinner on a terminal, and otherwise prints a line to stderr every ten seconds.
pub(super) struct Stderr;

impl Observer for Stderr {
    fn note(&self, message: String) {
        output::note(message);
    }

    fn start_transfer(&self, label: &'static str) -> Box<dyn FnMut(u64, u64)> {
        let spinner = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
        let is_terminal = std::io::stderr().is_terminal();
        let interval = Duration::from_millis(if is_terminal { 200 } else { 10_000 });
        let mut reported_at = Instant::now();

        Box::new(move |rows, bytes| {
            if reported_at.elapsed() < interval {
                return;
            }
            reported_at = Instant::now();

            let rate = output::bytes((bytes as f64 / spinner.elapsed().as_secs_f64()) as u64);
            let text = format!("{label}: {rows} rows, {}, {rate}/s", output::bytes(bytes));
            match is_terminal {
                true => spinner.set_message(text),
                false => output::note(text),
            }
        })
    }

    fn start_presplit(&self, steps: u64) -> Box<dyn FnMut(u64)> {
        let bar = output::progress_bar(steps);
        Box::new(move |done| bar.set_position(done))
    }
}
