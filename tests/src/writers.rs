//! A continuous write workload that tracks acknowledged writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use futures::{StreamExt, stream};
use tokio::task::JoinHandle;

use crate::Client;

const CONCURRENT_READS: usize = 32;

/// The writes of one or more writers. Each key has a single writer, so its possible values are
/// known exactly.
#[derive(Default)]
pub struct WriteHistory {
    /// Per key, the last acknowledged value and the values with an unknown outcome. A write with an
    /// unknown outcome may take effect at any later time.
    keys: BTreeMap<String, PossibleValues>,
    /// Time and key of each acknowledged write.
    pub acknowledged_at: Vec<(Instant, String)>,
    /// Number of failed writes by HTTP status. Status 0 is a connection error.
    pub failures: BTreeMap<u16, usize>,
}

#[derive(Default)]
struct PossibleValues {
    acknowledged: Option<(String, u64)>,
    unknown: Vec<String>,
}

impl WriteHistory {
    /// Returns the number of acknowledged writes.
    pub fn acknowledged(&self) -> usize {
        self.acknowledged_at.len()
    }

    /// Returns, for each of `groups` key groups, the time from `from` to the next acknowledged
    /// write, or `None` if there was none. `group_of` maps a key to its group index.
    pub fn resumed_after(
        &self,
        from: Instant,
        group_of: impl Fn(&str) -> usize,
        groups: usize,
    ) -> Vec<Option<Duration>> {
        let mut first = vec![None; groups];
        for (at, key) in &self.acknowledged_at {
            if *at > from {
                first[group_of(key)].get_or_insert(at.duration_since(from));
            }
        }
        first
    }

    fn record(
        &mut self,
        key: String,
        value: String,
        outcome: Result<(u16, Option<u64>), reqwest::Error>,
    ) -> anyhow::Result<()> {
        let possible = self.keys.entry(key.clone()).or_default();
        match outcome {
            Ok((200..=204, revision)) => {
                let revision = revision.unwrap_or_default();
                if let Some((_, previous)) = &possible.acknowledged {
                    ensure!(
                        revision > *previous,
                        "the revision of {key} went from {previous} to {revision}"
                    );
                }
                possible.acknowledged = Some((value, revision));
                self.acknowledged_at.push((Instant::now(), key));
            }
            // Definitely not applied.
            Ok((status @ (429 | 503 | 507), _)) => *self.failures.entry(status).or_default() += 1,
            Ok((status, _)) => {
                possible.unknown.push(value);
                *self.failures.entry(status).or_default() += 1;
            }
            Err(_) => {
                possible.unknown.push(value);
                *self.failures.entry(0).or_default() += 1;
            }
        }
        Ok(())
    }

    fn merge(&mut self, other: WriteHistory) {
        self.keys.extend(other.keys);
        self.acknowledged_at.extend(other.acknowledged_at);
        self.acknowledged_at.sort();
        for (status, count) in other.failures {
            *self.failures.entry(status).or_default() += count;
        }
    }

    /// Like [`verify`](Self::verify), but also fails if any request failed.
    pub async fn verify_no_failures(&self, client: &Client) -> anyhow::Result<()> {
        ensure!(
            self.failures.is_empty(),
            "requests failed: {:?}",
            self.failures
        );
        self.verify(client).await
    }

    /// Checks the rows of a full scan against each key's possible values.
    pub fn check_scan(&self, rows: &[(Vec<u8>, Vec<u8>)]) -> anyhow::Result<()> {
        let rows: BTreeMap<&[u8], &[u8]> = rows
            .iter()
            .map(|(key, value)| (&key[..], &value[..]))
            .collect();
        for (key, possible) in &self.keys {
            let value = rows
                .get(key.as_bytes())
                .map(|value| String::from_utf8_lossy(value).into_owned());
            possible.check(key, value)?;
        }
        Ok(())
    }

    /// Reads every key back and checks that it has the last acknowledged value or one with an
    /// unknown outcome.
    pub async fn verify(&self, client: &Client) -> anyhow::Result<()> {
        let reads =
            stream::iter(&self.keys).map(|entry| async move { (entry, client.get(entry.0).await) });
        let mut reads = reads.buffer_unordered(CONCURRENT_READS);
        while let Some(((key, possible), response)) = reads.next().await {
            let response = response?;
            let value = match response.status {
                200 => Some(String::from_utf8(response.body)?),
                404 => None,
                status => anyhow::bail!("reading {key} back: {status}"),
            };
            possible.check(key, value)?;
        }
        Ok(())
    }
}

impl PossibleValues {
    /// Checks that `value` is the last acknowledged value or one with an unknown outcome.
    fn check(&self, key: &str, value: Option<String>) -> anyhow::Result<()> {
        let acknowledged = self.acknowledged.as_ref().map(|(value, _)| value);
        let is_allowed = value.as_ref() == acknowledged
            || value
                .as_ref()
                .is_some_and(|value| self.unknown.contains(value));
        ensure!(
            is_allowed,
            "{key} has {value:?}; last acknowledged: {acknowledged:?}, unknown outcome: {:?}",
            self.unknown
        );
        Ok(())
    }
}

/// A set of running writers.
pub struct Writers {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicUsize>,
    tasks: Vec<JoinHandle<anyhow::Result<WriteHistory>>>,
}

impl Writers {
    /// Starts `count` writers. Writer `w` cycles through the keys `{prefix}{w:03}-{n:02}`, for each
    /// prefix and each `n` below `keys`.
    pub fn start(client: &Client, prefixes: &[&str], count: usize, keys: usize) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicUsize::new(0));
        let prefixes: Vec<String> = prefixes.iter().map(|prefix| (*prefix).to_owned()).collect();
        let tasks = (0..count).map(|writer| {
            let client = client.clone();
            let stop = stop.clone();
            let prefixes = prefixes.clone();
            let acknowledged = acknowledged.clone();
            tokio::spawn(write(client, stop, acknowledged, prefixes, writer, keys))
        });
        Self {
            tasks: tasks.collect(),
            acknowledged,
            stop,
        }
    }

    /// Waits until `writes` more writes have been acknowledged.
    pub async fn wait_for_progress(&self, writes: usize, timeout: Duration) -> anyhow::Result<()> {
        let target = self.acknowledged.load(Ordering::Relaxed) + writes;
        let deadline = Instant::now() + timeout;
        while self.acknowledged.load(Ordering::Relaxed) < target {
            ensure!(
                Instant::now() < deadline,
                "fewer than {writes} writes were acknowledged within {timeout:?}"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Stops the writers and returns their combined history.
    pub async fn stop(self) -> anyhow::Result<WriteHistory> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = WriteHistory::default();
        for task in self.tasks {
            all.merge(task.await??);
        }
        Ok(all)
    }
}

async fn write(
    client: Client,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicUsize>,
    prefixes: Vec<String>,
    writer: usize,
    keys: usize,
) -> anyhow::Result<WriteHistory> {
    let mut history = WriteHistory::default();
    for round in 0.. {
        for number in 0..keys {
            for prefix in &prefixes {
                if stop.load(Ordering::Relaxed) {
                    return Ok(history);
                }
                let key = format!("{prefix}{writer:03}-{number:02}");
                let value = format!("{key} round {round}");
                let outcome = client.put(&key, value.clone()).await;
                let failed = match outcome {
                    Ok(response) => {
                        let rejected = response.status >= 400;
                        acknowledged.fetch_add(usize::from(!rejected), Ordering::Relaxed);
                        history.record(key, value, Ok((response.status, response.revision)))?;
                        rejected
                    }
                    Err(error) => {
                        history.record(key, value, Err(error.downcast()?))?;
                        true
                    }
                };
                if failed {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        }
    }
    Ok(history)
}
