//! The manifests of a location, and the search for those that a restore needs.
//!
//! Damage affects only the restore points that need the damaged file. It never causes a restore to
//! an earlier point than the requested one.

use futures::{Stream, StreamExt, TryStreamExt, stream};

use super::format::{
    Base, Kind, LATEST, Latest, MANIFESTS, Manifest, OLDEST, Position, damaged, manifest_name,
};
use super::state::RestorePoint;
use super::storage::{Storage, no_backup};
use super::{format_time, precondition_failed};
use crate::exit::{CliError, CliResult, ExitKind};

/// Number of manifests to read ahead.
const READ_AHEAD: usize = 32;

/// The point to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    Latest,
    Revision(u64),
    /// Milliseconds since the Unix epoch.
    Time(u64),
}

impl Target {
    /// Returns true if `position` is at or before the target.
    pub(super) fn includes(self, position: Position) -> bool {
        match self {
            Self::Latest => true,
            Self::Revision(revision) => position.revision <= revision,
            Self::Time(time_ms) => position.time_ms <= time_ms,
        }
    }

    fn is_at(self, position: Position) -> bool {
        self == Self::Revision(position.revision) || self == Self::Time(position.time_ms)
    }

    /// Returns the position of a target between `start` and the end of the `next` manifest.
    fn locate(self, start: Position, next: &Manifest) -> CliResult<Position> {
        if next.kind != Kind::Incremental && next.end.revision != start.revision {
            let end = next.end;
            return Err(self.unrestorable(format!("has no history between {start} and {end}")));
        }
        let sample = next.timeline.iter().rfind(|sample| self.includes(**sample));
        let sample = sample.copied().unwrap_or(start);
        Ok(match self {
            Self::Revision(revision) => Position { revision, ..sample },
            _ => sample,
        })
    }

    fn unrestorable(self, reason: String) -> CliError {
        let target = match self {
            Self::Latest => "the latest revision".to_owned(),
            Self::Revision(revision) => format!("revision {revision}"),
            Self::Time(time_ms) => format_time(time_ms),
        };
        precondition_failed(format!("cannot restore {target}: the backup {reason}"))
    }
}

/// The manifests that a location had when it was opened.
#[derive(Clone)]
pub(super) struct Catalog {
    pub(super) storage: Storage,
    /// `None` if the file is missing or damaged.
    pub(super) latest: Option<Latest>,
    /// The first manifest that should exist.
    pub(super) first: u64,
    /// The last manifest that should exist, or 0.
    pub(super) last: u64,
    /// The manifests that do exist, in ascending order.
    pub(super) present: Vec<u64>,
}

impl Catalog {
    /// Opens a location that has at least one backup.
    pub(super) async fn open(url: &str) -> CliResult<Self> {
        let catalog = Self::load(Storage::open(url, false)?).await?;
        if catalog.last == 0 {
            return Err(no_backup());
        }
        Ok(catalog)
    }

    pub(super) async fn load(storage: Storage) -> CliResult<Self> {
        // Read LATEST before listing the manifests. The list then includes the manifest that LATEST
        // names, even while a backup is running.
        let latest: Option<Latest> = if_intact(storage.read(LATEST).await)?.flatten();
        let mut present = storage
            .list(MANIFESTS, |sequence, _, _| Some(sequence))
            .await?;
        let oldest = if_intact(storage.read::<u64>(OLDEST).await)?.flatten();
        let first = oldest.unwrap_or(1).max(1);
        present.retain(|sequence| *sequence >= first);
        present.sort_unstable();
        let named = latest.as_ref().map(|latest| latest.sequence);
        let last = present.last().copied().max(named).max(oldest).unwrap_or(0);
        Ok(Self {
            storage,
            latest,
            first,
            last,
            present,
        })
    }

    /// Returns the `LATEST` file, without which the end of the backup is unknown.
    pub(super) fn require_latest(&self) -> CliResult<&Latest> {
        let reason = "missing or corrupt: only an explicit revision or time can be restored, and \
            further backups need a new location";
        self.latest.as_ref().ok_or_else(|| damaged(LATEST, reason))
    }

    pub(super) async fn manifest(&self, sequence: u64) -> CliResult<Manifest> {
        let name = manifest_name(sequence);
        let manifest = self.storage.read::<Manifest>(&name).await?;
        let manifest = manifest.ok_or_else(|| damaged(&name, "missing"))?;
        if manifest.sequence != sequence
            || !(1..=sequence).contains(&manifest.base.sequence)
            || self
                .latest
                .as_ref()
                .is_some_and(|latest| latest.id != manifest.id)
        {
            return Err(damaged(&name, "renamed, or copied from another location"));
        }
        Ok(manifest)
    }

    pub(super) fn manifests(
        &self,
        sequences: impl Iterator<Item = u64>,
    ) -> impl Stream<Item = CliResult<Manifest>> {
        stream::iter(sequences)
            .map(|sequence| self.manifest(sequence))
            .buffered(READ_AHEAD)
    }

    /// Returns the full backups, newest first, and the newest known position. Reads one manifest
    /// for each full backup.
    pub(super) async fn bases(&self) -> CliResult<(Vec<Base>, Position)> {
        let mut bases: Vec<Base> = Vec::new();
        let mut newest = self
            .latest
            .as_ref()
            .map(|latest| latest.position)
            .unwrap_or_default();
        for &sequence in self.present.iter().rev() {
            if bases.last().is_none_or(|base| sequence < base.sequence)
                && let Some(manifest) = if_intact(self.manifest(sequence).await)?
            {
                newest.revision = newest.revision.max(manifest.end.revision);
                newest.time_ms = newest.time_ms.max(manifest.end.time_ms);
                bases.push(manifest.base);
            }
        }
        Ok((bases, newest))
    }

    /// Returns the restore point for `target`, after checking every file that it needs.
    pub(super) async fn resolve_verified(&self, target: Target) -> CliResult<RestorePoint> {
        let verified = async |catalog: &Self| {
            let point = catalog.resolve(target).await?;
            point.verify().await?;
            CliResult::Ok(point)
        };
        let error = match verified(self).await {
            Err(error) if error.kind() == ExitKind::Corrupt => error,
            result => return result,
        };
        // If the target is the revision of a damaged full backup, try the previous full backup and
        // its increments, which usually end at the same revision.
        let (bases, newest) = self.bases().await?;
        let mut older = self.clone();
        for base in bases.iter().filter(|base| target.is_at(base.position)) {
            older.last = base.sequence - 1;
            older.present.retain(|sequence| *sequence < base.sequence);
            if let Ok(point) = verified(&older).await
                && point.revision == base.position.revision
            {
                return Ok(RestorePoint { newest, ..point });
            }
        }
        Err(error)
    }

    /// Returns the restore point for `target`. Reads only manifests.
    pub(super) async fn resolve(&self, target: Target) -> CliResult<RestorePoint> {
        let (bases, newest) = self.bases().await?;
        let Some(base) = bases.iter().find(|base| target.includes(base.position)) else {
            let oldest = self.manifest(self.first).await?.end;
            return Err(target.unrestorable(format!("starts at {oldest}")));
        };
        let (mut earlier, mut last) = (Vec::new(), self.manifest(base.sequence).await?);
        let mut later = self.manifests(base.sequence + 1..=self.last);
        let position = loop {
            let next = later.try_next().await;
            // Tokens, settings and leases change without a new revision, so several manifests can
            // end at the target. Use the last one.
            let is_replaced = matches!(&next, Ok(Some(next)) if target.is_at(next.end));
            if target.is_at(last.end) && !is_replaced {
                if_intact(next)?;
                break last.end;
            }
            let Some(next) = next? else {
                self.require_latest()?;
                if target != Target::Latest && target.includes(newest) && !target.is_at(newest) {
                    return Err(target.unrestorable(format!("ends at {newest}")));
                }
                break last.end;
            };
            next.check_follows(&last)?;
            if !target.includes(next.end) {
                let position = target.locate(last.end, &next)?;
                if position.revision > last.end.revision {
                    earlier.push(std::mem::replace(&mut last, next));
                }
                break position;
            }
            earlier.push(std::mem::replace(&mut last, next));
        };
        Ok(RestorePoint {
            cluster: last.cluster.clone(),
            created_ms: last.created_ms,
            revision: position.revision,
            time_ms: position.time_ms,
            newest,
            storage: self.storage.clone(),
            earlier,
            last,
        })
    }
}

/// Maps damage to `None`, and keeps other errors.
pub(super) fn if_intact<T>(result: CliResult<T>) -> CliResult<Option<T>> {
    match result {
        Err(error) if error.kind() == ExitKind::Corrupt => Ok(None),
        result => result.map(Some),
    }
}
