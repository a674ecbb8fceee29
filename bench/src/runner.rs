//! Workload runner: client threads and the measurement window.
//!
//! Each thread has its own runtime. The load starts once all clients are connected, with one start
//! time. An operation belongs to the measurement window if it was scheduled within it, regardless
//! of when it completes. The runner waits for operations still in flight at the end, up to the
//! workload's timeout, so a stall at the end is measured like any other.

use std::ops::Range;
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::runtime;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::error::{Error, Failure};
use crate::pacing::Pacer;
use crate::recorder::LatencyRecorder;
use crate::report::RunReport;
use crate::session::{OpOutcome, OpResult, Session, Target};
use crate::workload::generator::{Operation, OperationGenerator};
use crate::workload::{Consistency, Workload, WorkloadKind};

/// Runs `workload` against `target` and blocks until it finishes. The key set should already be
/// [loaded](crate::load). Like that function, it must not be called from an asynchronous task.
///
/// Failed operations are counted in the report. Returns an error if the workload is invalid or a
/// client cannot connect.
pub fn run(workload: &Workload, target: &Target) -> Result<RunReport, Error> {
    workload.validate()?;
    let recorder = match workload.kind {
        WorkloadKind::Stream(kind, count) => {
            crate::streams::run(kind, count as usize, workload, target)?
        }
        _ => run_on_threads(*workload, target)?,
    };
    Ok(RunReport::new(workload, target, &recorder))
}

/// Distributes the clients over threads and merges the threads' recorders.
fn run_on_threads(workload: Workload, target: &Target) -> Result<LatencyRecorder, Error> {
    let first_client = |thread| workload.clients * thread / workload.threads;
    let mut connected = Vec::new();
    for thread in 0..workload.threads {
        let numbers = first_client(thread)..first_client(thread + 1);
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let sessions = runtime.block_on(target.connect(numbers.clone()))?;
        connected.push((runtime, numbers, sessions));
    }

    let start = Instant::now();
    let mut threads = Vec::new();
    for (runtime, numbers, sessions) in connected {
        let body = move || runtime.block_on(run_clients(workload, numbers, sessions, start));
        threads.push(thread::Builder::new().name("load".to_owned()).spawn(body)?);
    }

    let mut merged = LatencyRecorder::default();
    for thread in threads {
        merged.merge(thread.join().unwrap_or_else(|panic| resume_unwind(panic))?);
    }
    Ok(merged)
}

/// Runs the clients of one thread.
async fn run_clients(
    workload: Workload,
    numbers: Range<usize>,
    sessions: Vec<Session>,
    start: Instant,
) -> Result<LatencyRecorder, Error> {
    let recorder = Arc::<Mutex<LatencyRecorder>>::default();
    let mut tasks = JoinSet::new();
    let generators = OperationGenerator::for_clients(workload).skip(numbers.start);
    for ((number, session), generator) in numbers.zip(sessions).zip(generators) {
        let pacer = Pacer::new(workload.rate, number, workload.clients, start)?;
        let client = LoadClient {
            workload,
            session,
            generator,
            recorder: recorder.clone(),
        };
        tasks.spawn(client.run(pacer, workload.window(start)));
    }
    for result in tasks.join_all().await {
        result?;
    }
    Ok(std::mem::take(&mut *recorder.lock()))
}

struct LoadClient {
    workload: Workload,
    session: Session,
    generator: OperationGenerator,
    recorder: Arc<Mutex<LatencyRecorder>>,
}

impl LoadClient {
    /// Sends requests until the measurement window ends.
    async fn run(mut self, mut pacer: Pacer, window: Range<Instant>) -> Result<(), Error> {
        // Reuse one timer for all requests, because extending its deadline is almost free.
        let mut timer = pin!(sleep(self.workload.timeout));
        loop {
            let due = pacer.next_due().await?;
            let now = pacer.now(due);
            if now >= window.end {
                self.recorder.lock().unsent += pacer.count_unsent(due, &window);
                return Ok(());
            }

            let operation = self.generator.next_operation();
            timer.as_mut().reset((now + self.workload.timeout).into());
            let result = tokio::select! {
                biased;
                result = self.execute(operation) => result,
                () = &mut timer => Err(Failure::Timeout),
            };

            let kind = operation.into();
            let in_window = window.contains(&due);
            self.recorder
                .lock()
                .record(kind, in_window, due.elapsed(), result);
        }
    }

    async fn execute(&mut self, operation: Operation) -> OpResult {
        let is_stale = self.workload.consistency == Consistency::Stale;
        match operation {
            Operation::Read(key) => self.session.get(key, is_stale).await,
            Operation::Scan { from, limit } => self.session.scan(from, limit, is_stale).await,
            Operation::Update(key) => {
                self.session.put(key, self.generator.next_value()).await?;
                Ok(OpOutcome::Done)
            }
        }
    }
}
