//! Workload runner: client threads, the start barrier and the measurement window.
//!
//! Each thread connects its clients and then waits. Once all are connected, they share one start
//! time. An operation belongs to the measurement window if it was scheduled within it, regardless
//! of when it completes. The runner waits for operations still in flight at the end, up to the
//! workload's timeout, so a stall at the end is measured like any other.

use std::ops::Range;
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime;
use tokio::time::sleep;

use crate::error::Failure;
use crate::pacing::Pacer;
use crate::recorder::LatencyRecorder;
use crate::session::{OpOutcome, Session, Target, connect};
use crate::workload::Workload;
use crate::workload::generator::{Operation, OperationGenerator, WorkloadPlan};
use crate::workload::keys::KeySpace;
use crate::{Error, RunReport};

/// State shared by all threads of a run.
#[derive(Debug)]
struct RunContext<'a> {
    workload: &'a Workload,
    target: &'a Target,
    keys: KeySpace,
    plan: Arc<WorkloadPlan>,
}

/// One client: its session and its operation generator.
struct LoadClient {
    session: Session,
    generator: OperationGenerator,
    keys: KeySpace,
    timeout: Duration,
}

/// Runs `workload` against `target` and blocks until it finishes. The key set should already be
/// [loaded](crate::load).
///
/// Spawns its own threads, so it may be called inside or outside a Tokio runtime. Failed operations
/// are counted in the report. Returns an error if the workload is invalid or a client cannot
/// connect.
pub fn run(workload: &Workload, target: &Target) -> Result<RunReport, Error> {
    workload.validate()?;
    if let crate::WorkloadKind::Stream(kind, count) = workload.kind {
        let recorder = run_on_threads(1, 1, |_, _| {
            crate::streams::run(kind, count as usize, workload, target)
        })?;
        return Ok(RunReport::new(workload, target, &recorder));
    }
    let context = RunContext {
        workload,
        target,
        keys: KeySpace::new(workload.keys),
        plan: Arc::new(WorkloadPlan::new(workload)),
    };
    let recorder = run_on_threads(workload.clients, workload.threads, |clients, barrier| {
        run_clients(&context, clients, barrier)
    })?;
    Ok(RunReport::new(workload, target, &recorder))
}

/// Barrier at which a thread waits until the clients of all threads are connected.
struct StartBarrier {
    connected: mpsc::Sender<()>,
    start: mpsc::Receiver<Instant>,
}

impl StartBarrier {
    /// Waits for the other threads and returns the common start time, or `None` if one of them
    /// failed.
    fn wait(self) -> Option<Instant> {
        let Self { connected, start } = self;
        connected.send(()).ok()?;
        // Drop the sender so that the coordinating thread does not block on it if another thread
        // fails.
        drop(connected);
        start.recv().ok()
    }
}

/// Distributes the clients over threads and merges the threads' recorders.
fn run_on_threads(
    clients: usize,
    threads: usize,
    body: impl Fn(Range<usize>, StartBarrier) -> Result<LatencyRecorder, Error> + Sync,
) -> Result<LatencyRecorder, Error> {
    thread::scope(|scope| {
        let (connected, connected_rx) = mpsc::channel();
        let mut start_senders = Vec::with_capacity(threads);
        let mut handles = Vec::with_capacity(threads);
        for index in 0..threads {
            let client_range = clients * index / threads..clients * (index + 1) / threads;
            let (start, barrier) = mpsc::channel();
            let (barrier, body) = (
                StartBarrier {
                    connected: connected.clone(),
                    start: barrier,
                },
                &body,
            );
            start_senders.push(start);
            handles.push(
                thread::Builder::new()
                    .name("load".to_owned())
                    .spawn_scoped(scope, move || body(client_range, barrier))?,
            );
        }
        drop(connected);
        // A failed thread drops its sender, so this cannot block on a thread that will never
        // connect.
        if connected_rx.iter().take(threads).count() == threads {
            let now = Instant::now();
            for start in &start_senders {
                // If the thread has already exited, joining it reports the error.
                let _ = start.send(now);
            }
        }
        drop(start_senders);

        let mut merged = LatencyRecorder::default();
        for thread in handles {
            let recorder = thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            merged.merge(recorder?);
        }
        Ok(merged)
    })
}

/// Runs the clients of one thread.
fn run_clients(
    context: &RunContext<'_>,
    clients: Range<usize>,
    barrier: StartBarrier,
) -> Result<LatencyRecorder, Error> {
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let sessions = connect(
            context.target,
            clients.clone(),
            context.workload.consistency,
        )
        .await?;
        let Some(start) = barrier.wait() else {
            return Ok(LatencyRecorder::default());
        };
        let window_start = start + context.workload.warm_up;
        let window = window_start..window_start + context.workload.duration;
        let recorder = Arc::new(Mutex::new(LatencyRecorder::default()));

        let mut tasks = Vec::with_capacity(sessions.len());
        for (client_index, session) in clients.zip(sessions) {
            let pacer = Pacer::new(
                context.workload.rate,
                client_index,
                context.workload.clients,
                start,
            )?;
            let client = LoadClient {
                session,
                generator: OperationGenerator::new(Arc::clone(&context.plan), client_index),
                keys: context.keys,
                timeout: context.workload.timeout,
            };
            tasks.push(tokio::spawn(client.run(
                pacer,
                window.clone(),
                Arc::clone(&recorder),
            )));
        }
        for task in tasks {
            task.await
                .unwrap_or_else(|join_error| std::panic::resume_unwind(join_error.into_panic()))?;
        }
        let recorder = std::mem::take(&mut *recorder.lock());
        Ok(recorder)
    })
}

impl LoadClient {
    /// Sends requests until the measurement window ends.
    async fn run(
        mut self,
        mut pacer: Pacer,
        window: Range<Instant>,
        recorder: Arc<Mutex<LatencyRecorder>>,
    ) -> Result<(), Error> {
        // Reuse one timer for all requests, because extending its deadline is almost free.
        let mut timeout_timer = pin!(sleep(self.timeout));
        loop {
            let due = pacer.next_due().await?;
            if due >= window.end {
                return Ok(());
            }
            let now = pacer.now(due);
            if now >= window.end {
                recorder.lock().unsent += pacer.count_unsent(due, &window);
                return Ok(());
            }

            let operation = self.generator.next_operation();
            // Pin the future where it is created. It is several kilobytes and would otherwise be
            // copied twice.
            let request = pin!(execute(
                &mut self.session,
                &mut self.generator,
                self.keys,
                operation
            ));
            if let Some(deadline) = now.checked_add(self.timeout) {
                timeout_timer.as_mut().reset(deadline.into());
            }
            let result = tokio::select! {
                biased;
                result = request => result,
                () = &mut timeout_timer => Err(Failure::Timeout),
            };

            recorder.lock().record(
                operation.into(),
                window.contains(&due),
                due.elapsed(),
                result,
            );
        }
    }
}

async fn execute(
    session: &mut Session,
    generator: &mut OperationGenerator,
    keys: KeySpace,
    operation: Operation,
) -> Result<OpOutcome, Failure> {
    match operation {
        Operation::Read(index) => session.get(keys.key(index)).await,
        Operation::Update(index) | Operation::Insert(index) => {
            session.put(keys.key(index), generator.next_value()).await
        }
        Operation::Scan { from, limit } => session.scan(keys.key(from), limit).await,
        Operation::ReadModifyWrite(index) => {
            session.get(keys.key(index)).await?;
            session.put(keys.key(index), generator.next_value()).await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_client_is_assigned_to_one_thread() {
        for (clients, threads) in [(1, 1), (64, 3), (7, 7)] {
            let client_ranges = Mutex::new(Vec::new());
            run_on_threads(clients, threads, |client_range, barrier| {
                barrier.wait().expect("all threads connect");
                client_ranges.lock().extend(client_range);
                Ok(LatencyRecorder::default())
            })
            .expect("no thread fails");
            let mut assigned = client_ranges.into_inner();
            assigned.sort_unstable();
            assert_eq!(assigned, (0..clients).collect::<Vec<_>>());
        }
    }

    #[test]
    fn connect_failure_on_one_thread_stops_all() {
        let result = run_on_threads(4, 4, |client_range, barrier| {
            if client_range.contains(&2) {
                return Err(Error::Connect {
                    target: "peer".to_owned(),
                    failure: Failure::Timeout,
                });
            }
            assert!(barrier.wait().is_none(), "the load must not start");
            Ok(LatencyRecorder::default())
        });
        assert!(matches!(result, Err(Error::Connect { .. })));
    }
}
