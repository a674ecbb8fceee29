//! Load phase: writes every key of the key set once, with bounded retries.

use std::cell::Cell;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use crate::session::{Session, Target};
use crate::workload::Workload;
use crate::workload::generator::OperationGenerator;
use crate::workload::keys::{Key, KeySpace};
use crate::{Error, LoadReport};

/// Maximum number of attempts per key.
const MAX_ATTEMPTS: u64 = 50;
/// Delay after a failed attempt. 50 attempts take longer than a leader election.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Writes every key of the workload's key set once, using the workload's clients, and blocks until
/// done. Failed writes are retried. Returns an error if one key fails 50 times.
#[tokio::main(flavor = "current_thread")]
pub async fn load(workload: &Workload, target: &Target) -> Result<LoadReport, Error> {
    workload.validate()?;
    let sessions = target.connect(0..workload.clients).await?;
    let keys = KeySpace::new(workload.keys);

    // Each client takes the next unclaimed key until none are left.
    let start = Instant::now();
    let next_index = Cell::new(0);
    let loader = async |(mut generator, mut session): (OperationGenerator, Session)| {
        let mut retries = 0;
        while next_index.get() < workload.keys {
            let key = keys.key(next_index.replace(next_index.get() + 1));
            retries += put(&mut session, key, generator.next_value(), workload.timeout).await?;
        }
        Ok::<_, Error>(retries)
    };
    let loaders = OperationGenerator::for_clients(*workload).zip(sessions);
    let retries = futures::future::try_join_all(loaders.map(&loader)).await?;

    Ok(LoadReport {
        keys: workload.keys,
        seconds: start.elapsed().as_secs_f64(),
        retries: retries.iter().sum(),
    })
}

/// Writes one key and returns the number of retries. Each attempt may take up to `limit`.
async fn put(session: &mut Session, key: Key, value: &[u8], limit: Duration) -> Result<u64, Error> {
    let mut retries = 0;
    loop {
        let result = timeout(limit, session.put(key, value)).await;
        let Err(failure) = result.unwrap_or(Err(crate::Failure::Timeout)) else {
            return Ok(retries);
        };

        retries += 1;
        if retries >= MAX_ATTEMPTS {
            let key = key.to_string();
            return Err(Error::Load { key, failure });
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
