//! The history that the clients of a workload record together.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::history::{self, History, Micros, Outcome, Watch};

/// The state of the stores' wall clocks during a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockMode {
    /// The clocks agree, so keys must expire on time.
    Synchronized,
    /// The clocks differ by up to 30 minutes, and keys may expire that much too early or too late.
    Skewed,
}

/// The operations and responses recorded by a workload.
#[derive(Clone, Debug, Default)]
pub struct Recording {
    /// All operations.
    pub history: History,
    /// Number of responses by HTTP status. Status 0 means no response.
    pub statuses: BTreeMap<u16, usize>,
    /// Responses that no injected fault can explain.
    pub unexpected: Vec<String>,
}

impl Recording {
    /// Checks the history. Returns its violations and the unexpected responses.
    pub fn violations(&self) -> Vec<String> {
        [history::check(&self.history), self.unexpected.clone()].concat()
    }
}

impl fmt::Display for Recording {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let History {
            writes,
            reads,
            snapshots,
            reads_after_writes,
            watches,
            ..
        } = &self.history;
        write!(
            formatter,
            "{} writes ({} unknown), {} gets, {} snapshots, {} reads after writes, {} events, \
             statuses {:?}",
            writes.len(),
            writes
                .iter()
                .filter(|write| write.outcome == Outcome::Unknown)
                .count(),
            reads.len(),
            snapshots.len(),
            reads_after_writes.len(),
            watches.iter().flat_map(Watch::changes).count(),
            self.statuses
        )
    }
}

/// A recording in progress, with its clock.
pub(crate) struct SharedRecording {
    recording: Mutex<Recording>,
    started: Instant,
    last_time: Mutex<Micros>,
    /// Random prefix for idempotency keys, so that a cluster does not mistake a write for a retry
    /// from an earlier run.
    pub(super) run_id: u64,
    /// The start times of the writes that may still be retried.
    pub(super) open_writes: Mutex<BTreeSet<Micros>>,
    /// The pause of each client between two operations.
    pub(super) think_time: Mutex<Duration>,
    /// The text that the recorded keys contain. Other keys belong to other histories.
    key_marker: String,
}

impl SharedRecording {
    pub(crate) fn new(key_marker: String, clocks: ClockMode) -> Arc<Self> {
        let mut recording = Recording::default();
        recording.history.ttl_tolerance = match clocks {
            ClockMode::Synchronized => 100_000,
            ClockMode::Skewed => 30 * 60 * 1_000_000,
        };
        Arc::new(Self {
            recording: Mutex::new(recording),
            started: Instant::now(),
            last_time: Mutex::new(0),
            run_id: rand::random(),
            open_writes: Mutex::default(),
            think_time: Mutex::default(),
            key_marker,
        })
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Recording> {
        self.recording.lock()
    }

    /// Returns the time, which increases with every call. The simulated clock only counts
    /// milliseconds, and would make consecutive operations look concurrent.
    pub(crate) fn now(&self) -> Micros {
        let mut last = self.last_time.lock();
        *last = (*last + 1).max(self.started.elapsed().as_micros() as Micros);
        *last
    }

    pub(super) fn includes(&self, key: &str) -> bool {
        key.contains(&self.key_marker)
    }
}
