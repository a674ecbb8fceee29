//! The key-value workload: clients that send operations through several routers and record them as
//! a [`crate::history`].
//!
//! Each group of eight clients shares its keys: registers, compare-and-set registers, lists,
//! counters, sets, and registers with deletes and TTLs. Every kind exists under several key
//! prefixes, so that splits spread the keys over several ranges. After a few hundred operations per
//! key, the group moves on to new keys, which keeps each key's history short enough for the
//! linearizability search.
//!
//! Optional [watchers](Workload::start_watchers) record the events that these writes produce.

mod keys;
mod recorder;
mod watcher;
mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::ensure;
use keys::ClientGroup;
pub use keys::{KEY_PREFIXES, account_key, probe_key};
use recorder::Recorder;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use watcher::Watcher;

use crate::history::watches::WatchChecker;
use crate::history::{History, Micros};

/// Number of clients that share keys. Limited by what the linearizability search can handle.
const GROUP_SIZE: usize = 8;

/// The watched spans: the whole key space, and a few ranges in the middle.
const WATCHED_SPANS: [(&str, &str); 2] = [("", ""), ("f", "t")];

/// Maximum time for watchers to catch up after all writes and faults have ended.
const WATCH_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// The operations and responses recorded by a workload.
#[derive(Debug, Default)]
pub struct Recording {
    /// All operations.
    pub history: History,
    /// Number of responses by HTTP status. Status 0 means no response.
    pub statuses: BTreeMap<u16, usize>,
    /// Responses that no injected fault can explain.
    pub unexpected: Vec<String>,
}

impl Recording {
    fn merge(&mut self, other: Recording) {
        self.history.merge(other.history);
        for (status, count) in other.statuses {
            *self.statuses.entry(status).or_default() += count;
        }
        self.unexpected.extend(other.unexpected);
    }
}

/// State shared by all clients.
struct WorkloadShared {
    stop: AtomicBool,
    /// Number of requests that completed with a status below 429.
    completed: AtomicUsize,
    started: Instant,
    /// Random prefix for idempotency keys, so that a cluster does not mistake a write for a retry
    /// from an earlier run.
    run_id: u64,
    routers: Vec<String>,
    round: u64,
    clocks: ClockMode,
    groups: Vec<ClientGroup>,
}

impl WorkloadShared {
    fn now(&self) -> Micros {
        self.started.elapsed().as_micros() as Micros
    }
}

/// The state of the stores' wall clocks during a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockMode {
    /// The clocks agree, so TTLs expire on time and can be checked.
    Synchronized,
    /// The clocks are or were skewed, so a value may expire as soon as any one clock passes its
    /// TTL. The skew is less than an hour.
    Skewed,
}

/// A running workload.
pub struct Workload {
    shared: Arc<WorkloadShared>,
    clients: Vec<JoinHandle<Recording>>,
    count: usize,
    watchers: Vec<Watcher>,
}

impl Workload {
    /// Starts `clients` clients against `routers`. `seed` determines their operations. Each
    /// `round`, numbered from 1, uses its own keys.
    pub fn start(
        routers: Vec<String>,
        clients: usize,
        seed: u64,
        round: u64,
        clocks: ClockMode,
    ) -> Self {
        let shared = Arc::new(WorkloadShared {
            stop: AtomicBool::new(false),
            completed: AtomicUsize::new(0),
            started: Instant::now(),
            run_id: rand::random(),
            routers,
            groups: (0..clients.div_ceil(GROUP_SIZE))
                .map(|group| ClientGroup::new(group, round))
                .collect(),
            round,
            clocks,
        });
        let spawn_client = |client: usize| {
            tokio::spawn(worker::run_client(
                shared.clone(),
                client,
                client / GROUP_SIZE,
                seed,
            ))
        };
        Self {
            clients: (0..clients).map(spawn_client).collect(),
            count: clients,
            shared,
            watchers: Vec::new(),
        }
    }

    /// Starts two watchers that observe all later writes. `seed` determines when they drop their
    /// connections.
    pub fn start_watchers(&mut self, seed: u64) {
        let start =
            |(span, number): (_, u64)| Watcher::start(self.shared.clone(), span, seed ^ number);
        self.watchers = WATCHED_SPANS.into_iter().zip(1..).map(start).collect();
    }

    /// Returns the number of completed operations.
    pub fn completed(&self) -> usize {
        self.shared.completed.load(Ordering::Relaxed)
    }

    /// Waits until `operations` more operations have completed.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_for_progress(
        &self,
        operations: usize,
        timeout: Duration,
    ) -> anyhow::Result<()> {
        let (target, started) = (self.completed() + operations, Instant::now());
        while self.completed() < target {
            ensure!(
                started.elapsed() < timeout,
                "fewer than {operations} operations completed within {timeout:?}"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Stops the read/write clients. The watchers keep running.
    ///
    /// # Errors
    /// Fails if a client panicked.
    pub async fn stop(self) -> anyhow::Result<StoppedWorkload> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut recording = Recording::default();
        for client in self.clients {
            recording.merge(client.await?);
        }
        Ok(StoppedWorkload {
            recording,
            reader: Recorder::new(self.shared, self.count),
            watchers: self.watchers,
        })
    }
}

/// A workload whose read/write clients have stopped, with their recording.
pub struct StoppedWorkload {
    recording: Recording,
    reader: Recorder,
    watchers: Vec<Watcher>,
}

impl StoppedWorkload {
    /// Scans all keys and adds the result to the history.
    ///
    /// # Errors
    /// Fails if no scan completes within 30 seconds.
    pub async fn read_all(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        while !self.reader.scan("", "", false).await {
            ensure!(
                started.elapsed() < Duration::from_secs(30),
                "a full scan did not complete although all faults had ended"
            );
        }
        Ok(())
    }

    /// Waits for the watchers to catch up, then stops them. Events that do not arrive in time are
    /// missing from the history.
    pub async fn drain_watchers(&mut self) {
        let watchers = std::mem::take(&mut self.watchers);
        if watchers.is_empty() {
            return;
        }
        self.recording.merge(self.reader.take());
        let (checker, started) = (
            WatchChecker::from_history(&self.recording.history),
            Instant::now(),
        );
        for watcher in watchers {
            while !watcher.is_caught_up(&checker) && started.elapsed() < WATCH_CATCH_UP_TIMEOUT {
                tokio::time::sleep(Duration::from_millis(250)).await;
            }
            self.recording.merge(watcher.finish());
        }
    }

    /// Returns everything that was recorded.
    pub fn into_recording(mut self) -> Recording {
        self.recording.merge(self.reader.take());
        self.recording
    }
}
