//! The one thread that writes: many groups, one batch, one fsync.
//!
//! Fjall has no group commit: callers that each sync for themselves queue up behind one another's fsyncs. So everything
//! that the process wants to be durable (appends, truncations, votes, purges of all groups, local records) goes through
//! one queue and is committed here, in the order of arrival, as many writes at once as have come in during the fsync
//! before. Order is what Raft demands of votes and appends, and since the journal is replayed in order too, what survives
//! a crash is always a prefix of what was asked for.
//!
//! An error ends it all: after a failed write or fsync nobody knows what is on disk, and a second fsync would report
//! success for pages that the kernel has already dropped. Everyone who waits is told, and every later call fails.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use tokio::runtime::Handle;

use super::compaction_filter::SweepOrder;
use super::completions::News;
use super::database::{Database, KEYSPACES, Row, Space};
use super::error::Error;
use super::health::Health;
use super::keys::{self, GroupId};
use super::metrics::Metrics;
use super::queue::{Queue, Taken, Write};
use crate::env::clock;
use crate::storage::wal::{Acknowledged, SEAL_KEY, Seal};
use crate::testing::failpoint;
use crate::testing::failpoint::Step;

/// How long a simulated disk takes to sync, at least; at most twice as long.
#[cfg(feature = "simulation")]
const SIMULATED_SYNC: std::time::Duration = std::time::Duration::from_millis(1);

/// A batch that was written and is not on disk yet.
struct Batch {
    /// Its number.
    commit: u64,
    /// Entries in it.
    entries: usize,
    bytes: usize,
    /// Whether somebody waits for it to be on disk.
    durable: bool,
}

/// What the committer thread owns.
pub(super) struct Committer {
    pub(super) database: Arc<Database>,
    pub(super) queue: Arc<Queue>,
    pub(super) health: Arc<Health>,
    pub(super) acknowledged: Acknowledged,
    pub(super) metrics: Metrics,
    /// Who waits on this runtime is told there; without one, here.
    pub(super) runtime: Option<Handle>,
    /// Up to where groups were purged since the last sync: after a power cut they may need those entries.
    pub(super) purges: HashMap<GroupId, u64>,
    /// The number of the last batch, for others to see.
    pub(super) commits: Arc<AtomicU64>,
    /// The last batch that is on disk.
    pub(super) durable: u64,
}

impl Committer {
    /// Works until the queue is closed and empty, or something fails.
    pub(super) fn run(mut self) {
        let _fail_if_unwound = FailIfUnwound {
            queue: Arc::clone(&self.queue),
            health: Arc::clone(&self.health),
        };
        let news = News::on(self.runtime.as_ref());
        // What fails is told from here.
        let runtime = self.runtime.clone();
        let _entered = runtime.as_ref().map(Handle::enter);
        let mut writes = Vec::new();
        let mut rows = Vec::new();
        while self.queue.take(&mut writes, true) != Taken::Closed {
            self.begin(&writes);
            let committed = self
                .commit(&mut writes, &mut rows)
                .and_then(|batch| self.make_last(&batch));
            self.health.progress.end();
            if let Err(error) = committed {
                return self.give_up(error, writes);
            }
            self.succeed(&mut writes, &news);
        }
        if let Err(error) = self.database.sync() {
            self.give_up(error, writes);
        }
    }

    /// As [`run`](Self::run), in a task of a simulated machine, whose disk takes its time to sync.
    #[cfg(feature = "simulation")]
    pub(super) async fn run_simulated(mut self) {
        let news = News::on(self.runtime.as_ref());
        let mut writes = Vec::new();
        let mut rows = Vec::new();
        loop {
            match self.queue.take(&mut writes, false) {
                Taken::Closed => break,
                Taken::Nothing => {
                    self.queue.filled().await;
                    continue;
                }
                Taken::Writes => {}
            }
            self.begin(&writes);
            let committed = match self.commit(&mut writes, &mut rows) {
                Ok(batch) => {
                    clock::sleep(clock::jittered(SIMULATED_SYNC)).await;
                    self.make_last(&batch)
                }
                Err(error) => Err(error),
            };
            self.health.progress.end();
            if let Err(error) = committed {
                return self.give_up(error, writes);
            }
            self.succeed(&mut writes, &news);
        }
        if let Err(error) = self.database.sync() {
            self.give_up(error, writes);
        }
    }

    /// Lets others see since when these writes wait.
    fn begin(&self, writes: &[Write]) {
        let now = clock::now();
        let asked = writes.iter().find_map(|write| write.done.since());
        self.health.progress.begin(asked.unwrap_or(now), now);
    }

    /// Makes one batch of the writes.
    fn commit(&mut self, writes: &mut [Write], rows: &mut Vec<Row>) -> Result<Batch, Error> {
        let entries = writes.iter().map(|write| write.entries).sum();
        let durable = writes.iter().any(|write| write.durable);
        for write in &mut *writes {
            rows.extend(write.rows.drain(..));
            match write.sweep.take() {
                Some(SweepOrder::Purged(group, last)) => {
                    self.purges.insert(group, last);
                }
                Some(SweepOrder::Cancel(group)) => {
                    self.purges.remove(&group);
                    self.database.forget_nothing(group);
                }
                None => {}
            }
        }
        let commit = self.commits.load(Ordering::Relaxed) + 1;
        rows.extend(self.seal(commit));
        keep_last_of_each_key(rows);
        let bytes = rows.iter().map(Row::bytes).sum();
        self.database.commit(rows.drain(..))?;
        failpoint::reached(Step::LogWritten);
        self.metrics.observe_batch(bytes);
        self.commits.store(commit, Ordering::Relaxed);
        Ok(Batch {
            commit,
            entries,
            bytes,
            durable,
        })
    }

    /// Syncs a batch if anybody asked for that, and flushes it if not.
    fn make_last(&mut self, batch: &Batch) -> Result<(), Error> {
        if !batch.durable {
            return self.database.flush();
        }
        let started = clock::now();
        if !failpoint::fires("syncs-skipped") {
            self.database.sync()?;
        }
        failpoint::reached(Step::LogSynced);
        let took = clock::now().saturating_duration_since(started);
        self.metrics.observe_commit(batch.entries, batch.bytes, took);
        self.durable = batch.commit;
        self.acknowledged
            .record(batch.commit)
            .map_err(|error| Error::Failed(error.to_string()))?;
        for (group, last) in self.purges.drain() {
            self.database.forget(group, last);
        }
        Ok(())
    }

    /// The rows that every batch carries for its own sake, one in each keyspace.
    ///
    /// fjall uses the newest row in a keyspace's SSTs to decide which WAL files to delete and where
    /// replay starts. Compactions [drop](super::compaction_filter) entries but keep the pulse row; without it a
    /// restart would bring the entries back, even those of a dropped group. The row also sorts
    /// before all entries, so the SSTs of a single group overlap and get compacted.
    fn seal(&self, commit: u64) -> [Row; KEYSPACES] {
        let seal = Seal {
            commit,
            durable: self.acknowledged.attest(self.durable),
            floor: self.database.next_seqno(),
        };
        let pulse = Row {
            space: Space::Log,
            key: Bytes::from_static(keys::PULSE),
            value: Some(Bytes::copy_from_slice(&commit.to_be_bytes())),
        };
        [Row::raft(SEAL_KEY, Some(seal.encode().to_vec())), pulse]
    }

    /// Tells everybody whose writes these were.
    fn succeed(&self, writes: &mut Vec<Write>, news: &News) {
        let now = clock::now();
        let mut waiters = Vec::with_capacity(writes.len());
        let done = writes.drain(..).map(|write| write.done);
        waiters.extend(done.filter_map(|done| done.succeed(now, &self.metrics)));
        news.tell(waiters);
    }

    fn give_up(&self, error: Error, writes: Vec<Write>) {
        self.health.fail(error.clone());
        writes
            .into_iter()
            .for_each(|write| write.done.fail(error.clone()));
        self.queue.abort(&error);
    }
}

/// Within a batch a later row replaces an earlier one of the same key: fjall gives all rows of a batch the same sequence
/// number and could not tell them apart.
fn keep_last_of_each_key(rows: &mut Vec<Row>) {
    rows.reverse();
    rows.sort_by(|a, b| (a.space, &a.key).cmp(&(b.space, &b.key)));
    rows.dedup_by(|later, first| (later.space, &later.key) == (first.space, &first.key));
}

/// Tells everybody when the thread dies of a panic, who would otherwise wait for ever.
struct FailIfUnwound {
    queue: Arc<Queue>,
    health: Arc<Health>,
}

impl Drop for FailIfUnwound {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let error = Error::Failed("the committer panicked".to_owned());
            self.health.fail(error.clone());
            self.queue.abort(&error);
        }
    }
}
