//! Keeps a busy log's journal in blocks that it has already.
//!
//! A sync of such a journal is two requests to the disk instead of three, and goes past the system's cache: a tenth more writes. By itself
//! fjall has a file to write over from its fourth journal on, and none after a start. So while the log is synced often, a file of zeroes is
//! made ahead where that one is missing, and the next journal is begun before the present one has to grow. (etcd has its next file made ahead,
//! too, `file_pipeline.go`, but leaves its blocks unwritten.)

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::clock::Instant;

/// A log is busy with so many syncs in so long. One that is not gains little, and is spared the zeroes.
pub(super) const BUSY: (u32, Duration) = (1_000, Duration::from_secs(5));

/// Room in the journal below which the next file is seen to, bytes: some seconds of the most that small writes come to.
const AHEAD_BYTES: u64 = 24 << 20;

/// Room below which the next journal is begun, bytes.
const LEAST_BYTES: u64 = 1 << 20;

/// The disk's time for others between two pieces of zeroes: a file takes about a second.
const PAUSE: Duration = Duration::from_millis(2);

/// With less room on the disk no file is made, bytes: there is better use for it.
const FREE_BYTES: u64 = 1 << 30;

/// Time until it is tried again when no file could be made.
const RETRY: Duration = Duration::from_secs(600);

/// What is done about the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// See to the next file.
    Prepare,
    /// That, and begin the next journal in it.
    Renew,
}

/// When something is done about the journal. Pure.
#[derive(Debug)]
struct Schedule {
    /// Since when syncs are counted, and how many there were.
    counted: (Instant, u32),
    busy_until: Instant,
    /// The file behind the present journal was seen to.
    is_prepared: bool,
    not_before: Instant,
}

impl Schedule {
    fn new(now: Instant) -> Self {
        Self {
            counted: (now, 0),
            busy_until: now,
            is_prepared: false,
            not_before: now,
        }
    }

    /// Notes a sync; whether the journal is worth a look.
    fn synced(&mut self, now: Instant) -> bool {
        let ((enough, within), (since, syncs)) = (BUSY, &mut self.counted);
        *syncs += 1;
        let is_late = now.saturating_duration_since(*since) > within;
        if *syncs >= enough && !is_late {
            self.busy_until = now + within;
        }
        if *syncs >= enough || is_late {
            self.counted = (now, 0);
        }
        self.not_before <= now && now < self.busy_until
    }

    /// What to do about a journal with `room` bytes.
    fn step(&mut self, room: u64) -> Option<Step> {
        let was_prepared =
            std::mem::replace(&mut self.is_prepared, (LEAST_BYTES..AHEAD_BYTES).contains(&room));
        if room < LEAST_BYTES {
            Some(Step::Renew)
        } else {
            (self.is_prepared && !was_prepared).then_some(Step::Prepare)
        }
    }

    fn failed(&mut self, now: Instant) {
        self.not_before = now + RETRY;
    }
}

/// Looks after the journal of one database, for who commits to it. What takes time is done on a thread that lives as long.
pub(super) struct Renewal {
    database: fjall::Database,
    dir: PathBuf,
    schedule: Schedule,
    work: Option<JoinHandle<fjall::Result<()>>>,
    is_over: Arc<AtomicBool>,
}

impl Renewal {
    /// For the database in `dir`.
    pub(super) fn new(database: fjall::Database, dir: &Path, now: Instant) -> Self {
        Self {
            database,
            dir: dir.to_owned(),
            schedule: Schedule::new(now),
            work: None,
            is_over: Arc::default(),
        }
    }

    /// To be called after each sync. It can't fail: without a file the journal grows, and of a journal that has failed the next commit tells.
    pub(super) fn synced(&mut self, now: Instant) {
        if let Err(error) = self.look(now) {
            tracing::info!(%error, "no file was made ahead for the log's journal, which is a little slower for that");
            self.schedule.failed(now);
        }
    }

    /// Whether a step is being taken.
    #[cfg(test)]
    pub(super) fn is_at_work(&self) -> bool {
        self.work.as_ref().is_some_and(|work| !work.is_finished())
    }

    fn look(&mut self, now: Instant) -> fjall::Result<()> {
        if let Some(work) = self.work.take_if(|work| work.is_finished()) {
            work.join().unwrap_or(Err(fjall::Error::Poisoned))?;
        }
        if !self.schedule.synced(now) || self.work.is_some() {
            return Ok(());
        }
        if let Some(step) = self.schedule.step(self.database.journal_room()?) {
            let (database, dir, is_over) = (self.database.clone(), self.dir.clone(), self.is_over.clone());
            let thread = thread::Builder::new().name("journal".to_owned());
            self.work = Some(thread.spawn(move || take(step, &database, &dir, &is_over))?);
        }
        Ok(())
    }
}

impl Drop for Renewal {
    /// The directory is free for another process only once nobody holds the database.
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        drop(self.work.take().map(JoinHandle::join));
    }
}

fn take(step: Step, database: &fjall::Database, dir: &Path, is_over: &AtomicBool) -> fjall::Result<()> {
    let disk = rustix::fs::statvfs(dir).map_err(io::Error::from)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES {
        return Err(io::Error::from(io::ErrorKind::StorageFull).into());
    }
    database.prepare_journal(|| {
        thread::sleep(PAUSE);
        !is_over.load(Ordering::Relaxed)
    })?;
    match step {
        Step::Prepare => Ok(()),
        Step::Renew => database.renew_journal(LEAST_BYTES),
    }
}

#[cfg(test)]
#[path = "renewal_test.rs"]
mod tests;
