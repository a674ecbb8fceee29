//! The data thread: the only caller of commit, snapshot and sync.
//!
//! It sleeps until something is written, lets more gather, and commits it all as one batch. Requests (views, syncs) and
//! many bytes end the gathering at once. Under a steady load nobody has to wake it: it finds new writes after each
//! commit and goes straight on to gathering.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use std::{io, mem, thread};

use bytes::Bytes;
use fjall::PersistMode;
use holdfast_common::env::clock;
use holdfast_common::storage::lsm::{Change, Database};
use holdfast_common::storage::stats::TableWatch;
use holdfast_common::storage::wal::{Acknowledged, SEAL_KEY, Seal};
use holdfast_common::telemetry::disk;
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::Step;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};

use super::batch::Batch;
use super::data_thread::DataThread;
use super::error::Error;
use super::pending::{Drained, Pending, Sequence};
use super::read_pool::{Fetches, Pace};
use super::snapshot::View;
use super::{DATA, Options, Reply};
use crate::metrics::{self, Stall};
use crate::storage::keys;

/// Pending bytes that start a commit before the batching interval ends. Larger commits save CPU, but
/// occupy a core for longer and raise tail latency.
const COMMIT_THRESHOLD_BYTES: usize = 2 << 20;

/// Maximum bytes in one commit, unless a single batch is larger.
const MAX_COMMIT_BYTES: usize = 8 << 20;

/// Rows retired under one hold of the lock, so that readers never wait long.
const RETIRE_ROWS: usize = 64;

/// What the data thread and its clients share.
pub(super) struct Shared {
    pub(super) db: Arc<dyn Database>,
    pub(super) pending: RwLock<Pending>,
    pub(super) tables: Mutex<TableWatch>,
    pub(super) pace: Pace,
    pub(super) fetches: Fetches,
    pub(super) failure: watch::Sender<Option<Error>>,
    /// Records removed so far.
    pub(super) removed: AtomicU64,
    requests: Mutex<Requests>,
    /// Bytes in `pending`.
    bytes: AtomicUsize,
    /// [`COMMIT_THRESHOLD_BYTES`], or less if writers would stall before they reach it.
    commit_threshold: usize,
    /// The thread waits for the first write.
    idle: AtomicBool,
    /// The thread should not go on gathering.
    urgent: AtomicBool,
    room: Notify,
}

/// Requests that wait, each behind the batch that was the newest when it was made.
#[derive(Default)]
struct Requests {
    waiting: Vec<(Sequence, Request)>,
    /// The last handle is gone: commit what is left and end.
    abandoned: bool,
    /// The thread has ended: nobody will answer.
    ended: bool,
}

/// What is done between commits, once everything written before has been committed.
pub(super) enum Request {
    View(Reply<View>),
    Persist(Reply<()>),
    /// Tells the asker that the thread stands still, and holds it until the second channel says (or is dropped).
    Pause(Reply<()>, std::sync::mpsc::Receiver<()>),
    Close(Reply<()>),
}

/// The handle of the data thread.
pub(super) struct Committer(DataThread);

impl Shared {
    pub(super) fn new(db: Arc<dyn Database>, options: &Options) -> Self {
        Self {
            tables: Mutex::new(TableWatch::new(&db.stats(DATA))),
            pace: Pace::default(),
            fetches: Fetches::default(),
            db,
            pending: RwLock::new(Pending::new(options.row_cache_bytes)),
            failure: watch::Sender::new(None),
            removed: AtomicU64::new(0),
            requests: Mutex::default(),
            bytes: AtomicUsize::new(0),
            commit_threshold: COMMIT_THRESHOLD_BYTES.min(options.overlay_bytes / 4),
            idle: AtomicBool::new(false),
            urgent: AtomicBool::new(false),
            room: Notify::new(),
        }
    }

    pub(super) fn pending_bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether more may gather, as far as it is not a matter of time.
    fn gathers(&self) -> bool {
        !self.urgent.load(Ordering::SeqCst) && self.pending_bytes() <= self.commit_threshold
    }

    /// Why requests are not answered any more.
    pub(super) fn failed(&self) -> Error {
        self.failure.borrow().clone().unwrap_or(Error::Closed)
    }

    pub(super) async fn room(&self, bound: usize) {
        if self.pending_bytes() > bound {
            metrics::stalled(Stall::Overlay);
        }
        while self.pending_bytes() > bound {
            let notified = self.room.notified();
            // Checked again once registered: the last bytes, or the thread, may have gone in between.
            if self.pending_bytes() <= bound || self.requests.lock().ended {
                return;
            }
            notified.await;
        }
    }
}

impl Committer {
    /// Starts the thread on a database that holds `commits` batches, all of them on disk.
    pub(super) fn start(
        shared: Arc<Shared>,
        options: &Options,
        commits: u64,
        acknowledged: Acknowledged,
    ) -> io::Result<Self> {
        let worker = Worker {
            shared,
            gather: options.gather,
            commits,
            durable: commits,
            acknowledged,
        };
        DataThread::start(worker).map(Self)
    }

    pub(super) fn write(&self, shared: &Shared, batch: Batch) {
        // Counted before it is queued: the thread may commit it, and count it off, at once.
        let added = batch.bytes();
        let bytes = shared.bytes.fetch_add(added, Ordering::Relaxed) + added;
        shared.pending.write().write(batch);
        let enough = bytes > shared.commit_threshold && !shared.urgent.swap(true, Ordering::SeqCst);
        let idle = shared.idle.load(Ordering::SeqCst) && shared.idle.swap(false, Ordering::SeqCst);
        if enough || idle {
            self.0.wake();
        }
    }

    pub(super) fn request(&self, shared: &Shared, request: Request) {
        let after = shared.pending.read().last();
        let mut requests = shared.requests.lock();
        if requests.ended {
            return; // Dropping the request answers it.
        }
        requests.waiting.push((after, request));
        drop(requests);
        shared.urgent.store(true, Ordering::SeqCst);
        self.0.wake();
    }

    /// Waits for the thread, which has answered [`Request::Close`].
    pub(super) fn join(&self) {
        self.0.join();
    }
}

impl Committer {
    /// Tells the thread that the last handle is gone.
    pub(super) fn abandon(&self, shared: &Shared) {
        shared.requests.lock().abandoned = true;
        self.0.wake();
    }
}

/// The data thread's own state.
pub(super) struct Worker {
    shared: Arc<Shared>,
    gather: Duration,
    /// Batches committed over the life of the directory.
    commits: u64,
    /// How many of them are known to be on disk.
    durable: u64,
    /// Where that is noted.
    acknowledged: Acknowledged,
}

impl Worker {
    pub(super) fn run(mut self) {
        let outcome = self.serve();
        self.end(outcome);
    }

    fn end(&self, outcome: Result<(), Error>) {
        if let Err(error) = outcome {
            super::note(&self.shared.failure, error);
        }
        let mut requests = self.shared.requests.lock();
        requests.ended = true;
        requests.waiting.clear();
        drop(requests);
        self.shared.room.notify_waiters();
    }

    fn serve(&mut self) -> Result<(), Error> {
        while self.wait() {
            if self.round()? {
                break;
            }
        }
        Ok(())
    }

    /// Commits what there is and answers who waited for that. True when the thread is to end.
    fn round(&mut self) -> Result<bool, Error> {
        let mut drained = self.shared.pending.write().drain(MAX_COMMIT_BYTES);
        self.commit(&mut drained)?;
        self.answer(drained.upto)
    }

    /// Waits for the first write or request, then for more writes. False when nothing will ever come.
    fn wait(&self) -> bool {
        let shared = &*self.shared;
        while !self.has_work() {
            if shared.requests.lock().abandoned {
                return false;
            }
            shared.idle.store(true, Ordering::SeqCst);
            // Checked again: a write that came before the flag did not wake us. (Being abandoned always does.)
            if !self.has_work() {
                thread::park();
            }
            shared.idle.store(false, Ordering::SeqCst);
        }
        let deadline = clock::now() + self.gather;
        while shared.gathers() {
            let left = deadline.saturating_duration_since(clock::now());
            if left.is_zero() {
                break;
            }
            thread::park_timeout(left);
        }
        // Whoever set it has queued its request or batch before, so this round takes care of it.
        shared.urgent.store(false, Ordering::SeqCst);
        true
    }

    fn has_work(&self) -> bool {
        let written = !self.shared.pending.read().is_drained();
        written || !self.shared.requests.lock().waiting.is_empty()
    }

    fn commit(&mut self, drained: &mut Drained) -> Result<(), Error> {
        let (held, upto) = (drained.bytes, drained.upto);
        if held == 0 {
            return Ok(());
        }
        let shared = &*self.shared;
        let mut coalesced = drained.coalesce();
        let change = |key, value| Change {
            keyspace: DATA,
            key,
            value,
        };
        let mut batch = Vec::with_capacity(coalesced.len() + 1);
        let seal = Bytes::copy_from_slice(&self.seal().encode());
        batch.push(change(Bytes::from_static(SEAL_KEY), Some(seal)));
        let (mut bytes, mut removed) = (0, 0);
        let apart = crate::failpoint::applied_is_written_apart();
        let mut rest = Vec::new();
        for row in coalesced.rows() {
            bytes += row.key.len() + row.value.as_ref().map_or(0, Bytes::len);
            removed += u64::from(row.value.is_none() && row.key.first() == Some(&keys::RECORD));
            let is_of_range = keys::range_of_row(&row.key).is_some();
            let batch = if apart && !is_of_range {
                &mut rest
            } else {
                &mut batch
            };
            batch.push(change(Bytes::copy_from_slice(&row.key), row.value.take()));
        }
        shared.db.commit(batch)?;
        if apart {
            shared.db.commit(rest)?;
        }
        shared.db.persist(PersistMode::Buffer)?;
        failpoint::reached(Step::DataWritten);
        self.commits += 1;
        shared.removed.fetch_add(removed, Ordering::Relaxed);
        disk::written(disk::Kind::Wal, bytes as u64);

        // Once even if no row passes: it is also where the overlay learns how far the database is.
        let mut passing = coalesced.passing().peekable();
        loop {
            let rows = passing.by_ref().take(RETIRE_ROWS);
            shared.pending.write().retire(rows, upto);
            if passing.peek().is_none() {
                break;
            }
        }
        while shared.pending.write().tidy() {}
        shared.bytes.fetch_sub(held, Ordering::Relaxed);
        shared.room.notify_waiters();
        Ok(())
    }

    /// Ties the next batch to its place in the journal.
    fn seal(&self) -> Seal {
        Seal {
            commit: self.commits + 1,
            durable: self.acknowledged.attest(self.durable),
            floor: self.shared.db.seqno(),
        }
    }

    /// Answers the requests that everything up to `upto` satisfies. True when the thread is to end.
    fn answer(&mut self, upto: Sequence) -> Result<bool, Error> {
        let due = {
            let waiting = &mut self.shared.requests.lock().waiting;
            let (due, later) = mem::take(waiting)
                .into_iter()
                .partition(|(after, _)| *after <= upto);
            *waiting = later;
            if !waiting.is_empty() {
                self.shared.urgent.store(true, Ordering::SeqCst);
            }
            due
        };
        self.perform(due)
    }

    /// One sync and one snapshot serve all who ask together. A receiver that is gone needs no answer.
    fn perform(&mut self, due: Vec<(Sequence, Request)>) -> Result<bool, Error> {
        let Shared { db, failure, .. } = &*self.shared;
        let is_asked = due
            .iter()
            .any(|(_, request)| matches!(request, Request::Persist(_) | Request::Close(_)));
        // A store that starts asks once for each of its ranges, and has written nothing.
        if is_asked && self.durable < self.commits {
            db.persist(PersistMode::SyncData)?;
            failpoint::reached(Step::DataSynced);
            self.durable = self.commits;
            self.acknowledged
                .record(self.durable)
                .map_err(|error| Error::File {
                    what: "noting what is on disk".to_owned(),
                    error: error.into(),
                })?;
        }
        let mut view = None;
        let mut closing = Vec::new();
        for (_, request) in due {
            match request {
                Request::Persist(reply) => drop(reply.send(Ok(()))),
                Request::View(reply) => {
                    let view = view.get_or_insert_with(|| View::new(db.snapshot(DATA), failure.clone()));
                    drop(reply.send(Ok(view.clone())));
                }
                Request::Pause(reply, resume) => {
                    // Views opened before and after a pause differ.
                    view = None;
                    if reply.send(Ok(())).is_ok() {
                        let _ = resume.recv();
                    }
                }
                Request::Close(reply) => closing.push(reply),
            }
        }
        let close = !closing.is_empty();
        for reply in closing {
            drop(reply.send(Ok(())));
        }
        Ok(close)
    }
}

#[cfg(feature = "simulation")]
impl Worker {
    /// As [`run`](Self::run), in a task.
    pub(super) async fn run_simulated(mut self, woken: Arc<Notify>) {
        let outcome = self.serve_simulated(&woken).await;
        self.end(outcome);
    }

    async fn serve_simulated(&mut self, woken: &Notify) -> Result<(), Error> {
        loop {
            while !self.has_work() {
                if self.shared.requests.lock().abandoned {
                    return Ok(());
                }
                self.shared.idle.store(true, Ordering::SeqCst);
                woken.notified().await;
            }
            let shared = self.shared.clone();
            let gathering = async {
                while shared.gathers() {
                    woken.notified().await;
                }
            };
            // When it takes too long, that is enough.
            let _ = clock::timeout(self.gather, gathering).await;
            shared.urgent.store(false, Ordering::SeqCst);
            if self.round()? {
                return Ok(());
            }
        }
    }
}
