//! The key-value workload: clients that send operations through several routers and record them as
//! a [`crate::history`].
//!
//! The clients run reads, conditional writes, deletes, TTLs, transactions and paged scans, and read
//! old revisions again. They share their keys, which lie under several prefixes so that splits
//! spread them over several ranges. Optional [watchers](Workload::start_watchers) record the events
//! that the writes produce, over both the HTTP API and etcd's.

mod etcd_watcher;
mod keys;
pub(crate) mod parse;
mod recorder;
mod recording;
mod snapshot_file;
mod watcher;
mod worker;

use std::time::Duration;

use anyhow::ensure;
use etcd_watcher::{EtcdWatchCounts, EtcdWatcher};
pub(crate) use keys::ACCOUNT_MARKER;
pub use keys::{KEY_PREFIXES, account_key, probe_key, round_key};
use rand::SeedableRng;
use rand::rngs::StdRng;
pub use recorder::{Recorder, WriteRequest};
pub(crate) use recording::SharedRecording;
pub use recording::{ClockMode, Recording};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
pub(crate) use watcher::Watcher;
use worker::Worker;

use crate::history::{KeySpan, Outcome};

/// The start key, the end key and the rewind probability of each watcher. A watcher *rewinds* when
/// it reconnects at an earlier revision than the last one that it has received.
///
/// The first watcher covers all keys, so that the checkers know every change. The second covers a
/// few ranges and often rewinds. The others share routers and keys with them. The narrow ones often
/// get no events, and then advance only when their router polls the stores.
///
/// Each new client or watcher takes the next of two routers. The number of watchers must be even,
/// because the scripted scenarios in `tests/sim/directed.rs` must start on the first router.
const WATCHERS: [(&str, &str, f64); 6] = [
    ("", "", 0.0),
    ("f", "t", 0.4),
    ("f", "t", 0.0),
    ("p", "p-m", 0.0),
    ("t-l", "t-s", 0.0),
    ("t-v", "t-w", 0.0),
];

/// Maximum time for a scan to complete, or for the watchers to catch up, after all faults.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A running workload.
pub struct Workload {
    recorder: Recorder,
    round: u64,
    stop: CancellationToken,
    clients: Vec<JoinHandle<()>>,
    /// The revision that each watcher has reached, and its task.
    watchers: Vec<(watch::Receiver<Option<u64>>, AbortOnDropHandle<()>)>,
    etcd_counts: Option<watch::Receiver<EtcdWatchCounts>>,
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
        let shared = SharedRecording::new(keys::round_marker(round), clocks);
        let mut recorder = Recorder::new(shared, &routers);
        let stop = CancellationToken::new();
        let spawn_client = |client: usize| {
            let worker = Worker {
                recorder: recorder.fork(),
                rng: StdRng::seed_from_u64(seed ^ ((client as u64) << 32)),
                round,
                revisions: Vec::new(),
            };
            tokio::spawn(worker.run(stop.clone()))
        };
        let clients = (0..clients).map(spawn_client).collect();
        Self {
            recorder,
            round,
            stop,
            clients,
            watchers: Vec::new(),
            etcd_counts: None,
        }
    }

    /// Starts watchers that observe all later writes. `seed` determines when they drop their
    /// connections.
    pub fn start_watchers(&mut self, seed: u64) {
        for ((from, to, rewind), number) in WATCHERS.into_iter().zip(1..) {
            let (position, receiver) = watch::channel(None);
            let watcher = Watcher {
                recorder: self.recorder.fork(),
                rng: StdRng::seed_from_u64(seed ^ (number << 48)),
                span: KeySpan::new(from, to),
                rewind,
                position,
            };
            self.watchers.push((
                receiver,
                AbortOnDropHandle::new(tokio::spawn(watcher.run())),
            ));
        }

        let watcher = EtcdWatcher::new(self.recorder(), StdRng::seed_from_u64(seed ^ 0xe7cd));
        self.etcd_counts = Some(watcher.counts());
        self.watchers.push((
            watcher.position(),
            AbortOnDropHandle::new(tokio::spawn(watcher.run())),
        ));
    }

    /// Returns a client that adds its operations on [`round_key`]s to the history.
    pub fn recorder(&self) -> Recorder {
        self.recorder.clone()
    }

    /// Waits until `operations` more requests have completed with a status below 429, which
    /// excludes those that failed for overload or unavailability.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_for_progress(
        &self,
        operations: usize,
        timeout: Duration,
    ) -> anyhow::Result<()> {
        let completed = || -> usize {
            let recording = self.recorder.shared.lock();
            recording
                .statuses
                .range(200..429)
                .map(|(_, count)| count)
                .sum()
        };
        let target = completed() + operations;
        retry_until("the workload makes progress", timeout, async || {
            completed() >= target
        })
        .await
    }

    /// Stops the read/write clients. The watchers keep running.
    ///
    /// # Errors
    /// Fails if a client panicked.
    pub async fn stop(mut self) -> anyhow::Result<StoppedWorkload> {
        self.stop.cancel();
        for client in self.clients.drain(..) {
            client.await?;
        }
        Ok(StoppedWorkload(self))
    }
}

/// A workload whose read/write clients have stopped.
pub struct StoppedWorkload(Workload);

impl StoppedWorkload {
    /// Scans all keys, now and at two revisions that were read before.
    ///
    /// # Errors
    /// Fails if no scan of the current revision completes within 30 seconds.
    pub async fn read_all(&mut self) -> anyhow::Result<()> {
        let recorder = &mut self.0.recorder;
        let scan = async || {
            recorder
                .scan(KeySpan::default(), false, None)
                .await
                .is_some()
        };
        retry_until("a full scan completes", FINAL_READ_TIMEOUT, scan).await?;
        for percent in [30, 90] {
            let revision = {
                let snapshots = &recorder.shared.lock().history.snapshots;
                snapshots[snapshots.len() * percent / 100].revision
            };
            recorder
                .scan(KeySpan::default(), false, Some(revision))
                .await;
        }
        Ok(())
    }

    /// Makes a last write, waits for the watchers to reach it, and stops them. A timeout is
    /// recorded as unexpected.
    pub async fn drain_watchers(&mut self) {
        let Workload {
            recorder,
            round,
            watchers,
            etcd_counts,
            ..
        } = &mut self.0;

        let key = round_key("k", "last", *round, 0);
        let mut outcome = Outcome::Unknown;
        let mut behind = Vec::from_iter(watchers.iter().map(|(position, _)| position.clone()));
        let is_drained = async || {
            let Outcome::Applied(revision) = outcome else {
                outcome = recorder.put(&[&key]).await;
                return false;
            };
            behind.retain(|position| *position.borrow() < Some(revision));
            behind.is_empty()
        };
        let result = retry_until("the watchers catch up", FINAL_READ_TIMEOUT, is_drained).await;
        if let Err(error) = result {
            recorder.report(format!("{error}; last write: {outcome:?}"));
        }

        // The checkers would accept an etcd watcher that has received nothing.
        if let Some(counts) = etcd_counts {
            let description = "the etcd watcher has received each kind of response";
            let is_complete = async || counts.borrow().is_complete();
            if let Err(error) = retry_until(description, FINAL_READ_TIMEOUT, is_complete).await {
                let counts = *counts.borrow();
                recorder.report(format!("{error}: {counts:?}"));
            }
        }
        watchers.clear();
    }

    /// Returns everything that was recorded.
    pub fn into_recording(self) -> Recording {
        self.0.recorder.recording()
    }
}

/// Repeats `attempt` until it returns true. Fails after `timeout`.
pub(crate) async fn retry_until(
    description: &str,
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> bool,
) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let is_done = attempt().await;
        ensure!(
            started.elapsed() < timeout,
            "timed out after {timeout:?} waiting until: {description}"
        );
        if is_done {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
