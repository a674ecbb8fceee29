//! Runs the clients of a workload and records their results.
//!
//! An operation belongs to the measurement window if it was scheduled within it, regardless of when
//! it completes. The runner waits for operations still in flight at the end, up to the workload's
//! timeout, so a stall at the end is measured like any other.

use std::cell::RefCell;
use std::io;
use std::ops::Range;
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Buf;
use futures::TryStreamExt;
use futures::stream::FuturesUnordered;
use holdfast_grpc::etcdserverpb::WatchResponse;
use tokio::task::{coop, spawn_blocking};
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use crate::error::{Error, Failure};
use crate::etcd::watch_everything;
use crate::keys::DIRECTORY_KEYS;
use crate::operations::{Client, Operations};
use crate::pacing::Pacer;
use crate::recorder::{Outcome, Recorder};
use crate::report::RunReport;
use crate::session::Target;
use crate::workload::{Workload, WorkloadKind};

/// Time that preparing a run, or checking its data, may take.
const SETUP_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs `workload` against `target` and blocks until it finishes. The key set should already be
/// [loaded](crate::load). Like that function, it must not be called from an asynchronous task.
///
/// Failed operations and checks are counted in the report. Returns an error if the run cannot
/// start.
#[tokio::main(flavor = "current_thread")]
pub async fn run(workload: &Workload, target: &Target) -> Result<RunReport, Error> {
    workload.validate(target.api)?;
    let sessions = target.connect(workload.clients).await?;
    let prepare = Operations::prepare(*workload, target.api, sessions);
    let (operations, mut clients) = with_setup_timeout(prepare).await?;
    let watch = match workload.kind {
        WorkloadKind::Watch => Some(with_setup_timeout(watch_everything(target)).await?),
        _ => None,
    };

    pause(workload).await?;
    let start = Instant::now();
    let load = Load {
        workload,
        operations: &operations,
        start,
        window: workload.window(start),
        recorder: RefCell::default(),
    };
    let mut result = load.run(&mut clients, watch).await;
    let measured = Workload {
        duration: workload.duration.min(load.window.start.elapsed()),
        ..*workload
    };
    pause(workload).await?;

    // A failed write may have been applied, so the expected data is known only without errors.
    let mut recorder = load.recorder.into_inner();
    if result.is_ok() && recorder.errors.is_empty() {
        result = with_setup_timeout(operations.verify(&mut clients)).await;
    }
    if let Err(error) = result {
        recorder.record_error(&error);
    }
    Ok(RunReport::new(&measured, target, recorder))
}

async fn with_setup_timeout<T>(step: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(SETUP_TIMEOUT, step).await?
}

/// Lets the calling program read the servers' counters, if it has requested that.
async fn pause(workload: &Workload) -> Result<()> {
    if workload.pause {
        eprintln!("paused");
        spawn_blocking(|| io::stdin().read_line(&mut String::new())).await??;
    }
    Ok(())
}

/// A run in progress.
struct Load<'a> {
    workload: &'a Workload,
    operations: &'a Operations,
    start: Instant,
    window: Range<Instant>,
    recorder: RefCell<Recorder>,
}

impl Load<'_> {
    /// Runs the clients. With a `watch`, also checks that it gets one event for each operation.
    async fn run(
        &self,
        clients: &mut [Client],
        watch: Option<Streaming<WatchResponse>>,
    ) -> Result<()> {
        // All clients share one task, so Tokio's budget per task would interrupt most of them.
        let clients = FuturesUnordered::from_iter(clients.iter_mut().map(|it| self.repeat(it)));
        let mut clients = pin!(coop::unconstrained(clients.try_collect::<()>()));
        let Some(mut watch) = watch else {
            return clients.await;
        };

        let mut events = 0;
        loop {
            tokio::select! {
                result = &mut clients => break result?,
                response = watch.message() => events += self.receive(response?)?,
            }
        }

        // Each acknowledged put must have an event, and a failed one may have.
        while events < self.recorder.borrow().total_operations {
            let response = timeout(self.workload.timeout, watch.message()).await;
            events += self.receive(response.context("an event did not arrive")??)?;
        }
        ensure!(events <= self.operations.started() as u64, "extra events");
        Ok(())
    }

    /// Sends one client's requests until the measurement window ends.
    async fn repeat(&self, client: &mut Client) -> Result<()> {
        let workload = self.workload;
        let mut pacer = Pacer::new(workload.rate, client.index, workload.clients, self.start)?;
        // Reuse one timer for all requests, because extending its deadline is almost free.
        let mut timer = pin!(sleep(workload.timeout));
        loop {
            let due = pacer.next_due().await?;
            let now = pacer.now(due);
            if self.is_complete() {
                return Ok(());
            }
            if now >= self.window.end {
                self.recorder.borrow_mut().unsent += pacer.count_unsent(due, &self.window);
                return Ok(());
            }

            timer.as_mut().reset((now + workload.timeout).into());
            let result = tokio::select! {
                biased;
                result = self.operations.perform(client, due - self.start) => result,
                () = &mut timer => Err(Failure::Timeout.into()),
            };

            self.recorder.borrow_mut().total_operations += u64::from(result.is_ok());
            match result {
                // The latency of a watched put ends with its event.
                Ok(_) if workload.kind == WorkloadKind::Watch => {}
                Ok(outcome) => self.record(outcome, due),
                Err(error) => self.recorder.borrow_mut().record_error(&error),
            }
        }
    }

    /// Returns true once a workload that adds a number of keys has sent them all.
    fn is_complete(&self) -> bool {
        self.workload.kind == WorkloadKind::Directories && {
            let failed: u64 = self.recorder.borrow().errors.values().sum();
            (self.operations.started() - failed as usize) * DIRECTORY_KEYS >= self.workload.keys
        }
    }

    /// Records the events and returns their number. A value starts with its put's scheduled time.
    fn receive(&self, response: Option<WatchResponse>) -> Result<u64> {
        let response = response.context("the watch ended")?;
        ensure!(!response.canceled, "the watch was canceled");

        let count = response.events.len() as u64;
        for event in response.events {
            let (mut kv, previous) = event.kv.zip(event.prev_kv).context("incomplete event")?;
            ensure!(
                previous.value.len() == self.workload.value_bytes,
                "wrong value"
            );
            let due = self.start + Duration::from_micros(kv.value.try_get_u64()?);
            self.record(Outcome::Updated, due);
        }
        Ok(count)
    }

    fn record(&self, outcome: Outcome, due: Instant) {
        if self.window.contains(&due) {
            self.recorder.borrow_mut().record(outcome, due.elapsed());
        }
    }
}
