//! Finds the restorable revisions and the damaged files of a location.
//!
//! A *location* holds the backups of one cluster, and each backup has a numbered *manifest* that
//! names its data files. A full or differential backup comes from a scan, and makes one revision
//! restorable. An incremental one makes every revision since the previous manifest restorable. Each
//! backup other than a full one needs all manifests back to the last full backup.

use futures::{StreamExt, stream};

use crate::catalog::Catalog;
use crate::error::{Error, Result};
use crate::format::{Kind, Manifest, OLDEST, Position, damaged, manifest_name};
use crate::progress::{Observer, Progress};
use crate::scope::Scope;
use crate::storage::CONCURRENT_READS;

/// Restorable revisions: that of one full or differential backup, or those of consecutive
/// incremental backups.
pub struct Interval {
    /// The kind of the manifests.
    pub kind: Kind,
    /// The first revision (inclusive).
    pub from_revision: u64,
    /// The last revision (inclusive), and its time.
    pub end: Position,
    /// Number of manifests.
    pub manifests: u64,
    /// Number of puts and deletes in the data files.
    pub rows: u64,
    /// Size of the data files.
    pub bytes: u64,
}

/// The restorable revisions and the damage of a location.
#[derive(Default)]
pub struct Report {
    /// ID of the cluster, or empty if no manifest is intact.
    pub cluster: String,
    /// The keys that the backups cover.
    pub scope: Scope,
    /// The restorable revisions, oldest first.
    pub intervals: Vec<Interval>,
    /// A message for each missing or damaged file.
    pub problems: Vec<String>,
    /// True if nothing was damaged since the start of the last full backup.
    is_restorable: bool,
}

impl Report {
    /// Checks all manifests and, if `read_data` is set, all data files.
    pub async fn collect(
        catalog: &Catalog,
        read_data: bool,
        observer: &dyn Observer,
    ) -> Result<Self> {
        let mut report = Self::default();
        let progress = Progress::new(observer.start_transfer("checking", 0), 0);
        report.record(catalog.require_latest())?;
        report.record(catalog.storage.read::<u64>(OLDEST).await)?;
        let mut previous = None::<Manifest>;
        let mut seen = catalog.first - 1;

        // Fetch each batch of manifests completely. Read-ahead requests would not be polled while
        // the data files are read, and could time out.
        for batch in catalog.present.chunks(256) {
            let manifests: Vec<_> = catalog.manifests(batch.iter().copied()).collect().await;
            for (&sequence, manifest) in batch.iter().zip(manifests) {
                report.record(check_no_gap(seen, sequence - 1))?;
                seen = sequence;
                let Some(manifest) = report.record(manifest)? else {
                    continue;
                };

                // A full backup needs no earlier file, so earlier damage does not affect it.
                report.is_restorable |= manifest.kind == Kind::Full;
                if let Some(previous) = previous.filter(|other| other.sequence + 1 == sequence) {
                    report.record(manifest.check_follows(&previous))?;
                }

                if read_data {
                    let mut files = stream::iter(manifest.own_files())
                        .map(|file| catalog.storage.read_checked(file))
                        .buffered(CONCURRENT_READS);
                    while let Some(contents) = files.next().await {
                        let contents = report.record(contents)?.unwrap_or_default();
                        progress.advance(0, contents.len() as u64).await;
                    }
                }

                progress.advance(manifest.rows(), 0).await;
                report.add(&manifest);
                previous = Some(manifest);
            }
        }

        report.record(check_no_gap(seen, catalog.last))?;
        Ok(report)
    }

    /// Records damage, and returns any other error.
    fn record<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error @ Error::Corrupt(_)) => {
                self.problems.push(error.to_string());
                self.is_restorable = false;
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Adds the revisions of an intact manifest, unless damage keeps them from being restored.
    fn add(&mut self, manifest: &Manifest) {
        self.cluster.clone_from(&manifest.cluster);
        self.scope.clone_from(&manifest.scope);
        if !self.is_restorable {
            return;
        }

        let kind = manifest.kind;
        let end = manifest.end;
        let rows = manifest.rows();
        let bytes = manifest.stored_bytes();
        let is_incremental = kind == Kind::Incremental;
        match self.intervals.last_mut() {
            Some(last) if is_incremental && last.kind == kind => {
                last.end = end;
                last.manifests += 1;
                last.rows += rows;
                last.bytes += bytes;
            }
            _ => {
                let from_revision = if is_incremental { manifest.start } else { end }.revision;
                self.intervals.push(Interval {
                    kind,
                    from_revision,
                    end,
                    manifests: 1,
                    rows,
                    bytes,
                });
            }
        }
    }
}

/// Fails if the last manifest that was `seen` precedes the `expected` one.
fn check_no_gap(seen: u64, expected: u64) -> Result {
    if seen >= expected {
        return Ok(());
    }
    let reason = match expected - seen {
        1 => "missing".to_owned(),
        count => format!("the first of {count} consecutive missing manifests"),
    };
    Err(damaged(&manifest_name(seen + 1), reason))
}
