//! `holdfast backup create`.
//!
//! The command keeps a history hold on the oldest revision that it still needs. After a transient
//! error it starts again from the files in the location, exactly as a new process would after a
//! crash.

use std::cell::Cell;
use std::pin::{Pin, pin};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures::stream::Peekable;
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_client::{ChangeKind, Scan, ScanItem, Watch, WatchResponse, WatchStream};
use holdfast_common::proto::sequencer::MAX_HOLD_TTL_MS;
use holdfast_common::types::key::Span;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::catalog::{Catalog, Target, if_intact};
use super::format::{CHECKPOINT, Entry, Kind, Manifest, Position};
use super::join::join;
use super::progress::Progress;
use super::source::{Source, is_transient};
use super::storage::Storage;
use super::writer::Writer;
use super::{ClusterArgs, parse_duration, parse_rate};
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};
use crate::signals::StopSignals;

/// Number of chunks after which a long increment is committed, to keep its progress.
const CHUNKS_PER_INCREMENT: usize = 16;

/// Upper bound on the time between the progress events of a healthy watch.
const WATCH_PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Backup location: `file:///PATH` or `s3://BUCKET/PREFIX`
    #[arg(value_name = "URL")]
    location: String,
    /// Take a full backup even if the location already has one
    #[arg(long)]
    full: bool,
    /// Keep saving changes until interrupted
    #[arg(long)]
    follow: bool,
    /// Time between the increments of --follow
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    #[arg(requires = "follow")]
    interval: Duration,
    /// Take a full backup if the last one is older than this [default: 24h with --follow]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    full_every: Option<Duration>,
    /// Bytes of keys and values to read per second, or 0 for no limit; does not apply to the
    /// increments of --follow
    #[arg(long, value_name = "BYTES", default_value = "32MiB", value_parser = parse_rate)]
    rate_limit: u64,
    /// Time for which the cluster keeps the history that an interrupted backup needs, up to 1h
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    resume_window: Duration,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Backs up every write that was acknowledged before the call or, with `--follow`, before the
/// signal that stops it.
pub(super) async fn run(args: CreateArgs) -> CliResult {
    if !(1_000..=u128::from(MAX_HOLD_TTL_MS)).contains(&args.resume_window.as_millis()) {
        return Err(CliError::usage("--resume-window must be from 1s to 1h"));
    }
    let backup = Backup {
        storage: Storage::open(&args.location, true)?,
        source: Source::connect(&args.cluster, args.resume_window).await?,
        needs_full: Cell::new(args.full),
        failing_since: Cell::new(None),
        stop: CancellationToken::new(),
        args,
    };
    let work = async {
        tokio::select! {
            result = backup.run_with_retries() => result?,
            result = backup.handle_signals() => result?,
            never = backup.source.renew_hold() => match never {},
        }
        backup.source.release_hold().await;
        Ok(())
    };
    backup.storage.with_lock(Box::pin(work)).await
}

/// The reason why reading from the cluster stopped.
enum ReadError {
    Compacted,
    Failed(CliError),
}

impl From<CliError> for ReadError {
    fn from(error: CliError) -> Self {
        Self::Failed(error)
    }
}

impl From<holdfast_client::Error> for ReadError {
    fn from(error: holdfast_client::Error) -> Self {
        match error.is_compacted() {
            true => Self::Compacted,
            false => Self::Failed(error.into()),
        }
    }
}

struct Backup {
    args: CreateArgs,
    source: Source,
    storage: Storage,
    /// True until the full backup that `--full` requests is complete.
    needs_full: Cell<bool>,
    /// Time of the first failure since anything was saved.
    failing_since: Cell<Option<Instant>>,
    /// Requests the last increment of a continuous backup.
    stop: CancellationToken,
}

impl Backup {
    async fn handle_signals(&self) -> CliResult {
        let mut signals = StopSignals::install()?;
        signals.next().await;
        if self.args.follow {
            self.stop.cancel();
            signals.next().await;
        }
        Err(interrupted())
    }

    async fn run_with_retries(&self) -> CliResult {
        let limit = match self.args.follow {
            true => self.args.resume_window,
            false => self.args.cluster.conn.timeout,
        };
        loop {
            let Err(error) = self.attempt().await else {
                return Ok(());
            };
            let since = self.failing_since.get().unwrap_or_else(Instant::now);
            self.failing_since.set(Some(since));
            if !is_transient(&error) || since.elapsed() >= limit || self.stop.is_cancelled() {
                return Err(error);
            }
            output::note(format!("warning: {error}; retrying"));
            sleep(RETRY_DELAY).await;
        }
    }

    async fn attempt(&self) -> CliResult {
        // Fails before the manifests are read if the cluster is still unavailable.
        self.source.position().await?;
        let storage = self.storage.clone();
        let writer =
            &mut Writer::open(storage, &self.source.cluster, self.needs_full.get()).await?;
        self.resume(writer).await?;
        loop {
            let (kind, end) = match self.save_increments(writer).await {
                Ok(None) => return Ok(()),
                Ok(Some(end)) => (Kind::Full, end),
                Err(ReadError::Failed(error)) => return Err(error),
                Err(ReadError::Compacted) => {
                    let end = self.source.position().await?;
                    output::note(format!(
                        "the history after revision {} is compacted, so revisions between it and \
                         {} will not be restorable; scanning all keys",
                        writer.latest.position.revision, end.revision
                    ));
                    match self.is_full_due(writer, end) {
                        true => (Kind::Full, end),
                        false => (Kind::Differential, end),
                    }
                }
            };
            self.source
                .hold(writer.latest.id, end.revision)
                .await
                .map_err(hold_error)?;
            let metadata = self.source.write_metadata(writer, kind, false).await?;
            let manifest = writer.manifest(kind, end, metadata);
            self.save_scan(writer, manifest).await?;
            if !self.args.follow {
                return Ok(());
            }
        }
    }

    fn is_full_due(&self, writer: &Writer, now: Position) -> bool {
        let daily = self.args.follow.then_some(Duration::from_secs(86_400));
        let is_old = |last: &Manifest| {
            let base = last.base.position;
            let age = Duration::from_millis(now.time_ms.saturating_sub(base.time_ms));
            now.revision > base.revision
                && self
                    .args
                    .full_every
                    .or(daily)
                    .is_some_and(|limit| age >= limit)
        };
        self.needs_full.get() || writer.last.as_ref().is_none_or(is_old)
    }

    /// Finishes an interrupted scan, if there is one that can be finished.
    async fn resume(&self, writer: &mut Writer) -> CliResult {
        let Some(manifest) = writer.checkpoint(self.needs_full.get()).await? else {
            return Ok(());
        };
        let revision = manifest.end.revision;
        let name = format!("the {} backup at revision {revision}", manifest.kind.name());
        let obstacle = match self.source.hold(manifest.id, revision).await {
            Err(error) if error.is_compacted() => "that revision is compacted",
            Err(error) => return Err(error.into()),
            Ok(()) => match if_intact(self.storage.check(manifest.own_files()).await)? {
                None => "one of its files is damaged",
                Some(()) => {
                    output::note(format!("resuming {name} after {} rows", manifest.rows()));
                    return self.save_scan(writer, manifest).await;
                }
            },
        };
        output::note(format!("cannot resume {name}: {obstacle}; starting again"));
        self.storage.delete(CHECKPOINT).await
    }

    /// Scans the keys after those that `manifest` already has, and commits it.
    async fn save_scan(&self, writer: &mut Writer, mut manifest: Manifest) -> CliResult {
        let copied = self
            .stop
            .run_until_cancelled(self.copy_rows(writer, &mut manifest))
            .await;
        match copied.ok_or_else(interrupted)? {
            Ok(()) => {}
            Err(ReadError::Failed(error)) if error.kind() == ExitKind::Corrupt => {
                let message = format!("{error}; use --full to start a new full backup");
                return Err(CliError::new(ExitKind::Corrupt, message));
            }
            Err(ReadError::Failed(error)) => return Err(error),
            // A store whose disk is full discards history despite the hold.
            Err(ReadError::Compacted) => {
                self.storage.delete(CHECKPOINT).await?;
                let message = "the backup's revision was compacted: check the stores' free disk \
                    space, and run the command again";
                return Err(super::precondition_failed(message));
            }
        }
        let end = manifest.end;
        self.commit(writer, manifest).await?;
        self.storage.delete(CHECKPOINT).await?;
        self.source.report(end, self.args.follow).await;
        Ok(())
    }

    /// Scans the cluster and writes all rows for a full backup. For a differential backup, writes
    /// only the changes from the latest restore point.
    async fn copy_rows(
        &self,
        writer: &mut Writer,
        manifest: &mut Manifest,
    ) -> Result<(), ReadError> {
        writer.reset(manifest.chunks.clone());
        let after = manifest
            .chunks
            .last()
            .map(|chunk| chunk.max_key.clone())
            .unwrap_or_default();
        let mut saved = None;
        if manifest.kind == Kind::Differential {
            let span = Span::new(after.clone(), Bytes::new()).map_err(CliError::usage)?;
            let catalog = Catalog::load(self.storage.clone()).await?;
            saved = Some(catalog.resolve(Target::Latest).await?.state(span).await?);
        }
        let pair = |item: ScanItem| (item.key, item.record);
        let old = stream::iter(&saved).flat_map(|state| state.rows());
        let scan = Scan::all()
            .bounds(Some(after.clone()), None)
            .at(manifest.end.revision);
        let new = self.source.client.scan(scan).map_err(ReadError::from);
        let mut rows = pin!(join(
            old.map_err(ReadError::from).map_ok(pair),
            new.map_ok(pair)
        ));
        let mut progress = Progress::new("scanning", self.args.rate_limit);
        while let Some((key, old, new)) = rows.try_next().await? {
            let is_saved = old == new || key == after;
            let entry = match new {
                Some(record) => Entry::put(key, record),
                None => Entry::delete(key, manifest.end.revision),
            };
            progress.advance(1, entry.size() as u64).await;
            if !is_saved {
                writer.push(entry).await?;
            }
            // A checkpoint lists all chunks, so a large backup writes one less often.
            if writer.chunks.len() > manifest.chunks.len() + manifest.chunks.len() / 64 {
                manifest.chunks.clone_from(&writer.chunks);
                self.storage.write(CHECKPOINT, &*manifest).await?;
                self.failing_since.set(None);
            }
        }
        Ok(())
    }

    /// Saves changes until the command is finished, or returns the position at which a full backup
    /// is due. That is the end of the last increment, so every revision stays restorable.
    async fn save_increments(&self, writer: &mut Writer) -> Result<Option<Position>, ReadError> {
        let Some(revision) = writer.last.as_ref().map(|last| last.end.revision) else {
            return Ok(Some(self.source.position().await?));
        };
        self.source.hold(writer.latest.id, revision).await?;
        let watch = Watch::from(Scan::all()).start_revision(revision.saturating_add(1));
        let mut feed = ChangeFeed {
            watch: self.source.client.watch(watch).await?.peekable(),
            revision,
            idle_timeout: self.args.cluster.conn.timeout + WATCH_PROGRESS_INTERVAL,
            progress: (!self.args.follow).then(|| Progress::new("changes", self.args.rate_limit)),
        };
        loop {
            let is_stopping = self.stop.is_cancelled();
            let next_increment = sleep(self.args.interval);
            let end = self.source.position().await?;
            self.save_through(writer, &mut feed, end).await?;
            let continues = self.args.follow && !is_stopping;
            self.source.report(end, continues).await;
            if !self.stop.is_cancelled() && self.is_full_due(writer, end) {
                return Ok(Some(end));
            }
            if !continues {
                return Ok(None);
            }
            feed.copy_until(writer, self.stop.run_until_cancelled(next_increment))
                .await?;
        }
    }

    /// Commits the changes up to `end`, as several increments if there are many.
    async fn save_through(
        &self,
        writer: &mut Writer,
        feed: &mut ChangeFeed,
        end: Position,
    ) -> Result<(), ReadError> {
        let (kind, start) = (Kind::Incremental, writer.latest.position);
        let metadata = self
            .source
            .write_metadata(writer, kind, self.args.follow)
            .await?;
        let is_current =
            |last: &Manifest| last.end.revision == end.revision && last.metadata == metadata;
        if writer.last.as_ref().is_some_and(is_current) {
            writer.confirm(end).await?;
            self.failing_since.set(None);
            if !self.args.follow && !self.needs_full.get() {
                let text = format!("the backup is up to date at revision {}", end.revision);
                self.print(text, "unchanged", end, 0, 0)?;
            }
            return Ok(());
        }
        let mut timeline = Vec::new();
        for sample in self.source.timeline(start, end).await? {
            feed.copy_through(writer, sample.revision).await?;
            let is_long = writer.chunks.len() >= CHUNKS_PER_INCREMENT;
            if sample == end || (is_long && feed.revision == sample.revision) {
                let mut manifest = writer.manifest(kind, sample, metadata.clone());
                manifest.timeline = std::mem::take(&mut timeline);
                self.commit(writer, manifest).await?;
                self.source.hold(writer.latest.id, sample.revision).await?;
            } else {
                timeline.push(sample);
            }
        }
        Ok(())
    }

    async fn commit(&self, writer: &mut Writer, manifest: Manifest) -> CliResult {
        let manifest = writer.commit(manifest).await?;
        self.failing_since.set(None);
        if manifest.kind == Kind::Full {
            self.needs_full.set(false);
        }
        let (kind, rows, bytes) = (
            manifest.kind.name(),
            manifest.rows(),
            manifest.stored_bytes(),
        );
        let (revision, size) = (manifest.end.revision, output::bytes(bytes));
        let text = format!("{kind} backup at revision {revision}: {rows} rows, {size}");
        self.print(text, kind, manifest.end, rows, bytes)
    }

    fn print(&self, text: String, kind: &str, end: Position, rows: u64, bytes: u64) -> CliResult {
        match self.args.output {
            OutputFormat::Table => output::line(text),
            OutputFormat::Json => output::json_line(&serde_json::json!({
                "kind": kind,
                "revision": end.revision.to_string(),
                "time": super::format_time(end.time_ms),
                "rows": rows,
                "bytes": bytes,
            })),
        }
    }
}

/// A watch of all keys, which is copied to a writer in whole revisions.
struct ChangeFeed {
    watch: Peekable<WatchStream>,
    /// Exactly the changes up to this revision have been copied.
    revision: u64,
    idle_timeout: Duration,
    progress: Option<Progress>,
}

impl ChangeFeed {
    async fn copy_through(&mut self, writer: &mut Writer, revision: u64) -> Result<(), ReadError> {
        while self.revision < revision {
            match timeout(self.idle_timeout, Pin::new(&mut self.watch).peek()).await {
                Ok(Some(Ok(next))) if next.revision > revision => self.revision = revision,
                Ok(_) => {
                    let next = self.watch.try_next().await?;
                    self.copy(writer, next).await?;
                }
                Err(_) => return Err(self.stalled()),
            }
        }
        Ok(())
    }

    async fn copy_until(&mut self, writer: &mut Writer, end: impl Future) -> Result<(), ReadError> {
        let mut end = pin!(end);
        loop {
            tokio::select! {
                biased;
                _ = &mut end => return Ok(()),
                next = self.watch.try_next() => self.copy(writer, next?).await?,
            }
        }
    }

    async fn copy(
        &mut self,
        writer: &mut Writer,
        next: Option<WatchResponse>,
    ) -> Result<(), ReadError> {
        let WatchResponse { revision, changes } = next.ok_or_else(|| self.stalled())?;
        for change in changes {
            let entry = match change.kind {
                ChangeKind::Put(record) => Entry::put(change.key, record),
                ChangeKind::Deleted | ChangeKind::Expired => Entry::delete(change.key, revision),
            };
            if let Some(progress) = &mut self.progress {
                progress.advance(1, entry.size() as u64).await;
            }
            writer.push(entry).await?;
        }
        self.revision = self.revision.max(revision);
        Ok(())
    }

    fn stalled(&self) -> ReadError {
        let message = format!(
            "cannot read the changes after revision {}: check `holdfast status` for unavailable \
             ranges",
            self.revision
        );
        CliError::new(ExitKind::Unavailable, message).into()
    }
}

/// Converts an error from creating a history hold. `compacted` is transient here: an explicit
/// compaction can pass even a revision that was just read, and the retry uses a newer one.
fn hold_error(error: holdfast_client::Error) -> CliError {
    match error.is_compacted() {
        true => CliError::new(ExitKind::Unavailable, error),
        false => error.into(),
    }
}

fn interrupted() -> CliError {
    CliError::new(
        ExitKind::Other,
        "interrupted: run the command again to resume",
    )
}
