//! The cluster that is being backed up: its position, its metadata and the backup's history hold.
//!
//! A *position* is a revision and a time by which the cluster had reached it. The *history hold*
//! keeps the cluster from compacting the revisions that the backup still needs.
//!
//! This module also detects a rollback of the cluster's disks to older copies, after which
//! revisions are reused for different writes. A *mark* identifies an entry in the sequencer's log,
//! and the cluster can tell whether its log still includes it. Each manifest has an *origin*: a
//! mark that was committed after its entries were read, and the incarnations (process runs) of some
//! stores. See `docs/internals/disk-rollback.md`.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use holdfast_client::admin::backup::BackupStatus;
use holdfast_client::{Continuity, Lease};
use holdfast_common::proto::sequencer::skip_revisions;
use holdfast_common::text::rfc3339::format_ms;
use holdfast_common::types::revision::Revision;
use serde_json::json;
use xxhash_rust::xxh3::xxh3_64;

use super::connection::Cluster;
use crate::error::{Error, Result};
use crate::format::{DataFile, Kind, Manifest, Metadata, Origin, Position, SavedLease};
use crate::writer::Writer;

/// Resolution in milliseconds of a manifest's timeline, which maps times to revisions for a restore
/// to a time. It adds to the inaccuracy of the cluster's own index of times.
const TIMELINE_STEP_MS: u64 = 100;

/// Maximum number of timeline lookups in flight. Each second with writes needs 10 to 20 of them. If
/// they were sent one at a time, a continuous backup would never catch up once each took 100 ms.
const CONCURRENT_LOOKUPS: usize = 32;

/// Average number of leases in a file. A hash of the ID selects the lease that ends a file, so a
/// grant or a revocation leaves the other files unchanged.
const LEASES_PER_FILE: u64 = 4_096;

/// Timeout of a request that the backup can proceed without.
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of stores in an [`Origin`].
const MAX_ORIGIN_STORES: usize = 32;

/// Timeout for listing the stores. It delays each increment while the placement driver is down.
const STORES_TIMEOUT: Duration = Duration::from_millis(500);

/// The relation of the cluster's data to that of a manifest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lineage {
    /// The cluster has all saved writes.
    Intact,
    /// The cluster has the saved mark, but the saved stores may all have restarted. A range may
    /// therefore have been rolled back unnoticed.
    Unverified,
    /// No increment may follow, for this reason.
    Broken(&'static str),
}

pub(super) struct Source<'a> {
    cluster: &'a Cluster,
    /// The cluster ID.
    pub(super) id: String,
    hold_ttl: Duration,
    /// The ID and the revision of the hold.
    held: Cell<Option<(u64, u64)>>,
    /// A mark that precedes all reads whose results are not saved yet.
    start_mark: RefCell<String>,
}

impl<'a> Source<'a> {
    /// Connects to a router and to the placement driver of the same cluster.
    pub(super) async fn connect(cluster: &'a Cluster, hold_ttl: Duration) -> Result<Self> {
        Ok(Self {
            cluster,
            id: cluster.id().await?,
            hold_ttl,
            held: Cell::new(None),
            start_mark: RefCell::default(),
        })
    }

    /// Returns the current position. Fails if another cluster has taken over the address.
    pub(super) async fn position(&self) -> Result<Position> {
        let status = self.cluster.client.status().await?;
        if status.cluster != self.id {
            return Err(Error::PreconditionFailed(format!(
                "the router now belongs to cluster {}, not to cluster {}",
                status.cluster, self.id
            )));
        }
        Ok(Position {
            revision: status.revision,
            time_ms: status.time_ms,
        })
    }

    /// Takes the mark that `confirm_reads` checks after the reads that follow. Returns whether the
    /// cluster still has the writes of the `previous` manifest.
    pub(super) async fn begin_reads(&self, previous: Option<&Manifest>) -> Result<Lineage> {
        let origin = previous.and_then(|previous| previous.origin.as_ref());
        let saved_mark = origin.map(|origin| origin.mark.as_str());
        let (mark, continuity) = self.cluster.client.mark(saved_mark).await?;
        self.start_mark.replace(mark);
        // The mark must not come from another cluster at the same address.
        self.position().await?;

        Ok(match (continuity, previous.zip(origin)) {
            // The sequencer has had one leader since the saved mark, which rules out a rollback.
            (Continuity::Uninterrupted, _) => Lineage::Intact,
            // The log has the saved mark, but a range can still have lost writes. A store that has
            // run since the manifest would have detected that, and the rolled-back store would have
            // been rebuilt or have discarded the history. So one such store is enough.
            (Continuity::Extends, Some((_, origin))) => {
                let running = self.store_incarnations().await;
                if running.iter().any(|store| origin.stores.contains(store)) {
                    Lineage::Intact
                } else {
                    Lineage::Unverified
                }
            }
            (Continuity::RolledBack, Some((previous, _))) => self.on_rollback(previous).await?,
            _ => Lineage::Broken("the cluster cannot rule out a rollback"),
        })
    }

    /// Discards the history of a cluster that has lost writes of `saved`. A watch could otherwise
    /// resume, and its client would keep those writes.
    pub(super) async fn on_rollback(&self, saved: &Manifest) -> Result<Lineage> {
        // Only the first half of each generation (block) of revisions is a valid target. Skipping 0
        // revisions moves one in the second half to the next generation.
        let target = skip_revisions(Revision(saved.end.revision), 0);
        self.cluster.client.discard_history(target.0).await?;
        Ok(Lineage::Broken("the cluster was rolled back"))
    }

    /// Returns the incarnations of some stores. Returns none if the placement driver is
    /// unavailable, which at worst causes an unnecessary comparison or scan of all keys.
    async fn store_incarnations(&self) -> Vec<String> {
        let stores = self
            .cluster
            .admin
            .with_timeout(STORES_TIMEOUT)
            .stores()
            .await;
        let incarnations = stores.into_iter().flatten().filter_map(|it| it.incarnation);
        incarnations.take(MAX_ORIGIN_STORES).collect()
    }

    /// Returns the origin to save with the results of the reads so far.
    ///
    /// Scans and watches reconnect without reporting it, so the cluster may have been rolled back
    /// during the reads. Such a rollback can keep `start_mark` but lose writes that the reads have
    /// returned. Only an unchanged sequencer leader rules that out, so this fails if it has
    /// changed.
    pub(super) async fn confirm_reads(&self) -> Result<Origin> {
        let stores = self.store_incarnations().await;
        let start = self.start_mark.borrow().clone();
        match self.cluster.client.mark(Some(&start)).await? {
            (mark, Continuity::Uninterrupted) => Ok(Origin { mark, stores }),
            _ => Err(Error::TimelineChanged),
        }
    }

    /// Returns the positions in the cluster's time index after `start`, followed by `end`.
    pub(super) async fn timeline(&self, start: Position, end: Position) -> Result<Vec<Position>> {
        let revision_at =
            async |time_ms| match self.cluster.client.revision_at(&format_ms(time_ms)).await {
                // Too low a revision is safe: a restore to this time still includes no later write.
                Err(error) if error.is_compacted() || error.is_future_revision() => Ok(0),
                result => result.map_err(Error::from),
            };
        bisect(start, end, revision_at).await
    }

    /// Saves the metadata for the next manifest. With `allow_stale`, reuses the previous manifest's
    /// configuration while the placement driver is unavailable.
    pub(super) async fn write_metadata(
        &self,
        writer: &Writer,
        kind: Kind,
        allow_stale: bool,
    ) -> Result<Metadata> {
        let leases = self.leases(writer, kind).await?;
        let previous = writer.predecessor(kind).filter(|_| allow_stale);
        let timeout = previous.map_or(self.cluster.timeout, |_| OPTIONAL_TIMEOUT);

        // Save the document as it is, including any fields that this version does not know.
        let admin = self.cluster.admin.with_timeout(timeout);
        let config = match (
            admin.get::<serde_json::Value>("/v1/backup/config").await,
            previous,
        ) {
            (Err(error), Some(previous)) if error.is_transient() => {
                self.cluster.note(format!(
                    "warning: keeping the previous settings and tokens: {error}"
                ));
                previous.metadata.config
            }
            (config, _) => writer.write_documents(kind, &[config?.to_string()]).await?,
        };
        Ok(Metadata { config, leases })
    }

    /// Saves all leases, and returns their files.
    async fn leases(&self, writer: &Writer, kind: Kind) -> Result<Vec<DataFile>> {
        let mut files = Vec::new();
        let mut leases = Vec::new();
        let mut listed = pin!(self.cluster.client.leases());
        while let Some(Lease { id, ttl, owner, .. }) = listed.try_next().await? {
            let lease = SavedLease {
                id: id.to_string(),
                owner,
                ttl,
            };
            leases.push(json!(lease).to_string());
            if xxh3_64(&id.to_le_bytes()).is_multiple_of(LEASES_PER_FILE) {
                files.push(
                    writer
                        .write_documents(kind, &std::mem::take(&mut leases))
                        .await?,
                );
            }
        }
        if !leases.is_empty() {
            files.push(writer.write_documents(kind, &leases).await?);
        }
        Ok(files)
    }

    /// Creates the hold, or moves it to `revision`.
    pub(super) async fn hold(&self, id: u64, revision: u64) -> Result<(), holdfast_client::Error> {
        self.cluster
            .client
            .hold_history(id, revision, self.hold_ttl.as_secs())
            .await?;
        self.held.set(Some((id, revision)));
        Ok(())
    }

    /// Renews the hold periodically.
    pub(super) async fn renew_hold(&self) -> Infallible {
        loop {
            tokio::time::sleep(self.hold_ttl / 10).await;
            if let Some((id, revision)) = self.held.get() {
                // If the hold lapses, the read that needed it fails.
                let _ = self
                    .cluster
                    .client
                    .hold_history(id, revision, self.hold_ttl.as_secs())
                    .await;
            }
        }
    }

    pub(super) async fn release_hold(&self) {
        if let Some((id, _)) = self.held.take()
            && let Err(error) = self.cluster.client.release_history(id).await
        {
            self.cluster.note(format!(
                "warning: cannot release the history hold; it will expire: {error}"
            ));
        }
    }

    /// Reports the backup's position to the placement driver, which derives the backup age from it.
    pub(super) async fn report(&self, end: Position, is_continuous: bool) {
        let report = BackupStatus {
            revision: end.revision.to_string(),
            time_ms: end.time_ms,
            continuous: is_continuous,
        };
        let admin = self.cluster.admin.with_timeout(OPTIONAL_TIMEOUT);
        if let Err(error) = admin.report_backup(&report).await {
            self.cluster.note(format!(
                "warning: cannot update the cluster's backup age: {error}"
            ));
        }
    }
}

/// Finds the times between `start` and `end` at which `revision_at` increases, and appends `end`.
///
/// Each round halves all intervals in which the revision has advanced, down to `TIMELINE_STEP_MS`.
pub(crate) async fn bisect(
    start: Position,
    end: Position,
    revision_at: impl AsyncFn(u64) -> Result<u64>,
) -> Result<Vec<Position>> {
    let has_advanced = |pair: &&[Position]| pair[1].revision > pair[0].revision;
    let is_long =
        |pair: &&[Position]| pair[1].time_ms.saturating_sub(pair[0].time_ms) > TIMELINE_STEP_MS;
    let find_middle = async |pair: &[Position]| {
        let time_ms = pair[0].time_ms.midpoint(pair[1].time_ms);
        let revision = revision_at(time_ms).await?;
        let revision = revision.clamp(pair[0].revision, pair[1].revision);
        Ok::<_, Error>(Position { revision, time_ms })
    };

    let mut samples = vec![start, end];
    loop {
        let intervals = samples.windows(2).filter(has_advanced).filter(is_long);
        let lookups = stream::iter(intervals.map(&find_middle)).buffered(CONCURRENT_LOOKUPS);
        let middles: Vec<Position> = lookups.try_collect().await?;
        if middles.is_empty() {
            break;
        }
        samples.extend(middles);
        samples.sort_by_key(|sample| sample.time_ms);
    }

    samples.pop();
    let increases = samples.windows(2).filter(has_advanced).map(|pair| pair[1]);
    Ok(increases.chain([end]).collect())
}
