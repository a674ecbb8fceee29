//! Load phase: writes every key of the key set once, with bounded retries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::runtime;
use tokio::time::timeout;

use crate::session::{Session, Target, connect};
use crate::workload::Workload;
use crate::workload::generator::{OperationGenerator, WorkloadPlan};
use crate::workload::keys::KeySpace;
use crate::{Error, LoadReport};

/// Maximum number of attempts per key.
const MAX_ATTEMPTS: u32 = 50;
/// Delay after a failed attempt. 50 attempts take longer than a leader election.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A client that writes keys until none are left.
struct Loader {
    session: Session,
    generator: OperationGenerator,
    keys: KeySpace,
    /// Index of the next unclaimed key, shared by all loaders.
    next_index: Arc<AtomicU64>,
    timeout: Duration,
}

/// Writes every key of the workload's key set once, using the workload's clients, and blocks until
/// done. Failed writes are retried. Returns an error if one key fails 50 times.
pub fn load(workload: &Workload, target: &Target) -> Result<LoadReport, Error> {
    workload.validate()?;
    let body = || {
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(load_keys(workload, target))
    };
    // Use a separate thread, because the caller may be inside a runtime.
    std::thread::scope(|scope| {
        scope
            .spawn(body)
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

async fn load_keys(workload: &Workload, target: &Target) -> Result<LoadReport, Error> {
    let sessions = connect(target, 0..workload.clients, workload.consistency).await?;
    let (keys, plan, next_index) = (
        KeySpace::new(workload.keys),
        Arc::new(WorkloadPlan::new(workload)),
        Arc::new(AtomicU64::new(0)),
    );

    let start = Instant::now();
    let loaders = sessions
        .into_iter()
        .enumerate()
        .map(|(client_index, session)| {
            let generator = OperationGenerator::new(Arc::clone(&plan), client_index);
            Loader {
                session,
                generator,
                keys,
                next_index: Arc::clone(&next_index),
                timeout: workload.timeout,
            }
            .run()
        });
    let retries = futures::future::try_join_all(loaders.map(tokio::spawn))
        .await
        .unwrap_or_else(|join_error| std::panic::resume_unwind(join_error.into_panic()))
        .into_iter()
        .sum::<Result<u64, Error>>()?;

    Ok(LoadReport {
        keys: keys.count(),
        seconds: start.elapsed().as_secs_f64(),
        retries,
    })
}

impl Loader {
    /// Returns the number of retries.
    async fn run(mut self) -> Result<u64, Error> {
        let mut retries = 0;
        loop {
            let index = self.next_index.fetch_add(1, Ordering::Relaxed);
            if index >= self.keys.count() {
                return Ok(retries);
            }
            retries += self.put(index).await?;
        }
    }

    async fn put(&mut self, index: u64) -> Result<u64, Error> {
        let key = self.keys.key(index);
        let mut retries = 0;
        loop {
            let failure = match timeout(
                self.timeout,
                self.session.put(key, self.generator.next_value()),
            )
            .await
            {
                Ok(Ok(_)) => return Ok(retries),
                Ok(Err(failure)) => failure,
                Err(_elapsed) => crate::Failure::Timeout,
            };
            retries += 1;
            if retries >= u64::from(MAX_ATTEMPTS) {
                return Err(Error::Load {
                    key: key.to_string(),
                    failure,
                });
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
