//! Takes full, differential and incremental backups of a cluster.
//!
//! A full or differential backup is a *scan* of all keys at one revision. An incremental backup (an
//! *increment*) saves the watch events since the previous backup. Each is written as *chunks* of
//! entries, and committed by a manifest that names them (`docs/adr/0031-logical-backups.md`).
//!
//! The *location* is the directory or bucket with these files, and the *scope* is the set of keys
//! that it covers. A *position* is a revision and a time by which the cluster had reached it. An
//! unfinished scan saves its manifest as a *checkpoint*, from which it can be resumed.
//!
//! A backup keeps a *history hold* on the oldest revision that it still needs, so that the cluster
//! does not compact it. After a transient error it starts again from the files in the location,
//! exactly as a new process would after a crash.
//!
//! A continuous backup keeps saving increments while a full backup scans. The full backup is then
//! committed after them, at their last revision, and lists their chunks as its changes.
//!
//! If all disks of the cluster are rolled back to older copies, it reuses revisions for different
//! writes, and an increment would mix two histories. Every manifest therefore has a *mark*, which
//! identifies an entry in the sequencer's log. An increment follows the manifest only if the
//! cluster still has that mark. Otherwise the next backup is a scan. If all stores have restarted,
//! the mark is not enough, and the backup also compares the saved keys with the cluster's. The
//! result of these checks is the `Lineage` (`docs/internals/disk-rollback.md`).

use std::cell::{Cell, RefCell};
use std::pin::{Pin, pin};
use std::time::Duration;

use futures::stream::Peekable;
use futures::{StreamExt, TryStreamExt, future, stream};
use holdfast_client::admin::range::RangeHealth;
use holdfast_client::{ChangeKind, ScanItem, Watch, WatchResponse, WatchStream};
use holdfast_common::proto::sequencer::MAX_HOLD_TTL_MS;
use holdfast_common::text::escape;
use holdfast_common::types::key::Span;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::connection::Cluster;
use super::join::join;
use super::scan::{Scanner, scan_of, span_in_scope};
use super::source::{Lineage, Source};
use super::state::State;
use crate::catalog::{Catalog, Target, if_intact};
use crate::error::{Error, Result};
use crate::format::{CHECKPOINT, Chunk, Entry, Kind, Manifest, Position};
use crate::progress::Progress;
use crate::scope::Scope;
use crate::storage::{CONCURRENT_READS, Storage};
use crate::writer::Writer;

/// Number of chunks after which a long increment is committed, to keep its progress.
const CHUNKS_PER_INCREMENT: usize = 16;

/// Upper bound on the time between the progress events of a healthy watch.
const WATCH_PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A rollback during the backup's reads looks like a change of the sequencer's leader
/// ([`Error::TimelineChanged`]). So after any such change, the backup repeats the reads that it has
/// not saved. This is the maximum number of immediate repeats while nothing gets saved.
const MAX_TIMELINE_CHANGES: u32 = 32;

/// The options of a backup.
pub struct Options<'a> {
    /// The keys to save. All backups in a location have the same scope.
    pub scope: Scope,
    /// Take a full backup even if the location already has one.
    pub full: bool,
    /// Keep saving changes until `stop` is cancelled.
    pub follow: bool,
    /// Time between increments with `follow`.
    pub interval: Duration,
    /// Age of the last full backup at which another is due. With `follow`, the default is a day.
    pub full_every: Option<Duration>,
    /// Bytes of keys and values to read per second, or 0 for no limit. Increments with `follow` are
    /// not limited.
    pub rate_limit: u64,
    /// Time for which the cluster keeps the history that an interrupted backup needs: 1 s to 1 h.
    pub resume_window: Duration,
    /// Requests the last increment of a continuous backup. A scan in progress is interrupted.
    pub stop: CancellationToken,
    /// Receives each committed manifest, or only the position if the backup is already up to date.
    pub on_saved: &'a dyn Fn(Position, Option<&Manifest>) -> anyhow::Result<()>,
}

/// Backs up every write that was acknowledged before the call or, with [`Options::follow`], before
/// [`Options::stop`] is cancelled.
///
/// # Errors
/// Returns [`Error::Interrupted`] if `abort` completes first. The history hold remains after any
/// error, so that another call can resume the backup.
pub async fn run(
    cluster: &Cluster,
    location: &str,
    options: &Options<'_>,
    abort: impl Future<Output = Result>,
) -> Result {
    if !(1_000..=u128::from(MAX_HOLD_TTL_MS)).contains(&options.resume_window.as_millis()) {
        return Err(Error::InvalidInput(
            "--resume-window must be from 1s to 1h".into(),
        ));
    }

    let backup = Backup {
        storage: Storage::open(location, true)?,
        source: Source::connect(cluster, options.resume_window).await?,
        needs_full: Cell::new(options.full),
        scan_revision: Cell::new(None),
        has_scanned: Cell::new(false),
        failing_since: Cell::new(None),
        timeline_changes: Cell::new(0),
        cluster,
        options,
    };

    let work = async {
        tokio::select! {
            result = backup.run_with_retries() => result?,
            result = abort => return result.and(Err(Error::Interrupted)),
            never = backup.source.renew_hold() => match never {},
        }
        backup.source.release_hold().await;
        Ok(())
    };
    backup.storage.with_lock(Box::pin(work)).await
}

struct Backup<'a> {
    cluster: &'a Cluster,
    options: &'a Options<'a>,
    source: Source<'a>,
    storage: Storage,
    /// True until the full backup that [`Options::full`] requests is complete.
    needs_full: Cell<bool>,
    /// The revision of the unfinished scan. The hold must not pass it.
    scan_revision: Cell<Option<u64>>,
    /// True once this process has written a checkpoint. A retry need not check its files again.
    has_scanned: Cell<bool>,
    /// Time of the first failure since anything was saved.
    failing_since: Cell<Option<Instant>>,
    /// Number of times that [`Error::TimelineChanged`] occurred since anything was saved.
    timeline_changes: Cell<u32>,
}

impl Backup<'_> {
    async fn run_with_retries(&self) -> Result {
        let limit = if self.options.follow {
            self.options.resume_window
        } else {
            self.cluster.timeout
        };
        loop {
            let error = match self.attempt().await {
                Ok(()) => return Ok(()),
                // The cluster has lost a revision that it reported earlier.
                Err(Error::Client(error)) if error.is_future_revision() => Error::TimelineChanged,
                Err(error) => error,
            };

            // A change of the sequencer's leader does not mean that the cluster is unavailable. So
            // read again at once, even after the time limit or a request to stop.
            let changes = self.timeline_changes.get();
            if matches!(error, Error::TimelineChanged) && changes < MAX_TIMELINE_CHANGES {
                self.timeline_changes.set(changes + 1);
                self.cluster
                    .note(format!("{error}; reading the unsaved part again"));
                continue;
            }

            let since = self.failing_since.get().unwrap_or_else(Instant::now);
            self.failing_since.set(Some(since));
            if !error.is_transient() || since.elapsed() >= limit || self.options.stop.is_cancelled()
            {
                if error.is_transient() {
                    self.note_unavailable_ranges().await;
                }
                return Err(error);
            }
            self.cluster.note(format!("warning: {error}; retrying"));
            sleep(RETRY_DELAY).await;
        }
    }

    /// Names the ranges that the backup cannot read, and the flag that omits each.
    async fn note_unavailable_ranges(&self) {
        let ranges = self
            .cluster
            .admin
            .with_timeout(RETRY_DELAY)
            .ranges(false)
            .await;
        let parts = self.options.scope.spans();
        for range in ranges.into_iter().flatten() {
            if range.state == RangeHealth::NoLeader
                && let Some(span) = span_in_scope(&range, &parts)
            {
                // The operator may paste the bounds into a shell.
                let [start, end] =
                    [span.start(), span.end()].map(|key| escape::field(key).replace('\'', r"\x27"));
                self.cluster.note(format!(
                    "range {} is unavailable: a backup to another location can omit it with \
                     --exclude-span '{start}' '{end}'",
                    range.id
                ));
            }
        }
    }

    fn record_progress(&self) {
        self.failing_since.set(None);
        self.timeline_changes.set(0);
    }

    /// Continues from the files in the location: finishes an interrupted scan, and then alternates
    /// between increments and scans until the backup is finished.
    async fn attempt(&self) -> Result {
        // Fails before the manifests are read if the cluster is still unavailable.
        self.source.position().await?;
        let storage = self.storage.clone();
        let scope = &self.options.scope;
        let writer =
            &mut Writer::open(storage, &self.source.id, scope, self.needs_full.get()).await?;
        self.resume(writer).await?;

        loop {
            self.scan_revision.set(None);
            let Some((kind, end)) = self.save_until_scan(writer).await? else {
                return Ok(());
            };

            // The scan reads one revision, which must not be compacted before it ends.
            self.scan_revision.set(Some(end.revision));
            self.hold(writer, end.revision).await.map_err(hold_error)?;
            let metadata = self.source.write_metadata(writer, kind, false).await?;
            let manifest = writer.manifest(kind, end, metadata);
            self.save_scan(writer, manifest).await?;
            if !self.options.follow {
                return Ok(());
            }
        }
    }

    /// Holds the history from `revision` on, or from that of an unfinished scan.
    async fn hold(&self, writer: &Writer, revision: u64) -> Result<(), holdfast_client::Error> {
        let revision = self.scan_revision.get().unwrap_or(revision);
        self.source.hold(writer.latest.id, revision).await
    }

    /// Saves increments for as long as possible. Returns the kind and the position of the scan that
    /// must follow, or `None` if the backup is finished.
    async fn save_until_scan(&self, writer: &mut Writer) -> Result<Option<(Kind, Position)>> {
        let obstacle = match self.check_lineage(writer).await? {
            Lineage::Broken(obstacle) => obstacle,
            Lineage::Unverified => "the last backup cannot be compared with the cluster",
            Lineage::Intact => match self.save_increments(writer, &self.options.stop).await {
                Err(Error::Client(error)) if error.is_compacted() => {
                    self.source.confirm_reads().await?;
                    "the history is compacted"
                }
                result => return Ok(result?.map(|end| (Kind::Full, end))),
            },
        };

        // After a rollback, the cluster can be behind the backup and would reuse saved revisions. A
        // revision must name one state in the location, so advance the cluster past them.
        let saved = writer.latest.position.revision;
        let mut end = self.source.position().await?;
        if end.revision <= saved {
            self.cluster.client.advance_revision(saved).await?;
            end = self.source.position().await?;
        }

        if writer.last.is_some() {
            self.cluster.note(format!(
                "{obstacle}, so revisions between {saved} and {} will not be restorable; scanning \
                 all keys",
                end.revision
            ));
        }
        Ok(Some(if self.is_full_due(writer, end) {
            (Kind::Full, end)
        } else {
            (Kind::Differential, end)
        }))
    }

    /// Determines whether the cluster still has the writes of the last backup. If the mark and the
    /// running stores cannot prove that, compares the keys. Also takes the mark against which the
    /// next commit checks that no rollback has happened during its reads.
    async fn check_lineage(&self, writer: &Writer) -> Result<Lineage> {
        let lineage = self.source.begin_reads(writer.last.as_ref()).await?;
        let (Lineage::Unverified, Some(last)) = (lineage, &writer.last) else {
            return Ok(lineage);
        };
        match self.has_saved_keys(writer, last).await {
            Ok(true) => Ok(Lineage::Intact),
            Ok(false) => self.source.on_rollback(last).await,
            Err(Error::Client(error)) if error.is_compacted() => Ok(lineage),
            Err(Error::Corrupt(_)) => Ok(lineage),
            Err(error) => Err(error),
        }
    }

    /// Returns true if the cluster and the location have the same keys, with the same revisions, at
    /// the end of the `last` manifest.
    async fn has_saved_keys(&self, writer: &Writer, last: &Manifest) -> Result<bool> {
        let revision = last.end.revision;
        self.hold(writer, revision).await?;
        let saved = self.saved_state().await?;
        let live = stream::iter(self.options.scope.spans())
            .flat_map(|part| {
                self.cluster
                    .client
                    .scan(scan_of(&part).at(revision).keys_only())
            })
            .map_err(Error::from);
        let pair = |item: ScanItem| (item.key, item.record.revision);
        let old = saved.rows(Span::everything());
        let mut rows = pin!(join(old.map_ok(pair), live.map_ok(pair)));

        let rate_limit = self.options.rate_limit;
        let progress = self
            .cluster
            .progress("comparing", saved.max_rows(), rate_limit);
        while let Some((key, saved, live)) = rows.try_next().await? {
            if saved != live {
                return Ok(false);
            }
            progress.advance(1, key.len() as u64).await;
        }
        Ok(true)
    }

    async fn saved_state(&self) -> Result<State> {
        let catalog = Catalog::load(self.storage.clone()).await?;
        State::read(&catalog.resolve(Target::Latest).await?, Span::everything()).await
    }

    /// Updates the cluster's backup age. A partial backup must not silence the alert on that age.
    async fn report(&self, end: Position, is_continuous: bool) {
        if !self.options.scope.is_partial() {
            self.source.report(end, is_continuous).await;
        }
    }

    /// Returns true if a full backup was requested, if the location has no backup, or if the last
    /// full one is too old and the cluster has changed since.
    fn is_full_due(&self, writer: &Writer, now: Position) -> bool {
        let daily = self.options.follow.then_some(Duration::from_secs(86_400));
        let is_old = |last: &Manifest| {
            let base = last.base.position;
            let age = Duration::from_millis(now.time_ms.saturating_sub(base.time_ms));
            now.revision > base.revision
                && self
                    .options
                    .full_every
                    .or(daily)
                    .is_some_and(|limit| age >= limit)
        };
        self.needs_full.get() || writer.last.as_ref().is_none_or(is_old)
    }

    /// Finishes an interrupted scan, if there is one that can be finished.
    async fn resume(&self, writer: &mut Writer) -> Result {
        let Some(manifest) = writer.checkpoint(self.needs_full.get()).await? else {
            return Ok(());
        };

        let revision = manifest.end.revision;
        let name = format!("the {} backup at revision {revision}", manifest.kind.name());
        self.scan_revision.set(Some(revision));
        let Some(obstacle) = self.prepare_resume(writer, &manifest).await? else {
            self.cluster
                .note(format!("resuming {name} after {} rows", manifest.rows()));
            return self.save_scan(writer, manifest).await;
        };
        self.cluster
            .note(format!("cannot resume {name}: {obstacle}; starting again"));
        writer.discard_checkpoint(manifest.sequence).await
    }

    /// Holds the revision of an interrupted scan, or returns the reason why it cannot be finished.
    async fn prepare_resume(
        &self,
        writer: &Writer,
        manifest: &Manifest,
    ) -> Result<Option<&'static str>> {
        match self.source.begin_reads(Some(manifest)).await? {
            Lineage::Intact => {}
            Lineage::Unverified => return Ok(Some("all stores may have restarted")),
            Lineage::Broken(obstacle) => return Ok(Some(obstacle)),
        }
        match self.hold(writer, manifest.end.revision).await {
            Err(error) if error.is_compacted() => return Ok(Some("that revision is compacted")),
            result => result?,
        }

        // The finished backup will also refer to its metadata and to the increments that were saved
        // during the scan. The scan cannot rewrite those files, so they must be intact.
        let damaged = Ok(Some("a file that it needs is damaged"));
        let Some(increments) = if_intact(writer.increments_since(manifest).await)? else {
            return damaged;
        };
        let changes = increments.iter().flat_map(|it| &it.chunks);
        let files = changes.map(|it| it.file).chain(manifest.metadata.files());
        if !self.has_scanned.get() && if_intact(self.storage.check(files).await)?.is_none() {
            return damaged;
        }

        if self.has_increments(writer, manifest)
            && self.check_lineage(writer).await? != Lineage::Intact
        {
            return Ok(Some("the increments cannot continue"));
        }
        Ok(None)
    }

    /// Returns true if increments must be saved during `scan`. They can only continue earlier
    /// backups that reach its revision. A continuous backup then always saves them. Any other does
    /// so only if it resumes a scan during which one was already saved, because that scan is
    /// committed at the end of its increments.
    fn has_increments(&self, writer: &Writer, scan: &Manifest) -> bool {
        writer.last.as_ref().is_some_and(|last| {
            last.end.revision >= scan.end.revision
                && (self.options.follow || last.sequence >= scan.sequence)
        })
    }

    /// Scans the keys that `manifest` lacks, and commits it.
    async fn save_scan(&self, writer: &mut Writer, manifest: Manifest) -> Result {
        // The scan and the increments run concurrently. `try_join` would cancel an increment in the
        // middle of its commit if the scan failed, so `scan` returns its error inside `Ok`.
        let has_increments = self.has_increments(writer, &manifest);
        let sequence = manifest.sequence;
        let stop = &self.options.stop;
        let scan_ended = stop.child_token();
        let scan = async {
            let result = stop.run_until_cancelled(self.copy_rows(manifest)).await;
            scan_ended.cancel();
            Ok::<_, Error>(result.unwrap_or(Err(Error::Interrupted)))
        };
        let increments = async {
            if has_increments {
                self.save_increments(writer, &scan_ended).await?;
            }
            Ok::<_, Error>(())
        };

        let joined = future::try_join(Box::pin(scan), Box::pin(increments)).await;
        match joined.and_then(|(scanned, ())| scanned) {
            Ok(manifest) => self.commit_scan(writer, manifest).await,
            Err(Error::Corrupt(error)) => {
                let message = format!("{error}; use --full to start a new full backup");
                Err(Error::Corrupt(message))
            }
            // A store whose disk is full discards history despite the hold. The next attempt
            // scans a newer revision.
            Err(Error::Client(error)) if error.is_compacted() => {
                writer.discard_checkpoint(sequence).await?;
                let message = "the backup's revision was compacted: check the stores' free disk \
                    space";
                Err(Error::Unavailable(message.into()))
            }
            Err(error) => Err(error),
        }
    }

    /// Scans the cluster and writes all rows for a full backup. For a differential backup, writes
    /// only the changes from the latest restore point.
    async fn copy_rows(&self, mut manifest: Manifest) -> Result<Manifest> {
        // The keys of a damaged chunk are scanned again.
        if !self.has_scanned.get() {
            let check = |chunk: Chunk| async move {
                let contents = if_intact(self.storage.read_checked(chunk.file).await)?;
                Ok::<_, Error>(contents.map(|_| chunk))
            };
            let checked = stream::iter(manifest.chunks).map(check);
            let intact = checked.buffer_unordered(CONCURRENT_READS);
            manifest.chunks = intact.try_filter_map(future::ok).try_collect().await?;
        }

        let mut saved = None;
        if manifest.kind == Kind::Differential {
            saved = Some(self.saved_state().await?);
        }
        let on_checkpoint = || {
            self.has_scanned.set(true);
            self.record_progress();
        };
        let scanner = Scanner {
            cluster: self.cluster,
            source: &self.source,
            storage: &self.storage,
            saved,
            checkpointed: Cell::new(manifest.chunks.len()),
            manifest: RefCell::new(manifest),
            checkpoint_lock: Default::default(),
            on_checkpoint: &on_checkpoint,
        };
        scanner.run(self.options.rate_limit).await
    }

    /// Commits a finished scan after the increments that were saved during it.
    async fn commit_scan(&self, writer: &mut Writer, mut manifest: Manifest) -> Result {
        let first = manifest.sequence;
        let mut manifests = writer.increments_since(&manifest).await?;
        // If increments were saved meanwhile, the full backup ends where they do. It consists of
        // the scanned rows and of the increments' chunks as the changes since.
        if !manifests.is_empty() {
            let kind = Kind::Full;
            let metadata = self.source.write_metadata(writer, kind, false).await?;
            manifest = Manifest {
                chunks: manifest.chunks,
                changes: manifests.iter().flat_map(|it| it.chunks.clone()).collect(),
                ..writer.manifest(kind, writer.latest.position, metadata)
            };
        }

        let (end, sequences) = (manifest.end, first..manifest.sequence.saturating_add(1));
        self.commit(writer, manifest).await?;
        self.storage.delete(CHECKPOINT).await?;
        self.report(end, self.options.follow).await;

        // Interrupted attempts leave chunks that reached no checkpoint.
        manifests.extend(writer.last.clone());
        let unused = self.storage.unused_data(sequences, &manifests).await?;
        self.storage.delete_all(&unused).await
    }

    /// Saves increments until the backup is finished, and returns `None`. If a full backup becomes
    /// due first, returns the position for it. That is the end of the last increment, so every
    /// revision stays restorable.
    ///
    /// During a scan, `until` is cancelled when the scan ends. This then saves one more increment,
    /// and returns.
    async fn save_increments(
        &self,
        writer: &mut Writer,
        until: &CancellationToken,
    ) -> Result<Option<Position>> {
        let Some(revision) = writer.last.as_ref().map(|last| last.end.revision) else {
            return Ok(Some(self.source.position().await?));
        };
        self.hold(writer, revision).await?;
        let mut watches = Vec::new();
        for span in self.options.scope.spans() {
            let watch = Watch::from(scan_of(&span))
                .with_fragments()
                .start_revision(revision.saturating_add(1));
            let stream = self.cluster.client.watch(watch).await?.peekable();
            watches.push(SpanWatch { stream, revision });
        }
        let mut feed = ChangeFeed {
            watches,
            idle_timeout: self.cluster.timeout + WATCH_PROGRESS_INTERVAL,
            progress: (!self.options.follow)
                .then(|| self.cluster.progress("changes", 0, self.options.rate_limit)),
        };

        loop {
            // Check this before reading the position, so that the last increment includes every
            // write that was acknowledged before the request to stop.
            let is_stopping = self.options.stop.is_cancelled();
            let is_last = until.is_cancelled();
            let next_increment = sleep(self.options.interval);
            let end = self.source.position().await?;
            self.save_through(writer, &mut feed, end).await?;

            let continues = self.options.follow && !is_stopping;
            self.report(end, continues).await;
            let is_scanning = self.scan_revision.get().is_some();
            if !is_scanning && !until.is_cancelled() && self.is_full_due(writer, end) {
                return Ok(Some(end));
            }
            if is_last || !(continues || is_scanning) {
                return Ok(None);
            }
            feed.copy_until(writer, until.run_until_cancelled(next_increment))
                .await?;
        }
    }

    /// Commits the changes up to `end`, as several increments if there are many.
    async fn save_through(
        &self,
        writer: &mut Writer,
        feed: &mut ChangeFeed,
        end: Position,
    ) -> Result {
        let kind = Kind::Incremental;
        let start = writer.latest.position;
        let metadata = self
            .source
            .write_metadata(writer, kind, self.options.follow)
            .await?;

        // If neither the revision nor the metadata has changed, write no manifest. Only record that
        // the last one is still current.
        let is_current =
            |last: &Manifest| last.end.revision == end.revision && last.metadata == metadata;
        if writer.last.as_ref().is_some_and(is_current) {
            self.source.confirm_reads().await?;
            writer.confirm(end).await?;
            self.record_progress();
            if !self.options.follow && !self.needs_full.get() && self.scan_revision.get().is_none()
            {
                (self.options.on_saved)(end, None)?;
            }
            return Ok(());
        }

        // Each sample is a position between `start` and `end`. The manifest lists them as its
        // `timeline`, in which a restore to a time looks up its revision. A long increment is
        // committed early at one of them, but only if no watch has copied changes beyond it.
        // Otherwise the manifest would have changes after its end.
        let samples = self.source.timeline(start, end).await?;
        let mut timeline = Vec::new();
        let mut started = Instant::now();
        for sample in samples {
            feed.copy_through(writer, sample.revision).await?;

            // After a change of the sequencer's leader, all uncommitted changes are read again. On
            // a slow cluster, that can happen each time before enough chunks are full. So a
            // continuous backup also commits once per interval while it catches up.
            let is_due = self.options.follow && started.elapsed() >= self.options.interval;
            let is_long = is_due || writer.chunks.len() >= CHUNKS_PER_INCREMENT;
            if sample == end || (is_long && feed.is_at(sample.revision)) {
                let mut manifest = writer.manifest(kind, sample, metadata.clone());
                manifest.timeline = std::mem::take(&mut timeline);
                self.commit(writer, manifest).await?;
                self.hold(writer, sample.revision).await?;
                started = Instant::now();
            } else {
                timeline.push(sample);
            }
        }
        Ok(())
    }

    /// Commits `manifest` with a new mark. Fails if a rollback may have happened during its reads.
    async fn commit(&self, writer: &mut Writer, mut manifest: Manifest) -> Result {
        manifest.origin = Some(self.source.confirm_reads().await?);
        let manifest = writer.commit(manifest).await?;
        self.record_progress();
        if manifest.kind == Kind::Full {
            self.needs_full.set(false);
        }
        Ok((self.options.on_saved)(manifest.end, Some(manifest))?)
    }
}

/// The watches of a scope, which are copied to a writer in whole revisions.
struct ChangeFeed {
    /// One for each span, and so at least one.
    watches: Vec<SpanWatch>,
    idle_timeout: Duration,
    progress: Option<Progress>,
}

struct SpanWatch {
    stream: Peekable<WatchStream>,
    /// Exactly the changes up to this revision have been copied.
    revision: u64,
}

impl ChangeFeed {
    fn is_at(&self, revision: u64) -> bool {
        self.watches.iter().all(|watch| watch.revision == revision)
    }

    /// Copies changes until every watch has reached `revision`. A later response stays unread.
    async fn copy_through(&mut self, writer: &mut Writer, revision: u64) -> Result {
        while let Some(index) = self.watches.iter().position(|it| it.revision < revision) {
            let watch = &mut self.watches[index];
            match timeout(self.idle_timeout, Pin::new(&mut watch.stream).peek()).await {
                Ok(Some(Ok(next))) if next.revision > revision => watch.revision = revision,
                Ok(_) => {
                    let next = watch.stream.try_next().await?;
                    self.copy(writer, index, next).await?;
                }
                Err(_) => return Err(watch.stalled()),
            }
        }
        Ok(())
    }

    /// Copies changes as they arrive, until `end` completes.
    async fn copy_until(&mut self, writer: &mut Writer, end: impl Future) -> Result {
        let mut end = pin!(end);
        loop {
            let responses = self.watches.iter_mut().map(|watch| watch.stream.try_next());
            let (next, index) = tokio::select! {
                biased;
                _ = &mut end => return Ok(()),
                (next, index, _) = future::select_all(responses) => (next?, index),
            };
            self.copy(writer, index, next).await?;
        }
    }

    /// Copies the `next` response of the watch at `index`, and the rest of its revision.
    async fn copy(
        &mut self,
        writer: &mut Writer,
        index: usize,
        mut next: Option<WatchResponse>,
    ) -> Result {
        let watch = &mut self.watches[index];
        loop {
            let response = next.ok_or_else(|| watch.stalled())?;
            let revision = response.revision;
            for change in response.changes {
                let entry = match change.kind {
                    ChangeKind::Put(record) => Entry::put(change.key, record),
                    ChangeKind::Deleted | ChangeKind::Expired => {
                        Entry::delete(change.key, revision)
                    }
                };
                if let Some(progress) = &self.progress {
                    progress.advance(1, entry.size() as u64).await;
                }
                writer.push(entry).await?;
            }

            if !response.is_fragment {
                watch.revision = watch.revision.max(revision);
                return Ok(());
            }
            let rest = timeout(self.idle_timeout, watch.stream.try_next()).await;
            next = rest.map_err(|_| watch.stalled())??;
        }
    }
}

impl SpanWatch {
    fn stalled(&self) -> Error {
        let message = format!(
            "cannot read the changes after revision {}: check `holdfast status` for unavailable \
             ranges, which a backup to another location can omit with --exclude-span",
            self.revision
        );
        Error::Unavailable(message)
    }
}

/// Converts an error from creating a history hold. `compacted` is transient here: an explicit
/// compaction can pass even a revision that was just read, and the retry uses a newer one.
fn hold_error(error: holdfast_client::Error) -> Error {
    if error.is_compacted() {
        Error::Unavailable(error.to_string())
    } else {
        error.into()
    }
}
