//! The manifests of a location, and the search for those that a restore needs.
//!
//! A *location* is the directory, bucket prefix or snapshot file that holds the backups of a
//! cluster. Each backup has one numbered *manifest*, which names its data files. A *position* is a
//! revision and a time. The file `LATEST` names the newest manifest, so that its loss is detected,
//! and `OLDEST` names the first one that was not pruned.
//!
//! A *full* backup has all rows at one revision. An *incremental* one has every change since the
//! previous manifest. A *differential* one has only the rows that differ from those at the previous
//! manifest, so the revisions in between cannot be restored. A manifest's *base* is the full backup
//! that it builds on.
//!
//! Damage affects only the restore points that need the damaged file. It never causes a restore to
//! an earlier point than the requested one.
//!
//! ```text
//! manifest   kind           ends at   restorable   a restore reads
//! 1          full           10        10           1
//! 2          incremental    20        11 to 20     1, 2
//! 3          differential   25        25           1, 2, 3
//! 4          full           25        25           4, or 1, 2, 3 if its data is damaged
//! 5          incremental    30        26 to 30     4, 5
//! ```

use std::collections::BTreeMap;

use futures::{Stream, StreamExt, TryStreamExt, stream};
use holdfast_client::IngestLease;
use holdfast_common::text::rfc3339::format_ms;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::error::{Error, Result};
use crate::format::{
    Base, DataFile, Kind, LATEST, Latest, MANIFESTS, Manifest, OLDEST, Position, SavedLease,
    damaged, manifest_name,
};
use crate::storage::Storage;

/// Number of manifests to read ahead.
const READ_AHEAD: usize = 32;

/// The point to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The newest revision in the location.
    Latest,
    /// Exactly this revision.
    Revision(u64),
    /// Milliseconds since the Unix epoch.
    Time(u64),
}

impl Target {
    /// Returns true if `position` is at or before the target.
    pub fn includes(self, position: Position) -> bool {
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
    fn locate(self, start: Position, next: &Manifest) -> Result<Position> {
        if next.kind != Kind::Incremental && next.end.revision != start.revision {
            let end = next.end;
            return Err(self.unrestorable(format!("has no history between {start} and {end}")));
        }

        // The timeline lists some positions within an incremental backup. Use the last one up to
        // the target. For a target revision, it provides only the approximate time.
        let sample = next.timeline.iter().rfind(|sample| self.includes(**sample));
        let sample = sample.copied().unwrap_or(start);
        Ok(match self {
            Self::Revision(revision) => Position { revision, ..sample },
            _ => sample,
        })
    }

    fn unrestorable(self, reason: String) -> Error {
        let target = match self {
            Self::Latest => "the latest revision".to_owned(),
            Self::Revision(revision) => format!("revision {revision}"),
            Self::Time(time_ms) => format_ms(time_ms),
        };
        Error::PreconditionFailed(format!("cannot restore {target}: the backup {reason}"))
    }
}

/// The manifests that a location had when it was opened.
#[derive(Clone)]
pub struct Catalog {
    /// The location.
    pub storage: Storage,
    /// `None` if the file is missing or damaged.
    pub latest: Option<Latest>,
    /// The first manifest that should exist.
    pub first: u64,
    /// The last manifest that should exist, or 0.
    pub last: u64,
    /// The manifests that do exist, in ascending order.
    pub present: Vec<u64>,
}

impl Catalog {
    /// Opens a location that has at least one backup.
    pub async fn open(url: &str) -> Result<Self> {
        let catalog = Self::load(Storage::open(url, false)?).await?;
        if catalog.last == 0 {
            return Err(Error::NoBackup);
        }
        Ok(catalog)
    }

    /// Lists the manifests of a location, which may have none.
    pub async fn load(storage: Storage) -> Result<Self> {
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
    pub fn require_latest(&self) -> Result<&Latest> {
        let reason = "missing or corrupt: only an explicit revision or time can be restored, and \
            further backups need a new location";
        self.latest.as_ref().ok_or_else(|| damaged(LATEST, reason))
    }

    /// Reads a manifest. Fails if it is missing, damaged or from another location.
    pub async fn manifest(&self, sequence: u64) -> Result<Manifest> {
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

    /// Reads manifests in the given order.
    pub fn manifests(
        &self,
        sequences: impl Iterator<Item = u64>,
    ) -> impl Stream<Item = Result<Manifest>> {
        stream::iter(sequences)
            .map(|sequence| self.manifest(sequence))
            .buffered(READ_AHEAD)
    }

    /// Returns the full backups, newest first, and the newest known position. Reads one manifest
    /// for each full backup.
    pub async fn bases(&self) -> Result<(Vec<Base>, Position)> {
        let mut bases: Vec<Base> = Vec::new();
        let mut newest = self
            .latest
            .as_ref()
            .map(|latest| latest.position)
            .unwrap_or_default();
        for &sequence in self.present.iter().rev() {
            // Skip the remaining manifests of the last base that was found.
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
    pub async fn resolve_verified(&self, target: Target) -> Result<RestorePoint> {
        let verified = async |catalog: &Self| {
            let point = catalog.resolve(target).await?;
            point.verify().await?;
            Ok::<_, Error>(point)
        };
        let error = match verified(self).await {
            Err(error @ Error::Corrupt(_)) => error,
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
    pub async fn resolve(&self, target: Target) -> Result<RestorePoint> {
        let (bases, newest) = self.bases().await?;
        let Some(base) = bases.iter().find(|base| target.includes(base.position)) else {
            let oldest = self.manifest(self.first).await?.end;
            return Err(target.unrestorable(format!("starts at {oldest}")));
        };

        // Start at the newest full backup that is not after the target.
        let mut earlier = Vec::new();
        let mut last = self.manifest(base.sequence).await?;
        if (last.kind, last.end) != (Kind::Full, base.position) {
            let reason = "not the full backup that a manifest builds on";
            return Err(damaged(&manifest_name(base.sequence), reason));
        }

        // Add the following manifests until one reaches the target.
        let mut later = self.manifests(base.sequence + 1..=self.last);
        let position = loop {
            let next = later.try_next().await;

            // Tokens, settings and leases change without a new revision, so several manifests can
            // end at the target. Use the last one. The restore does not need the manifest after it,
            // which may therefore be damaged.
            let is_replaced = matches!(&next, Ok(Some(next)) if target.is_at(next.end));
            if target.is_at(last.end) && !is_replaced {
                if_intact(next)?;
                break last.end;
            }

            // There are no more manifests. Only LATEST can show that no newer ones were lost.
            let Some(next) = next? else {
                self.require_latest()?;
                if target != Target::Latest && target.includes(newest) && !target.is_at(newest) {
                    return Err(target.unrestorable(format!("ends at {newest}")));
                }
                break last.end;
            };

            next.check_follows(&last)?;
            // The target lies inside `next`. That manifest is needed only if the target's revision
            // is later than the end of `last`.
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

/// A restorable revision and the manifests that it needs.
pub struct RestorePoint {
    /// ID of the cluster that was backed up.
    pub cluster: String,
    /// See [`Latest::created_ms`].
    pub created_ms: u64,
    /// The revision.
    pub revision: u64,
    /// Approximate time of the revision, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The newest position in the whole location.
    pub newest: Position,
    /// The location.
    pub storage: Storage,
    /// The manifests before `last`, starting with the full backup.
    pub earlier: Vec<Manifest>,
    /// The manifest that contains the revision.
    pub last: Manifest,
}

impl RestorePoint {
    /// Returns the manifests in order, starting with the full backup.
    pub fn manifests(&self) -> impl Iterator<Item = &Manifest> {
        self.earlier.iter().chain([&self.last])
    }

    /// Reads every data file of the manifests. Fails if one is missing or damaged.
    pub async fn verify(&self) -> Result {
        self.storage
            .check(self.manifests().flat_map(Manifest::own_files))
            .await
    }

    /// Returns the settings, tokens and placement rules.
    pub async fn config(&self) -> Result<Value> {
        let mut documents = self.documents(self.last.metadata.config).await?;
        Ok(documents.pop().unwrap_or_default())
    }

    /// Returns the configuration of the last backup that ends at or before the point.
    /// [`Self::config`] can be newer, because its backup can end long after the point.
    ///
    /// Users change without a new revision, so several backups can end at the same revision with
    /// different users. If `target` names that revision, this uses the first of them.
    #[cfg(feature = "cluster")]
    pub(crate) async fn earliest_config(&self, catalog: &Catalog, target: Target) -> Result<Value> {
        let saved = self
            .manifests()
            .filter(|it| it.end.revision <= self.revision);
        let last = saved.last().unwrap_or(&self.last);
        let mut file = last.metadata.config;
        if target == Target::Revision(last.end.revision) {
            let earlier = catalog
                .present
                .iter()
                .rev()
                .copied()
                .filter(|it| *it < last.sequence);
            let mut earlier = catalog.manifests(earlier);
            while let Some(manifest) = if_intact(earlier.try_next().await)?.flatten()
                && manifest.end.revision == self.revision
            {
                file = manifest.metadata.config;
            }
        }
        Ok(self.documents(file).await?.pop().unwrap_or_default())
    }

    /// Returns the newest intact configuration in the location, and the number of its manifest.
    pub async fn newest_config(&self, catalog: &Catalog) -> Result<(Value, u64)> {
        let mut manifests = catalog.manifests(catalog.present.iter().rev().copied());
        // Consecutive manifests share an unchanged file, so do not read a damaged one again.
        let mut tried = None;
        while let Some(manifest) = manifests.next().await {
            if let Some(Manifest {
                sequence, metadata, ..
            }) = if_intact(manifest)?
                && tried.replace(metadata.config) != Some(metadata.config)
                && let Some(mut documents) = if_intact(self.documents(metadata.config).await)?
            {
                return Ok((documents.pop().unwrap_or_default(), sequence));
            }
        }
        Err(damaged(&self.last.metadata.config.name(), "missing"))
    }

    /// Returns the leases by ID. For a revision between the ends of two manifests, returns the
    /// leases of both.
    pub async fn leases(&self) -> Result<BTreeMap<u64, IngestLease>> {
        let before = self
            .earlier
            .last()
            .filter(|_| self.revision < self.last.end.revision);
        let mut leases = BTreeMap::new();
        for manifest in before.into_iter().chain([&self.last]) {
            for file in &manifest.metadata.leases {
                for SavedLease { id, owner, ttl } in self.documents(*file).await? {
                    let id = id.parse().map_err(|error| damaged(&file.name(), error))?;
                    leases.insert(id, IngestLease { id, ttl, owner });
                }
            }
        }
        Ok(leases)
    }

    async fn documents<T: DeserializeOwned>(&self, file: DataFile) -> Result<Vec<T>> {
        let texts: Vec<String> = self.storage.read_data(file).await?;
        let documents = texts.iter().map(|text| serde_json::from_str(text));
        documents
            .collect::<Result<_, _>>()
            .map_err(|error| damaged(&file.name(), error))
    }
}

/// Maps damage to `None`, and keeps other errors.
pub(crate) fn if_intact<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::Corrupt(_)) => Ok(None),
        result => result.map(Some),
    }
}
