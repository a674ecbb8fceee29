//! `holdfast kv import --from-etcd`: copies a running etcd cluster and follows its changes.
//! `docs/operations/migrate-from-etcd.md` describes the procedure.
//!
//! The *source* is etcd and the *target* is Holdfast. A *pass* makes the target equal to one
//! revision of the source. With `--follow`, it then applies the events of a watch until the
//! *cutover*: the user presses Ctrl-C, and the pass catches up with the source's current revision.
//! A pass ends by reading both sides again and comparing them.
//!
//! If the source compacts a revision that is still needed, or a lease ends too early on the target,
//! another pass starts. It writes only the keys that differ.
//!
//! Users and roles have no watch, so they are copied before the first pass and after the last.
//!
//! A copied key gets a new revision. Applications use revisions as fencing tokens, so these must
//! keep increasing across the cutover. The import therefore *advances* the target's revision beyond
//! the source's before it writes.

mod access;
mod accounts;
mod connection;
mod leases;
mod queues;
mod source;
mod writes;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures::{Stream, StreamExt, TryStreamExt};
use holdfast_client::{Client, Record, Scan, ScanItem};
use holdfast_common::text::escape;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_BATCH_OPS;
use holdfast_grpc::mvccpb::{Event, KeyValue};
use indicatif::ProgressBar;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::access::Access;
use self::leases::Leases;
use self::queues::Queues;
use self::source::{Page, Source};
use self::writes::{LeasedKey, Write};
use crate::args::ConnectionArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;
use crate::signals::StopSignals;

/// Distance by which the target's revision is advanced beyond the source's, so that few changes
/// need another advance.
const REVISION_HEADROOM: u64 = 1_000_000;

/// Maximum number of consecutive failed passes. The count resets once a pass has followed the
/// source for [`STABLE_AFTER`].
const MAX_PASSES: u32 = 5;
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// Time without events after which the import checks for a cutover.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum number of watch responses that are applied together.
const RESPONSES_PER_STEP: usize = 1_024;

/// Interval at which the leases are compared with the source's.
const LEASE_INTERVAL: Duration = Duration::from_secs(2);

/// Number of differing keys after which the comparison stops.
const MAX_DIFFERENCES: usize = 10;

#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Import from etcd")]
pub(super) struct EtcdArgs {
    /// Copy keys, leases, users and roles from this etcd client URL; requires an admin of Holdfast
    #[arg(long, value_name = "URL")]
    from_etcd: Option<String>,
    /// After the copy, apply changes until Ctrl-C, then catch up and exit
    #[arg(long)]
    follow: bool,
    /// Delete the Holdfast keys (within --prefix) that etcd does not have
    #[arg(long)]
    prune: bool,
    /// Do not copy or compare users and roles
    #[arg(long)]
    skip_users: bool,
    /// CA certificate (PEM) used to verify etcd; required for https
    #[arg(long, value_name = "FILE")]
    etcd_ca: Option<PathBuf>,
    /// Client certificate for etcd (PEM)
    #[arg(long, value_name = "FILE", requires_all = ["etcd_key", "etcd_ca"])]
    etcd_cert: Option<PathBuf>,
    /// Private key of the client certificate for etcd (PEM)
    #[arg(long, value_name = "FILE", requires = "etcd_cert")]
    etcd_key: Option<PathBuf>,
    /// etcd user; the password is read from the variable ETCDCTL_PASSWORD
    #[arg(long, value_name = "NAME")]
    etcd_user: Option<String>,
}

/// The reason that a pass ended early.
enum PassError {
    /// The source has compacted a revision that the pass needs.
    Compacted,
    /// A lease has ended on the target, with its keys, but not at the source.
    LeaseLost,
    /// Another pass would not help.
    Fatal(CliError),
}

type PassResult<T = ()> = Result<T, PassError>;

impl From<CliError> for PassError {
    fn from(error: CliError) -> Self {
        Self::Fatal(error)
    }
}

impl From<holdfast_client::Error> for PassError {
    fn from(error: holdfast_client::Error) -> Self {
        if error.is_lease_not_found() {
            Self::LeaseLost
        } else {
            Self::Fatal(error.into())
        }
    }
}

/// A revision of the source, and the number of selected keys at that revision.
#[derive(Clone, Copy, Default)]
struct Position {
    revision: i64,
    keys: i64,
}

/// State of a running import.
struct Import<'a> {
    source: &'a Source,
    target: &'a Client,
    leases: Leases<'a>,
    /// `None` with `--skip-users`.
    access: Option<Access<'a>>,
    /// The creation order of the leased keys that form etcd's locks and elections.
    queues: Queues,
    /// True if keys that the source does not have may be deleted.
    prune: bool,
    /// With `--follow`, cancelled to start the cutover.
    cutover: Option<CancellationToken>,
    /// The target's revision exceeds this one. It is 0 until the import changes the target.
    advanced_to: u64,
    /// Number of passes since the import last followed the source for [`STABLE_AFTER`].
    passes: u32,
    progress: ProgressBar,
}

/// Imports the keys with `prefix`.
pub(super) async fn run(
    args: EtcdArgs,
    prefix: &[u8],
    target: Client,
    conn: &ConnectionArgs,
) -> CliResult {
    let span = Span::prefix(prefix.to_vec());
    let source = Source::new(&args, span, conn.timeout)?;
    let existing = target.scan(Scan::prefix(prefix.to_vec()).keys_only().limit(1));
    let is_empty = pin!(existing).try_next().await?.is_none();

    // A wrong etcd credential must fail before anything is written.
    if let Err(PassError::Fatal(error)) = source.revision().await {
        return Err(error);
    }
    let mut access =
        Some(Access::connect(&source, &args, conn).await?).filter(|_| !args.skip_users);
    if let Some(access) = &mut access {
        access.copy().await?;
    }

    let cutover = CancellationToken::new();
    let mut import = Import {
        source: &source,
        target: &target,
        // Without a prefix, copy all leases, including those that have no key.
        leases: Leases::new(&source, &target, prefix.is_empty()),
        access,
        queues: Queues::default(),
        // If the target starts empty, every key that the import could delete is one of its own.
        prune: args.prune || is_empty,
        cutover: args.follow.then(|| cutover.clone()),
        advanced_to: 0,
        passes: 0,
        progress: ProgressBar::new_spinner().with_style(super::import::spinner_style()),
    };

    let mut signals = StopSignals::install()?;
    let progress = import.progress.clone();
    let interrupted = async {
        if args.follow {
            signals.next().await;
            progress.suspend(|| output::note("catching up; press Ctrl-C again to abort"));
            cutover.cancel();
        }
        signals.next().await;
    };
    let result = tokio::select! {
        result = import.run() => result,
        () = interrupted => Err(CliError::new(ExitKind::OutcomeUnknown, "interrupted")),
    };

    progress.finish_and_clear();
    match result {
        Ok(Position { revision, keys }) => {
            let leases = import.leases.count();
            output::note(format!(
                "imported {keys} keys and {leases} leases as of etcd revision {revision}"
            ));
            output::note(match import.access.map(|access| access.copied) {
                Some(copied) => format!(
                    "compared both sides: the keys, values, leases, {} users and {} roles match",
                    copied.users.len(),
                    copied.roles.len()
                ),
                None => "compared both sides: the keys, values and leases match".to_owned(),
            });
            Ok(())
        }
        Err(error) if import.advanced_to == 0 => Err(error),
        Err(error) => {
            // The import has changed the target, but the exit code for `Unavailable` promises that
            // nothing was applied.
            let kind = match error.kind() {
                ExitKind::Unavailable => ExitKind::OutcomeUnknown,
                kind => kind,
            };
            let advice = "fix the cause, then rerun it with --prune to delete outdated keys";
            Err(CliError::new(
                kind,
                format!("the import is incomplete: {error}; {advice}"),
            ))
        }
    }
}

impl Import<'_> {
    async fn run(&mut self) -> CliResult<Position> {
        loop {
            let reason = match self.pass().await {
                Ok(position) => return Ok(position),
                Err(PassError::Fatal(error)) => return Err(error),
                Err(PassError::Compacted) => "etcd has compacted a revision that the import needs",
                Err(PassError::LeaseLost) => "a lease has ended in Holdfast but not in etcd",
            };
            self.passes += 1;
            // A new pass skips events, including deletes, so it is correct only if it may prune
            // keys.
            if !self.prune || self.passes >= MAX_PASSES {
                return Err(CliError::new(ExitKind::PreconditionFailed, reason));
            }
            self.note(format!("{reason}; comparing all keys again"));
            self.leases.forget_ended().await?;
        }
    }

    async fn pass(&mut self) -> PassResult<Position> {
        let revision = self.source.revision().await?;
        self.advance(revision).await?;
        let mut position = self.copy(revision).await?;
        if let Some(cutover) = self.cutover.clone() {
            self.note(format!(
                "copied {} keys at etcd revision {revision}; following changes, press Ctrl-C to \
                 cut over",
                position.keys
            ));
            position = self.follow(position, &cutover).await?;
        }

        self.progress.set_message("comparing both sides");
        let mut differences = self.compare_keys(position.revision).await?;
        if let Some(access) = &mut self.access {
            differences.extend(access.copy().await?);
        }

        // Check that the source has stopped changing. After a cutover, a later change means that an
        // application still writes to etcd.
        let pages = |revision, keys_only| self.source.pages(revision, keys_only);
        if has_changes_after(position, self.source.revision().await?, pages).await? {
            let late = format!(
                "changes that were made in etcd after revision {}",
                position.revision
            );
            match self.cutover {
                Some(_) => differences.push(late),
                None => self.note(format!("warning: the copy lacks {late}; see --follow")),
            }
        }

        // This compares the leases. It comes last, because it restarts their TTLs.
        self.leases.finish().await?;
        self.advance(self.source.revision().await?).await?;
        if !differences.is_empty() {
            let message = format!("etcd and Holdfast differ in {}", differences.join(", "));
            return Err(CliError::new(ExitKind::PreconditionFailed, message).into());
        }
        Ok(position)
    }

    /// Names the first keys whose value or lease differs from the source's at `revision`.
    async fn compare_keys(&self, revision: i64) -> PassResult<Vec<String>> {
        let mut keys = Vec::new();
        let mut pages = pin!(self.source.pages(revision, false));
        while keys.len() < MAX_DIFFERENCES
            && let Some(Page { span, kvs }) = pages.try_next().await?
        {
            let mut missing = BTreeMap::from_iter(kvs.iter().map(|kv| (kv.key.clone(), kv)));
            let mut copies = pin!(self.target.scan(span));
            while keys.len() < MAX_DIFFERENCES
                && let Some(ScanItem { key, record }) = copies.try_next().await?
            {
                // A key that only the target has is a difference if it should have been pruned.
                if missing
                    .remove(&key)
                    .map_or(self.prune, |kv| !is_copy(&record, kv))
                {
                    keys.push(key);
                }
            }
            keys.extend(missing.into_keys().take(MAX_DIFFERENCES - keys.len()));
        }
        let describe = |key: &Bytes| format!("key {:.200}", escape::field(key));
        Ok(keys.iter().map(describe).collect())
    }

    /// Ensures that later writes to the target get revisions above the source's `revision`.
    async fn advance(&mut self, revision: i64) -> PassResult {
        if revision.unsigned_abs() >= self.advanced_to {
            let goal = revision.unsigned_abs() + REVISION_HEADROOM;
            self.target.advance_revision(goal).await?;
            // If the first advance of the target has moved the source too, both are one cluster.
            if self.advanced_to == 0 && self.source.revision().await?.unsigned_abs() > goal {
                return Err(
                    CliError::usage("--from-etcd and --router are the same cluster").into(),
                );
            }
            self.advanced_to = goal;
        }
        Ok(())
    }

    /// Makes the target equal to the source at `revision`.
    async fn copy(&mut self, revision: i64) -> PassResult<Position> {
        let mut keys = 0;
        let mut extra_keys = 0u64;
        let mut leased = Vec::new();
        let mut pages = pin!(self.source.pages(revision, false));
        while let Some(Page { span, kvs }) = pages.try_next().await? {
            keys += kvs.len() as i64;
            self.leases.copy(kvs.iter().map(|kv| kv.lease)).await?;

            // Each entry has the source's record, the key's create revision on the target (0 if
            // absent), and a flag that is true if the target is up to date.
            let mut rows: BTreeMap<_, _> = kvs
                .into_iter()
                .map(|kv| (kv.key.clone(), (kv, 0, false)))
                .collect();
            let mut batch = Vec::new();
            let mut existing = pin!(self.target.scan(span));
            while let Some(ScanItem { key, record }) = existing.try_next().await? {
                match rows.get_mut(&key) {
                    Some((kv, created, is_current)) => {
                        *created = record.create_revision;
                        *is_current = is_copy(&record, kv);
                    }
                    None if self.prune => batch.push(Write::delete(key)),
                    None => extra_keys += 1,
                }
                if batch.len() == MAX_BATCH_OPS {
                    writes::send_batches(self.target, &std::mem::take(&mut batch)).await?;
                }
            }

            for (kv, created, is_current) in rows.into_values() {
                if kv.lease != 0 {
                    leased.push(LeasedKey {
                        write: Write::put(&kv),
                        source_created: kv.create_revision.unsigned_abs(),
                        created,
                        is_current,
                    });
                } else if !is_current {
                    batch.push(Write::put(&kv));
                }
            }
            writes::send_batches(self.target, &batch).await?;
            self.progress.set_position(keys.unsigned_abs());
        }

        self.queues = Queues::default();
        // Write the leased keys last, in rounds that keep the creation order of a lock's
        // contenders. Another order could give the lock a second holder.
        for round in writes::plan_rounds(leased, &mut self.queues) {
            writes::send_batches(self.target, &round).await?;
        }

        if extra_keys > 0 {
            self.note(format!(
                "warning: kept {extra_keys} keys that etcd does not have; --prune deletes them"
            ));
        }
        Ok(Position { revision, keys })
    }

    /// Applies changes until the target has reached the revision that is current at the cutover.
    async fn follow(
        &mut self,
        mut applied: Position,
        cutover: &CancellationToken,
    ) -> PassResult<Position> {
        let source = self.source;
        let open = async |revision| {
            PassResult::Ok(
                source
                    .watch(revision)
                    .await?
                    .ready_chunks(RESPONSES_PER_STEP),
            )
        };
        let mut watch = open(applied.revision).await?;
        let started = Instant::now();
        let mut leases_due = Instant::now();
        let mut goal = None;
        let mut last_put = None::<Position>;
        loop {
            // The cutover's `goal` is the revision that the source has when it starts. The watch
            // never reaches that revision if it changed no key under the prefix. So once the watch
            // is idle, `last_put` gives a second way to detect the end (see `find_last_put`).
            if goal.is_none() && cutover.is_cancelled() {
                goal = Some(self.source.revision().await?);
            }
            if let Some(goal) = goal
                && (applied.revision >= goal
                    || last_put.is_some_and(|last| {
                        applied.revision >= last.revision && applied.keys == last.keys
                    }))
            {
                applied.revision = applied.revision.max(goal);
                return Ok(applied);
            }

            if started.elapsed() >= STABLE_AFTER {
                self.passes = 0;
            }
            if Instant::now() >= leases_due {
                self.leases.reconcile().await?;
                let current = self.source.revision().await?;
                self.advance(current).await?;
                self.progress.set_position(applied.keys.unsigned_abs());
                self.progress.set_message(format!(
                    "at etcd revision {} of {current}",
                    applied.revision
                ));
                leases_due = Instant::now() + LEASE_INTERVAL;
            }

            match (timeout(IDLE_INTERVAL, watch.next()).await, goal) {
                (Ok(Some(responses)), _) => {
                    let mut events = Vec::new();
                    for response in responses {
                        events.extend(response?);
                    }
                    self.apply(events, &mut applied).await?;
                }
                (Ok(None), _) => {
                    self.note("the watch on etcd was interrupted; reconnecting".to_owned());
                    sleep(IDLE_INTERVAL).await;
                    watch = open(applied.revision).await?;
                }
                (Err(_), Some(goal)) if last_put.is_none() => {
                    last_put = Some(find_last_put(self.source.pages(goal, true)).await?)
                }
                (Err(_), _) => {}
            }
        }
    }

    /// Applies the events of whole revisions.
    async fn apply(&mut self, events: Vec<Event>, applied: &mut Position) -> PassResult {
        let kvs = events.iter().filter_map(|event| event.kv.as_ref());
        self.leases.copy(kvs.map(|kv| kv.lease)).await?;

        let groups = writes::group(&events, &mut self.queues);
        // One revision can have millions of events.
        drop(events);
        for group in groups {
            self.advance(group.revision).await?;
            let writes: Vec<_> = group.writes.into_values().collect();
            // A revision that is too large for a transaction may still fit one range delete. That
            // needs `prune`, because the span could otherwise have keys that the import must keep.
            let is_applied = writes::send_atomically(self.target, &writes).await?
                || (self.prune && writes::send_as_range_delete(self.target, &writes).await?);
            if !is_applied {
                self.note(format!(
                    "warning: etcd revision {} is too large to apply atomically",
                    group.revision
                ));
                writes::send_batches(self.target, &writes).await?;
            }
            applied.revision = group.revision;
            applied.keys += group.added_keys;
        }
        Ok(())
    }

    fn note(&self, text: String) {
        self.progress.suspend(|| output::note(text));
    }
}

/// Returns true if `record` has the value and the lease of `kv`, and a higher revision.
fn is_copy(record: &Record, kv: &KeyValue) -> bool {
    record.value == kv.value
        && record.lease.unwrap_or(0) == kv.lease.cast_unsigned()
        && record.expires_ms.is_none()
        && record.revision > kv.mod_revision.unsigned_abs()
}

/// Returns true if the source has changed since `position`. Deletes of leased keys do not
/// count, because the leases of stopped applications expire. `pages` is [`Source::pages`].
async fn has_changes_after<S: Stream<Item = PassResult<Page>>>(
    position: Position,
    current: i64,
    pages: impl Fn(i64, bool) -> S,
) -> PassResult<bool> {
    if current == position.revision {
        return Ok(false);
    }
    let count_unleased = |revision| {
        pages(revision, false).try_fold(0, |count, page| async move {
            Ok(count + page.kvs.iter().filter(|kv| kv.lease == 0).count())
        })
    };
    let last = find_last_put(pages(current, true)).await?;
    Ok(last.revision > position.revision
        || (last.keys != position.keys
            && count_unleased(current).await? != count_unleased(position.revision).await?))
}

/// Returns the highest mod revision and the number of keys in `pages`. The target equals the
/// source once it has applied that mod revision and has as many keys.
///
/// This detects the end of a cutover whose revision has no event under the prefix. A progress
/// request cannot, because older etcd versions send the response ahead of pending events.
async fn find_last_put(pages: impl Stream<Item = PassResult<Page>>) -> PassResult<Position> {
    let mut last = Position::default();
    let mut pages = pin!(pages);
    while let Some(page) = pages.try_next().await? {
        for kv in page.kvs {
            last.revision = last.revision.max(kv.mod_revision);
            last.keys += 1;
        }
    }
    Ok(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_write_after_the_cutover_is_detected_except_lease_expiry() {
        // Each key is a mod revision and a lease.
        let copied = [(4, 0), (5, 7)];
        let position = Position {
            revision: 5,
            keys: 2,
        };
        for (change, current, is_detected) in [
            ("put outside the prefix", &copied[..], false),
            ("lease expiry", &[(4, 0)], false),
            ("overwrite", &[(6, 0), (5, 7)], true),
            ("leased put", &[(4, 0), (5, 7), (6, 7)], true),
            ("delete", &[(5, 7)], true),
        ] {
            let pages = |revision, _| {
                let keys = if revision == 5 { &copied } else { current };
                futures::stream::iter(keys).map(|&(mod_revision, lease)| {
                    let kv = KeyValue {
                        mod_revision,
                        lease,
                        ..KeyValue::default()
                    };
                    let span = Scan::all();
                    let kvs = vec![kv];
                    Ok(Page { span, kvs })
                })
            };
            let result = has_changes_after(position, 6, pages).await;
            assert_eq!(result.ok(), Some(is_detected), "{change}");
        }
    }
}
